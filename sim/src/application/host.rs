//! [`Host`]: the handle through which a simulated process uses its host.

use core::fmt;
use core::time::Duration;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use rivven_cluster::driver::{Observer, StorageError};
use rivven_cluster::node::{Caller, Config, Event, Halt, Output, StartError};
use rivven_cluster::primitives::lock;
use rivven_cluster::quic::{
    BoxedMachine, EndpointError, LaunchError, NodeBuilder, RaftNodeError, SwimNodeError,
};
use rivven_cluster::rng::{Seed, Stream};
use rivven_cluster::time::Instant;
use rivven_cluster::{Client, RaftNode, StateMachine, SwimConfig, SwimNode};
use tokio::sync::Notify;

use super::context::{Context, credentials};
use super::journal::Cause;
use super::kernel::Kernel;
use super::settings::ip_address;
use crate::cluster::app::Recorded;
use crate::cluster::checkers::{DescribeCommand, Rule};
use crate::cluster::storage::block_device::Device;
use crate::cluster::world::hosts::boxed_disk::with_boxed_disk;
use crate::cluster::world::hosts::probe::{Probe, StateMachineChecks};
use crate::cluster::world::hosts::site::PORT;
use crate::cluster::world::identities::node_id;
use crate::kit::faults::{CrashMode, FaultKind};
use crate::kit::report::Lane;

/// Each start of each node has its own seed, as long as a node starts fewer times than this.
const SEEDS_PER_NODE: u64 = 10_000;

/// The host of one simulated process. [`World::start`](super::World::start) and [`World::host`](super::World::host) pass
/// it to the program.
#[derive(Clone)]
pub struct Host(Arc<Shared>);

struct Shared {
    context: Arc<Context>,
    kernel: Arc<Kernel>,
    /// The configuration of the node. `None` on a host that the test has added, which has no node.
    config: Option<Config>,
    state: Mutex<ProcessState>,
    sigterm_notify: Notify,
}

/// The state of one process. A restart creates a new one.
struct ProcessState {
    rng: Stream,
    has_sigterm_handler: bool,
    has_received_sigterm: bool,
    /// Whether this process has started a node that has not yet released the disk.
    is_disk_in_use: bool,
    /// Why the latest node has halted, or `None` if it has not.
    halt_reason: Option<String>,
}

impl Host {
    /// Creates the host for a new process, whose seed is `seed`.
    pub(super) fn new(
        context: Arc<Context>,
        kernel: Arc<Kernel>,
        config: Option<Config>,
        seed: Seed,
    ) -> Host {
        let state = Mutex::new(ProcessState {
            rng: seed.stream("application", 0),
            has_sigterm_handler: false,
            has_received_sigterm: false,
            is_disk_in_use: false,
            halt_reason: None,
        });
        Host(Arc::new(Shared { context, kernel, config, state, sigterm_notify: Notify::new() }))
    }

