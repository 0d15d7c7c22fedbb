//! Lets the simulator run the async client over a network of whole requests, without QUIC.

use tokio::time::Instant;

use crate::base::id::PeerName;
use crate::client::Failure;
use crate::node::{Reply, Request};
use crate::quic::BoxFuture;

/// Carries the requests of a [`Client`](super::Client) in the simulator.
pub trait SimulatedTransport: Send + Sync {
    /// Sends a request once. It fails with [`Failure::NotSent`] if there is no connection by `connected_by`.
    fn ask(
        &self,
        to: &PeerName,
        request: Request,
        connected_by: Instant,
    ) -> BoxFuture<Result<Reply, Failure>>;

    /// Fails all later requests.
    fn close(&self);
}
