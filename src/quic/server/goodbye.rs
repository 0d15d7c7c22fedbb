//! Ends the request streams of a node that stops, so that each caller knows which of its requests had no effect.
//!
//! A request can be on its way when the node closes the connection. The caller cannot tell it from one that the node has
//! carried out. So the node stops reading, answers everything that it has read, and then sends a *goodbye*, as HTTP/2 does
//! with GOAWAY. A stream is ordered, so a request that has no answer before the goodbye was never read.

use core::time::Duration;
use std::sync::Arc;

use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// Time for which a stopped node rejects requests. Clients before 0.1.3 ignore the goodbye, and move on in this time.
const LINGER: Duration = Duration::from_millis(50);
/// Maximum time for the callers to acknowledge their goodbyes.
const TIMEOUT: Duration = Duration::from_millis(500);

/// The signal to all request streams of a node.
#[derive(Clone, Default)]
pub(in crate::quic) struct Goodbye(Arc<watch::Sender<bool>>);

impl Goodbye {
    /// Registers a stream until the result is dropped. Its value becomes `true` when the stream is to end.
    pub(super) fn subscribe(&self) -> watch::Receiver<bool> {
        self.0.subscribe()
    }

    /// Ends all streams, and waits until their callers know it.
    pub(in crate::quic) async fn say(&self) {
        if self.0.receiver_count() > 0 {
            sleep(LINGER).await;
        }
        self.0.send_replace(true);
        let _ = timeout(TIMEOUT, self.0.closed()).await;
    }
}
