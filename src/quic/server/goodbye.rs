//! Ends the request streams of a node that stops, or of a caller that has lost its access, so that each caller knows which of its requests had no effect.
//!
//! A request can be on its way when the node closes the connection. The caller cannot tell it from one that the node has
//! carried out. So the node stops reading, answers everything that it has read, and then sends a *goodbye*, as HTTP/2 does
//! with GOAWAY. A stream is ordered, so a request that has no answer before the goodbye was never read.

use core::time::Duration;
use std::sync::Arc;

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{sleep, timeout};

/// Time for which a stopped node rejects requests. Clients before 0.1.3 ignore the goodbye, and move on in this time.
const LINGER_TIME: Duration = Duration::from_millis(50);
/// Maximum time for the callers to acknowledge their goodbyes.
const GOODBYE_TIMEOUT: Duration = Duration::from_millis(500);
/// Number of permits for streams, which is no limit in practice.
const STREAM_PERMIT_COUNT: u16 = u16::MAX;

/// The signal to all request streams of a node, or of one connection.
///
/// It uses semaphores, which wake their tasks in a fixed order. A watch channel does not, so it cannot be simulated.
#[derive(Clone)]
pub(in crate::quic) struct GoodbyeSignal {
    /// It has no permits, and is closed when the streams are to end.
    end_requested: Arc<Semaphore>,
    /// One permit for each stream that has not ended.
    stream_permits: Arc<Semaphore>,
}

impl Default for GoodbyeSignal {
    fn default() -> GoodbyeSignal {
        GoodbyeSignal {
            end_requested: Arc::new(Semaphore::new(0)),
            stream_permits: Arc::new(Semaphore::new(STREAM_PERMIT_COUNT.into())),
        }
    }
}

impl GoodbyeSignal {
    /// Registers a stream until the result is dropped.
    pub(super) fn register_stream(&self) -> Option<SemaphorePermit<'_>> {
        self.stream_permits.try_acquire().ok()
    }

    /// Waits until the streams are to end.
    pub(super) async fn raised(&self) {
        let _ = self.end_requested.acquire().await;
    }

    pub(super) fn is_raised(&self) -> bool {
        self.end_requested.is_closed()
    }

    /// Ends all streams, and waits until their callers know it.
    pub(in crate::quic) async fn end_streams(&self) {
        let has_open_streams = self.stream_permits.available_permits() < STREAM_PERMIT_COUNT.into();
        if has_open_streams {
            sleep(LINGER_TIME).await;
        }
        self.end_streams_within(GOODBYE_TIMEOUT).await;
    }

    /// Ends all streams without lingering, and waits for at most `max_wait` until their callers know it.
    pub(super) async fn end_streams_within(&self, max_wait: Duration) {
        self.end_requested.close();
        let _ = timeout(max_wait, self.stream_permits.acquire_many(STREAM_PERMIT_COUNT.into())).await;
    }
}
