//! A QUIC endpoint, and the environment below it that a simulation replaces.
//!
//! Endpoints use TLS 1.3 only, with certificates on both sides, and no 0-RTT, so that no data can be replayed. Nodes
//! and clients keep their connections, so they get no session tickets. A gossip endpoint contacts another member in
//! each SWIM protocol period, so it resumes TLS sessions.
//!
//! quinn draws random values from the operating system. Those that affect timing or packet sizes are derived from one
//! seed instead, so that a simulation is reproducible.

pub(in crate::quic) mod acceptor;
pub(in crate::quic) mod joining;
mod keys;

use core::sync::atomic::{AtomicU64, Ordering};
use core::time::Duration;
use std::io;
use std::net::{Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::{Arc, Mutex};

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{AsyncUdpSocket, ConnectionId, ConnectionIdGenerator, Runtime, VarInt};
use rustls::RootCertStore;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier as _;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::ServerName;
use rustls::server::{ServerSessionMemoryCache, StoresServerSessions, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use rustls::time_provider::{DefaultTimeProvider, TimeProvider};
use socket2::{SockRef, Type};

use self::acceptor::Acceptor;
use self::keys::{ResetKey, derive_secrets, server_config_with_address_tokens};
use super::congestion::CorrectedCubicFactory;
use super::names::{NameCache, Resolver, SystemResolver};
use super::timeouts::{KEEP_ALIVE_INTERVAL, Timeouts};
use super::trust::{TrustStore, verify_client_chain};
use super::udp::TokioUdpSocket;
use crate::application::access::{Principal, Sender};
use crate::base::primitives::{lock, saturating_u32};
use crate::base::rng::{self, Seed};
use crate::node::Caller;
use crate::quic::signal::Signal;
use crate::quic::tls::provider::crypto_provider;
use crate::quic::{Credentials, CredentialsError, Identity};

/// Purpose of an endpoint.
#[derive(Clone)]
pub(in crate::quic) enum EndpointRole {
    /// Dials nodes.
    Client,
    /// Dials nodes, and accepts connections from nodes and clients.
    Node,
    /// Dials and accepts members for short exchanges.
    Gossip {
        /// Counts the TLS sessions that other members have resumed.
        resumed_sessions: Arc<AtomicU64>,
    },
}

impl EndpointRole {
    /// Returns the ALPN protocol name, with its version. Both sides must use the same.
    fn alpn_protocol(&self) -> &'static [u8] {
        match self {
            EndpointRole::Client | EndpointRole::Node => b"rivven-cluster/1",
            EndpointRole::Gossip { .. } => b"rivven-swim/1",
        }
    }
}

/// Idle time after which a gossip connection is closed.
const GOSSIP_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of received bytes in datagrams that wait to be read.
const DATAGRAM_RECEIVE_BYTES: usize = 256 * 1024;
/// Maximum number of bytes in datagrams that wait to be sent. A probe that waits behind many others is useless.
const DATAGRAM_SEND_BYTES: usize = 8 * 1024;
/// Maximum number of request streams that a member may have open on one gossip connection.
const GOSSIP_STREAMS_MAX: u32 = 8;
/// Maximum number of bytes in flight on one gossip stream.
const GOSSIP_STREAM_WINDOW_BYTES: u32 = 1024 * 1024;
/// Maximum number of bytes in flight on one gossip connection.
const GOSSIP_CONNECTION_WINDOW_BYTES: u32 = 2 * GOSSIP_STREAM_WINDOW_BYTES;
/// Maximum number of stored TLS sessions with other members.
const TLS_SESSIONS_MAX: usize = 1024;
/// Number of TLS session tickets that a gossip handshake issues. Each ticket allows one resumption.
const TICKETS_PER_HANDSHAKE: usize = 2;

/// Assumed round-trip time before it is measured. It determines how soon an unanswered first packet is repeated.
/// Clusters have shorter round trips than the internet, for which quinn assumes 333 ms.
const INITIAL_RTT: Duration = Duration::from_millis(100);
/// Maximum number of bytes that a peer may have in flight on one stream.
pub(in crate::quic) const STREAM_WINDOW_BYTES: u32 = 8 * 1024 * 1024;
/// Maximum number of bytes that a peer may have in flight on one connection. It covers a full stream window for each lane,
/// so that no lane blocks another.
pub(in crate::quic) const CONNECTION_WINDOW_BYTES: u32 = LANE_COUNT * STREAM_WINDOW_BYTES;
/// Initial limit on the bytes in flight per connection and direction, for a peer that is not known to be a node. The server
/// widens the windows of a client that produces or consumes records over a path with a long round-trip time.
pub(in crate::quic) const CLIENT_WINDOW_BYTES: u32 = 1024 * 1024;
/// Number of [lanes](crate::node::Lane), the traffic classes between nodes. Each has a unidirectional stream of its own.
const LANE_COUNT: u32 = 4;
/// Maximum number of a peer's request streams. Incomplete frames wait in memory, so this also limits that memory.
const REQUEST_STREAMS_MAX: u32 = 6;
/// Largest UDP payload that a path is probed for, in bytes. Fewer and larger packets take less CPU time where the
/// network allows them: on a loopback interface, and with jumbo frames. quinn passes up to ten packets to the system in
/// one call, which accepts at most 65,507 bytes.
const UDP_PAYLOAD_BYTES_MAX: u16 = 6500;
/// Length of a connection ID in bytes.
const CONNECTION_ID_BYTES: usize = 8;

/// The socket, runtime, DNS resolver, cryptography, clock and entropy of a QUIC endpoint.
///
/// Use [`for_client`](Self::for_client) for a [`Client`](crate::Client), and [`system`](Self::system) to listen on a
/// given address. Call both inside a tokio runtime. A simulation sets the fields to deterministic implementations.
///
/// Each client and each node needs its own environment, and clones share one socket. Two endpoints on one socket would
/// receive each other's datagrams, and lose their connections.
#[derive(Clone)]
pub struct Environment {
    /// Socket that sends and receives datagrams.
    pub socket: Arc<dyn AsyncUdpSocket>,
    /// Runtime that spawns quinn's tasks and provides their clock.
    pub runtime: Arc<dyn Runtime>,
    /// DNS resolver for the names of peers.
    pub resolver: Arc<dyn Resolver>,
    /// Cryptographic primitives of TLS. They can be replaced because they draw random numbers.
    pub crypto: Arc<CryptoProvider>,
    /// Wall clock of TLS, which decides whether certificates and sessions have expired.
    pub wall: Arc<dyn TimeProvider>,
    /// Seed of all other random values of this endpoint.
    pub entropy: Seed,
}

/// Size of the socket's receive buffer in bytes. Records arrive in bursts of several hundred packets, and packets are
/// lost when the buffer is full. With Linux's default of 208 KiB, a busy cluster loses heartbeats, and then its leader.
const RECEIVE_BUFFER_BYTES: usize = 4 * 1024 * 1024;

/// Number of ack-eliciting packets beyond which an ACK is sent at once. Until then, the ACK may wait for `max_ack_delay`,
/// and usually travels with a response.
const ACK_THRESHOLD_PACKETS: VarInt = VarInt::from_u32(10);

impl Environment {
    /// Creates a production environment with a UDP socket bound to `bind`.
    ///
    /// It uses tokio, `ring`, and the operating system's resolver, clock and entropy. `[::]` means IPv4 and, if the
    /// host has it, IPv6.
    ///
    /// # Errors
    ///
    /// Fails if the address cannot be bound, or if the system provides no entropy.
    pub fn system(bind: SocketAddr) -> io::Result<Environment> {
        Self::on(super::socket::bind(bind, Type::DGRAM)?.into())
    }

    /// Creates a production environment for a client, on an ephemeral port.
    ///
    /// The socket is dual-stack if the host supports IPv6, and IPv4 otherwise.
    ///
    /// # Errors
    ///
    /// Fails if no port is free, or if the system provides no entropy.
    pub fn for_client() -> io::Result<Environment> {
        let any_port = 0;
        Self::system((Ipv6Addr::UNSPECIFIED, any_port).into())
    }

    /// Replaces the DNS resolver.
    #[must_use]
    pub fn with_resolver(self, resolver: impl Resolver + 'static) -> Environment {
        Environment { resolver: Arc::new(resolver), ..self }
    }

    /// Derives all random values of the endpoint from this seed, except those of TLS.
    #[must_use]
    pub fn with_entropy(self, entropy: Seed) -> Environment {
        Environment { entropy, ..self }
    }

    /// Creates a production environment on a socket that is already bound, for example by socket activation.
    ///
    /// # Errors
    ///
    /// Fails if the socket cannot be used, or if the system provides no entropy.
    pub fn on(socket: UdpSocket) -> io::Result<Environment> {
        // The system may provide a smaller buffer. Then more packets are lost and sent again.
        let _ = SockRef::from(&socket).set_recv_buffer_size(RECEIVE_BUFFER_BYTES);
        let runtime = Arc::new(quinn::TokioRuntime);
        let socket = Arc::new(TokioUdpSocket::new(socket)?);
        let crypto = crypto_provider();
        let resolver = Arc::new(SystemResolver);
        let wall = Arc::new(DefaultTimeProvider);
        Ok(Environment { socket, runtime, resolver, crypto, wall, entropy: system_entropy()? })
    }
}

/// Draws a random seed from the operating system.
///
/// # Errors
///
/// Fails if the system provides no entropy.
pub fn system_entropy() -> io::Result<Seed> {
    let mut bytes = [0; 8];
    getrandom::fill(&mut bytes)?;
    Ok(Seed::new(u64::from_le_bytes(bytes)))
}

/// The inputs of the TLS and transport configurations, apart from the credentials.
#[derive(Clone)]
struct EndpointSettings {
    crypto: Arc<CryptoProvider>,
    wall_clock: Arc<dyn TimeProvider>,
    entropy: Seed,
    role: EndpointRole,
    timeouts: Timeouts,
    /// Number of times that the credentials were replaced. It selects the random stream of initial connection IDs.
    renewal_count: u64,
}

/// All inputs from which an endpoint builds its TLS configurations.
#[derive(Clone)]
struct TlsInputs {
    settings: EndpointSettings,
    credentials: Credentials,
}

/// A handle to an endpoint. All handles share one DNS cache, and dial with the same credentials, also after a renewal.
///
/// A plain `quinn::Endpoint` would not: in quinn 0.11, `set_default_client_config` affects only the handle it is called on.
#[derive(Clone)]
pub(in crate::quic) struct Endpoint {
    quinn: quinn::Endpoint,
    client_config: Arc<Mutex<quinn::ClientConfig>>,
    name_cache: Arc<NameCache>,
    /// The current credentials and settings, from which further TLS configurations are built.
    tls_inputs: Arc<Mutex<TlsInputs>>,
    /// The CAs and revocations against which open connections are checked.
    pub(in crate::quic) trust: Arc<TrustStore>,
    /// Configuration for incoming connections. `None` for a client.
    acceptor: Arc<Mutex<Option<Acceptor>>>,
    /// Number of renewals that have changed the certificate. It is incremented only once the new configurations are in place.
    pub(in crate::quic) certificate_generation: Signal<u64>,
}

impl core::ops::Deref for Endpoint {
    type Target = quinn::Endpoint;

    fn deref(&self) -> &quinn::Endpoint {
        &self.quinn
    }
}

impl Endpoint {
    /// Returns the DNS cache of this endpoint.
    pub(in crate::quic) fn name_cache(&self) -> &Arc<NameCache> {
        &self.name_cache
    }

    pub(in crate::quic) fn timeouts(&self) -> Timeouts {
        lock(&self.tls_inputs).settings.timeouts
    }

    /// Returns the principal and the certificate ID that peers see as the sender of this endpoint's requests.
    pub(in crate::quic) fn sender(&self) -> Sender {
        lock(&self.tls_inputs).credentials.sender()
    }

    /// Returns the current configuration for incoming connections, unless this is the endpoint of a client.
    pub(in crate::quic) fn acceptor(&self) -> Option<Acceptor> {
        lock(&self.acceptor).clone()
    }

    /// Dials with the current credentials.
    pub(in crate::quic) fn connect(
        &self,
        address: SocketAddr,
        server_name: &str,
    ) -> Result<quinn::Connecting, quinn::ConnectError> {
        let config = lock(&self.client_config).clone();
        self.quinn.connect_with(config, address, server_name)
    }
}

/// An endpoint whose credentials can be replaced.
pub(in crate::quic) struct ReloadableEndpoint {
    endpoint: Endpoint,
    identity: Identity,
    /// Expiry of the credentials in seconds since the Unix epoch. It caches [`Credentials::expires`], which is slow.
    pub(super) expiry_unix_secs: Option<u64>,
    settings: EndpointSettings,
}

impl ReloadableEndpoint {
    pub(in crate::quic) fn identity(&self) -> &Identity {
        &self.identity
    }

    pub(in crate::quic) fn principal(&self) -> Principal {
        self.endpoint.sender().principal
    }

    /// Publishes the expiry of the certificate as a metric, if this is the endpoint of a node.
    pub(in crate::quic) fn update_expiry_gauge(&self) {
        if matches!(self.settings.role, EndpointRole::Node)
            && let Some(expiry_unix_secs) = self.expiry_unix_secs
        {
            // A `u32` converts to `f64` without loss, and lasts until the year 2106.
            let gauge_value = f64::from(saturating_u32(expiry_unix_secs));
            metrics::gauge!("rivven_certificate_expires_timestamp_seconds").set(gauge_value);
        }
    }

    /// Uses these credentials for new connections, both to authenticate and to verify peers.
    pub(in crate::quic) fn renew(&mut self, credentials: &Credentials) -> Result<(), EndpointError> {
        let mut settings = self.settings.clone();
        settings.renewal_count += 1;
        verify_credentials(&settings.crypto, &*settings.wall_clock, credentials)?;
        let acceptor = build_acceptor(&settings, credentials)?;
        let client_config = client_config(&settings, credentials)?;
        self.endpoint.set_server_config(acceptor.as_ref().map(Acceptor::config));
        *lock(&self.endpoint.acceptor) = acceptor;
        *lock(&self.endpoint.client_config) = client_config;
        let previous_credentials =
            core::mem::replace(&mut lock(&self.endpoint.tls_inputs).credentials, credentials.clone());
        self.endpoint.trust.set_authorities(&credentials.authorities);
        if previous_credentials.chain != credentials.chain {
            let generation = &self.endpoint.certificate_generation;
            generation.set(generation.get() + 1);
        }
        self.settings = settings;
        self.expiry_unix_secs = credentials.expires();
        self.update_expiry_gauge();
        Ok(())
    }
}

/// Opens an endpoint, and returns it with the handle that replaces its credentials.
///
/// All endpoints can dial. Those of nodes and of gossip also accept connections.
///
/// # Errors
///
/// [`EndpointError`] if TLS does not accept the credentials or the socket fails.
pub(in crate::quic) fn open(
    environment: &Environment,
    credentials: &Credentials,
    role: &EndpointRole,
) -> Result<(Endpoint, ReloadableEndpoint), EndpointError> {
    open_with_timeouts(environment, credentials, role, Timeouts::DEFAULT)
}

/// Works as [`open`], with these timeouts instead of the default ones.
pub(in crate::quic) fn open_with_timeouts(
    environment: &Environment,
    credentials: &Credentials,
    role: &EndpointRole,
    timeouts: Timeouts,
) -> Result<(Endpoint, ReloadableEndpoint), EndpointError> {
    let settings = EndpointSettings {
        crypto: Arc::clone(&environment.crypto),
        wall_clock: Arc::clone(&environment.wall),
        entropy: environment.entropy,
        role: role.clone(),
        timeouts,
        renewal_count: 0,
    };
    let stateless_reset_secret = credentials.key.secret_der();
    let mut config = endpoint_config(stateless_reset_secret, environment.entropy);
    if !matches!(role, EndpointRole::Gossip { .. }) {
        config.max_udp_payload_size(UDP_PAYLOAD_BYTES_MAX).expect("between 1,200 and 65,527 bytes");
    }
    let acceptor = build_acceptor(&settings, credentials)?;
    let server_config = acceptor.as_ref().map(Acceptor::config);
    let socket = Arc::clone(&environment.socket);
    let runtime = Arc::clone(&environment.runtime);
    let quinn = quinn::Endpoint::new_with_abstract_socket(config, server_config, socket, runtime)?;
    let client_config = Arc::new(Mutex::new(client_config(&settings, credentials)?));
    let name_cache = Arc::new(NameCache::new(Arc::clone(&environment.resolver)));
    let tls_inputs =
        Arc::new(Mutex::new(TlsInputs { settings: settings.clone(), credentials: credentials.clone() }));
    let trust = TrustStore::new(
        Arc::clone(&environment.crypto),
        Arc::clone(&environment.wall),
        &credentials.authorities,
    );
    let acceptor = Arc::new(Mutex::new(acceptor));
    let endpoint = Endpoint {
        quinn,
        client_config,
        name_cache,
        tls_inputs,
        trust,
        acceptor,
        certificate_generation: Signal::new(0),
    };
    let identity = credentials.identity().clone();
    let reloadable = ReloadableEndpoint {
        endpoint: endpoint.clone(),
        identity,
        expiry_unix_secs: credentials.expires(),
        settings,
    };
    reloadable.update_expiry_gauge();
    Ok((endpoint, reloadable))
}

/// The reason why a QUIC endpoint could not be opened.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EndpointError {
    /// TLS does not accept the credentials.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// The list of addresses is empty; a client needs at least one.
    #[error("a client needs the address of at least one node")]
    NoAddress,
    /// The socket failed.
    #[error("the socket failed: {0}")]
    Socket(#[from] io::Error),
}

/// Checks that peers with the same CAs would accept this certificate from a TLS client and, for a node, from a TLS server.
///
/// It fails, for example, if the CA's file was replaced and the certificate was not.
fn verify_credentials(
    crypto: &Arc<CryptoProvider>,
    wall_clock: &dyn TimeProvider,
    credentials: &Credentials,
) -> Result<(), CredentialsError> {
    let root_store = root_store(credentials)?;
    let chain = credentials.chain.clone();
    // This fails if the private key does not belong to the certificate.
    CertifiedKey::from_der(chain, credentials.key.clone_key(), crypto).map_err(tls_error)?;
    let now = wall_clock
        .current_time()
        .ok_or_else(|| CredentialsError::Tls("the system has no time".to_owned()))?;
    let end_entity = &credentials.chain[0];
    let intermediates = &credentials.chain[1..];
    // Every endpoint dials, and so presents its certificate as a TLS client. Only a node is also a server.
    verify_client_chain(crypto, &credentials.authorities, &credentials.chain, now)
        .map_err(CredentialsError::Tls)?;
    let identity = credentials.identity();
    if matches!(identity.caller, Caller::Node(_)) {
        let server_verifier = WebPkiServerVerifier::builder_with_provider(root_store, Arc::clone(crypto))
            .build()
            .map_err(|error| CredentialsError::Tls(error.to_string()))?;
        for dns_name in identity.dns_names() {
            let server_name =
                ServerName::try_from(dns_name).map_err(|error| CredentialsError::Tls(error.to_string()))?;
            let no_ocsp_response = &[];
            server_verifier
                .verify_server_cert(end_entity, intermediates, &server_name, no_ocsp_response, now)
                .map_err(tls_error)?;
        }
    }
    Ok(())
}

impl Credentials {
    /// Verifies that a peer that trusts the same CAs would accept this certificate at the current time.
    ///
    /// # Errors
    ///
    /// Returns [`CredentialsError::Tls`] with the reason why a peer would reject it.
    pub fn verify(&self) -> Result<(), CredentialsError> {
        verify_credentials(&crypto_provider(), &DefaultTimeProvider, self)
    }

    /// Replaces the trusted CAs with those of `others`, and verifies that these CAs accept the certificate.
    ///
    /// If an intermediate CA has issued the certificate, that CA is added to the chain. CAs above the trusted ones are
    /// removed from the chain.
    ///
    /// # Errors
    ///
    /// Fails like [`verify`](Self::verify).
    pub fn trusted_by(mut self, others: &Credentials) -> Result<Credentials, CredentialsError> {
        let previous_authorities = core::mem::replace(&mut self.authorities, others.authorities.clone());
        for authority in previous_authorities {
            if !others.authorities.contains(&authority) && !self.chain.contains(&authority) {
                self.chain.push(authority);
            }
        }
        self.remove_untrusted_cas_from_chain();
        self.verify()?;
        Ok(self)
    }
}

/// Builds the configuration for incoming connections. Returns `None` for a client, which accepts none.
fn build_acceptor(
    settings: &EndpointSettings,
    credentials: &Credentials,
) -> Result<Option<Acceptor>, CredentialsError> {
    let EndpointSettings { crypto, wall_clock, entropy, role, timeouts, .. } = settings;
    if matches!(role, EndpointRole::Client) {
        return Ok(None);
    }
    let verifier = WebPkiClientVerifier::builder_with_provider(root_store(credentials)?, Arc::clone(crypto))
        .build()
        .map_err(|error| CredentialsError::Tls(error.to_string()))?;
    let mut tls = rustls::ServerConfig::builder_with_details(Arc::clone(crypto), Arc::clone(wall_clock))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(tls_error)?
        .with_client_cert_verifier(Arc::clone(&verifier))
        .with_single_cert(credentials.chain.clone(), credentials.key.clone_key())
        .map_err(tls_error)?;
    tls.alpn_protocols = vec![role.alpn_protocol().to_vec()];
    tls.send_tls13_tickets = 0;
    if let EndpointRole::Gossip { resumed_sessions } = role {
        let cache = ServerSessionMemoryCache::new(TLS_SESSIONS_MAX);
        let resumed_sessions = Arc::clone(resumed_sessions);
        tls.session_storage = Arc::new(CountingSessionStore { cache, resumed_sessions });
        tls.send_tls13_tickets = TICKETS_PER_HANDSHAKE;
    }
    let tls = Arc::new(tls);
    let quic_tls = QuicServerConfig::try_from(Arc::clone(&tls))
        .map_err(|error| CredentialsError::Tls(error.to_string()))?;
    let mut config = server_config_with_address_tokens(quic_tls, *entropy, Arc::clone(wall_clock));
    let mut transport = transport_config(role, *timeouts);
    if matches!(role, EndpointRole::Node) {
        // The server widens this window when the peer has proved to be a node.
        transport.receive_window(VarInt::from_u32(CLIENT_WINDOW_BYTES));
    }
    config.transport_config(Arc::new(transport)).migration(false);
    Ok(Some(Acceptor { quic_config: config, tls_config: tls, verifier }))
}

fn client_config(
    settings: &EndpointSettings,
    credentials: &Credentials,
) -> Result<quinn::ClientConfig, CredentialsError> {
    let EndpointSettings { crypto, wall_clock, entropy, role, timeouts, renewal_count } = settings;
    let mut tls = rustls::ClientConfig::builder_with_details(Arc::clone(crypto), Arc::clone(wall_clock))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(tls_error)?
        .with_root_certificates(root_store(credentials)?)
        .with_client_auth_cert(credentials.chain.clone(), credentials.key.clone_key())
        .map_err(tls_error)?;
    tls.alpn_protocols = vec![role.alpn_protocol().to_vec()];
    tls.resumption = match role {
        EndpointRole::Client | EndpointRole::Node => rustls::client::Resumption::disabled(),
        EndpointRole::Gossip { .. } => rustls::client::Resumption::in_memory_sessions(TLS_SESSIONS_MAX),
    };
    let quic_tls =
        QuicClientConfig::try_from(tls).map_err(|error| CredentialsError::Tls(error.to_string()))?;
    let mut config = quinn::ClientConfig::new(Arc::new(quic_tls));
    config.transport_config(Arc::new(transport_config(role, *timeouts)));
    let cid_generator =
        Mutex::new(SeededCidGenerator { rng: entropy.stream("quic initial ids", *renewal_count) });
    config.initial_dst_cid_provider(Arc::new(move || lock(&cid_generator).generate_cid()));
    Ok(config)
}

fn transport_config(role: &EndpointRole, timeouts: Timeouts) -> quinn::TransportConfig {
    let mut config = quinn::TransportConfig::default();
    let mut ack_frequency = quinn::AckFrequencyConfig::default();
    ack_frequency.ack_eliciting_threshold(ACK_THRESHOLD_PACKETS);
    let idle_timeout = quinn::IdleTimeout::try_from(timeouts.idle).expect("some seconds fit");
    let mut mtu_discovery = quinn::MtuDiscoveryConfig::default();
    mtu_discovery.upper_bound(UDP_PAYLOAD_BYTES_MAX);
    config
        .congestion_controller_factory(Arc::new(CorrectedCubicFactory))
        .mtu_discovery_config(Some(mtu_discovery))
        .max_idle_timeout(Some(idle_timeout))
        .keep_alive_interval(Some(KEEP_ALIVE_INTERVAL))
        .ack_frequency_config(Some(ack_frequency))
        .initial_rtt(INITIAL_RTT)
        .stream_receive_window(VarInt::from_u32(STREAM_WINDOW_BYTES))
        .receive_window(VarInt::from_u32(CONNECTION_WINDOW_BYTES))
        .send_window(u64::from(CONNECTION_WINDOW_BYTES))
        .max_concurrent_uni_streams(VarInt::from_u32(LANE_COUNT))
        .max_concurrent_bidi_streams(VarInt::from_u32(REQUEST_STREAMS_MAX))
        // `None` disables datagrams, which only gossip uses.
        .datagram_receive_buffer_size(None);
    if matches!(role, EndpointRole::Gossip { .. }) {
        let gossip_idle_timeout =
            quinn::IdleTimeout::try_from(GOSSIP_IDLE_TIMEOUT).expect("half a minute fits");
        config
            .max_idle_timeout(Some(gossip_idle_timeout))
            .keep_alive_interval(None)
            .mtu_discovery_config(Some(quinn::MtuDiscoveryConfig::default()))
            .datagram_receive_buffer_size(Some(DATAGRAM_RECEIVE_BYTES))
            .datagram_send_buffer_size(DATAGRAM_SEND_BYTES)
            .max_concurrent_bidi_streams(VarInt::from_u32(GOSSIP_STREAMS_MAX))
            .max_concurrent_uni_streams(VarInt::from_u32(0))
            .stream_receive_window(VarInt::from_u32(GOSSIP_STREAM_WINDOW_BYTES))
            .receive_window(VarInt::from_u32(GOSSIP_CONNECTION_WINDOW_BYTES));
    }
    config
}

/// TLS sessions that other members can resume, and the number of resumed ones.
#[derive(Debug)]
struct CountingSessionStore {
    cache: Arc<ServerSessionMemoryCache>,
    resumed_sessions: Arc<AtomicU64>,
}

impl StoresServerSessions for CountingSessionStore {
    fn put(&self, key: Vec<u8>, value: Vec<u8>) -> bool {
        self.cache.put(key, value)
    }

    fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.cache.get(key)
    }

    /// TLS 1.3 removes a session when it is resumed, so no ticket works twice.
    fn take(&self, key: &[u8]) -> Option<Vec<u8>> {
        let session = self.cache.take(key);
        if session.is_some() {
            self.resumed_sessions.fetch_add(1, Ordering::Relaxed);
        }
        session
    }

    fn can_cache(&self) -> bool {
        self.cache.can_cache()
    }
}

