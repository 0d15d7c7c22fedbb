//! A node behind one `poll`, which yields everything that its driver must do.
//!
//! Each input or timeout begins a *drain*, whose outputs come in this order:
//!
//! ```text
//!   dials, lineage, wall clock, free space, tidying ─► the node's outputs ─► policy, jobs, upkeep ─► Settled ─► the state machine's job ─► Stop
//! ```
//!
//! The requests for a reading come first, so that a driver that responds at once does not interrupt the node's outputs, which
//! a flight recording could not replay. The state machine's next job begins only after `Settled`, so that an observer can
//! look at it between two jobs.

use core::ops::Deref;
use core::time::Duration;
use std::sync::Arc;

use super::input::{Content, NodeInput};
use super::job::{Kind, NodeJob};
use super::output::NodeOutput;
use super::store_task::{Failure, StoreOperation, StoreTask};
use super::tidying::Tidying;
use crate::application::state_machine::StateMachine;
use crate::base::id::{NodeId, PeerName};
use crate::base::machine::Machine;
use crate::base::rng::Seed;
use crate::base::time::Instant;
use crate::node::context::work::Work;
use crate::node::protocol::{Incoming, LocalInput, StoreResult};
use crate::node::{Config, Durable, Node, Output, StartError};

/// Interval at which the node asks for the wall-clock time.
const WALL_CLOCK_INTERVAL: Duration = Duration::from_secs(10);
/// Interval at which a full disk is checked for free space.
const ROOM_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum duration of a graceful shutdown.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);
/// Time by which it is extended while callers wait for committed commands.
const APPLY_TIMEOUT: Duration = Duration::from_secs(8);

/// A cluster node that replicates the state machine `S`, without performing any IO.
///
/// A node never touches a socket, a disk, a clock or a source of entropy. It is deterministic: the same configuration,
/// seed, durable state and timed inputs produce the same outputs. A *driver* performs the IO for it. Most applications
/// use `RaftNode`, which includes a driver for tokio and QUIC.
///
/// # Driving a node
///
/// A driver calls the four methods of [`Machine`] in a loop:
///
/// 1. Call `poll` until it returns `None`, and perform each [`NodeOutput`] without blocking.
/// 2. Sleep until `deadline`, or until an input arrives.
/// 3. Call `handle` for each [`NodeInput`] that has arrived, and then `handle_timeout`.
///
/// Messages, requests, jobs and tasks of the store are opaque, so the loop stays correct when a release adds a feature.
/// [The guide](crate::guide::driving) lists the duties of a driver. The read-only methods of [`Node`], such as
/// [`status`](Node::status), are available through `Deref`. Of these, [`state_machine`](Node::state_machine) blocks while a
/// job has the state machine, so read the state with a query instead.
///
/// # Examples
///
/// A single node bootstraps a cluster and elects itself, with simulated time and a store in memory:
///
/// ```
/// use std::collections::{BTreeSet, VecDeque};
///
/// use rivven_cluster::KeyValue;
/// use rivven_cluster::id::NodeId;
/// use rivven_cluster::proto::machine::Machine;
/// use rivven_cluster::proto::node::{Config, MemoryStorage, NodeMachine, NodeOutput, Storage};
/// use rivven_cluster::proto::rng::Seed;
/// use rivven_cluster::proto::time::Instant;
///
/// let config = Config::new(NodeId::new(1).unwrap(), "node1.example:9093".parse()?, BTreeSet::new());
/// let mut storage = MemoryStorage::default();
/// let mut now = Instant::ORIGIN;
/// let mut node = NodeMachine::start(config, Seed::new(1), storage.recover()?, KeyValue::default(), now)?;
///
/// let mut inputs = VecDeque::new();
/// while !node.has_committed_in_its_term() {
///     while let Some(output) = node.poll() {
///         match output {
///             // A real driver runs these on other threads, and performs the other outputs, too.
///             NodeOutput::Store(task) => inputs.push_back(task.run(&mut storage)),
///             NodeOutput::Job(job) => inputs.push_back(job.run()),
///             other => println!("{other:?}"),
///         }
///     }
///     if let Some(input) = inputs.pop_front() {
///         node.handle(now, input);
///     } else if let Some(deadline) = node.deadline() {
///         now = now.max(deadline);
///         node.handle_timeout(now);
///     }
/// }
/// assert_eq!(node.standing().unwrap().leader, NodeId::new(1));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct NodeMachine<S> {
    node: Node<S>,
    duties: Duties,
}

