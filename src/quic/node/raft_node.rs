//! `RaftNode`: starts a complete node in one call, with the built-in key-value map as its state machine.
//!
//! It combines the parts of this crate: the node, its driver, a store on disk, QUIC and a client. A program that
//! needs another state machine, store or event loop uses the parts directly; this file shows how they fit together.

use core::convert::Infallible;
use core::ops::Range;
use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;

use tokio::sync::oneshot;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::sleep;

use super::launch::{Tether, system};
use crate::driver::{DriverError, Handle, Meter, Observer, Watched, recorder};
use crate::id::{ClusterName, NameError, NodeId, PeerName};
use crate::kv::KeyValue;
use crate::node::extension::NodeRequest;
use crate::node::{Caller, Config, Health, Limits, NotReady, Partitioning, Reply, Request, Status};
use crate::quic::join::{SharedSettings, reception};
use crate::quic::tls::authority::development_authority;
use crate::quic::{
    CertificateReloader, Client, ClientConfig, Credentials, CredentialsError, EndpointError, Environment,
    Identity, LaunchError, NodeBuilder, RunningNode, resolve,
};
use crate::raft::{Timing, TimingError};
use crate::state_machine::StateMachine;

/// Default base port. Node `n` listens on this port plus `n`.
const BASE_PORT: u16 = 9093;
/// Time after which the client of a node gives up on a request.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval at which a node is asked whether it is ready.
const READY_INTERVAL: Duration = Duration::from_millis(20);

/// Configuration of a [`RaftNode`].
///
/// The defaults are meant for experiments on one machine: node `n` listens on 127.0.0.1 at port `base_port + n`, uses
/// a certificate from an authority that exists only in this process, and stores its data in a temporary directory
/// that is removed with the node.
#[derive(Clone, Debug)]
pub struct RaftConfig {
    /// ID of this node; not 0.
    pub node_id: u64,
    /// IDs of all other founding members. For a node that joins an existing cluster: IDs of some of its members.
    pub peers: Vec<u64>,
    /// Range of the randomized election timeout, in milliseconds. A node that has had no leader for this time starts an
    /// election.
    pub election_timeout_ms: Range<u64>,
    /// Interval between two heartbeats of a leader, in milliseconds.
    pub heartbeat_interval_ms: u64,
    /// Name of the cluster in the certificates that this process issues.
    pub cluster: String,
    /// Base port: node `n` listens on 127.0.0.1 at this port plus `n`, unless `addresses` contains it.
    pub base_port: u16,
    /// Addresses of nodes by ID, as `host:port`.
    pub addresses: BTreeMap<u64, String>,
    /// Directory for the data. `None` creates a temporary directory that is removed when the node has stopped.
    pub data_dir: Option<PathBuf>,
    /// Certificate and private key of the node. `None` uses the authority of this process.
    pub credentials: Option<Credentials>,
    /// Whether a joining node becomes a voter as soon as it has caught up. Otherwise it remains a learner until an
    /// operator or the leader promotes it.
    pub votes: bool,
    /// Whether the node answers reads by a lease while it leads. See
    /// [`Limits::lease_reads`](crate::node::Limits::lease_reads).
    pub lease_reads: bool,
    /// Settings for hosting partition replicas. Set them on all nodes to use a
    /// [`PartitionManager`](crate::quic::PartitionManager).
    pub partitioning: Option<Partitioning>,
    /// Settings of the flight recorder; `None` disables it. See [`crate::flight`].
    pub recorder: Option<recorder::Settings>,
}

