//! What programs see of the world in which they run, and how they report to it.
//!
//! A *program* is a simulated client or operator, which runs as a task. Its [`Actor`] is its handle to the *world*: the
//! simulation that hosts the cluster. *Hosts* are numbered from 1, and each runs one node at a time.
//!
//! ```text
//!   world ── time, log indexes, phase ──► WorldHandle ──► Actor: one for each program, with its own random stream
//!   world ◄── WorkloadEvent: an observation or a command ───┘
//! ```

use core::time::Duration;
use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};

use rivven_cluster::access::ACCESS_CONTROL;
use rivven_cluster::driver::backup::Report;
use rivven_cluster::id::{LogIndex, NodeId, PeerName};
use rivven_cluster::node::Caller;
use rivven_cluster::primitives::{lock, to_u64, to_usize};
use rivven_cluster::quic::{BoxFuture, Client, ClusterHealth, JoinConfig, JoinError, Welcome};
use rivven_cluster::rng::{Seed, Stream};
use tokio::sync::Notify;
use tokio::time::sleep;

use crate::cluster::app::formats::SESSION_LIFETIME_SECONDS_MAX;
use crate::cluster::checkers::{
    CallReport, Checkers, Claim, ClientResponse, Exemption, GroupReport, Observation, Rule,
};
use crate::cluster::observe::coverage::{Coverage, Mark};
use crate::cluster::scenario::conditions::{Traffic, Trial};
use crate::cluster::scenario::shape::Shape;
use crate::cluster::world::identities::CertificateHolder;
use crate::kit::faults::{Effects, FaultKind, Window};
use crate::kit::runtime::MILLISECOND;

/// What a world provides to programs.
pub(crate) trait WorkloadEnvironment: Send + Sync {
    /// Opens a client that knows all hosts, with the certificate of a role such as client or operator.
    fn client(&self, role: Caller, timeout: Duration, seed: Seed) -> Client {
        let only_address = None;
        self.client_with_certificate(only_address, role.into(), timeout, seed)
    }

    /// Opens a client with the certificate of `holder`. It knows `only_address`, or all hosts if that is `None`.
    fn client_with_certificate(
        &self,
        only_address: Option<PeerName>,
        holder: CertificateHolder,
        timeout: Duration,
        seed: Seed,
    ) -> Client;

    /// Exchanges a join token for the identity of a new node. The node's keys are derived from `seed`.
    fn join(&self, config: JoinConfig, seed: Seed) -> BoxFuture<Result<Welcome, JoinError>>;
}

/// The phase of a run.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Phase {
    /// Faults occur.
    #[default]
    Faults,
    /// A quorum is healed. A minority still has faults, or an operator still follows a procedure.
    Quorum,
    /// All nodes are healed.
    Healed,
    /// Programs finish what they have begun.
    WorkOver,
    /// The consumer group has processed its backlog.
    Drained,
    /// The cluster has recovered, and reports itself as healthy. No program sends further requests.
    Settled,
}

impl Phase {
    /// Returns the phase at a time in milliseconds, up to [`Phase::WorkOver`].
    pub(crate) fn at(shape: &Shape, now_ms: u64) -> Phase {
        if now_ms < shape.faults_until {
            Phase::Faults
        } else if now_ms < shape.quorum_until {
            Phase::Quorum
        } else if now_ms < shape.work_until {
            Phase::Healed
        } else {
            Phase::WorkOver
        }
    }
}

/// Something that a program reports to its world.
pub(crate) enum WorkloadEvent {
    /// What a client of leases, transactions or watches has seen.
    Observed(Observation),
    /// The result that a producer or consumer has received.
    Responded(ClientResponse),
    /// What a member of the consumer group has done.
    Group(GroupReport),
    /// The program itself has found a violation of this rule, with this description.
    Violated(Rule, String),
    /// The outcome of a call, for the liveness checks.
    CallEnded(CallReport),
    /// A result that the model of the log must explain.
    Claimed(Claim),
    /// An operator is about to suspend the programs: they lose their access or their sessions.
    SuspensionBegins,
    /// The programs have their access back.
    SuspensionEnds,
    /// An answer of `cluster_health`, whose call began at this time in nanoseconds.
    Health { began_ns: u64, health: Box<ClusterHealth> },
    /// A check was skipped for this reason.
    Exempt(Exemption),
    /// The fault with this ID had an effect.
    FaultTookEffect(u64, FaultKind),
    /// A coverage mark was reached.
    Reached(Mark),
    /// An operator wants these nodes to be removed.
    RemovalRequested(Vec<u64>),
    /// A joining node was given this ID.
    Enrolled(NodeId),
    /// An operator begins a backup.
    BackupBegins,
    /// The file of the backup has reached this length in bytes.
    BackupGrows(usize),
    /// The file and the report of a complete backup. The world handles this event itself, by restoring the backup.
    BackedUp(Vec<u8>, Report),
    /// An operator runs a command on the host with this number.
    HostCommanded(u64, HostCommand),
}

