//! Starts a [`RaftNode`] and its client.
//!
//! Startup reads the log and calls the state machine, so all of it runs on a thread that may block. If startup fails, that
//! thread also drops the state machine.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use tokio::sync::oneshot;
use tokio::task::{JoinSet, spawn_blocking};

use super::boxed::{BoxedMachine, EventCallback};
use super::clients::{Clients, OperatorCertificateSource};
use super::embedded::Application;
use super::launch::{DriverFuture, DriverJoinHandle, OwnerResources, system_error};
use super::lineage_notifier::LineageNotifier;
use super::reachability;
use super::settings::NodeSettings;
use super::termination::Termination;
use crate::application::kv::KeyValue;
use crate::application::state_machine::StateMachine;
use crate::driver::disk::DiskWorkers;
use crate::driver::{Clock, Disk, Meter, Observer, is_clock_paused};
use crate::quic::client::DEFAULT_TIMEOUT;
use crate::quic::connection::socket::EPHEMERAL_PORT;
use crate::quic::join::{self, SharedSettings};
use crate::quic::{
    BoxFuture, Client, ClientConfig, Credentials, Environment, LaunchError, MemoryBudget, NodeBuilder, Parts,
    RaftConfig, RaftNode, RaftNodeError, RunningNode,
};

/// A [`RaftConfig`] with further settings. [`RaftNode::builder`] creates it.
///
/// # Examples
///
/// A node in a container, which its peers reach through a published port:
///
/// ```no_run
/// use rivven_cluster::{KeyValue, RaftConfig, RaftNode};
///
/// # async fn example(config: RaftConfig) -> Result<(), Box<dyn std::error::Error>> {
/// let addresses = (1..=3).map(|id| (id, format!("node{id}.example.com:30093"))).collect();
/// let node = RaftNode::builder(RaftConfig { addresses, ..config })
///     .bind_address("0.0.0.0:9093".parse()?)
///     .start(KeyValue::default())
///     .await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct RaftNodeBuilder {
    config: RaftConfig,
    /// The address to listen on. With `None`, the node listens on the address that it advertises.
    bind_address: Option<SocketAddr>,
    /// With `None`, the caches and queues keep the sizes in `config`, or their defaults.
    memory_budget: Option<MemoryBudget>,
}

impl RaftNodeBuilder {
    /// Makes the node listen on this address. It still advertises the one in [`RaftConfig::addresses`].
    #[doc(alias = "listen")]
    pub fn bind_address(self, address: SocketAddr) -> RaftNodeBuilder {
        RaftNodeBuilder { bind_address: Some(address), ..self }
    }

    /// Sizes the caches and queues of the node for a memory budget. The default is 1 GiB.
    ///
    /// This overrides the sizes in [`RaftConfig::partitioning`] and [`RaftConfig::recorder`].
    /// [`NodeBuilder::with_memory`] lists the affected settings.
    pub fn memory(self, budget: MemoryBudget) -> RaftNodeBuilder {
        RaftNodeBuilder { memory_budget: Some(budget), ..self }
    }

    /// Starts the node like [`RaftNode::with_state_machine`].
    ///
    /// # Errors
    ///
    /// Fails like [`RaftNode::new`].
    pub async fn start<S>(self, state_machine: S) -> Result<RaftNode, RaftNodeError>
    where
        S: StateMachine + Send + 'static,
    {
        self.start_boxed(BoxedMachine::new(state_machine)).await
    }

    // Not generic and not inlined, so that the startup code is compiled in this crate only.
    #[inline(never)]
    fn start_boxed(self, state_machine: BoxedMachine) -> BoxFuture<Result<RaftNode, RaftNodeError>> {
        let start_node = move || {
            // A node without configured credentials uses the development CA, which can also issue an operator certificate.
            let operator_certificate_source = match self.config.credentials {
                Some(_) => OperatorCertificateSource::None,
                None => OperatorCertificateSource::Development,
            };
            let (settings, temp_dir) = self.config.into_settings(self.bind_address, self.memory_budget)?;
            let ignore_events = EventCallback(|_| ());
            let application = Box::new((state_machine, ignore_events));
            RaftNode::launch(settings, operator_certificate_source, temp_dir.map(Arc::new), application)
        };
        Box::pin(async { spawn_blocking(start_node).await.map_err(|_| RaftNodeError::Cancelled)? })
    }
}

