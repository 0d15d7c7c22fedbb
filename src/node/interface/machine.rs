//! A node behind one `poll`, which yields everything that its driver must do.

use core::ops::Deref;

use super::drain::DriverAdapter;
use super::input::NodeInput;
use super::job::NodeJob;
use super::maintenance::StoreMaintenance;
use super::output::NodeOutput;
use super::store_task::{StoreOperation, StoreTask};
use super::timing::RequestTiming;
use crate::application::state_machine::StateMachine;
use crate::base::id::NodeId;
use crate::base::machine::Machine;
use crate::base::rng::Seed;
use crate::base::time::Instant;
use crate::node::instance::Node;
use crate::node::{Config, Durable, Output, StartError, StartOptions};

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
/// `docs/develop/custom-driver.md` lists the duties of a driver. The read-only methods of [`Node`], such as
/// [`status`](Node::status), are available through `Deref`. Of these, [`state_machine`](Node::state_machine) blocks
/// while a job has the state machine, so read the state with a query instead.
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
    /// Translates between the driver's inputs and outputs, and those of `node`.
    adapter: DriverAdapter,
}

impl<S: StateMachine> NodeMachine<S> {
    /// Starts a node from the state that its store has [recovered](crate::node::Storage::recover), at time `now`.
    ///
    /// The arguments are those of [`Node::start`]. The state machine runs in [jobs](crate::node::NodeJob), unless it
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
        NodeMachine::start_with(&StartOptions::default(), config, seed, durable, state_machine, now)
    }

    /// Starts a node like [`start`](NodeMachine::start), with further options.
    ///
    /// # Errors
    ///
    /// Also fails if the node can neither bootstrap a cluster nor ask a peer to join one.
    pub fn start_with(
        options: &StartOptions,
        config: Config,
        seed: Seed,
        durable: Durable,
        state_machine: S,
        now: Instant,
    ) -> Result<NodeMachine<S>, StartError>
    where
        S: Send + 'static,
    {
        let mut node = Node::start_with(options, config, seed, durable, state_machine, now)?;
        node.offload();
        Ok(NodeMachine::new(node))
    }

    /// Starts a node like [`start_with`](NodeMachine::start_with), for a state machine that cannot move to another thread.
    ///
    /// Pass the jobs that [use it](NodeJob::uses_state_machine) to [`run_local`](NodeMachine::run_local).
    ///
    /// # Errors
    ///
    /// The same as for `start_with`.
    pub fn start_local(
        options: &StartOptions,
        config: Config,
        seed: Seed,
        durable: Durable,
        state_machine: S,
        now: Instant,
    ) -> Result<NodeMachine<S>, StartError> {
        let mut node = Node::start_with(options, config, seed, durable, state_machine, now)?;
        node.offload_locally();
        Ok(NodeMachine::new(node))
    }

    /// Runs a job like [`NodeJob::run_while`], for a node from [`start_local`](NodeMachine::start_local), which keeps its state machine.
    ///
    /// The node sends no heartbeat meanwhile, so end the job after a few milliseconds.
    #[must_use]
    pub fn run_local(&mut self, job: NodeJob, mut should_continue: impl FnMut() -> bool) -> NodeInput {
        // For a local state machine, the job is only a placeholder, and the node that has issued it holds the work.
        let is_placeholder = job.uses_state_machine() && self.adapter.has_issued(&job);
        if is_placeholder && let Some(result) = self.node.core_mut().run_local(&mut should_continue) {
            return NodeInput::from_result(job.receipt, Some(result));
        }
        job.run_while(should_continue)
    }

    /// Wraps a node that has had no input yet.
    ///
    /// Unless the node is [offloaded](Node::offload), it calls its state machine inside `handle` and `poll`.
    #[must_use]
    pub fn new(mut node: Node<S>) -> NodeMachine<S> {
        node.allow_waiting_queries();
        node.enable_pause_detection();
        let adapter = DriverAdapter::new(node.core());
        NodeMachine { node, adapter }
    }

    /// Leaves the [maintenance](crate::node::Storage::tidy) of the store to the driver, so that the node returns no tasks for it.
    ///
    /// This is optional. If the thread of the store schedules the maintenance, an isolated write costs the node two fewer wake-ups.
    #[must_use = "the store needs its maintenance"]
    pub fn detach_maintenance(&mut self) -> StoreMaintenance {
        self.adapter.detach_maintenance()
    }

    /// Ends the node, and returns the last task for its store. Run it after all others, and drop its result.
    ///
    /// The task closes the store cleanly, which makes the next start faster. Durability does not depend on it. Until the node
    /// is finished or dropped, it holds the [saver](crate::node::Storage::detach_saver) of the store, which keeps the store locked.
    pub fn finish(mut self) -> StoreTask {
        self.adapter.issue_task(StoreOperation::Finish)
    }

    /// Like [`finish`](NodeMachine::finish), but also returns the job that drops the state machine, if the node is offloaded.
    ///
    /// Use this on a thread that must not block, because dropping a large state or closing a database takes time.
    pub fn finish_in_background(mut self) -> (StoreTask, Option<NodeJob>) {
        let drop_work = self.node.core_mut().release_state_machine();
        let drop_job = drop_work.map(|work| self.adapter.issue_background_job(self.node.core(), work));
        (self.finish(), drop_job)
    }

    /// Passes each [`RequestTiming`] since the last call to `report`, so that the driver can measure latencies.
    ///
    /// Call this after each [`NodeOutput::Settled`], or never: the node collects timings only after the first call.
    pub fn drain_timings(&mut self, mut report: impl FnMut(RequestTiming)) {
        let parts = &mut self.node.core_mut().parts;
        for request_id in parts.waiting_queries.take_newly_waiting_ids() {
            report(RequestTiming::QueryWaits(request_id));
        }
        if let Some(replicas) = &mut parts.replica_host.replicas {
            for arrived_at in replicas.drain_answered_arrival_times() {
                report(RequestTiming::BatchAnswered(arrived_at));
            }
        }
    }

    /// Returns the configuration with which the node was started.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.node.core.cx.config
    }

    /// Returns the ID of the node.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.node.core.cx.config.id
    }

    /// Like `poll`, but first calls `observe` with the [`Output`] from which the result is translated, if there is one.
    ///
    /// Observers and flight recordings use this.
    pub fn poll_observed(&mut self, mut observe: impl FnMut(&Output)) -> Option<NodeOutput> {
        self.adapter.poll(self.node.core_mut(), &mut observe)
    }

    /// Replaces the node by a copy that was restored from its [`Image`](crate::node::Image), so that the simulator can check images.
    ///
    /// No job may hold the state machine at this time.
    #[doc(hidden)]
    pub fn replace_node(&mut self, mut restored_node: Node<S>) {
        // An image lacks the data of running backup exports, because only jobs read it. So the old node passes it on.
        restored_node.core_mut().cx.jobs.exports = core::mem::take(&mut self.node.core_mut().cx.jobs.exports);
        self.node = restored_node;
        self.node.offload_locally();
    }
}

impl<S: StateMachine> Machine for NodeMachine<S> {
    type Input = NodeInput;
    type Output = NodeOutput;

    fn handle(&mut self, now: Instant, input: NodeInput) {
        self.adapter.handle(self.node.core_mut(), now, input);
    }

    fn handle_timeout(&mut self, now: Instant) {
        let Some(deadline) = self.deadline() else { return };
        // A clock that has gone back would not reach the deadline, and the node would hang silently. So `fire_timers` is
        // called, which panics on such a time.
        let has_clock_gone_back = now < self.node.core.cx.now;
        if deadline <= now || has_clock_gone_back {
            self.adapter.fire_timers(self.node.core_mut(), now);
        }
    }

    fn poll(&mut self) -> Option<NodeOutput> {
        self.poll_observed(|_| {})
    }

    /// Returns `None` only if the node has halted.
    fn deadline(&self) -> Option<Instant> {
        self.adapter.deadline(self.node.core())
    }
}

impl<S> Deref for NodeMachine<S> {
    type Target = Node<S>;

    fn deref(&self) -> &Node<S> {
        &self.node
    }
}
