//! Tells the dialling side when a connection has outlived a certificate of its handshake.
//!
//! Such a connection would be closed when that certificate expires or is revoked. So the dialling side opens a new
//! connection, moves its traffic once that is open, and lets the old connection drain.
//!
//! ```text
//!   the dialling side is renewed  ──────────────────────────────────────┬─► dial ─► move ─► drain ─► close
//!   the accepting side is renewed ─► notice, in a unidirectional stream ─┘
//! ```
//!
//! The notice is the only stream that the accepting side opens. Peers of earlier releases never read it.

use core::future::pending;
use core::time::Duration;

use quinn::Connection;

use super::endpoint::Endpoint;

/// Content of the stream with which the accepting side announces its new certificate.
const RENEWAL_NOTICE: &[u8] = b"renewed";
/// Delay before the replacement connection is dialled again after a failure.
pub(in crate::quic) const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Waits until the endpoint's certificate generation, which counts its renewals, is no longer `generation`.
async fn wait_for_renewal(endpoint: &Endpoint, generation: u64) {
    endpoint.certificate_generation.wait_until(|current_generation| current_generation != generation).await;
}

/// Sends [`RENEWAL_NOTICE`] on an accepted connection once the endpoint's certificate is renewed.
///
/// `generation` is the endpoint's certificate generation before the handshake. This never returns, so `T` is whatever type
/// the other branches of the caller's `select!` have.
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

/// Waits until either side of a dialled connection has renewed its certificate.
///
/// `generation` is the endpoint's certificate generation before the dial.
pub(in crate::quic) async fn wait_until_outdated(
    endpoint: &Endpoint,
    generation: u64,
    connection: &Connection,
) {
    let notice_received = async {
        while let Ok(mut stream) = connection.accept_uni().await {
            if stream.read_to_end(RENEWAL_NOTICE.len()).await.is_ok_and(|content| content == RENEWAL_NOTICE) {
                return;
            }
        }
        // The connection has ended, so no notice will come.
        pending().await
    };
    tokio::select! {
        biased;
        () = wait_for_renewal(endpoint, generation) => {}
        () = notice_received => {}
    }
}
