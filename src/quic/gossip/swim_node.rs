//! [`SwimNode`]: a standalone SWIM member, without consensus.

use core::time::Duration;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::{broadcast, mpsc, oneshot};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::GossipEndpoint;
use super::driver::{self, Command, DriverHandle};
use super::port::PortGuard;
use crate::base::id::{ClusterName, NameError, NodeId, PeerName};
use crate::driver::{Clock, TokioClock};
use crate::node::Caller;
use crate::quic::connection::endpoint::{self, EndpointRole};
use crate::quic::{
    CertificateReloader, Credentials, CredentialsError, EndpointError, Environment, Identity,
    development_authority, own_address,
};
use crate::swim::{Config, ConfigError, Event, Lifecycle, METADATA_MAX, Member, Start, Stats, Swim, Timing};

/// Capacity of the queue from the network to the driver. When it is full, datagrams are dropped and requests wait.
const INPUTS_MAX: usize = 4096;
/// Maximum number of events that are buffered for a subscriber. A slower subscriber misses the oldest ones.
const EVENTS_MAX: usize = 1024;
/// Time limit for notifying the peers that the connections are closed.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);
/// Time limit for another member to acknowledge that this one leaves.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum length of a gossip datagram, in bytes. It fits into a QUIC packet on any path.
pub const DATAGRAM_MAX: usize = 1100;
/// The value of [`SwimConfig::suspect_timeout_ms`] that overrides nothing.
const SUSPECT_TIMEOUT_UNSET: u64 = 0;
/// The value of [`SwimConfig::node_id`] that configures no ID.
const NODE_ID_UNSET: u64 = 0;

/// The configuration of a [`SwimNode`].
///
/// The defaults suit tests that run all members in one process: a random ID, a free port on 127.0.0.1, and a
/// certificate from a certificate authority (CA) that exists only in this process. Members in different processes need
/// [`credentials`](Self::credentials) from the same CA.
#[derive(Clone, Debug)]
pub struct SwimConfig {
    /// The ID of this member, which must match its certificate.
    ///
    /// With 0, the default, the member uses the ID in `credentials`, or a random one if it has none.
    pub node_id: u64,
    /// Address to listen on.
    pub bind_addr: SocketAddr,
    /// The address that other members dial. Defaults to the bound address.
    ///
    /// If the bound address is a wildcard, the member advertises and logs the address from which this host reaches its
    /// seeds.
    pub advertise_addr: Option<SocketAddr>,
    /// The seed members to join through, as `host:port`.
    ///
    /// A DNS name can stand for many members, including this one. It is resolved again for as long as the member runs.
    /// See `docs/develop/gossip.md#seeds`.
    #[doc(alias = "seeds")]
    pub known_peers: Vec<PeerName>,
    /// The interval between two probes in milliseconds, at least 10. With 1000, the default, `timing.period` applies.
    pub protocol_period_ms: u64,
    /// The minimum time that a suspect has to refute the suspicion, in milliseconds.
    ///
    /// With 0, the default, it grows with the size of the cluster: four periods for ten members, and eight for a
    /// hundred.
    pub suspect_timeout_ms: u64,
    /// The name of the cluster, which must match the certificate in `credentials`. Defaults to `development`.
    pub cluster: String,
    /// The failure domain of this member, or 0 if the cluster has none.
    pub zone: u16,
    /// Up to 64 KiB of application data, which other members read with [`SwimNode::metadata`].
    pub metadata: Vec<u8>,
    /// The member's node certificate and private key.
    ///
    /// With `None`, the default, the [development CA](development_authority) of this process issues them. The member
    /// can then reach only members in the same process.
    pub credentials: Option<Credentials>,
    /// All timing settings. Defaults to [`Timing::LAN`].
    ///
    /// `protocol_period_ms` and `suspect_timeout_ms` override `period` and `suspicion_min`, unless they have their defaults.
    pub timing: Timing,
}

