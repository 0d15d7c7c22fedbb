//! [`RaftNode`]: starts a complete node in one call, with the key-value store or the application's state machine.
//!
//! It combines the sans-IO node, its driver, a segment log, the QUIC transport and a client. An application that needs
//! another store or clock uses [`NodeBuilder`] instead.

use core::convert::Infallible;
use core::ops::Range;
use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;

use tokio::sync::oneshot;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::sleep;

use super::boxed::{BoxedMachine, OnEvent};
use super::launch::{DriverHandle, DriverTask, OwnerLink, system};
use super::settings::NodeSettings;
use crate::application::kv::KeyValue;
use crate::application::state_machine::StateMachine;
use crate::base::id::{ClusterName, NameError, NodeId, PeerName};
use crate::base::primitives::saturating_u64;
use crate::driver::{Clock, Disk, DriverError, Handle, Meter, Observer, Watched, recorder};
use crate::node::protocol::request::NodeRequest;
use crate::node::{Caller, Config, Health, Limits, NotReady, Partitioning, Reply, Request, Status};
use crate::quic::join::{SharedSettings, reception};
use crate::quic::tls::authority::development_authority;
use crate::quic::{
    BoxFuture, CertificateReloader, Client, ClientConfig, Credentials, CredentialsError, EndpointError,
    Environment, Identity, LaunchError, MemoryBudget, NodeBuilder, Parts, RunningNode, resolve,
};
use crate::raft::{Timing, TimingError};

/// Default base port. Node `n` listens on this port plus `n`.
const BASE_PORT: u16 = 9093;
/// Request timeout of the node's client.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between two readiness checks.
const READY_INTERVAL: Duration = Duration::from_millis(20);

/// The configuration of a [`RaftNode`].
///
/// The defaults suit tests that run all nodes in one process. Node `n` listens on 127.0.0.1 at port `base_port + n`,
/// gets its certificate from a certificate authority (CA) that exists only in this process, and stores its data in a
/// temporary directory.
///
/// For a real deployment, set [`addresses`](Self::addresses), [`data_dir`](Self::data_dir) and
/// [`credentials`](Self::credentials). Nodes in different processes can connect only if their certificates come from
/// the same CA.
///
/// This type has only the common settings, and starts a node without gossip, join tokens or a metrics endpoint.
/// [`RaftNode::from_file`] supports [all settings](crate::guide::configuration).
///
/// # Examples
///
/// Node 1 of three, with certificates from `rivven-cluster certs --cluster prod --nodes 1,2,3 --out certs`:
///
/// ```no_run
/// use std::path::Path;
///
/// use rivven_cluster::quic::Credentials;
/// use rivven_cluster::{RaftConfig, RaftNode};
///
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let certs = Path::new("certs");
/// let credentials = Credentials::read(
///     &certs.join("ca.pem"),
///     &certs.join("node-1.pem"),
///     &certs.join("node-1.key"),
/// )?;
/// let node = RaftNode::new(RaftConfig {
///     node_id: 1,
///     peers: vec![2, 3],
///     addresses: (1..=3).map(|id| (id, format!("node{id}.example.com:9093"))).collect(),
///     data_dir: Some("/var/lib/my-service".into()),
///     credentials: Some(credentials),
///     ..RaftConfig::default()
/// })
/// .await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct RaftConfig {
    /// The ID of this node, which must not be 0. Defaults to 1.
    pub node_id: u64,
    /// The IDs of all other founding nodes, or, to join an existing cluster, of some of its members.
    ///
    /// Defaults to none, which bootstraps a single-node cluster.
    pub peers: Vec<u64>,
    /// The range of the randomized election timeout, in milliseconds. Defaults to `500..1000`.
    ///
    /// A voter that does not hear from a leader for this long starts an election.
    pub election_timeout_ms: Range<u64>,
    /// The interval between the leader's heartbeats, in milliseconds. Defaults to 50.
    pub heartbeat_interval_ms: u64,
    /// The cluster name for the certificate that is issued if `credentials` is `None`. Defaults to `development`.
    ///
    /// With `credentials`, the node uses the cluster name in their certificate.
    pub cluster: String,
    /// The base port for nodes that are not in `addresses`. Defaults to 9093.
    ///
    /// Such a node listens on 127.0.0.1, at this port plus its ID.
    pub base_port: u16,
    /// The addresses of this node and its peers by ID, as `host:port`. The node listens on its own address.
    pub addresses: BTreeMap<u64, String>,
    /// The data directory. With `None`, the default, the node uses a temporary directory and deletes it when it stops.
    pub data_dir: Option<PathBuf>,
    /// The node's certificate and private key.
    ///
    /// With `None`, the default, the [development CA](development_authority) of this process issues them.
    pub credentials: Option<Credentials>,
    /// Whether a joining node becomes a voter as soon as it has caught up. Defaults to `true`.
    ///
    /// With `false`, it remains a learner until an operator or the leader promotes it.
    pub votes: bool,
    /// Whether the node serves reads under a leader lease, without contacting a quorum. Defaults to `false`.
    ///
    /// Lease reads [rely on clocks](crate::guide::consensus#lease-reads).
    pub lease_reads: bool,
    /// The settings for hosting partition replicas. Defaults to `None`, which hosts none.
    ///
    /// To use [topics](crate::PartitionManager), set this on all nodes.
    pub partitioning: Option<Partitioning>,
    /// The settings of the [flight recorder](crate::flight). Defaults to `None`, which disables it.
    pub recorder: Option<recorder::Settings>,
}