/// What an operator does to a host.
#[derive(Clone, Debug)]
pub(crate) enum HostCommand {
    /// Shuts its node down gracefully.
    Stop,
    /// Starts its node.
    Start,
    /// Installs the latest releases of the library and of the application.
    Upgrade,
    /// Kills its node and deletes its volume. The flag says whether the operator has just seen all nodes ready, so that
    /// the wipe counts as planned maintenance.
    Wipe(bool),
    /// Configures a new node with this ID and these peers.
    Join(NodeId, Vec<PeerName>),
}

impl WorkloadEvent {
    /// Passes the event to the checkers and counters.
    ///
    /// Only the world can run a host command, so such an event is returned as `(host, command)`.
    pub(crate) fn record(
        self,
        checkers: &mut Checkers,
        effects: &mut Effects,
        coverage: &mut Coverage,
    ) -> Option<(u64, HostCommand)> {
        match self {
            WorkloadEvent::Observed(observation) => checkers.on_observation(observation),
            WorkloadEvent::Responded(response) => checkers.on_client_response(response),
            WorkloadEvent::Group(delivery) => checkers.on_group_report(delivery),
            WorkloadEvent::Violated(rule, description) => checkers.record_violation(rule, description),
            WorkloadEvent::CallEnded(report) => checkers.on_call(report),
            WorkloadEvent::Claimed(claim) => checkers.on_claim(claim),
            WorkloadEvent::SuspensionBegins => checkers.on_suspension_start(),
            WorkloadEvent::SuspensionEnds => checkers.on_suspension_end(),
            WorkloadEvent::Health { began_ns, health } => checkers.on_health_report(began_ns, *health),
            WorkloadEvent::Exempt(exemption) => checkers.record_exemption(exemption),
            WorkloadEvent::FaultTookEffect(id, kind) => {
                // A procedure whose effect is reported has been exercised, which counts as a check of its rule.
                if kind.is_procedure() {
                    checkers.count_check(Rule::Procedures);
                }
                effects.record(id, kind);
            }
            WorkloadEvent::Reached(mark) => coverage.hit(mark),
            WorkloadEvent::RemovalRequested(nodes) => checkers.on_removal_request(&nodes),
            WorkloadEvent::Enrolled(node) => checkers.on_enroll(node),
            WorkloadEvent::BackupBegins => checkers.on_backup_start(),
            WorkloadEvent::BackupGrows(bytes) => checkers.backup_bytes = bytes,
            WorkloadEvent::BackedUp(..) => {}
            WorkloadEvent::HostCommanded(host, command) => return Some((host, command)),
        }
        None
    }
}

/// How far a run has come, as the world has last published it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Progress {
    /// Simulated time in nanoseconds.
    pub(crate) now_ns: u64,
    /// Highest commit index of any node.
    pub(crate) commit_index: LogIndex,
    /// Last index of the longest log.
    pub(crate) highest_log_index: LogIndex,
    /// The feature level that the cluster has committed.
    feature_level: u16,
}

/// The connection between a world and its programs.
#[derive(Clone)]
pub(crate) struct WorldHandle {
    shared: Arc<Shared>,
}

struct Shared {
    shape: Shape,
    /// Whether the fault plan has a procedure of the operations manual, such as a rolling restart.
    has_procedure: bool,
    state: Mutex<State>,
    /// Wakes programs when the phase or the set of stopped hosts changes.
    state_changed: Notify,
}