impl Default for SwimConfig {
    fn default() -> SwimConfig {
        SwimConfig {
            node_id: NODE_ID_UNSET,
            bind_addr: SocketAddr::from(([127, 0, 0, 1], 0)),
            advertise_addr: None,
            known_peers: Vec::new(),
            protocol_period_ms: 1000,
            suspect_timeout_ms: SUSPECT_TIMEOUT_UNSET,
            cluster: "development".to_owned(),
            zone: 0,
            metadata: Vec::new(),
            credentials: None,
            timing: Timing::LAN,
        }
    }
}

/// The reason why a [`SwimNode`] failed to start or rejected a call. Nothing was changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SwimNodeError {
    /// The cluster name is invalid.
    #[error(transparent)]
    Name(#[from] NameError),
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The certificates cannot be used.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// The certificate is not a node certificate, or does not match [`SwimConfig::node_id`] and
    /// [`SwimConfig::cluster`].
    #[error(
        "the certificate is for {0}, not for this member: use the certificate of this member, and check `node_id` and `cluster`"
    )]
    NotOurs(Identity),
    /// The endpoint cannot be opened.
    #[error(transparent)]
    Endpoint(#[from] EndpointError),
    /// The socket cannot be opened.
    #[error("cannot listen on {address}: {reason}")]
    Bind {
        /// Address to listen on.
        address: SocketAddr,
        /// Error that the operating system returned.
        reason: std::io::Error,
    },
    /// The address is a wildcard, which others cannot dial, and no address of this host can be derived instead.
    #[error("other members cannot dial {0}: set advertise_addr to the address at which they reach this host")]
    Wildcard(SocketAddr),
    /// The advertised address and the listening address are of different families (IPv4 and IPv6).
    #[error(
        "other members cannot reach {advertised}: this member listens on {listening}, which is of the other address family"
    )]
    Family {
        /// Address that others would dial.
        advertised: SocketAddr,
        /// Address on which the member listens.
        listening: SocketAddr,
    },
    /// The member has left, or has stopped because another process uses its ID.
    #[error("the member has stopped")]
    Stopped,
}

/// A standalone SWIM member, for gossip membership and failure detection without Raft.
///
/// A `SwimNode` joins through its [seed members](SwimConfig::known_peers), learns about all other members, and probes
/// them in the background. Read its current view with [`members`](Self::members), and follow changes with
/// [`events`](Self::events). The view is eventually consistent: a member that was declared dead can come back. See
/// `docs/develop/gossip.md#what-you-can-rely-on`.
///
/// Call [`leave`](Self::leave) to shut down gracefully. If you drop the member instead, the others detect a crash.
/// Either way, its port is free at once.
///
/// # Certificates
///
/// **Members in different processes need [`credentials`](SwimConfig::credentials) from the same certificate authority
/// (CA).** Without credentials, each process generates its own CA. The TLS handshakes then fail, and each member stays
/// alone and reports [`Event::DialFailed`]. Create the certificates with `rivven-cluster certs` or with
/// [`Authority`](crate::quic::Authority).
///
/// # Examples
///
/// Member 2 joins through member 1, with certificates from
/// `rivven-cluster certs --cluster demo --nodes 1,2 --out certs`:
///
/// ```no_run
/// use std::path::Path;
///
/// use rivven_cluster::quic::Credentials;
/// use rivven_cluster::{SwimConfig, SwimNode};
///
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let certs = Path::new("certs");
/// let credentials = Credentials::read(
///     &certs.join("ca.pem"),
///     &certs.join("node-2.pem"),
///     &certs.join("node-2.key"),
/// )?;
/// let node = SwimNode::new(SwimConfig {
///     cluster: "demo".to_owned(),
///     credentials: Some(credentials),
///     bind_addr: "10.0.0.2:7946".parse()?,
///     known_peers: vec!["10.0.0.1:7946".parse()?],
///     ..SwimConfig::default()
/// })
/// .await?;
/// # Ok(())
/// # }
/// ```
///
/// Members in the same process, as in a test, need no certificates:
///
/// ```
/// use rivven_cluster::{SwimConfig, SwimNode};
///
/// #[tokio::main]
/// async fn main() -> Result<(), Box<dyn std::error::Error>> {
///     let first = SwimNode::new(SwimConfig::default()).await?;
///     let known_peers = vec![first.address().to_string().parse()?];
///     let second =
///         SwimNode::new(SwimConfig { known_peers, ..SwimConfig::default() }).await?;
///
///     let mut events = first.events();
///     while first.members().await?.len() < 2 {
///         println!("{:?}", events.recv().await?);
///     }
///     Ok(second.leave().await?)
/// }
/// ```
#[doc(alias("gossip", "membership"))]
pub struct SwimNode {
    id: NodeId,
    advertised_address: SocketAddr,
    /// Channels to the task that runs the SWIM protocol.
    driver: DriverHandle,
    /// Number of TLS sessions that other members have resumed.
    resumed_sessions: Arc<AtomicU64>,
    /// The QUIC endpoint, and the connections to the other members.
    gossip: GossipEndpoint,
    certificate_reloader: CertificateReloader,
    /// Closes the socket when the member is dropped.
    _port_guard: PortGuard,
}