impl Default for RaftConfig {
    fn default() -> RaftConfig {
        let Timing { election_timeout, heartbeat_interval } = Timing::default();
        let millis = |time: Duration| saturating_u64(time.as_millis());
        RaftConfig {
            node_id: 1,
            peers: Vec::new(),
            election_timeout_ms: millis(election_timeout.start)..millis(election_timeout.end),
            heartbeat_interval_ms: millis(heartbeat_interval),
            cluster: "development".to_owned(),
            base_port: BASE_PORT,
            addresses: BTreeMap::new(),
            data_dir: None,
            credentials: None,
            votes: true,
            lease_reads: false,
            partitioning: None,
            recorder: None,
        }
    }
}

/// The reason why a [`RaftNode`] failed to start or has stopped.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RaftNodeError {
    /// The node ID is 0; IDs start at 1.
    #[error("0 is not a node id: use 1 or more")]
    NodeIdZero,
    /// `peers` contains the ID of this node, or contains an ID twice.
    #[error("`peers` of node {0} contains its own id or a duplicate")]
    PeerTwice(u64),
    /// The port of a node would be above 65535.
    #[error(
        "base_port {base_port} plus node id {node} is not a valid port: lower the port, or add the node to `addresses`"
    )]
    Port {
        /// Configured base port.
        base_port: u16,
        /// ID of the node whose port would be too high.
        node: u64,
    },
    /// The cluster name or an address is invalid.
    #[error(transparent)]
    Name(#[from] NameError),
    /// The election timeout or the heartbeat interval is invalid.
    #[error(transparent)]
    Timing(#[from] TimingError),
    /// The certificates cannot be used.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// The node cannot be started.
    #[error(transparent)]
    Launch(#[from] LaunchError),
    /// The client's endpoint cannot be opened.
    #[error(transparent)]
    Endpoint(#[from] EndpointError),
    /// The node has stopped.
    #[error(transparent)]
    Driver(#[from] DriverError),
    /// The node's task was cancelled or panicked, so it returned no result.
    #[error("the node's task was cancelled or panicked")]
    Cancelled,
    /// The node has stopped. [`RaftNode::stopped`] returns the reason.
    #[error("the node has stopped")]
    Stopped,
}

impl RaftNodeError {
    /// Returns whether a restart will keep failing until an operator changes a setting, a file or the binary.
    #[must_use]
    pub fn needs_correction(&self) -> bool {
        match self {
            RaftNodeError::Launch(error) => error.needs_correction(),
            RaftNodeError::Driver(error) => error.needs_correction(),
            RaftNodeError::NodeIdZero
            | RaftNodeError::PeerTwice(_)
            | RaftNodeError::Port { .. }
            | RaftNodeError::Name(_)
            | RaftNodeError::Timing(_) => true,
            RaftNodeError::Credentials(_)
            | RaftNodeError::Endpoint(_)
            | RaftNodeError::Cancelled
            | RaftNodeError::Stopped => false,
        }
    }

    /// Returns the exit code for a server that ends with this error, as `rivven-cluster run` chooses it.
    ///
    /// It is 78 (`EX_CONFIG`) if the error [needs a correction](Self::needs_correction), so that a supervisor can stop
    /// restarting the server, and 1 otherwise.
    #[must_use]
    pub fn exit_code(&self) -> ExitCode {
        if self.needs_correction() { ExitCode::from(78) } else { ExitCode::FAILURE }
    }
}

/// A running cluster node, with a client for the whole cluster.
///
/// A `RaftNode` replicates a state machine with Raft, stores its log and snapshots on disk, and serves peers and
/// clients over QUIC. It runs in the background on the current tokio runtime, and logs through `tracing`.
///
/// | To start a node | Use |
/// |---|---|
/// | with the built-in key-value store | [`new`](Self::new) |
/// | with your own state machine | [`with_state_machine`](Self::with_state_machine) |
/// | from the YAML file that `rivven-cluster init` or `join` writes | [`from_file`](Self::from_file) |
///
/// Send requests through [`client`](Self::client). It finds the leader, so your code is the same on every node.
///
/// # Shutdown
///
/// Call [`shutdown`](Self::shutdown) to stop the node gracefully. If you drop the node instead, it stops in the
/// background, and its peers treat that as a crash. It releases its port and its data directory within a few seconds.
///
/// A node can also stop by itself, for example when its disk fails or it is removed from the cluster. A server should
/// wait on [`stopped`](Self::stopped) and exit when that returns.
///
/// # Examples
///
/// A three-node cluster in one process. [`RaftConfig`] shows the settings for separate hosts.
///
/// ```
/// use rivven_cluster::{RaftConfig, RaftNode};
///
/// #[tokio::main]
/// async fn main() -> Result<(), Box<dyn std::error::Error>> {
///     let config =
///         |node_id, peers| RaftConfig { node_id, peers, ..RaftConfig::default() };
///     let node1 = RaftNode::new(config(1, vec![2, 3])).await?;
///     let node2 = RaftNode::new(config(2, vec![1, 3])).await?;
///     let node3 = RaftNode::new(config(3, vec![1, 2])).await?;
///
///     node1.client().put("color", "blue").await?;
///     assert_eq!(node3.client().get("color").await?, Some("blue".into()));
///
///     for node in [node1, node2, node3] {
///         node.shutdown().await?;
///     }
///     Ok(())
/// }
/// ```
pub struct RaftNode {
    running: RunningNode,
    client: Client,
    /// Tasks that end with the node.
    tasks: JoinSet<()>,
    /// Result of the node's task, once it was awaited.
    ended: Option<Option<Result<(), DriverError>>>,
    /// Stops the node when it is dropped.
    _owner: oneshot::Sender<Infallible>,
}

impl RaftNode {
    /// Starts a node with the built-in [key-value store](KeyValue).
    ///
    /// This returns as soon as the node is running, without waiting for a leader. A new cluster bootstraps when all
    /// founding nodes are running. Use [`wait_ready`](Self::wait_ready) to wait for that.
    ///
    /// # Errors
    ///
    /// Fails if the configuration is invalid, or if the certificate, the port or the data directory cannot be used. No
    /// stored data is lost.
    pub async fn new(config: RaftConfig) -> Result<RaftNode, RaftNodeError> {
        RaftNode::with_state_machine(config, KeyValue::default()).await
    }

    /// Starts a node with your own state machine.
    ///
    /// All nodes of a cluster must run the same state machine. They verify this if it has a
    /// [name](StateMachine::rules).
    ///
    /// Pass a [`Replicated`](crate::Replicated) state wrapped in [`Typed`](crate::Typed), and use it through
    /// [`Client::typed`]. For a [`StateMachine`] that works on bytes, use [`Client::propose`] and [`Client::query`].
    ///
    /// # Errors
    ///
    /// Fails like [`RaftNode::new`].
    pub async fn with_state_machine<S>(
        config: RaftConfig,
        state_machine: S,
    ) -> Result<RaftNode, RaftNodeError>
    where
        S: StateMachine + Send + 'static,
    {
        RaftNode::from_config(config, None, BoxedMachine(Box::new(state_machine))).await
    }

    /// Starts a node like [`with_state_machine`](Self::with_state_machine), with caches and queues that are sized for a budget.
    ///
    /// The other constructors size them as a budget of 1 GiB does.
    ///
    /// # Errors
    ///
    /// The same as for [`new`](Self::new).
    pub async fn with_memory<S>(
        config: RaftConfig,
        state_machine: S,
        budget: MemoryBudget,
    ) -> Result<RaftNode, RaftNodeError>
    where
        S: StateMachine + Send + 'static,
    {
        RaftNode::from_config(config, Some(budget), BoxedMachine(Box::new(state_machine))).await
    }

    #[inline(never)]
    fn from_config(
        config: RaftConfig,
        budget: Option<MemoryBudget>,
        state_machine: BoxedMachine,
    ) -> BoxFuture<Result<RaftNode, RaftNodeError>> {
        Box::pin(async move {
            // The DNS lookup blocks, so it does not run on a worker thread.
            let settings = spawn_blocking(move || config.into_settings(budget));
            let (settings, temporary) = settings.await.map_err(|_| RaftNodeError::Cancelled)??;
            RaftNode::launch(settings, temporary, state_machine, OnEvent(|_| ())).await
        })
    }

    /// Starts a node and its client.
    pub(crate) async fn launch<S, O>(
        settings: NodeSettings,
        temporary: Option<tempfile::TempDir>,
        state_machine: S,
        observer: O,
    ) -> Result<RaftNode, RaftNodeError>
    where
        S: StateMachine + Send + 'static,
        O: Observer<S> + Send + 'static,
    {
        let environment = Environment::system(SocketAddr::new(settings.bind.ip(), 0));
        let environment =
            environment.map_err(|error| system(&format!("cannot listen on {}", settings.bind), error))?;
        let start = |settings: NodeSettings, tether| async move {
            // Reading the log blocks.
            let started = spawn_blocking(move || {
                settings.start_tethered(tether, state_machine, (observer, Meter::default()))
            });
            Ok(started.await.map_err(|_| RaftNodeError::Cancelled)??)
        };
        RaftNode::assemble(settings, environment, temporary, start).await
    }

    /// Starts a node in the simulator, which supplies its sockets, disk and clock, and spawns its driver.
    ///
    /// `client` is the environment of the node's client. The node serves join requests.
    ///
    /// # Errors
    ///
    /// Fails like [`NodeBuilder::start_on`].
    #[doc(hidden)]
    pub async fn start_simulated<S, O, D, C>(
        builder: NodeBuilder,
        parts: Parts<D, C>,
        client: Environment,
        spawn: impl FnOnce(DriverTask) -> DriverHandle,
        state_machine: S,
        observer: O,
    ) -> Result<RaftNode, RaftNodeError>
    where
        S: StateMachine + Send + 'static,
        O: Observer<S> + Send + 'static,
        D: Disk + Send + 'static,
        C: Clock + Send + 'static,
    {
        let start = |settings: NodeSettings, tether| async move {
            Ok(settings.launch(parts, Ok, spawn, tether, state_machine, (observer, Meter::default()))?)
        };
        let settings = NodeSettings { shared: Some(SharedSettings::default()), ..builder.into() };
        RaftNode::assemble(settings, client, None, start).await
    }

    /// Opens the client of a node on `environment`, lets `start` start the node, and connects the two.
    async fn assemble<F>(
        mut settings: NodeSettings,
        environment: Environment,
        temporary: Option<tempfile::TempDir>,
        start: impl FnOnce(NodeSettings, OwnerLink) -> F,
    ) -> Result<RaftNode, RaftNodeError>
    where
        F: Future<Output = Result<RunningNode, RaftNodeError>>,
    {
        let own_address = settings.config.address.clone();
        let addresses = [&own_address].into_iter().chain(&settings.config.peers).cloned().collect();
        let client = Client::open(
            &environment,
            &settings.credentials,
            ClientConfig { addresses, timeout: CLIENT_TIMEOUT },
        )?;
        let (newcomers, reception) =
            settings.shared.take().map(|shared| reception::open(client.clone(), shared)).unzip();
        let (owner, dropped) = oneshot::channel();
        let tether = OwnerLink { owner: Some(dropped), _folder: temporary, newcomers };
        let running = start(settings, tether).await?;
        client.attach(own_address, running.handle.clone());
        running.renewal.include(client.certificate_reloader());
        Ok(RaftNode { running, client, tasks: reception.into_iter().collect(), ended: None, _owner: owner })
    }

    /// Runs a task until the node is dropped.
    #[cfg(feature = "config")]
    pub(crate) fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn(task);
    }

    /// Waits until the node is [ready](Health::ready).
    ///
    /// This has no timeout. [`RaftNode::health`] reports why a node is not ready.
    ///
    /// It also returns if the node's partition replicas cannot catch up without intervention, because its disk is full
    /// or it remains fenced. The node still serves requests then, and your application may need to run in order to
    /// delete data.
    ///
    /// # Errors
    ///
    /// Returns [`RaftNodeError::Stopped`] if the node stops first.
    pub async fn wait_ready(&self) -> Result<(), RaftNodeError> {
        loop {
            let ready = self.health().await.ok_or(RaftNodeError::Stopped)?.ready;
            if matches!(ready, Ok(()) | Err(NotReady::DiskFull | NotReady::Fenced)) {
                return Ok(());
            }
            sleep(READY_INTERVAL).await;
        }
    }

    /// Returns whether this node is ready and, if not, why. Returns `None` if the node has stopped.
    pub async fn health(&self) -> Option<Health> {
        Health::of_reply(&self.running.handle.request(Caller::Operator, NodeRequest::Health.into()).await?)
    }

    /// Sets the [priority](crate::guide::consensus#fitness-to-lead) of this node for the leadership, until it stops.
    ///
    /// The fit voter with the highest priority becomes the leader, but not in its first 20 election timeouts after a restart.
    /// The default is 0, or `raft.priority` in the configuration file.
    ///
    /// # Errors
    ///
    /// Returns [`RaftNodeError::Stopped`] if the node has stopped.
    pub async fn set_priority(&self, priority: u8) -> Result<(), RaftNodeError> {
        match self.running.handle.request(Caller::Operator, Request::priority(priority)).await {
            Some(Reply::Rejected(_)) | None => Err(RaftNodeError::Stopped),
            Some(_) => Ok(()),
        }
    }

    /// Waits until the node stops by itself, for example because it was removed or its disk failed.
    ///
    /// This method is cancel safe.
    ///
    /// # Errors
    ///
    /// Returns [`RaftNodeError::Driver`] with the reason why the node stopped.
    pub async fn stopped(&mut self) -> Result<(), RaftNodeError> {
        if self.ended.is_none() {
            self.ended = Some((&mut self.running.task).await.ok());
            self.tasks.abort_all();
        }
        Ok(self.ended.clone().flatten().ok_or(RaftNodeError::Cancelled)??)
    }

    /// Returns a client for the whole cluster.
    ///
    /// The client uses the node's certificate and a timeout of 10 s. Its requests to this node bypass the network.
    #[must_use]
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Returns a low-level handle that sends requests to this node only, without retries.
    #[must_use]
    pub fn handle(&self) -> &Handle {
        &self.running.handle
    }

    /// Returns the status of this node, or `None` if it has stopped or is too busy to answer.
    pub async fn status(&self) -> Option<Status> {
        match self.running.handle.request(Caller::Operator, Request::Status).await? {
            Reply::Status(status) => Some(*status),
            Reply::Done { .. }
            | Reply::Rejected(_)
            | Reply::Unknown
            | Reply::Opened { .. }
            | Reply::Expired
            | Reply::Answer { .. }
            | Reply::Ordered { .. }
            | Reply::Metadata { .. }
            | Reply::Followed { .. }
            | Reply::Explained(_)
            | Reply::Told(_)
            | Reply::Members(_)
            | Reply::HandedOver { .. }
            | Reply::Recorded { .. }
            | Reply::Entries(_) => None,
        }
    }

    /// Returns watch channels for the leader and the members of the cluster, as this node sees them.
    ///
    /// # Examples
    ///
    /// Wait until this node is the Raft leader:
    ///
    /// ```
    /// # use rivven_cluster::{RaftConfig, RaftNode};
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let node = RaftNode::new(RaftConfig { base_port: 9293, ..Default::default() }).await?;
    /// let mut leadership = node.watched().leadership;
    /// let current = *leadership.wait_for(|current| current.fencing_token().is_some()).await?;
    /// println!("this node is the leader, with fencing token {:?}", current.fencing_token());
    /// # node.shutdown().await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn watched(&self) -> Watched {
        self.running.watched.clone()
    }

    /// Returns a trigger that writes a flight recording, or `None` if the flight recorder is disabled.
    #[must_use]
    pub fn recorder(&self) -> Option<&recorder::Trigger> {
        self.running.recorder.as_ref()
    }

    /// Returns a handle that replaces the certificate of the node and its client without a restart.
    #[must_use]
    pub fn certificate_reloader(&self) -> &CertificateReloader {
        &self.running.renewal
    }

    /// Shuts the node down gracefully, and waits until it has stopped.
    ///
    /// Its [client](Self::client), including all clones, completes the writes in flight and is closed. The node then
    /// answers the commands that it has accepted, and spends up to two seconds transferring its leaderships. It remains a
    /// member of the cluster.
    ///
    /// # Errors
    ///
    /// Returns [`RaftNodeError::Driver`] with the reason if the node had already stopped by itself, or if its disk hangs.
    pub async fn shutdown(mut self) -> Result<(), RaftNodeError> {
        self.client.close_gracefully().await;
        self.running.handle.shutdown().await;
        self.stopped().await
    }
}

impl RaftConfig {
    /// Returns the settings, and the temporary data directory if the node needs one. This blocks.
    pub(crate) fn into_settings(
        self,
        budget: Option<MemoryBudget>,
    ) -> Result<(NodeSettings, Option<tempfile::TempDir>), RaftNodeError> {
        let (config, credentials) = plan(&self)?;
        let (data_dir, temporary) = data_folder(&self)?;
        let bind = resolve(&config.address)?;
        let mut builder =
            NodeBuilder { recorder: self.recorder, ..NodeBuilder::new(config, bind, data_dir, credentials) };
        if let Some(budget) = budget {
            builder = builder.with_memory(budget);
        }
        Ok((builder.into(), temporary))
    }
}

/// Checks a configuration, and fills in the defaults.
fn plan(config: &RaftConfig) -> Result<(Config, Credentials), RaftNodeError> {
    let id = NodeId::new(config.node_id).ok_or(RaftNodeError::NodeIdZero)?;
    let distinct: BTreeSet<u64> = config.peers.iter().copied().chain([config.node_id]).collect();
    if distinct.len() != config.peers.len() + 1 {
        return Err(RaftNodeError::PeerTwice(config.node_id));
    }
    let millis = Duration::from_millis;
    let Range { start, end } = config.election_timeout_ms;
    let heartbeat_interval = millis(config.heartbeat_interval_ms);
    let timing = Timing { election_timeout: millis(start)..millis(end), heartbeat_interval };
    timing.validate()?;
    let cluster: ClusterName = config.cluster.parse()?;
    let credentials = match &config.credentials {
        Some(credentials) => credentials.clone(),
        None => development_authority().issue(Identity { caller: Caller::Node(id), cluster })?,
    };
    let peers = config.peers.iter().map(|peer| address(config, *peer)).collect::<Result<_, _>>()?;
    let address = address(config, config.node_id)?;
    let (votes, partitioning) = (config.votes, config.partitioning.clone());
    let address_cache_time = Limits::cache_time_of(&address);
    let limits = Limits { lease_reads: config.lease_reads, address_cache_time, ..Limits::default() };
    let node = Config { timing, limits, votes, partitioning, ..Config::new(id, address, peers) };
    Ok((node, credentials))
}

fn address(config: &RaftConfig, node: u64) -> Result<PeerName, RaftNodeError> {
    if let Some(address) = config.addresses.get(&node) {
        return Ok(address.parse()?);
    }
    let wrong = || RaftNodeError::Port { base_port: config.base_port, node };
    let port = u64::from(config.base_port).checked_add(node).and_then(|port| u16::try_from(port).ok());
    Ok(format!("127.0.0.1:{}", port.ok_or_else(wrong)?).parse()?)
}

fn data_folder(config: &RaftConfig) -> Result<(PathBuf, Option<tempfile::TempDir>), RaftNodeError> {
    if let Some(folder) = &config.data_dir {
        return Ok((folder.clone(), None));
    }
    let temporary =
        tempfile::tempdir().map_err(|error| system("cannot create a temporary directory", error))?;
    Ok((temporary.path().to_owned(), Some(temporary)))
}

impl core::fmt::Debug for RaftNode {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.debug_struct("RaftNode").finish_non_exhaustive()
    }
}