#[derive(Default)]
struct State {
    progress: Progress,
    phase: Phase,
    /// Events that the world has not taken yet.
    events: Vec<WorkloadEvent>,
    /// Hosts whose nodes have stopped after a [`HostCommand::Stop`].
    stopped_hosts: BTreeSet<u64>,
    /// Description of what the operator is waiting for. It is empty before the first procedure, and `None` after the last.
    operator_awaited_condition: Option<String>,
    /// Whether the operator has begun a procedure.
    has_operator_begun: bool,
    /// The random stream of each program, by its ID.
    program_rngs: Vec<Arc<Mutex<Stream>>>,
}

impl WorldHandle {
    pub(crate) fn new(shape: &Shape, faults: &[Window]) -> WorldHandle {
        let has_procedure = faults.iter().any(|window| window.fault.kind().is_procedure());
        // The description is empty until the operator begins, but the run must already wait for the procedures.
        let awaited_condition = has_procedure.then(String::new);
        let state = State { operator_awaited_condition: awaited_condition, ..State::default() };
        let shared = Shared {
            shape: shape.clone(),
            has_procedure,
            state: Mutex::new(state),
            state_changed: Notify::new(),
        };
        WorldHandle { shared: Arc::new(shared) }
    }

    /// Returns the shape with which the run began.
    pub(crate) fn initial_shape(&self) -> &Shape {
        &self.shared.shape
    }

    /// Creates the actor of a program.
    pub(crate) fn actor(&self, environment: &Arc<dyn WorkloadEnvironment>, seed: Seed) -> Actor {
        let mut state = lock(&self.shared.state);
        let program_id = to_u64(state.program_rngs.len());
        let rng = Arc::new(Mutex::new(seed.stream("program", program_id)));
        state.program_rngs.push(Arc::clone(&rng));
        Actor {
            world: self.clone(),
            environment: Arc::clone(environment),
            program_id,
            rng,
            identity: None,
            embedding_node: None,
            has_crashed: Arc::default(),
        }
    }

    /// Reseeds the random streams of all programs.
    pub(crate) fn reseed(&self, seed: Seed) {
        for (program_id, rng) in (0..).zip(&lock(&self.shared.state).program_rngs) {
            *lock(rng) = seed.stream("program", program_id);
        }
    }

    /// Publishes the time, the log indexes and the phase to the programs. The phase never goes back.
    pub(crate) fn publish(&self, now_ns: u64, checkers: &Checkers, phase: Phase) {
        let mut state = lock(&self.shared.state);
        state.progress = Progress {
            now_ns,
            commit_index: checkers.commit_index(),
            highest_log_index: checkers.last_index(),
            feature_level: checkers.feature_level(),
        };
        if phase > state.phase {
            state.phase = phase;
            self.shared.state_changed.notify_waiters();
        }
    }

    /// Takes the events that the programs have reported so far.
    pub(crate) fn take_events(&self) -> Vec<WorkloadEvent> {
        core::mem::take(&mut lock(&self.shared.state).events)
    }

    /// Records that the node of a host has stopped after a [`HostCommand::Stop`].
    pub(crate) fn record_stop(&self, host: u64) {
        lock(&self.shared.state).stopped_hosts.insert(host);
        self.shared.state_changed.notify_waiters();
    }

    /// Returns what the operator is waiting for, unless all procedures are done.
    pub(crate) fn operator_awaited_condition(&self) -> Option<String> {
        lock(&self.shared.state).operator_awaited_condition.clone()
    }

    pub(crate) fn phase(&self) -> Phase {
        lock(&self.shared.state).phase
    }

    /// Waits until the run has reached a phase.
    pub(crate) async fn wait_for_phase(&self, phase: Phase) {
        self.wait_for(|state| state.phase >= phase).await;
    }

    async fn wait_for(&self, mut is_done: impl FnMut(&mut State) -> bool) {
        loop {
            let notification = self.shared.state_changed.notified();
            if is_done(&mut lock(&self.shared.state)) {
                return;
            }
            notification.await;
        }
    }
}

