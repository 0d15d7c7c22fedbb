//! [`Host`]: what a simulated process gets from its machine.

use core::fmt;
use core::time::Duration;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use rivven_cluster::driver::{Observer, StorageError};
use rivven_cluster::node::{Caller, Config, Event, Halt, Output, StartError};
use rivven_cluster::primitives::lock;
use rivven_cluster::quic::{BoxedMachine, EndpointError, LaunchError, NodeBuilder, RaftNodeError};
use rivven_cluster::rng::{Seed, Stream};
use rivven_cluster::time::Instant;
use rivven_cluster::{RaftNode, StateMachine};
use tokio::sync::Notify;

use super::journal::{Cause, Journal};
use super::settings::ip_address;
use crate::cluster::app::Recorded;
use crate::cluster::checkers::{Describe, Rule};
use crate::cluster::world::hosts::boxed_disk::with_boxed_disk;
use crate::cluster::world::hosts::hardware::Hardware;
use crate::cluster::world::hosts::probe::{Inspect, Probe};
use crate::cluster::world::hosts::site::{PORT, Site};
use crate::cluster::world::identities::credentials;
use crate::kit::faults::Cut;
use crate::kit::report::Lane;

/// The machine of one simulated process. [`World::start`](super::World::start) passes it to the program.
#[derive(Clone)]
pub struct Host(Arc<Shared>);

struct Shared {
    id: u64,
    config: Config,
    site: Site,
    hardware: Hardware,
    journal: Arc<Journal>,
    state: Mutex<State>,
    on_sigterm: Notify,
}

struct State {
    random: Stream,
    handles_sigterm: bool,
    has_sigterm: bool,
    /// Whether a node uses the disk.
    has_node: bool,
    /// Why the latest node has halted.
    halt: Option<String>,
}

impl Host {
    /// Creates the host for a new process, whose seed is `seed`.
    pub(super) fn new(
        config: Config,
        site: Site,
        hardware: Hardware,
        journal: Arc<Journal>,
        seed: Seed,
    ) -> Host {
        let random = seed.stream("application", 0);
        let state = Mutex::new(State {
            random,
            handles_sigterm: false,
            has_sigterm: false,
            has_node: false,
            halt: None,
        });
        Host(Arc::new(Shared {
            id: config.id.value(),
            config,
            site,
            hardware,
            journal,
            state,
            on_sigterm: Notify::new(),
        }))
    }

    /// Returns the number of the host, from 1. It is also the ID of its node.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.0.id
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
    /// If the caller is not a task of this host, or if the state machine keeps its state in a database.
    pub async fn node<S>(&self, state_machine: S) -> Result<RaftNode, RaftNodeError>
    where
        S: StateMachine + Send + 'static,
    {
        self.start_node(BoxedMachine::new(state_machine))
    }

    /// Returns a future that completes when the process receives SIGTERM.
    ///
    /// Calling this installs the signal handler. Without one, SIGTERM kills the process. With one, the program must return within
    /// 60 s, or the test fails.
    pub fn terminated(&self) -> impl Future<Output = ()> + Send + use<> {
        lock(&self.0.state).handles_sigterm = true;
        let shared = Arc::clone(&self.0);
        async move {
            let signal = shared.on_sigterm.notified();
            if !lock(&shared.state).has_sigterm {
                signal.await;
            }
        }
    }

    /// Returns the simulated time since the start of the run, which is the same on all hosts.
    ///
    /// Use it for times that leave the process. Each process has its own origin of `tokio::time::Instant`, as on real hosts.
    #[must_use]
    pub fn now(&self) -> Duration {
        Duration::from_millis(self.0.journal.now())
    }

    /// Returns a random number that follows from the seed. Use it to seed the generator of the application.
    #[must_use]
    pub fn random(&self) -> u64 {
        lock(&self.0.state).random.draw()
    }

    /// Delivers SIGTERM. Returns whether the process handles it.
    pub(super) fn send_sigterm(&self) -> bool {
        let mut state = lock(&self.0.state);
        state.has_sigterm = true;
        self.0.on_sigterm.notify_waiters();
        state.handles_sigterm
    }

    /// Returns why the node has halted, if it has.
    pub(super) fn halt(&self) -> Option<String> {
        lock(&self.0.state).halt.clone()
    }