impl SwimNode {
    /// Starts a member.
    ///
    /// This returns as soon as the member is listening. It then contacts its seeds in the background until one accepts
    /// it.
    ///
    /// # Errors
    ///
    /// Fails if the configuration is invalid, or if the certificate or the address cannot be used.
    pub async fn new(mut config: SwimConfig) -> Result<SwimNode, SwimNodeError> {
        let bind_address = config.bind_addr;
        let bind_error = |reason| SwimNodeError::Bind { address: bind_address, reason };
        let environment = Environment::system(bind_address).map_err(bind_error)?;
        let listen_address = environment.socket.local_addr().map_err(bind_error)?;
        if config.advertise_addr.is_none() && listen_address.ip().is_unspecified() {
            config.advertise_addr =
                Some(derive_advertised_address(listen_address, config.known_peers.clone()).await?);
        }
        SwimNode::start_on(&config, environment, Box::new(TokioClock::start()))
    }

    /// Starts a member on a socket and a clock of your own. It needs a tokio runtime.
    pub fn start_on(
        config: &SwimConfig,
        mut environment: Environment,
        clock: Box<dyn Clock + Send>,
    ) -> Result<SwimNode, SwimNodeError> {
        let bind_error = |reason| SwimNodeError::Bind { address: config.bind_addr, reason };
        let port_guard = PortGuard::take_over(&mut environment.socket).map_err(bind_error)?;
        let listen_address = environment.socket.local_addr().map_err(bind_error)?;
        let advertised_address = config.advertise_addr.unwrap_or(listen_address);
        if advertised_address.ip().is_unspecified() {
            return Err(SwimNodeError::Wildcard(advertised_address));
        }
        let is_dual_stack = listen_address.is_ipv6() && listen_address.ip().is_unspecified();
        if advertised_address.is_ipv6() != listen_address.is_ipv6() && !is_dual_stack {
            return Err(SwimNodeError::Family { advertised: advertised_address, listening: listen_address });
        }
        let MemberIdentity { id, cluster, credentials } = member_identity(config, &environment)?;
        let resumed_sessions = Arc::default();
        let role = EndpointRole::Gossip { resumed_sessions: Arc::clone(&resumed_sessions) };
        let (endpoint, reloadable_endpoint) = endpoint::open(&environment, &credentials, &role)?;
        let certificate_reloader = CertificateReloader::default();
        certificate_reloader.add_endpoint(reloadable_endpoint);
        // The boot ID distinguishes this process from others with the same member ID.
        let random_bits = environment.entropy.stream("swim boot", 0).draw();
        let boot_id = u32::try_from(random_bits >> u32::BITS).expect("half of 64 bits");
        let (input_sender, input_receiver) = mpsc::channel(INPUTS_MAX);
        let protocol_config =
            build_protocol_config(config, id, cluster.clone(), advertised_address, boot_id)?;
        // A standalone member persists nothing, so it remembers no epoch from before a restart.
        let start =
            Start { wall: clock.wall(), remembered: None, seed: environment.entropy.child("swim", 0) };
        let swim = Swim::start(protocol_config, start, clock.now())?;
        let (event_sender, _) = broadcast::channel(EVENTS_MAX);
        let gossip = GossipEndpoint::start(endpoint, cluster, id, input_sender, Some(event_sender.clone()));
        let driver = driver::start(swim, clock, gossip.clone(), input_receiver, event_sender);
        Ok(SwimNode {
            id,
            advertised_address,
            driver,
            resumed_sessions,
            gossip,
            certificate_reloader,
            _port_guard: port_guard,
        })
    }