/// Returns the trusted CAs of the credentials as trust anchors.
fn root_store(credentials: &Credentials) -> Result<Arc<RootCertStore>, CredentialsError> {
    let mut root_store = RootCertStore::empty();
    for authority in &credentials.authorities {
        root_store.add(authority.clone()).map_err(tls_error)?;
    }
    Ok(Arc::new(root_store))
}

fn tls_error(error: rustls::Error) -> CredentialsError {
    CredentialsError::Tls(error.to_string())
}

/// Returns the configuration of an endpoint that takes all its randomness from `entropy`, and derives its stateless reset
/// key from `reset_secret`.
fn endpoint_config(reset_secret: &[u8], entropy: Seed) -> quinn::EndpointConfig {
    let mut config = quinn::EndpointConfig::new(Arc::new(ResetKey::derive(reset_secret)));
    let cid_rng = entropy.stream("quic connection ids", 0);
    config.rng_seed(Some(derive_secrets(entropy).rng_seed)).grease_quic_bit(false);
    config.cid_generator(move || Box::new(SeededCidGenerator { rng: cid_rng.clone() }));
    config
}

/// Generates connection IDs of fixed length from a seeded random stream.
struct SeededCidGenerator {
    rng: rng::Stream,
}

impl ConnectionIdGenerator for SeededCidGenerator {
    fn generate_cid(&mut self) -> ConnectionId {
        ConnectionId::new(&self.rng.draw().to_le_bytes())
    }