/// What the driver has been asked to do, beside the outputs of the node itself.
#[derive(Clone, Debug)]
struct Duties {
    phase: Phase,
    /// Configured peers for which there was no `Dial` yet.
    undialed: Vec<PeerName>,
    /// Revision of the last policy that was returned.
    policy: Option<u64>,
    is_lineage_reported: bool,
    reads_wall_clock_at: Instant,
    checks_room_at: Instant,
    /// `None` if the driver schedules the maintenance of its store itself.
    tidying: Option<Tidying>,
    store_failure: Failure,
    /// Start of the graceful shutdown for which there was no `Stop` yet.
    leaves_since: Option<Instant>,
    is_halt_reported: bool,
}

/// The kind of output that comes next in a drain.
#[derive(Clone, Copy, Debug)]
enum Phase {
    Readings,
    Outputs,
    Work,
    End,
    Drained,
}

impl<S: StateMachine> NodeMachine<S> {
    /// See [`Node::release_state_machine`].
    #[cfg(feature = "driver-core")]
    pub(crate) fn release_state_machine(&mut self) -> Option<crate::node::BackgroundJob> {
        self.node.release_state_machine()
    }

    /// Starts a node from the state that its store has [recovered](crate::node::Storage::recover), at time `now`.
    ///
    /// The arguments are those of [`Node::start`]. The state machine runs in [jobs](NodeJob), unless it
    /// [runs inline](StateMachine::runs_inline).
    ///
    /// # Errors
    ///
    /// The same as for [`Node::start`].
    pub fn start(
        config: Config,
        seed: Seed,
        durable: Durable,
        state_machine: S,
        now: Instant,
    ) -> Result<NodeMachine<S>, StartError>
    where
        S: Send + 'static,
    {
        let mut node = Node::start(config, seed, durable, state_machine, now)?;
        node.offload();
        Ok(NodeMachine::new(node))
    }

    /// Wraps a node that has had no input yet. Use this for a state machine that is not `Send`.
    ///
    /// Unless the node is [offloaded](Node::offload), it calls its state machine inside `handle` and `poll`.
    #[must_use]
    pub fn new(mut node: Node<S>) -> NodeMachine<S> {
        node.hold_queries();
        node.detect_pauses();
        let duties = Duties {
            phase: Phase::Readings,
            undialed: node.cx.config.peers.iter().rev().cloned().collect(),
            policy: None,
            is_lineage_reported: false,
            reads_wall_clock_at: node.cx.now,
            checks_room_at: node.cx.now,
            tidying: Some(Tidying::default()),
            store_failure: Failure::default(),
            leaves_since: None,
            is_halt_reported: false,
        };
        NodeMachine { node, duties }
    }

    /// Wraps a node whose transport dials the configured peers by itself, and has the policy already.
    #[cfg(feature = "driver-core")]
    pub(crate) fn connected(node: Node<S>) -> NodeMachine<S> {
        let mut machine = NodeMachine::new(node).without_tidying();
        machine.duties.undialed.clear();
        machine.duties.policy = Some(machine.policy().0);
        machine
    }

    /// Leaves the maintenance of the store to a disk that schedules it itself.
    #[must_use]
    #[doc(hidden)]
    pub fn without_tidying(mut self) -> NodeMachine<S> {
        self.duties.tidying = None;
        self
    }

    /// Ends the node, and returns the last task for its store. Run it after all others, and drop its result.
    ///
    /// The task closes the store cleanly, which makes the next start faster. Durability does not depend on it.
    pub fn finish(mut self) -> StoreTask {
        self.task(StoreOperation::Finish)
    }