/// One program's access to the world. Its clones share its random stream.
#[derive(Clone)]
pub(crate) struct Actor {
    world: WorldHandle,
    environment: Arc<dyn WorkloadEnvironment>,
    /// Number of the program, unique in the run.
    pub(crate) program_id: u64,
    rng: Arc<Mutex<Stream>>,
    /// The named certificate of a *restricted* program, to which the access policy applies; `None` for an unnamed client.
    pub(super) identity: Option<CertificateHolder>,
    /// The node in whose process the program runs; `None` if the program has a remote client.
    pub(crate) embedding_node: Option<u64>,
    /// Whether the program has crashed and not started again. Its calls fail meanwhile.
    pub(super) has_crashed: Arc<AtomicBool>,
}

impl Actor {
    /// Returns the shape with which the run began.
    pub(crate) fn shape(&self) -> &Shape {
        self.world.initial_shape()
    }

    /// Calls a function with the program's random stream.
    pub(crate) fn with_rng<T>(&self, sample: impl FnOnce(&mut Stream) -> T) -> T {
        sample(&mut lock(&self.rng))
    }

    fn random_seed(&self) -> Seed {
        Seed::new(lock(&self.rng).draw())
    }

    /// Draws a number below `bound`.
    pub(crate) fn below(&self, bound: u64) -> u64 {
        self.with_rng(|rng| rng.below(bound))
    }

    /// Returns `true` with a probability of `1 / denominator`.
    pub(crate) fn one_in(&self, denominator: u64) -> bool {
        self.below(denominator) == 0
    }

    /// Like [`Actor::one_in`], but returns `false` whenever the run allows no faults.
    pub(crate) fn injects_fault_one_in(&self, denominator: u64) -> bool {
        // A graceful trial is a run without any fault.
        let are_faults_allowed = self.phase() == Phase::Faults && self.shape().trial != Some(Trial::Graceful);
        are_faults_allowed && self.one_in(denominator)
    }

    /// Draws one of the items. Returns `None` if there are none.
    pub(crate) fn pick<T>(&self, items: impl IntoIterator<Item = T>) -> Option<T> {
        let mut items: Vec<T> = items.into_iter().collect();
        if items.is_empty() {
            return None;
        }
        let index = to_usize(self.below(to_u64(items.len())));
        Some(items.swap_remove(index))
    }

    /// Draws a duration from `min_ms..max_ms` milliseconds.
    pub(crate) fn random_millis(&self, min_ms: u64, max_ms: u64) -> Duration {
        Duration::from_millis(self.with_rng(|rng| rng.between(min_ms, max_ms)))
    }

    /// Returns the timeout of the program's calls.
    pub(crate) fn call_timeout(&self) -> Duration {
        Duration::from_millis(self.shape().call_timeout_ms())
    }

    /// Opens a client in this role. In the role of a client, a restricted program uses its named certificate.
    pub(crate) fn open_client(&self, role: Caller) -> Client {
        match self.identity {
            Some(holder) if role == Caller::Client => self.open_client_as(holder),
            Some(_) | None => self.open_client_as(role.into()),
        }
    }

    /// Opens a client with the certificate of `holder`.
    pub(crate) fn open_client_as(&self, holder: CertificateHolder) -> Client {
        let only_address = None;
        self.environment.client_with_certificate(
            only_address,
            holder,
            self.call_timeout(),
            self.random_seed(),
        )
    }

    /// Makes the program use this certificate instead of that of a client without a name.
    pub(crate) fn with_identity(self, identity: Option<CertificateHolder>) -> Actor {
        Actor { identity, ..self }
    }

    /// Returns whether the cluster has committed the feature level of access control.
    pub(crate) fn has_access_control(&self) -> bool {
        self.has_feature_level(ACCESS_CONTROL)
    }

    /// Returns whether the cluster has committed a feature level.
    pub(crate) fn has_feature_level(&self, level: u16) -> bool {
        self.progress().feature_level >= level
    }

    /// Opens a client that knows only one address.
    pub(crate) fn open_client_at(&self, address: PeerName) -> Client {
        self.environment.client_with_certificate(
            Some(address),
            self.identity.unwrap_or_else(|| Caller::Client.into()),
            self.call_timeout(),
            self.random_seed(),
        )
    }

    /// Exchanges a join token for the identity of a new node.
    pub(crate) fn join(&self, config: JoinConfig) -> BoxFuture<Result<Welcome, JoinError>> {
        self.environment.join(config, self.random_seed())
    }

    pub(crate) fn progress(&self) -> Progress {
        lock(&self.world.shared.state).progress
    }