    /// Returns the ID of this member.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.id
    }

    /// Returns the address that other members dial.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.advertised_address
    }

    /// Returns the current stage of the member's lifecycle.
    #[must_use]
    pub fn lifecycle(&self) -> Lifecycle {
        *self.driver.lifecycle.borrow()
    }

    /// Subscribes to future membership events.
    ///
    /// A subscriber that falls behind gets `RecvError::Lagged`, and should read [`members`](Self::members) again.
    #[must_use]
    pub fn events(&self) -> broadcast::Receiver<Event> {
        self.driver.events.subscribe()
    }

    /// Returns all known members with their states, starting with this one.
    ///
    /// # Errors
    ///
    /// Returns [`SwimNodeError::Stopped`] if this member has stopped.
    pub async fn members(&self) -> Result<Vec<Member>, SwimNodeError> {
        self.request(Command::Members).await
    }

    /// Returns the counters of this member.
    ///
    /// # Errors
    ///
    /// Returns [`SwimNodeError::Stopped`] if this member has stopped.
    pub async fn stats(&self) -> Result<Stats, SwimNodeError> {
        self.request(Command::Stats).await
    }

    /// Returns the latest metadata that has arrived from `member`.
    ///
    /// During an update, this is the previous value. It is empty if the member has none, or before its first value
    /// has arrived.
    ///
    /// # Errors
    ///
    /// Returns [`SwimNodeError::Stopped`] if this member has stopped.
    pub async fn metadata(&self, member: NodeId) -> Result<Vec<u8>, SwimNodeError> {
        self.request(|reply| Command::Metadata { member, reply }).await
    }

    /// Replaces the metadata of this member, and publishes it to the others.
    ///
    /// # Errors
    ///
    /// Returns [`SwimNodeError::Config`] if the metadata exceeds 64 KiB, and [`SwimNodeError::Stopped`] if this member
    /// has stopped.
    pub async fn set_metadata(&self, metadata: Vec<u8>) -> Result<(), SwimNodeError> {
        if metadata.len() > METADATA_MAX {
            return Err(ConfigError::Metadata(metadata.len()).into());
        }
        self.driver.commands.send(Command::SetMetadata(metadata)).await.map_err(|_| SwimNodeError::Stopped)
    }

    /// Returns the number of datagrams that were dropped because a queue was full or a peer could not be dialed.
    #[must_use]
    pub fn datagrams_dropped(&self) -> u64 {
        self.gossip.dropped_datagrams()
    }

    /// Returns how often another member has resumed a TLS session with this one instead of a full handshake.
    #[must_use]
    pub fn sessions_resumed(&self) -> u64 {
        self.resumed_sessions.load(Ordering::Relaxed)
    }

    /// Returns a handle that replaces the member's certificate without a restart.
    #[must_use]
    pub fn certificate_reloader(&self) -> &CertificateReloader {
        &self.certificate_reloader
    }

    /// Announces that this member is leaving, and shuts it down.
    ///
    /// This waits up to 10 s for another member to acknowledge the announcement.
    ///
    /// # Errors
    ///
    /// Returns [`SwimNodeError::Stopped`] if the member had already stopped.
    pub async fn leave(mut self) -> Result<(), SwimNodeError> {
        self.driver.commands.send(Command::Leave).await.map_err(|_| SwimNodeError::Stopped)?;
        let departure = self.driver.lifecycle.wait_for(|lifecycle| *lifecycle == Lifecycle::Gone);
        if timeout(LEAVE_TIMEOUT, departure).await.is_err() {
            tracing::warn!("no member acknowledged this member's departure within {LEAVE_TIMEOUT:?}");
        }
        self.gossip.close();
        let _ = timeout(CLOSE_TIMEOUT, self.gossip.endpoint().wait_idle()).await;
        Ok(())
    }

    /// Sends a command to the driver, and waits for its reply.
    async fn request<T>(
        &self,
        make_command: impl FnOnce(oneshot::Sender<T>) -> Command,
    ) -> Result<T, SwimNodeError> {
        let (reply, reply_receiver) = oneshot::channel();
        self.driver.commands.send(make_command(reply)).await.map_err(|_| SwimNodeError::Stopped)?;
        reply_receiver.await.map_err(|_| SwimNodeError::Stopped)
    }
}