impl Default for RaftConfig {
    fn default() -> RaftConfig {
        RaftConfig {
            node_id: 1,
            peers: Vec::new(),
            election_timeout_ms: 500..1000,
            heartbeat_interval_ms: 50,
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

/// Reason why a node does not start, or has stopped.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RaftNodeError {
    /// The node ID is 0; IDs start at 1.
    #[error("0 is not a node id: use 1 or more")]
    NodeIdZero,
    /// The list of peers contains this node, or another node twice.
    #[error("node {0} lists itself, or another node twice, in `peers`")]
    PeerTwice(u64),
    /// The port of a node would be above 65535.
    #[error(
        "base_port {base_port} plus node id {node} is not a valid port: lower the port, or name the node in `addresses`"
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
    /// The node's task was cancelled, so there is no other reason.
    #[error("the node's task was cancelled")]
    Cancelled,
    /// The node has stopped. [`RaftNode::stopped`] returns the reason.
    #[error("the node has stopped")]
    Stopped,
}

/// A running node with a key-value map, and a client to its whole cluster.
///
/// When it is dropped without [`shutdown`](RaftNode::shutdown), the node stops in the background, and the others consider it
/// crashed. Its port and its folder are free within a few seconds.
///
/// ```
/// use rivven_cluster::quic::{RaftConfig, RaftNode};
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # tokio::runtime::Runtime::new()?.block_on(async {
/// let node1 = RaftNode::new(RaftConfig {
///     node_id: 1,
///     peers: vec![2, 3],
///     election_timeout_ms: 150..300,
///     heartbeat_interval_ms: 50,
///     ..Default::default()
/// })
/// .await?;
/// let node2 = RaftNode::new(RaftConfig { node_id: 2, peers: vec![1, 3], ..Default::default() }).await?;
/// let node3 = RaftNode::new(RaftConfig { node_id: 3, peers: vec![1, 2], ..Default::default() }).await?;
///
/// node1.client().put("colour", "blue").await?;
/// assert_eq!(node3.client().get("colour").await?.as_deref(), Some(&b"blue"[..]));
/// # node1.shutdown().await?;
/// # node2.shutdown().await?;
/// # node3.shutdown().await?;
/// # Ok(())
/// # })
/// # }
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
    /// Starts a node. It is running when this returns; its cluster forms when all peers are running.
    ///
    /// # Errors
    ///
    /// [`RaftNodeError`]; nothing runs, and no stored data is lost.
    pub async fn new(config: RaftConfig) -> Result<RaftNode, RaftNodeError> {
        RaftNode::with_state_machine(config, KeyValue::default()).await
    }

    /// Starts a node with your own state machine. All nodes of a cluster must run the same one, which they check if it has a
    /// [name](StateMachine::rules).
    ///
    /// Send commands through [`Client::propose`] or a [session](Client::open_session), and queries through
    /// [`Client::query`].
    ///
    /// # Errors
    ///
    /// As [`RaftNode::new`].
    pub async fn with_state_machine<S>(
        config: RaftConfig,
        state_machine: S,
    ) -> Result<RaftNode, RaftNodeError>
    where
        S: StateMachine + Send + 'static,
    {
        let (node, credentials) = plan(&config)?;
        let (data_dir, temporary) = data_folder(&config)?;
        // Looking up the own name and reading the log may take seconds, in which other tasks of the program go on.
        let address = node.address.clone();
        let bind =
            spawn_blocking(move || resolve(&address)).await.map_err(|_| RaftNodeError::Cancelled)??;
        let builder =
            NodeBuilder { recorder: config.recorder, ..NodeBuilder::new(node, bind, data_dir, credentials) };
        RaftNode::launch(builder, temporary, None, state_machine, ()).await
    }

    /// Starts a node with its client. With `shared` settings, it serves newcomers.
    pub(crate) async fn launch<S, O>(
        builder: NodeBuilder,
        temporary: Option<tempfile::TempDir>,
        shared: Option<SharedSettings>,
        state_machine: S,
        observer: O,
    ) -> Result<RaftNode, RaftNodeError>
    where
        S: StateMachine + Send + 'static,
        O: Observer<S> + Send + 'static,
    {
        let environment = Environment::system(SocketAddr::new(builder.bind.ip(), 0));
        let environment =
            environment.map_err(|error| system(&format!("cannot listen on {}", builder.bind), error))?;
        let own_address = builder.config.address.clone();
        let addresses = [&own_address].into_iter().chain(&builder.config.peers).cloned().collect();
        let client = Client::open(
            &environment,
            &builder.credentials,
            ClientConfig { addresses, timeout: CLIENT_TIMEOUT },
        )?;
        let (newcomers, reception) = shared.map(|settings| reception::open(client.clone(), settings)).unzip();
        let (owner, dropped) = oneshot::channel();
        let tether = Tether { owner: Some(dropped), _folder: temporary, newcomers };
        // Reading the log blocks.
        let started = spawn_blocking(move || {
            builder.start_tethered(tether, state_machine, (observer, Meter::default()))
        });
        let running = started.await.map_err(|_| RaftNodeError::Cancelled)??;
        client.attach(own_address, running.handle.clone());
        running.renewal.include(client.certificate_reloader());
        Ok(RaftNode { running, client, tasks: reception.into_iter().collect(), ended: None, _owner: owner })
    }

    /// Runs a task until the node is dropped.
    #[cfg(feature = "config")]
    pub(crate) fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn(task);
    }

