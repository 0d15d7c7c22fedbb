//! Lets the simulator run the async client over a network of whole requests, without QUIC.

use tokio::time::Instant;

use super::{Client, ClientConfig, Wire};
use crate::client::Failure;
use crate::id::PeerName;
use crate::node::{Reply, Request};
use crate::quic::{BoxFuture, CertificateReloader, Credentials};
use crate::rng::Seed;

/// Carries the requests of a [`Client`] in the simulator.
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

impl Client {
    /// Creates a client for the simulator. `seed` also determines the secrets of its join tokens.
    #[must_use]
    #[doc(hidden)]
    pub fn simulated(
        transport: Box<dyn SimulatedTransport>,
        credentials: Credentials,
        config: ClientConfig,
        seed: Seed,
    ) -> Client {
        let caller = credentials.identity().caller;
        let wire = Wire::Simulated(transport, credentials);
        Client::over(wire, caller, CertificateReloader::default(), config, seed)
    }
}