    /// Returns the ID of the node.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.node.cx.config.id
    }

    /// Like `poll`, but first shows `observe` the output that a flight recording has for it, if there is one.
    #[doc(hidden)]
    #[inline]
    pub fn poll_observed(&mut self, mut observe: impl FnMut(&Output)) -> Option<NodeOutput> {
        loop {
            match self.duties.phase {
                Phase::Readings => {
                    if let Some(reading) = self.poll_reading() {
                        return Some(reading);
                    }
                    self.duties.phase = Phase::Outputs;
                }
                Phase::Outputs => {
                    if let Some(output) = self.node.next_output() {
                        observe(&output);
                        return Some(self.translate(output));
                    }
                    self.duties.phase = Phase::Work;
                }
                Phase::Work => {
                    if let Some(work) = self.poll_work() {
                        return Some(work);
                    }
                    self.duties.phase = Phase::End;
                    return Some(NodeOutput::Settled);
                }
                Phase::End => {
                    if let Some(last) =
                        self.node.lend_state_machine().map(background).or_else(|| self.poll_stop())
                    {
                        return Some(last);
                    }
                    self.duties.phase = Phase::Drained;
                }
                Phase::Drained => return None,
            }
        }
    }

    /// Returns a copy of this machine around a copy of its node, for the simulator.
    #[must_use]
    #[doc(hidden)]
    pub fn with_node(&self, node: Node<S>) -> NodeMachine<S> {
        NodeMachine { node, duties: self.duties.clone() }
    }

    /// Returns the node, for a simulator that makes the calls of its state machine with [`Node::execute`].
    #[doc(hidden)]
    pub fn node_mut(&mut self) -> &mut Node<S> {
        &mut self.node
    }

    /// Returns whether `handle_timeout` passes this time on to the node.
    ///
    /// A clock that has gone back does not reach the deadline. The node must see it and panic, or it would hang silently.
    pub(crate) fn is_timeout_due(&self, now: Instant) -> bool {
        self.deadline().is_some_and(|deadline| deadline <= now || now < self.node.cx.now)
    }

    fn poll_reading(&mut self) -> Option<NodeOutput> {
        if let Some(peer) = self.duties.undialed.pop() {
            return Some(NodeOutput::Dial(peer));
        }
        if self.node.halted().is_some() {
            return None;
        }
        if let Some(lineage) = self.node.lineage().filter(|_| !self.duties.is_lineage_reported) {
            self.duties.is_lineage_reported = true;
            return Some(NodeOutput::Lineage(lineage));
        }
        let now = self.node.cx.now;
        if self.duties.reads_wall_clock_at <= now {
            self.duties.reads_wall_clock_at = now + WALL_CLOCK_INTERVAL;
            return Some(NodeOutput::ReadWallClock);
        }
        if self.checks_room_at().is_some_and(|due| due <= now) {
            self.duties.checks_room_at = now + ROOM_INTERVAL;
            return Some(self.store(StoreOperation::CheckRoom));
        }
        if self.tidies_at().is_some_and(|due| due <= now) {
            return Some(self.store(StoreOperation::Tidy));
        }
        None
    }

    fn store(&mut self, operation: StoreOperation) -> NodeOutput {
        NodeOutput::Store(self.task(operation))
    }

    fn task(&mut self, operation: StoreOperation) -> StoreTask {
        if let Some(tidying) = &mut self.duties.tidying {
            tidying.note_begun();
        }
        StoreTask { operation, failure: Arc::clone(&self.duties.store_failure) }
    }

    /// Updates the schedule of the store's maintenance, if an input is the result of a task.
    fn note_store_result(&mut self, now: Instant, input: &Content) {
        let Some(tidying) = &mut self.duties.tidying else { return };
        match input {
            Content::Tidied { has_more } => tidying.set_tidy(!has_more),
            Content::ForNode(Incoming::Local(LocalInput::Store(
                StoreResult::Written(_) | StoreResult::Upkeep(_),
            ))) => tidying.set_tidy(false),
            Content::ForNode(Incoming::Local(LocalInput::Store(_))) | Content::NoResult => {}
            Content::ForNode(_) => return,
        }
        tidying.note_ended(now);
    }

    #[inline]
    fn translate(&mut self, output: Output) -> NodeOutput {
        match output {
            Output::Write(batch) => self.store(StoreOperation::Write(batch)),
            Output::Read { id, read } => self.store(StoreOperation::Read { id, read }),
            Output::SaveSnapshot(snapshot) => self.store(StoreOperation::Save(snapshot)),
            Output::BuildSnapshot => {
                let job = self.node.take_job().expect("one snapshot job waits for each announcement");
                NodeOutput::Job(NodeJob(Kind::Snapshot(job)))
            }
            Output::Send { to, message } => NodeOutput::Send { to, message: message.into() },
            Output::Dial(name) => NodeOutput::Dial(name),
            Output::HangUp(name) => NodeOutput::HangUp(name),
            Output::Reply { id, reply } => NodeOutput::Reply { id, reply: reply.into() },
            Output::Gossip(output) => NodeOutput::Gossip(output),
            Output::Event(event) => NodeOutput::Event(event),
        }
    }

    fn poll_work(&mut self) -> Option<NodeOutput> {
        let (revision, policy) = self.node.policy();
        if self.duties.policy.replace(revision) != Some(revision) {
            return Some(NodeOutput::Policy(policy.clone()));
        }
        if let Some(work) = self.node.take_work() {
            return Some(background(work));
        }
        self.node.poll_upkeep().map(|task| self.store(StoreOperation::Upkeep(task)))
    }

    fn poll_stop(&mut self) -> Option<NodeOutput> {
        if let Some(halt) = self.node.halted() {
            let is_reported = core::mem::replace(&mut self.duties.is_halt_reported, true);
            return (!is_reported).then(|| NodeOutput::Stop(Err(halt.clone())));
        }
        if self.node.cx.now < self.leaves_at()? && !self.node.has_left() {
            return None;
        }
        self.duties.leaves_since = None;
        Some(NodeOutput::Stop(Ok(())))
    }

    fn tidies_at(&self) -> Option<Instant> {
        self.duties.tidying.as_ref()?.deadline()
    }

    fn checks_room_at(&self) -> Option<Instant> {
        self.node.accepts_only_deletions().then_some(self.duties.checks_room_at)
    }

    /// Returns the time at which a graceful shutdown ends at the latest, if one has begun.
    fn leaves_at(&self) -> Option<Instant> {
        let since = self.duties.leaves_since?;
        let extension = if self.node.owes_answers() { APPLY_TIMEOUT } else { Duration::ZERO };
        Some(since + LEAVE_TIMEOUT + extension)
    }
}

