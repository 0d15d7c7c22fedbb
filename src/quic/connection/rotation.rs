//! Tells the dialling side when a connection has outlived a certificate of its handshake.
//!
//! Such a connection would be cut when that certificate expires or is revoked. So the dialling side opens another one,
//! moves its traffic there, and lets the old one drain. It keeps using the old one until the new one is open.
//!
//! ```text
//!   the dialling side is renewed  ──────────────────────────────────────┬─► dial ─► move ─► drain ─► close
//!   the accepting side is renewed ─► notice, in a unidirectional stream ─┘
//! ```
//!
//! The accepting side opens no other stream, and earlier releases never read this one.

use core::future::pending;
use core::time::Duration;

use quinn::Connection;

use super::endpoint::Endpoint;

/// Content of the stream with which the accepting side announces its new certificate.
const RENEWAL_NOTICE: &[u8] = b"renewed";
/// Delay after a failed dial of the next connection.
pub(in crate::quic) const RETRY_DELAY: Duration = Duration::from_secs(1);

async fn wait_for_renewal(endpoint: &Endpoint, generation: u64) {
    endpoint
        .certificate_generation
        .wait_for(|current_generation| (current_generation != generation).then_some(()))
        .await;
}

/// Sends the notice on an accepted connection, when the endpoint has another certificate than that of `generation`.
///
/// This never returns, so it fits any branch of a `select!`.
pub(in crate::quic) async fn announce_renewal<T>(
    endpoint: &Endpoint,
    generation: u64,
    connection: &Connection,
) -> T {
    wait_for_renewal(endpoint, generation).await;
    if let Ok(mut stream) = connection.open_uni().await {
        // This fails only if the connection has ended anyway.
        let _ = stream.write_all(RENEWAL_NOTICE).await;
    }
    pending().await
}

/// Waits until either side of a connection has another certificate. `generation` is that of the endpoint before it dialled.
pub(in crate::quic) async fn wait_until_outdated(
    endpoint: &Endpoint,
    generation: u64,
    connection: &Connection,
) {
    let notice = async {
        while let Ok(mut stream) = connection.accept_uni().await {
            if stream.read_to_end(RENEWAL_NOTICE.len()).await.is_ok_and(|content| content == RENEWAL_NOTICE) {
                return;
            }
        }
        pending().await
    };
    tokio::select! {
        biased;
        () = wait_for_renewal(endpoint, generation) => {}
        () = notice => {}
    }
}
