//! Lets the simulator run the async client over a network of whole requests, without QUIC.

use tokio::time::Instant;

use crate::base::codec;
use crate::base::id::PeerName;
use crate::client::Failure;
use crate::node::{Reply, Request};
use crate::quic::BoxFuture;
use crate::wire::{HEADER_BYTES, REQUEST_BYTES_MAX};

/// Carries the requests of a [`Client`](super::Client) in the simulator.
pub trait SimulatedTransport: Send + Sync {
    /// Sends a request once. It fails with [`Failure::NotSent`] if there is no connection by `connect_deadline`.
    fn ask(
        &self,
        to: &PeerName,
        request: Request,
        connect_deadline: Instant,
    ) -> BoxFuture<Result<Reply, Failure>>;

    /// Fails all later requests.
    fn close(&self);
}

/// Rejects a request that a QUIC stream would not send, because it is too large for any node.
pub(super) fn check_length(request: &Request) -> Result<(), Failure> {
    // The body of a frame begins with the ID of the request.
    let request_id = 0_u64;
    let length = codec::encoded_length(&(request_id, request));
    if length > REQUEST_BYTES_MAX {
        return Err(Failure::TooLarge(HEADER_BYTES + length));
    }
    Ok(())
}