    /// Returns the number of the host, from 1. It is also the ID of its node.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.0.kernel.host_id
    }

    /// Returns the name by which [sockets](super::net) reach the host, such as `node2`.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.0.kernel.name
    }

    /// Returns the IP address of the host.
    #[must_use]
    pub fn ip(&self) -> IpAddr {
        ip_address(self.id())
    }

    /// Starts the node of this host, where `main` would call `RaftNode::from_file`.
    ///
    /// This is the production node, with QUIC, TLS and the segment log. It finds the data of its earlier processes on the disk of
    /// the host. After it has stopped, the same process can start it again.
    ///
    /// # Errors
    ///
    /// Fails if the disk has a fault, if the node was removed from the cluster, or if it still runs. Return the error from the
    /// program, which is then restarted.
    ///
    /// # Panics
    ///
    /// If the caller is not a task of this host, or if [`World::host`](super::World::host) has added the host.
    pub async fn node<S>(&self, state_machine: S) -> Result<RaftNode, RaftNodeError>
    where
        S: StateMachine + Send + 'static,
    {
        self.start_node(BoxedMachine::new(state_machine))
    }

    /// Opens a client of the cluster, where `main` would connect one. It has a timeout of 10 s, and meets the faults of this host.
    ///
    /// # Panics
    ///
    /// If the caller is not a task of this host, or if the simulation has no nodes.
    #[must_use]
    #[track_caller]
    pub fn client(&self) -> Client {
        self.assert_is_current("open its client");
        self.0.context.open_client(Caller::Client)
    }

    /// Starts a gossip member, where `main` would call `SwimNode::new`. Name its seeds like `node1:7946`.
    ///
    /// The member has the ID, the address and a certificate of this host. So `node_id`, `cluster`, `credentials` and the
    /// IP address in `bind_addr` are ignored.
    ///
    /// # Errors
    ///
    /// Fails if the configuration is invalid, or if the port is in use.
    ///
    /// # Panics
    ///
    /// If the caller is not a task of this host.
    pub async fn swim_node(&self, config: SwimConfig) -> Result<SwimNode, SwimNodeError> {
        self.assert_is_current("start its member");
        let address = config.bind_addr;
        let environment = self.0.context.open_quic_environment(self.id(), address.port());
        let environment = environment.map_err(|reason| SwimNodeError::Bind { address, reason })?;
        let credentials = credentials(Caller::Node(node_id(self.id())));
        let cluster = credentials.identity().cluster.to_string();
        let config = SwimConfig { node_id: self.id(), cluster, credentials: Some(credentials), ..config };
        SwimNode::start_on(&config, environment, Box::new(self.0.kernel.hardware.clock.clone()))
    }

    /// Returns the block device of this host, for the database of a [state on disk](rivven_cluster::state_machine::Stored).
    ///
    /// With the Cargo feature `redb`, it is a backend of redb. The device also holds the files of [`fs`](super::fs). Call
    /// [`evict_cache`](Device::evict_cache) where `main` would call `Stored::prepare_directory`.
    #[must_use]
    pub fn device(&self) -> Device {
        self.0.kernel.device()
    }

    /// Returns a future that completes when the process receives SIGTERM.
    ///
    /// Calling this installs the signal handler. Without one, SIGTERM kills the process. With one, the program must return within
    /// 60 s, or the test fails.
    pub fn terminated(&self) -> impl Future<Output = ()> + Send + use<> {
        lock(&self.0.state).has_sigterm_handler = true;
        let shared = Arc::clone(&self.0);
        async move {
            let signal = shared.sigterm_notify.notified();
            if !lock(&shared.state).has_received_sigterm {
                signal.await;
            }
        }
    }

    /// Returns the simulated time since the start of the run, which is the same on all hosts.
    ///
    /// Use it for times that leave the process. Each process has its own origin of `tokio::time::Instant`, as on real hosts.
    #[must_use]
    pub fn now(&self) -> Duration {
        Duration::from_millis(self.0.context.journal.now_ms())
    }

    /// Returns a random number that follows from the seed. Use it to seed the generator of the application.
    #[must_use]
    pub fn random(&self) -> u64 {
        lock(&self.0.state).rng.draw()
    }

    /// Delivers SIGTERM. Returns whether the process handles it.
    pub(super) fn send_sigterm(&self) -> bool {
        let mut state = lock(&self.0.state);
        state.has_received_sigterm = true;
        self.0.sigterm_notify.notify_waiters();
        state.has_sigterm_handler
    }

    /// Returns why the node has halted, if it has.
    pub(super) fn halt_reason(&self) -> Option<String> {
        lock(&self.0.state).halt_reason.clone()
    }

    /// Panics unless the caller is a task of this host. `action` completes the message.
    #[track_caller]
    fn assert_is_current(&self, action: &str) {
        let id = self.id();
        // The journal identifies the running code by its lane, which is its row in the picture of the run.
        let actor = self.0.context.journal.live_actor();
        assert!(actor == Some(Lane::Application(id)), "only the tasks of host {id} can {action}");
    }

    /// Launches the node, and fails the run if that returns an error which neither a fault nor the application explains.
    fn start_node(&self, state_machine: BoxedMachine) -> Result<RaftNode, RaftNodeError> {
        let Shared { context, kernel, config, state, .. } = &*self.0;
        let Kernel { host_id: id, name, hardware, .. } = &**kernel;
        self.assert_is_current("start its node");
        let Some(config) = config else {
            panic!("the host {name} has no node, because `World::host` has added it; use `Host::client`");
        };
        if lock(state).is_disk_in_use {
            return Err(LaunchError::Storage(StorageError::InUse {
                place: format!("the disk of host {id}"),
            })
            .into());
        }
        let has_disk_fault = hardware.has_disk_fault()
            || hardware.database_may_fail()
            || lock(&context.site.node_faults).is_active(*id, FaultKind::DiskFills);
        let start_result = self.launch_node(config, state_machine);
        // The start is over, so a later crash must not interrupt its disk operations.
        kernel.complete_disk_operations();
        if let Err(error) = &start_result
            && !has_disk_fault
            && !is_expected_start_error(error)
        {
            context.journal.fail(
                Cause::Rule(Rule::Invariant),
                format!("node {id} cannot start, although its disk has no fault:\n{error}"),
            );
        }
        start_result
    }

    /// Opens the disk and the sockets of the node, and spawns it with the observers that check it.
    fn launch_node(&self, config: &Config, state_machine: BoxedMachine) -> Result<RaftNode, RaftNodeError> {
        let Shared { context, kernel, state, .. } = &*self.0;
        let Kernel { host_id: id, hardware, .. } = &**kernel;
        // The site has the network, the faults and the checkers that all hosts share.
        let site = &context.site;
        // In this simulation, a node has the ID of its host.
        let host = *id;
        let node = *id;
        let start_count = &hardware.start_count;
        *lock(start_count) += 1;
        let seed = site.seed.child("node", node * SEEDS_PER_NODE + *lock(start_count));
        // An earlier node of this process may have left a write to the log in progress. End it as a kill would.
        hardware.crash_log(CrashMode::Killed, seed.stream("earlier node", 0));
        let durable_state = site.open_disk(host, node, hardware).map_err(LaunchError::Storage)?;
        lock(&site.checkers).record_feature_level(node, config.limits.feature_level_max);
        let node_io =
            site.bind_node_parts(host, hardware, config, durable_state, seed).map_err(EndpointError::from)?;
        let bind_address = SocketAddr::new(ip_address(host), PORT);
        // The node needs no directory, because `node_io` contains its open disk.
        let unused_data_directory = PathBuf::new();
        let builder = NodeBuilder::new(
            config.clone(),
            bind_address,
            unused_data_directory,
            credentials(Caller::Node(config.id)),
        );
        let is_offloaded = !state_machine.runs_inline();
        // `Recorded` records the results for the checkers. Only the simulator's own clients prefix their commands with a
        // *ticket*, a unique ID, so the commands of an application have none.
        let is_recording = true;
        let state_machine = Recorded::new(state_machine, is_recording)
            .without_tickets()
            .with_limits(Arc::clone(&context.state_machine_limits));
        // An offloaded state machine runs on an executor, and `Recorded` checks that the node's task does not call it.
        state_machine.update_status(|status| status.is_offloaded = is_offloaded);
        {
            let mut state = lock(state);
            state.is_disk_in_use = true;
            state.halt_reason = None;
        }
        let checker_probe = Probe::new(host, node, site.clone(), OpaqueStateMachine);
        let divergence_observer = context.divergence_checker.observer(config.id);
        let node_observer = NodeObserver { host: Arc::clone(&self.0) };
        // `Observer` is implemented for pairs, so three observers are nested.
        let observers = (checker_probe, (divergence_observer, node_observer));
        let open_client_socket = site.client_socket_binder(host, hardware, seed);
        let operator_credentials = credentials(Caller::Operator);
        RaftNode::start_simulated(
            builder,
            with_boxed_disk(node_io),
            open_client_socket,
            operator_credentials,
            tokio::spawn,
            state_machine,
            observers,
        )
    }
}