    fn start_node(&self, state_machine: BoxedMachine) -> Result<RaftNode, RaftNodeError> {
        let Shared { id, hardware, journal, state, .. } = &*self.0;
        assert!(
            journal.actor() == Some(Lane::Application(*id)),
            "only the tasks of host {id} can start its node"
        );
        assert!(
            state_machine.stored().is_none(),
            "a state on disk cannot run in `Simulation`: simulate it with `Application::machine_on`, or use a `TestCluster`"
        );
        if lock(state).has_node {
            return Err(LaunchError::Storage(StorageError::InUse {
                place: format!("the disk of host {id}"),
            })
            .into());
        }
        let has_fault = hardware.has_disk_fault();
        let started = self.launch(state_machine);
        if let Err(error) = &started
            && !has_fault
            && !is_expected(error)
        {
            journal.fail(
                Cause::Rule(Rule::Invariant),
                format!("node {id} cannot start, although its disk has no fault:\n{error}"),
            );
        }
        started
    }

    fn launch(&self, state_machine: BoxedMachine) -> Result<RaftNode, RaftNodeError> {
        let Shared { id, config, site, hardware, state, .. } = &*self.0;
        *lock(&hardware.started) += 1;
        let seed = site.seed.child("node", id * 10_000 + *lock(&hardware.started));
        // An earlier node of this process may have left a write in progress.
        hardware.cut(Cut::Killed, seed.stream("earlier node", 0));
        let durable = site.open_disk(*id, *id, hardware).map_err(LaunchError::Storage)?;
        lock(&site.checkers).understands(*id, config.limits.feature_level_max);
        let parts = site.parts(*id, hardware, config, durable, seed).map_err(EndpointError::from)?;
        let bind = SocketAddr::new(ip_address(*id), PORT);
        let builder =
            NodeBuilder::new(config.clone(), bind, PathBuf::new(), credentials(Caller::Node(config.id), 0));
        let is_offloaded = !state_machine.runs_inline();
        let state_machine = Recorded::new(state_machine, true).without_tickets();
        state_machine.update(|condition| condition.is_offloaded = is_offloaded);
        {
            let mut state = lock(state);
            state.has_node = true;
            state.halt = None;
        }
        let observers = (Probe::new(*id, *id, site.clone(), UnknownMachine), NodeWatch(self.clone()));
        let (sockets, operator) =
            (site.client_sockets(*id, hardware, seed), credentials(Caller::Operator, 0));
        RaftNode::start_simulated(
            builder,
            with_boxed_disk(parts),
            sockets,
            operator,
            tokio::spawn,
            state_machine,
            observers,
        )
    }
}

/// Checks whether an application can cause this error on purpose: it has removed the node, or has started another version.
fn is_expected(error: &RaftNodeError) -> bool {
    matches!(
        error,
        RaftNodeError::Launch(LaunchError::Start(
            StartError::Removed | StartError::OtherRules(_) | StartError::Outdated(_)
        ))
    )
}

impl fmt::Debug for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Host").field("id", &self.0.id).finish_non_exhaustive()
    }
}

/// The checkers know nothing about the state machine. A second copy of it would repeat the side effects of the application.
struct UnknownMachine;

impl Describe for UnknownMachine {}

impl Inspect<BoxedMachine> for UnknownMachine {}

/// Tells a host when its node halts, and when it has released the disk. Fails the test if the state machine fails.
struct NodeWatch(Host);

impl<S> Observer<S> for NodeWatch {
    fn output(&mut self, _now: Instant, output: &Output) {
        let Shared { id, journal, state, .. } = &*self.0.0;
        if let Output::Event(Event::SnapshotUnreadable { reason }) = output {
            let text = format!(
                "the state machine of node {id} cannot restore the snapshot of its leader:\n{reason}"
            );
            journal.fail(Cause::Rule(Rule::Stored), text);
        }
        let Output::Event(Event::Halted { reason }) = output else { return };
        lock(state).halt = Some(reason.to_string());
        journal.remember(Lane::Node(*id), &format!("halts: {reason}"));
        if matches!(reason, Halt::StateMachineFailed(_)) {
            journal.fail(Cause::Rule(Rule::Invariant), format!("node {id} halts: {reason}"));
        }
    }
}

impl Drop for NodeWatch {
    fn drop(&mut self) {
        lock(&self.0.0.state).has_node = false;
    }
}
