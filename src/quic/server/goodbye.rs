//! Ends request streams gracefully, so that each caller knows which of its requests had no effect.
//!
//! This happens to all streams when the node stops, and to those of one caller when that caller loses its access.
//!
//! A request can be in flight when the node closes the connection. The caller cannot distinguish it from a request that the
//! node has executed. So the node stops reading, replies to everything that it has read, and then sends a *goodbye*, as
//! HTTP/2 does with GOAWAY. A stream is ordered, so a request that has no reply before the goodbye was never read.

use core::time::Duration;
use std::sync::Arc;

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{sleep, timeout};

/// Time for which a stopped node keeps rejecting requests before it sends the goodbye. Clients before 0.1.3 ignore the
/// goodbye, and need these rejections to switch to another node.
const LINGER_TIME: Duration = Duration::from_millis(50);
/// Maximum time for the callers to acknowledge their goodbyes.
const GOODBYE_TIMEOUT: Duration = Duration::from_millis(500);
/// The permits only count the open streams, so there are more of them than a node has streams in practice.
const STREAM_PERMIT_COUNT: u16 = u16::MAX;

/// Tells a set of request streams to send their goodbye, and waits until they have ended.
///
/// It uses semaphores, which wake their tasks in a fixed order. A watch channel does not, so it would make simulations
/// nondeterministic.
#[derive(Clone)]
pub(in crate::quic) struct GoodbyeSignal {
    /// A one-shot event: this semaphore never has a permit, and closing it wakes all waiters.
    end_requested: Arc<Semaphore>,
    /// Each open stream holds one permit, so acquiring all of them waits until every stream has ended.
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
    /// Counts a stream as open until the permit is dropped. Returns `None`, and does not count it, if no permit is free.
    pub(super) fn register_stream(&self) -> Option<SemaphorePermit<'_>> {
        self.stream_permits.try_acquire().ok()
    }

    /// Waits until the signal is raised, which tells the streams to end.
    pub(super) async fn raised(&self) {
        let _closed = self.end_requested.acquire().await;
    }

    pub(super) fn is_raised(&self) -> bool {
        self.end_requested.is_closed()
    }

    /// Lingers, raises the signal, and waits until the callers have acknowledged their goodbyes.
    pub(in crate::quic) async fn end_streams(&self) {
        let has_open_streams = self.stream_permits.available_permits() < STREAM_PERMIT_COUNT.into();
        if has_open_streams {
            sleep(LINGER_TIME).await;
        }
        self.end_streams_within(GOODBYE_TIMEOUT).await;
    }

    /// Raises the signal at once, and waits for at most `max_wait` until the callers have acknowledged their goodbyes.
    pub(super) async fn end_streams_within(&self, max_wait: Duration) {
        self.end_requested.close();
        let _ = timeout(max_wait, self.stream_permits.acquire_many(STREAM_PERMIT_COUNT.into())).await;
    }
}