impl Drop for SwimNode {
    fn drop(&mut self) {
        self.driver.task.abort();
        self.certificate_reloader.release_endpoints();
        self.gossip.close();
    }
}

impl core::fmt::Debug for SwimNode {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.debug_struct("SwimNode")
            .field("id", &self.id)
            .field("address", &self.advertised_address)
            .finish_non_exhaustive()
    }
}

/// Returns the address from which this host reaches `seeds`, for a member that listens on a wildcard.
async fn derive_advertised_address(
    listen_address: SocketAddr,
    seeds: Vec<PeerName>,
) -> Result<SocketAddr, SwimNodeError> {
    let no_known_members = &[];
    let derivation = spawn_blocking(move || own_address::derive(listen_address, &seeds, no_known_members));
    let address = match derivation.await.map_err(|_| SwimNodeError::Stopped)? {
        Ok(address) => address,
        Err(reason) => {
            tracing::error!("{reason}");
            return Err(SwimNodeError::Wildcard(listen_address));
        }
    };
    if address.ip().is_loopback() {
        tracing::warn!(
            "this member advertises {address}, because its seeds are local; for other hosts, set advertise_addr"
        );
    } else {
        tracing::info!("this member advertises {address}; set advertise_addr to use another address");
    }
    Ok(address)
}

struct MemberIdentity {
    id: NodeId,
    cluster: ClusterName,
    credentials: Credentials,
}

/// Checks the configured credentials against the ID and the cluster name. If there are none, the development CA issues them.
fn member_identity(config: &SwimConfig, environment: &Environment) -> Result<MemberIdentity, SwimNodeError> {
    let cluster: ClusterName = config.cluster.parse()?;
    // `NODE_ID_UNSET` becomes `None`.
    let configured_id = NodeId::new(config.node_id);
    if let Some(credentials) = &config.credentials {
        let identity = credentials.identity();
        if let Caller::Node(id) = identity.caller
            && identity.cluster == cluster
            && configured_id.is_none_or(|configured_id| configured_id == id)
        {
            return Ok(MemberIdentity { id, cluster, credentials: credentials.clone() });
        }
        return Err(SwimNodeError::NotOurs(identity.clone()));
    }
    let random_odd_number = environment.entropy.stream("swim id", 0).draw() | 1;
    let random_id = NodeId::new(random_odd_number).expect("an odd number is not zero");
    let id = configured_id.unwrap_or(random_id);
    let credentials =
        development_authority().issue(Identity { caller: Caller::Node(id), cluster: cluster.clone() })?;
    Ok(MemberIdentity { id, cluster, credentials })
}