    fn cid_len(&self) -> usize {
        CONNECTION_ID_BYTES
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{sleep, timeout};

    use super::*;
    use crate::base::id::NodeId;
    use crate::quic::Authority;
    use crate::quic::tls::identity::server_name;

    /// Connects one node to another one, which reads everything.
    async fn connect() -> quinn::Connection {
        let authority = Authority::generate("demo").unwrap();
        let endpoint = |id| {
            let caller = Caller::Node(NodeId::new(id).unwrap());
            let credentials = authority.issue(Identity { caller, cluster: "demo".parse().unwrap() }).unwrap();
            let environment = Environment::system("127.0.0.1:0".parse().unwrap()).unwrap();
            open(&environment, &credentials, &EndpointRole::Node).unwrap().0
        };
        let server = endpoint(1);
        let client = endpoint(2);
        let address = server.local_addr().unwrap();
        tokio::spawn(async move {
            let connection = server.accept().await.unwrap().await.unwrap();
            while let Ok(mut stream) = connection.accept_uni().await {
                while let Ok(Some(_)) = stream.read_chunk(usize::MAX, true).await {}
            }
        });
        let connecting = client.connect(address, &server_name(&"demo".parse().unwrap())).unwrap();
        connecting.await.unwrap()
    }

    #[tokio::test]
    async fn initial_congestion_window_fits_a_large_message() {
        let connection = connect().await;
        let window = connection.stats().path.cwnd;
        assert!(
            window >= super::super::congestion::INITIAL_WINDOW_BYTES,
            "only {window} bytes may be in flight"
        );
    }

    #[tokio::test]
    async fn mtu_discovery_raises_the_packet_size() {
        let connection = connect().await;
        let mut stream = connection.open_uni().await.unwrap();
        let search = async {
            while connection.stats().path.current_mtu < UDP_PAYLOAD_BYTES_MAX - 100 {
                stream.write_all(&[0; 1000]).await.unwrap();
                sleep(Duration::from_millis(1)).await;
            }
        };
        timeout(Duration::from_secs(10), search)
            .await
            .expect("the loopback interface has room for larger packets");
    }
}
