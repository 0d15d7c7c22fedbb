//! Creates and configures a [`Client`].

use core::time::Duration;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, OnceLock};

use tokio::sync::Semaphore;

use super::connections::Connections;
use super::lifecycle::Lifecycle;
use super::simulated::SimulatedTransport;
use super::{Client, ClientConfig, LOCAL_REQUESTS_MAX, LocalNode, REQUEST_TIMEOUT_MAX, Shared, Transport};
use crate::base::id::PeerName;
use crate::base::primitives::lock;
use crate::base::rng::Seed;
use crate::client::{Namespace, Nodes};
use crate::driver::{Handle, TokioClock};
use crate::node::Lineage;
use crate::quic::connection::endpoint::{self, EndpointRole};
use crate::quic::connection::timeouts::Timeouts;
use crate::quic::{CertificateReloader, Credentials, EndpointError, Environment};

/// # Connecting
impl Client {
    /// Creates a client on the socket of `environment`. Call this inside a tokio runtime.
    ///
    /// The client connects when it sends its first request, so this succeeds even if no node is running.
    ///
    /// # Errors
    ///
    /// Fails if `config` has no address, if TLS rejects the credentials, or if the socket fails.
    #[doc(alias = "connect")]
    pub fn open(
        environment: &Environment,
        credentials: &Credentials,
        config: ClientConfig,
    ) -> Result<Client, EndpointError> {
        if config.addresses.is_empty() {
            return Err(EndpointError::NoAddress);
        }
        let timeouts = Timeouts::for_client(config.timeout);
        let (endpoint, reloadable_endpoint) =
            endpoint::open_with_timeouts(environment, credentials, &EndpointRole::Client, timeouts)?;
        let reloader = CertificateReloader::default();
        reloader.add_endpoint(reloadable_endpoint);
        let connections =
            Connections::new(endpoint, Arc::downgrade(&environment.socket), credentials, reloader.clone());
        let transport = Transport::Quic(Box::new(connections));
        Ok(Client::with_transport(transport, reloader, config, environment.entropy))
    }

    /// Creates a client for the simulator. `seed` also determines the secrets of its join tokens.
    #[must_use]
    #[doc(hidden)]
    pub fn simulated(
        transport: Box<dyn SimulatedTransport>,
        credentials: Credentials,
        config: ClientConfig,
        seed: Seed,
    ) -> Client {
        let simulated_transport = Transport::Simulated { transport, credentials: Box::new(credentials) };
        Client::with_transport(simulated_transport, CertificateReloader::default(), config, seed)
    }

    fn with_transport(
        transport: Transport,
        reloader: CertificateReloader,
        config: ClientConfig,
        seed: Seed,
    ) -> Client {
        let stream_index = 0;
        let backoff_rng = seed.stream("client backoff", stream_index);
        let shared = Shared {
            local_node: OnceLock::new(),
            supports_transactions: AtomicBool::new(false),
            has_kv_store: AtomicBool::new(false),
            #[cfg(feature = "config-base")]
            background_tasks: Mutex::default(),
            transport,
            certificate_reloader: reloader,
            clock: TokioClock::start(),
            nodes: Mutex::new(Nodes::new(config.addresses)),
            // The first discovery of the members is due at once.
            next_discovery_at_ns: AtomicU64::new(0),
            rng: Mutex::new(backoff_rng),
            lifecycle: Lifecycle::default(),
        };
        let request_timeout = config.timeout.min(REQUEST_TIMEOUT_MAX);
        Client {
            shared: Arc::new(shared),
            namespace: Namespace::default(),
            request_timeout,
            compound_operation: None,
        }
    }

    /// Returns a client that adds `prefix`, such as `shop/`, to all of its keys.
    ///
    /// The prefix also applies to the names of locks, elections, services and consumer groups. It is removed from the
    /// keys that the client returns. It does not apply to topics, or to the commands and queries of your own state
    /// machine. Both clients share their connections.
    ///
    /// A prefix is only a namespace. An operator confines a client to it with [`restrict`](Self::restrict).
    #[must_use]
    #[doc(alias("namespace", "chroot"))]
    pub fn with_prefix(&self, prefix: &str) -> Client {
        Client { namespace: self.namespace.within(prefix), ..self.clone() }
    }

    /// Returns a client with another [timeout](ClientConfig::timeout), for example for long queries.
    ///
    /// Both clients share their connections, and shut down together.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Client {
        Client { request_timeout: timeout.min(REQUEST_TIMEOUT_MAX), ..self.clone() }
    }

    /// Makes the client's new connections accept only nodes of the cluster with this [`Lineage`], or of a later generation of it.
    ///
    /// The client treats any other node like one that rejects its certificate. You need not call this for a client whose
    /// configuration file names a lineage.
    pub fn expect_lineage(&self, lineage: Lineage) {
        if let Transport::Quic(connections) = &self.shared.transport {
            lock(&connections.expectations).lineage = Some(lineage);
        }
    }

    /// Makes the client dial the node that runs on the same host at the node's listening address, as well as at the advertised one.
    #[cfg(feature = "config-base")]
    pub(crate) fn set_local_address(&self, local_address: super::expectations::LocalAddress) {
        if let Transport::Quic(connections) = &self.shared.transport {
            lock(&connections.expectations).local_address = Some(local_address);
        }
    }

    /// Returns a handle that replaces the client's certificate for new connections.
    #[must_use]
    pub fn certificate_reloader(&self) -> &CertificateReloader {
        &self.shared.certificate_reloader
    }

    /// Routes requests for the node at `address` to the in-process `handle` instead of the network.
    ///
    /// The client then prefers this node for queries. Only the first call has an effect. The client of a
    /// [`RaftNode`](crate::RaftNode) is already attached.
    pub fn attach(&self, address: PeerName, handle: Handle) {
        let request_permits = Semaphore::new(LOCAL_REQUESTS_MAX);
        let local_node = LocalNode { address: address.clone(), handle, request_permits };
        if self.shared.local_node.set(local_node).is_ok() {
            // The in-process node gets the first attempt of each query.
            self.shared.nodes().set_own(address);
        }
    }
}