impl RaftNode {
    /// Starts a node with the built-in [key-value store](KeyValue).
    ///
    /// This returns as soon as the node is running, without waiting for a leader. A new cluster bootstraps when all
    /// initial voters are running. Use [`wait_ready`](Self::wait_ready) to wait for that.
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
    /// All nodes of a cluster must run the same state machine. They verify this if the state machine reports its name
    /// through [`StateMachine::rules`].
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
        RaftNode::builder(config).start(state_machine).await
    }

    /// Starts a node like [`with_state_machine`](Self::with_state_machine), within a memory budget.
    ///
    /// The budget sizes the node's caches and queues. The other constructors use the sizes for 1 GiB.
    ///
    /// # Errors
    ///
    /// Fails like [`RaftNode::new`].
    pub async fn with_memory<S>(
        config: RaftConfig,
        state_machine: S,
        budget: MemoryBudget,
    ) -> Result<RaftNode, RaftNodeError>
    where
        S: StateMachine + Send + 'static,
    {
        RaftNode::builder(config).memory(budget).start(state_machine).await
    }

    /// Returns a builder for the settings that `RaftConfig` lacks, such as a separate address to listen on.
    pub fn builder(config: RaftConfig) -> RaftNodeBuilder {
        RaftNodeBuilder { config, bind_address: None, memory_budget: None }
    }

    /// Starts a node and its client. This blocks.
    ///
    /// `application` holds the application's state machine and observer. The node keeps `temp_dir` alive until it stops.
    pub(crate) fn launch(
        settings: NodeSettings,
        operator_certificate_source: OperatorCertificateSource,
        temp_dir: Option<Arc<tempfile::TempDir>>,
        application: Box<dyn Application>,
    ) -> Result<RaftNode, RaftNodeError> {
        if is_clock_paused() {
            tracing::warn!(
                "tokio's clock is paused, so requests time out while the node waits for its disk or its network; use real time, \
                 or run the application in virtual time with `rivven_sim::application`"
            );
        }
        RaftNode::start_with_client(
            settings,
            operator_certificate_source,
            temp_dir,
            Box::new(|settings, owner_resources| settings.open_and_start(owner_resources, application)),
        )
    }

    /// Starts a node in the simulator, which supplies its sockets, disk and clock in `parts`, and spawns its driver.
    ///
    /// `open_socket` opens the sockets of the node's clients. The node serves join requests.
    ///
    /// # Errors
    ///
    /// Fails like [`NodeBuilder::start_on`].
    #[doc(hidden)]
    pub fn start_simulated<S, O, D, C>(
        builder: NodeBuilder,
        parts: Parts<D, C>,
        open_socket: impl Fn(SocketAddr) -> io::Result<Environment> + Send + Sync + 'static,
        operator_credentials: Credentials,
        spawn_driver: impl FnOnce(DriverFuture) -> DriverJoinHandle,
        state_machine: S,
        observer: O,
    ) -> Result<RaftNode, RaftNodeError>
    where
        S: StateMachine + Send + 'static,
        O: Observer<S> + Send + 'static,
        D: Disk + Send + 'static,
        C: Clock + Send + 'static,
    {
        let settings = NodeSettings {
            open_socket: Arc::new(open_socket),
            settings_for_joiners: Some(SharedSettings::default()),
            ..builder.into()
        };
        let application = Box::new((state_machine, observer));
        let start_node = |settings: NodeSettings, owner_resources| {
            let node_id = settings.config.id;
            let parts_with_workers = parts.map_storage(|disk| DiskWorkers::new(disk, node_id));
            settings.launch(
                parts_with_workers,
                // The simulated workers have no threads to start.
                |workers, _node| Ok(workers),
                Box::new(spawn_driver),
                owner_resources,
                application,
            )
        };
        let operator_certificate_source = OperatorCertificateSource::Supplied(Box::new(operator_credentials));
        let temp_dir = None;
        RaftNode::start_with_client(settings, operator_certificate_source, temp_dir, Box::new(start_node))
    }

    /// Opens the client of a node, lets `start_node` start the node, and connects the two.
    fn start_with_client(
        mut settings: NodeSettings,
        operator_certificate_source: OperatorCertificateSource,
        temp_dir: Option<Arc<tempfile::TempDir>>,
        start_node: Box<dyn FnOnce(NodeSettings, OwnerResources) -> Result<RunningNode, LaunchError> + '_>,
    ) -> Result<RaftNode, RaftNodeError> {
        let own_address = settings.config.address.clone();
        let addresses = [&own_address].into_iter().chain(&settings.config.peers).cloned().collect();
        let client_config = ClientConfig { addresses, timeout: DEFAULT_TIMEOUT };
        let bind_ip = settings.bind.ip();
        let open_socket = Arc::clone(&settings.open_socket);
        let client_environment = open_socket(SocketAddr::new(bind_ip, EPHEMERAL_PORT))
            .map_err(|error| system_error(&format!("cannot listen on {}", settings.bind), error))?;
        let client = Client::open(&client_environment, &settings.credentials, client_config.clone())?;
        // A node serves join requests only if it has settings for the joining nodes to inherit.
        let (join_queue, join_task) = match settings.settings_for_joiners.take() {
            Some(shared_settings) => {
                let (queue, task) = join::member::join_service(client.clone(), shared_settings);
                (Some(queue), Some(task))
            }
            None => (None, None),
        };
        // The `RaftNode` is the *owner* of the driver. It holds `owner_guard`, and dropping that guard stops the driver.
        let (owner_guard, owner_dropped) = oneshot::channel();
        let (reachability_tracker, reachability) = reachability::channel();
        let lineage_notifier = LineageNotifier(settings.lineage_sender.take());
        // These publish the metrics, the reachable members and the cluster's ID. Nested pairs form one observer.
        let observers = Some((Meter::default(), (reachability_tracker, lineage_notifier)));
        let owner_resources = OwnerResources {
            owner_dropped: Some(owner_dropped),
            _temp_dir: temp_dir,
            join_queue,
            observers,
            disk_usage_sampler: None,
        };
        // `watched` has the watch channels for the leader and the members.
        let RunningNode { handle, watched, task: driver_task, renewal: certificate_reloader, recorder } =
            start_node(settings, owner_resources)?;
        // From now on, the client prefers this node, and a reload replaces the certificates of both the node and the client.
        client.attach(own_address, handle.clone());
        certificate_reloader.include_client(client.certificate_reloader());
        let clients =
            Arc::new(Clients::new(client, client_config, bind_ip, open_socket, operator_certificate_source));
        let mut background_tasks = JoinSet::new();
        if let Some(join_task) = join_task {
            background_tasks.spawn(join_task);
        }
        Ok(RaftNode {
            clients,
            handle,
            watched,
            reachability,
            certificate_reloader,
            recorder,
            termination: Arc::new(Termination::new(driver_task, background_tasks)),
            owner_guard: Arc::new(Mutex::new(Some(owner_guard))),
        })
    }
}