impl<S: StateMachine> Machine for NodeMachine<S> {
    type Input = NodeInput;
    type Output = NodeOutput;

    #[inline]
    fn handle(&mut self, now: Instant, input: NodeInput) {
        self.note_store_result(now, &input.0);
        let Content::ForNode(incoming) = input.0 else { return };
        self.duties.phase = Phase::Readings;
        if matches!(incoming, Incoming::Local(LocalInput::Leave)) {
            self.duties.leaves_since.get_or_insert(now);
        }
        self.node.step(now, incoming);
    }

    fn handle_timeout(&mut self, now: Instant) {
        if self.is_timeout_due(now) {
            self.duties.phase = Phase::Readings;
            self.node.fire_timers(now);
        }
    }

    fn poll(&mut self) -> Option<NodeOutput> {
        self.poll_observed(|_| {})
    }

    /// Returns `None` only if the node has halted.
    fn deadline(&self) -> Option<Instant> {
        if self.node.halted().is_some() {
            return None;
        }
        let others = [self.node.next_deadline(), self.checks_room_at(), self.tidies_at(), self.leaves_at()];
        Some(others.into_iter().flatten().fold(self.duties.reads_wall_clock_at, Instant::min))
    }
}

impl<S> Deref for NodeMachine<S> {
    type Target = Node<S>;

    fn deref(&self) -> &Node<S> {
        &self.node
    }
}

fn background(work: Work) -> NodeOutput {
    NodeOutput::Job(NodeJob(Kind::Background(work)))
}