/// Checks whether an application can cause this error on purpose: it has removed the node, or has started an
/// incompatible state machine (`OtherRules`) or an outdated binary.
fn is_expected_start_error(error: &RaftNodeError) -> bool {
    matches!(
        error,
        RaftNodeError::Launch(LaunchError::Start(
            StartError::Removed | StartError::OtherRules(_) | StartError::Outdated(_)
        ))
    )
}

impl fmt::Debug for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Host").field("id", &self.id()).finish_non_exhaustive()
    }
}

/// Tells the checkers nothing about the state machine. They keep no copy of it to compare with, because a copy would repeat
/// the side effects of the application.
struct OpaqueStateMachine;

impl DescribeCommand for OpaqueStateMachine {}

impl StateMachineChecks<BoxedMachine> for OpaqueStateMachine {}

/// Tells a host when its node halts, and when it has released the disk. Fails the test if the state machine fails,
/// unless a fault of its database explains the failure.
struct NodeObserver {
    host: Arc<Shared>,
}

impl<S> Observer<S> for NodeObserver {
    fn output(&mut self, _now: Instant, output: &Output) {
        let Shared { context, kernel, state, .. } = &*self.host;
        let journal = &context.journal;
        let id = kernel.host_id;
        if let Output::Event(Event::SnapshotUnreadable { reason }) = output
            && !kernel.hardware.database_may_fail()
        {
            let text = format!(
                "the state machine of node {id} cannot restore the snapshot of its leader:\n{reason}"
            );
            journal.fail(Cause::Rule(Rule::Stored), text);
        }
        let Output::Event(Event::Halted { reason }) = output else { return };
        lock(state).halt_reason = Some(reason.to_string());
        journal.log_event(Lane::Node(id), format!("halts: {reason}"));
        if matches!(reason, Halt::StateMachineFailed(_) | Halt::DatabaseFailed { .. })
            && !kernel.hardware.database_may_fail()
        {
            journal.fail(Cause::Rule(Rule::Invariant), format!("node {id} halts: {reason}"));
        }
    }
}

impl Drop for NodeObserver {
    fn drop(&mut self) {
        lock(&self.host.state).is_disk_in_use = false;
    }
}