    /// Waits until the node is [ready](Health::ready). [`RaftNode::health`] shows what is missing.
    ///
    /// It does not wait for replicas that cannot catch up without an operator, because the disk is full or the node stays
    /// fenced. The node serves requests then, and the program may be needed to delete data.
    ///
    /// # Errors
    ///
    /// [`RaftNodeError::Stopped`] if the node stops first.
    pub async fn wait_ready(&self) -> Result<(), RaftNodeError> {
        loop {
            let ready = self.health().await.ok_or(RaftNodeError::Stopped)?.ready;
            if matches!(ready, Ok(()) | Err(NotReady::DiskFull | NotReady::Fenced)) {
                return Ok(());
            }
            sleep(READY_INTERVAL).await;
        }
    }

    /// Returns whether this node is ready, or why it is not. `None` if the node has stopped.
    pub async fn health(&self) -> Option<Health> {
        Health::of_reply(&self.running.handle.request(Caller::Operator, NodeRequest::Machine.into()).await?)
    }

    /// Waits until the node stops by itself, for example because it was removed or its disk failed. Cancel safe.
    ///
    /// # Errors
    ///
    /// [`RaftNodeError::Driver`] with the reason.
    pub async fn stopped(&mut self) -> Result<(), RaftNodeError> {
        if self.ended.is_none() {
            self.ended = Some((&mut self.running.task).await.ok());
            self.tasks.abort_all();
        }
        Ok(self.ended.clone().flatten().ok_or(RaftNodeError::Cancelled)??)
    }

    /// Returns a client for the whole cluster. It finds the leader by itself, and reaches this node without the network.
    #[must_use]
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Returns the handle that sends requests to this node only, not to the cluster's leader.
    #[must_use]
    pub fn handle(&self) -> &Handle {
        &self.running.handle
    }

    /// Returns the status of this node. `None` if the node has stopped, or if hundreds of requests arrive at once.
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

    /// Returns the current leader and members of the cluster as this node sees them. Changes can be awaited.
    ///
    /// ```
    /// # use rivven_cluster::quic::{RaftConfig, RaftNode};
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # tokio::runtime::Runtime::new()?.block_on(async {
    /// let node = RaftNode::new(RaftConfig { base_port: 9293, ..Default::default() }).await?;
    /// let mut leadership = node.watched().leadership;
    /// let now = *leadership.wait_for(|now| now.fencing_token().is_some()).await?;
    /// println!("this node leads, and shows {:?} to what is outside of the cluster", now.fencing_token());
    /// # node.shutdown().await?;
    /// # Ok(())
    /// # })
    /// # }
    /// ```
    #[must_use]
    pub fn watched(&self) -> Watched {
        self.running.watched.clone()
    }

    /// Returns the trigger that writes out what the flight recorder holds, if the node has a recorder.
    #[must_use]
    pub fn recorder(&self) -> Option<&recorder::Trigger> {
        self.running.recorder.as_ref()
    }

    /// Returns the handle that replaces the certificate of the node and its client while they run.
    #[must_use]
    pub fn certificate_reloader(&self) -> &CertificateReloader {
        &self.running.renewal
    }

    /// Stops the node and waits until it has stopped.
    ///
    /// # Errors
    ///
    /// [`RaftNodeError::Driver`] with the reason, if the node had already stopped by itself.
    pub async fn shutdown(mut self) -> Result<(), RaftNodeError> {
        self.client.close();
        self.running.handle.shutdown().await;
        self.stopped().await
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
    let address_cache_time = if address.has_name() { Limits::NAME_CACHE_TIME } else { Duration::ZERO };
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
    let temporary = tempfile::tempdir().map_err(|error| system("cannot create a temporary folder", error))?;
    Ok((temporary.path().to_owned(), Some(temporary)))
}

impl core::fmt::Debug for RaftNode {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.debug_struct("RaftNode").finish_non_exhaustive()
    }
}