    /// Returns the simulated time in milliseconds.
    pub(crate) fn now_ms(&self) -> u64 {
        self.progress().now_ns / MILLISECOND
    }

    pub(crate) fn phase(&self) -> Phase {
        self.world.phase()
    }

    /// Returns whether programs must start no further work.
    pub(crate) fn is_work_over(&self) -> bool {
        self.phase() >= Phase::WorkOver
    }

    /// Returns whether programs may send this traffic now: the work is not over, and the traffic is not in its idle period.
    pub(crate) fn may_send(&self, traffic: Traffic) -> bool {
        !self.is_work_over() && self.shape().idle_until(traffic, self.now_ms()).is_none()
    }

    /// Awaits `work`. Returns `None` if the run reaches `phase` first.
    pub(crate) async fn until_phase<T>(&self, phase: Phase, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            output = work => Some(output),
            () = self.world.wait_for_phase(phase) => None,
        }
    }

    /// Sleeps for a random time, but not beyond the end of the work. After the faults, a run may scale the range up.
    pub(crate) async fn sleep_random_millis(&self, min_ms: u64, max_ms: u64) {
        let factor = self.shape().think_time_factor_at(self.now_ms());
        let duration = self.random_millis(min_ms * factor, max_ms * factor);
        self.until_phase(Phase::WorkOver, sleep(duration)).await;
    }

    /// Waits until a time in milliseconds.
    pub(crate) async fn wait_until_ms(&self, at_ms: u64) {
        sleep(Duration::from_millis(at_ms.saturating_sub(self.now_ms()))).await;
    }

    /// Waits while this traffic is in its idle period.
    pub(crate) async fn wait_while_idle(&self, traffic: Traffic) {
        if let Some(resumes_at_ms) = self.shape().idle_until(traffic, self.now_ms()) {
            self.wait_until_ms(resumes_at_ms).await;
        }
    }

    pub(crate) fn report(&self, event: WorkloadEvent) {
        lock(&self.world.shared.state).events.push(event);
    }

    pub(crate) fn observe(&self, observation: Observation) {
        self.report(WorkloadEvent::Observed(observation));
    }

    /// Reports the result that a producer or consumer has received.
    pub(super) fn report_response(&self, response: ClientResponse) {
        self.report(WorkloadEvent::Responded(response));
    }

    pub(super) fn report_violation(&self, rule: Rule, description: String) {
        self.report(WorkloadEvent::Violated(rule, description));
    }

    /// Counts a coverage mark as reached.
    pub(crate) fn record_coverage(&self, mark: Mark) {
        self.report(WorkloadEvent::Reached(mark));
    }

    /// Reports that a planned fault had an effect.
    pub(crate) fn report_effect(&self, fault_window: &Window) {
        self.report(WorkloadEvent::FaultTookEffect(fault_window.id, fault_window.fault.kind()));
    }

    /// Shuts the node of a host down, and waits until it has stopped.
    pub(crate) async fn stop_node(&self, host: u64) {
        self.report(WorkloadEvent::HostCommanded(host, HostCommand::Stop));
        // Removing the host consumes the report, so that a later stop waits again.
        self.world.wait_for(|state| state.stopped_hosts.remove(&host)).await;
    }

    /// Records what the operator is waiting for; `None` when all procedures are done.
    pub(crate) fn set_operator_awaited_condition(&self, condition: Option<String>) {
        let mut state = lock(&self.world.shared.state);
        state.operator_awaited_condition = condition;
        state.has_operator_begun = true;
    }

    /// Returns whether an operator follows a procedure at some time of the run.
    pub(crate) fn has_procedure(&self) -> bool {
        self.world.shared.has_procedure
    }

    /// Returns whether an operator has begun a procedure.
    pub(crate) fn has_operator_begun(&self) -> bool {
        lock(&self.world.shared.state).has_operator_begun
    }
}

/// Draws the lifetime of a session. A [`Trial`] is a run in which no call may fail, so there it must outlast a failover.
pub(super) fn random_session_lifetime(actor: &Actor) -> Duration {
    if actor.shape().trial.is_some() {
        return actor.call_timeout();
    }
    Duration::from_secs(1 + actor.below(SESSION_LIFETIME_SECONDS_MAX))
}