/// Returns `config.timing`, overridden by `protocol_period_ms` and `suspect_timeout_ms` unless they have their defaults.
fn effective_timing(config: &SwimConfig) -> Timing {
    let mut requested_timing = config.timing;
    if config.suspect_timeout_ms != SUSPECT_TIMEOUT_UNSET {
        requested_timing.suspicion_min = Some(Duration::from_millis(config.suspect_timeout_ms));
    }
    let adjusted_timing =
        apply_protocol_period(requested_timing, Duration::from_millis(config.protocol_period_ms));

    let has_custom_period = requested_timing.period != Timing::LAN.period;
    if has_custom_period && requested_timing.period != adjusted_timing.period {
        tracing::warn!(
            "`timing.period` is {:?}, but `protocol_period_ms` makes it {:?}",
            requested_timing.period,
            adjusted_timing.period
        );
    }
    let has_custom_probe_timeout = requested_timing.probe_timeout != Timing::LAN.probe_timeout;
    if has_custom_probe_timeout && requested_timing.probe_timeout != adjusted_timing.probe_timeout {
        tracing::warn!(
            "`timing.probe_timeout` is lowered to {:?}, which is half of the period",
            adjusted_timing.probe_timeout
        );
    }
    adjusted_timing
}

/// Replaces the period of `timing` with `protocol_period`.
///
/// If `protocol_period` has its default, `timing` keeps its own period, unless it is invalid even with a capped probe timeout.
fn apply_protocol_period(timing: Timing, protocol_period: Duration) -> Timing {
    let is_default = protocol_period == Timing::LAN.period;
    if is_default {
        for candidate in [timing, cap_probe_timeout(timing)] {
            if candidate.validate().is_ok() {
                return candidate;
            }
        }
    }
    cap_probe_timeout(Timing { period: protocol_period, ..timing })
}

/// Limits the probe timeout to half of the period.
fn cap_probe_timeout(timing: Timing) -> Timing {
    Timing { probe_timeout: timing.probe_timeout.min(timing.period / 2), ..timing }
}

/// Converts a [`SwimConfig`] to the validated configuration of the sans-IO protocol.
fn build_protocol_config(
    config: &SwimConfig,
    id: NodeId,
    cluster: ClusterName,
    advertised_address: SocketAddr,
    boot_id: u32,
) -> Result<Config, SwimNodeError> {
    let timing = effective_timing(config);
    let is_own_address = |peer: &PeerName| peer.as_str() == advertised_address.to_string();
    let protocol_config = Config {
        zone: config.zone,
        metadata: config.metadata.clone(),
        seeds: config.known_peers.iter().filter(|peer| !is_own_address(peer)).cloned().collect(),
        timing,
        datagram_max: DATAGRAM_MAX,
        ..Config::new(id, cluster, advertised_address, boot_id)
    };
    protocol_config.validate()?;
    Ok(protocol_config)
}

#[cfg(test)]
mod tests {
    use core::assert_matches;

    use super::*;

    #[tokio::test]
    async fn certificate_of_another_cluster_is_rejected() {
        let identity =
            Identity { caller: Caller::Node(NodeId::new(1).unwrap()), cluster: "other".parse().unwrap() };
        let credentials = Some(development_authority().issue(identity).unwrap());
        let started = SwimNode::new(SwimConfig { credentials, ..SwimConfig::default() }).await;
        assert_matches!(started, Err(SwimNodeError::NotOurs(_)));
    }

    #[tokio::test]
    async fn metadata_beyond_the_limit_is_rejected() {
        let member = SwimNode::new(SwimConfig::default()).await.unwrap();
        member.set_metadata(vec![0; METADATA_MAX]).await.unwrap();
        assert_matches!(member.set_metadata(vec![0; METADATA_MAX + 1]).await, Err(SwimNodeError::Config(_)));
    }

    #[test]
    fn preset_applies_unless_a_field_in_milliseconds_overrides_it() {
        let wan = SwimConfig { timing: Timing::WAN, ..SwimConfig::default() };
        assert_eq!(effective_timing(&wan), Timing::WAN);
        let faster = effective_timing(&SwimConfig { protocol_period_ms: 200, ..wan });
        assert_eq!((faster.period.as_millis(), faster.probe_timeout.as_millis()), (200, 100));
        let invalid = Timing { period: Duration::ZERO, ..Timing::LAN };
        assert_eq!(effective_timing(&SwimConfig { timing: invalid, ..SwimConfig::default() }), Timing::LAN);
    }
}
