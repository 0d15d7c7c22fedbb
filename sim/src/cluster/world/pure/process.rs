//! One process of a node: the node itself, its connections, and the requests that it has not answered yet.
//!
//! An [`Instant`] is a time on the node's own clock. The *world's time* is in nanoseconds since the start of the run. *Effort* is
//! the CPU work that the library counts. [`Recorded`] wraps a state machine and logs its calls for the checkers; it is unrelated
//! to the flight recorder.

use std::collections::BTreeSet;

use rivven_cluster::access::Sender;
use rivven_cluster::effort;
use rivven_cluster::flight::{Reason, Ring, Tape};
use rivven_cluster::id::{PartitionId, RequestId};
use rivven_cluster::machine::Machine;
use rivven_cluster::node::{
    Config, Durable, Halt, Image, Input, Lineage, Node, NodeInput, NodeJob, NodeMachine, Output, Peer,
    StartError, StartOptions, StoreTask,
};
use rivven_cluster::primitives::to_usize;
use rivven_cluster::raft::{Indexes, Membership, SoftState};
use rivven_cluster::rng::Seed;
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::state_machine::StateMachine;
use rivven_cluster::swim::CallId;
use rivven_cluster::time::Instant;
use rivven_cluster::wire::codec;

use super::claims::PartitionRequestTracker;
use super::event::{Attempt, Requester};
use super::interface::{DrivenNode, DriverAction, DriverInput};
use crate::cluster::app::{Application, Executed, Recorded, SessionEnd};
use crate::cluster::checkers::ReplicaState;
use crate::cluster::releases::ReleasedNode;
use crate::cluster::releases::protocol::{self, Files, Turn};
use crate::cluster::world::names::Address;

const FIRST_APP_RELEASE: u16 = 1;
/// The first version of the application's *rules*, that is, of the behavior of its state machine.
const FIRST_RULES_VERSION: u16 = 1;

/// What a process runs.
enum RunningNode<M> {
    /// A node of this build.
    Current(Box<DrivenNode<Recorded<M>>>),
    /// A node of an earlier release, in a child process.
    OldRelease(Box<OldReleaseNode>),
}

/// A node of an earlier release.
struct OldReleaseNode {
    child: ReleasedNode,
    /// The merged responses of the child process: its latest state, and the outputs that the world has not taken yet.
    response: Turn,
}

/// A connection over which a process can reach a peer.
pub(super) struct PeerConnection {
    /// Number of the host that the process has dialed.
    pub(super) host: u64,
    /// ID of the node that has answered.
    pub(super) node_id: u64,
}

/// A running process. `M` is the state machine of the application.
pub(super) struct Process<M> {
    /// Number of the process on its node, from 1.
    pub(super) number: u64,
    running_node: RunningNode<M>,
    /// Release of the application, which is independent of the release of the library.
    app_release: u16,
    /// Ring buffer of the flight recorder, with the latest inputs and outputs. `None` until a recording is requested.
    flight_recorder: Option<Ring>,
    /// Clients that wait for an answer, by request.
    pub(super) client_attempts: SortedMap<RequestId, Attempt>,
    /// What the checkers need to know about the pending requests to partitions, in order to check their answers.
    pub(super) partition_requests: PartitionRequestTracker,
    /// The sender of requests that the world has last announced to the node, as the QUIC server does.
    pub(super) announced_sender: Option<Sender>,
    /// The lineage (cluster ID and generation) of a peer that the world has last announced to the node.
    pub(super) announced_lineage: Option<Lineage>,
    /// The queued job that needs the state machine. The node cannot use the state machine until the job has run.
    job: Option<NodeJob>,
    /// Whether the driver skips the optional duties of `docs/develop/custom-driver.md`, and delays the others if it may.
    pub(super) has_minimal_driver: bool,
    /// Time by which a graceful shutdown must end, in the world's time. `None` unless the process is shutting down.
    pub(super) shutdown_deadline: Option<u64>,
    last_request_id: RequestId,
    /// Gossip requests that the node has not responded to.
    pub(super) gossip_requests: SortedMap<CallId, Requester>,
    /// ID of the last gossip request that has arrived.
    last_gossip_call_id: u64,
    /// Addresses that the process wants to be connected to.
    pub(super) dialed_addresses: BTreeSet<Address>,
    /// Addresses that the process is connected to, with the ID of the node there.
    pub(super) connections: SortedMap<Address, u64>,
    /// Time of the next timer, in the world's time.
    pub(super) next_timer_at: Option<u64>,
    /// Whether a node of an earlier release waits for a write.
    pub(super) is_old_release_writing: bool,
    /// Effort of the current step, in units of [`effort::UNIT`].
    step_effort: u64,
}

/// Arguments of the start of a node.
pub(super) struct StartArguments {
    pub(super) options: StartOptions,
    pub(super) config: Config,
    pub(super) seed: Seed,
    pub(super) durable: Durable,
    pub(super) now: Instant,
    /// Release of the application.
    pub(super) app_release: u16,
    /// Whether inputs may be passed in any way that a custom driver could, instead of as the QUIC transport does.
    pub(super) has_custom_driver: bool,
    /// See [`Process::has_minimal_driver`].
    pub(super) has_minimal_driver: bool,
}

impl<M: StateMachine> Process<M> {
    /// Starts a process.
    pub(super) fn start(
        number: u64,
        arguments: StartArguments,
        state_machine: Recorded<M>,
    ) -> Result<Process<M>, StartError> {
        let node = NodeMachine::start_local(
            &arguments.options,
            arguments.config,
            arguments.seed,
            arguments.durable,
            state_machine,
            arguments.now,
        )?;
        let running_node = RunningNode::Current(Box::new(DrivenNode::new(node, arguments.has_custom_driver)));
        Ok(Process {
            app_release: arguments.app_release,
            has_minimal_driver: arguments.has_minimal_driver,
            ..Process::new(number, running_node)
        })
    }

    /// Takes over a process that runs an earlier release.
    pub(super) fn from_old_release(number: u64, child: ReleasedNode, response: Turn) -> Process<M> {
        Process::new(number, RunningNode::OldRelease(Box::new(OldReleaseNode { child, response })))
    }

    fn new(number: u64, running_node: RunningNode<M>) -> Process<M> {
        Process {
            step_effort: 0,
            app_release: FIRST_APP_RELEASE,
            number,
            running_node,
            flight_recorder: None,
            client_attempts: SortedMap::new(),
            partition_requests: PartitionRequestTracker::default(),
            announced_sender: None,
            announced_lineage: None,
            job: None,
            has_minimal_driver: false,
            shutdown_deadline: None,
            last_request_id: RequestId::default(),
            gossip_requests: SortedMap::new(),
            last_gossip_call_id: 0,
            dialed_addresses: BTreeSet::new(),
            connections: SortedMap::new(),
            next_timer_at: None,
            is_old_release_writing: false,
        }
    }

    /// Replaces the node by a copy that is decoded from its encoded image, unless it has halted or a job has its state
    /// machine. Returns the length of the image in bytes, or `None` if the node was not replaced.
    pub(super) fn round_trip_image<A: Application<Machine = M>>(&mut self, app: &A) -> Option<usize> {
        let RunningNode::Current(driven) = &mut self.running_node else { return None };
        let node = &mut driven.node;
        if self.job.is_some() {
            return None;
        }
        let image = node.image()?;
        let state_machine = copy_of_state_machine(node, app.machine_of(self.app_release))?;
        let encoded_image = encode_image(&image);
        node.replace_node(decode_image(&encoded_image).restore(state_machine));
        let restored_image = node.image().expect("a restored node has nothing to say");
        assert_eq!(encode_image(&restored_image), encoded_image, "a restored node has the same image");
        Some(encoded_image.len())
    }

    /// Returns the node, unless it runs an earlier release.
    pub(super) fn node(&self) -> Option<&Node<Recorded<M>>> {
        match &self.running_node {
            RunningNode::Current(driven) => Some(&driven.node),
            RunningNode::OldRelease(_) => None,
        }
    }

    pub(super) fn is_old_release(&self) -> bool {
        matches!(self.running_node, RunningNode::OldRelease(_))
    }

    /// Ends the process. Returns its files if it runs an earlier release. If `is_write_lost`, they lack the last write.
    pub(super) fn into_old_release_files(self, is_write_lost: bool) -> Option<Files> {
        match self.running_node {
            RunningNode::Current(_) => None,
            RunningNode::OldRelease(old_node) => {
                // A batch that the world has not taken yet was never written.
                let is_write = |output: &Output| matches!(output, Output::Write(_));
                let has_untaken_write = old_node.response.outputs.iter().any(is_write);
                Some(old_node.child.stop(is_write_lost || has_untaken_write))
            }
        }
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        match &self.running_node {
            RunningNode::Current(driven) => driven.node.deadline(),
            RunningNode::OldRelease(old_node) => old_node.response.deadline,
        }
    }

    pub(super) fn halt_reason(&self) -> Option<&Halt> {
        match &self.running_node {
            RunningNode::Current(driven) => match &driven.stop_result {
                Some(Err(halt)) => Some(halt),
                Some(Ok(())) | None => None,
            },
            RunningNode::OldRelease(old_node) => old_node.response.halted.as_ref(),
        }
    }

    /// Returns Raft's soft state (role, term and leader), which the library calls the node's `standing`.
    pub(super) fn soft_state(&self) -> Option<SoftState> {
        match &self.running_node {
            RunningNode::Current(driven) => driven.node.standing(),
            RunningNode::OldRelease(old_node) => {
                old_node.response.standing.map(|(role, term, leader)| SoftState { role, term, leader })
            }
        }
    }

    pub(super) fn indexes(&self) -> Option<Indexes> {
        match &self.running_node {
            RunningNode::Current(driven) => driven.node.indexes(),
            RunningNode::OldRelease(old_node) => old_node.response.indexes,
        }
    }

    pub(super) fn membership(&self) -> Option<&Membership> {
        match &self.running_node {
            RunningNode::Current(driven) => driven.node.membership(),
            RunningNode::OldRelease(old_node) => old_node.response.membership.as_ref(),
        }
    }

    pub(super) fn has_committed_in_its_term(&self) -> bool {
        match &self.running_node {
            RunningNode::Current(driven) => driven.node.has_committed_in_its_term(),
            RunningNode::OldRelease(old_node) => old_node.response.has_committed_in_its_term,
        }
    }

    /// Returns the replicas of a node that runs an earlier release, and none for a node of this build.
    pub(super) fn old_release_replicas(&self) -> Vec<(PartitionId, ReplicaState)> {
        let RunningNode::OldRelease(old_node) = &self.running_node else { return Vec::new() };
        let to_replica_state = |replica: &protocol::Replica| {
            let protocol::Replica { id, leads, high_watermark, durable, start, min_in_sync } = *replica;
            let min_in_sync = to_usize(min_in_sync);
            (
                id,
                ReplicaState {
                    leader_epoch: leads,
                    high_watermark,
                    durable_end: durable,
                    log_start: start,
                    min_in_sync,
                },
            )
        };
        old_node.response.replicas.iter().map(to_replica_state).collect()
    }

    /// Returns the commands that were executed since the last call.
    pub(super) fn take_executed(&mut self) -> Vec<Executed> {
        match &mut self.running_node {
            RunningNode::Current(driven) => driven.node.state_machine().take_executed(),
            RunningNode::OldRelease(old_node) => {
                let convert = |protocol::Executed { index, command, answer }| Executed {
                    index,
                    version: FIRST_RULES_VERSION,
                    command: command.into(),
                    answer: answer.into(),
                };
                core::mem::take(&mut old_node.response.executed).into_iter().map(convert).collect()
            }
        }
    }

    /// Returns the sessions that have ended since the last call.
    pub(super) fn take_ended_sessions(&mut self) -> Vec<SessionEnd> {
        match &mut self.running_node {
            RunningNode::Current(driven) => driven.node.state_machine().take_ended_sessions(),
            RunningNode::OldRelease(old_node) => {
                let ended_sessions = core::mem::take(&mut old_node.response.ended).into_iter();
                ended_sessions.map(|(session, index)| SessionEnd { session, index }).collect()
            }
        }
    }

    /// Returns the number of reads that the node has confirmed by a lease.
    pub(super) fn lease_read_count(&self) -> u64 {
        self.node().map_or(0, |node| node.status().stats.reads_by_lease)
    }

    /// Returns a connection to a peer, if the process has any.
    pub(super) fn connection_to(&self, to: &Peer) -> Option<PeerConnection> {
        let mut connections = self
            .connections
            .iter()
            .map(|(address, node_id)| PeerConnection { host: address.host, node_id: *node_id });
        match to {
            // A minimal driver takes the last of several connections, and other drivers take the first.
            Peer::Node(id) if self.has_minimal_driver => {
                connections.rfind(|connection| connection.node_id == id.value())
            }
            Peer::Node(id) => connections.find(|connection| connection.node_id == id.value()),
            Peer::Address(name) => connections.find(|connection| connection.host == Address::of(name).host),
        }
    }

    pub(super) fn handle(&mut self, now: Instant, driver_input: DriverInput) {
        if let Some(recorder) = &mut self.flight_recorder
            && let Some(input) = driver_input.observed_input()
        {
            recorder.input(now, input);
        }
        match (&mut self.running_node, driver_input) {
            (RunningNode::Current(_), driver_input) => {
                self.call_node(|driven| driven.handle(now, driver_input))
            }
            (RunningNode::OldRelease(old_node), DriverInput::Plain(input)) => {
                let response = old_node.child.handle(now, input);
                old_node.response.merge(response);
            }
            (RunningNode::OldRelease(_), DriverInput::WorkResult(_)) => {
                unreachable!("an earlier release runs its own tasks")
            }
        }
    }

    pub(super) fn handle_timeout(&mut self, now: Instant) {
        if let Some(recorder) = &mut self.flight_recorder {
            recorder.timeout(now);
        }
        match &mut self.running_node {
            RunningNode::Current(_) => self.call_node(|driven| driven.node.handle_timeout(now)),
            RunningNode::OldRelease(old_node) => {
                let response = old_node.child.handle_timeout(now);
                old_node.response.merge(response);
            }
        }
    }

    pub(super) fn poll(&mut self) -> Option<DriverAction> {
        if let RunningNode::OldRelease(old_node) = &mut self.running_node {
            return old_node.response.outputs.pop_front().map(DriverAction::Output);
        }
        // The recorder is moved out of `self` while the node is polled, so that both can be borrowed.
        let Some(mut recorder) = self.flight_recorder.take() else {
            return self.call_node(|driven| driven.poll(|_| {}));
        };
        let action = self.call_node(|driven| driven.poll(|output| recorder.output(output)));
        self.flight_recorder = Some(recorder);
        action
    }

    /// Takes the next result of a job that a node of an earlier release has run.
    pub(super) fn take_old_release_result(&mut self) -> Option<Input> {
        let RunningNode::OldRelease(old_node) = &mut self.running_node else { return None };
        old_node.response.results.pop_front()
    }

    /// Tells the flight recorder that the node has no further output.
    pub(super) fn record_outputs_drained(&mut self) {
        if let RunningNode::Current(driven) = &self.running_node
            && let Some(recorder) = &mut self.flight_recorder
        {
            recorder.settled(&driven.node);
        }
    }

    /// Returns whether the graceful shutdown has completed or timed out by `world_now`, in the world's time.
    pub(super) fn has_stopped(&self, world_now: u64) -> bool {
        match &self.running_node {
            RunningNode::Current(driven) => driven.stop_result.is_some(),
            RunningNode::OldRelease(_) => {
                self.shutdown_deadline.is_some_and(|shutdown_deadline| shutdown_deadline <= world_now)
            }
        }
    }

    /// Ends the node, and returns the last task of its store.
    pub(super) fn into_last_store_task(self) -> Option<StoreTask> {
        let RunningNode::Current(driven) = self.running_node else { return None };
        Some(driven.node.finish())
    }

    /// Queues a job that needs the state machine. Returns the number of entries that wait to be applied, or 0 if the
    /// job applies none.
    pub(super) fn queue_job(&mut self, job: NodeJob) -> u64 {
        self.job = Some(job);
        let Some(node) = self.node() else { return 0 };
        // `pending_task` is `None` without a task, and otherwise says whether the task applies entries.
        let applies_entries = node.pending_task() == Some(true);
        if applies_entries && let Some(indexes) = node.indexes() {
            indexes.commit.value().saturating_sub(indexes.applied.value())
        } else {
            0
        }
    }

    /// Runs the queued job, for at most `steps_max` entries or queries.
    pub(super) fn run_job(&mut self, steps_max: u64) -> Option<NodeInput> {
        let RunningNode::Current(driven) = &mut self.running_node else { return None };
        let job = self.job.take()?;
        // The job always takes its first step, and calls `should_continue` before each further one.
        let mut further_steps = 1..steps_max;
        let should_continue = || further_steps.next().is_some();
        Some(driven.node.run_local(job, should_continue))
    }

    /// Returns the recording of the latest inputs and outputs. Starts to record if the process was not recorded
    /// before.
    pub(super) fn take_or_start_recording(&mut self, new_ring: impl FnOnce() -> Ring) -> Option<Tape> {
        let RunningNode::Current(driven) = &self.running_node else { return None };
        let recorder = self.flight_recorder.get_or_insert_with(new_ring);
        let tape = recorder.take(Reason::Asked);
        // A new recorder starts to record once it is notified that the outputs are drained.
        recorder.settled(&driven.node);
        tape
    }

    /// Calls the node and counts its effort. If it runs an earlier release, returns the default of `T` instead.
    ///
    /// The state machine is told that it is on the node's task meanwhile, so that it can report calls that should be
    /// offloaded.
    fn call_node<T: Default>(&mut self, call: impl FnOnce(&mut DrivenNode<Recorded<M>>) -> T) -> T {
        let RunningNode::Current(driven) = &mut self.running_node else { return T::default() };
        // Discard the effort that other nodes have counted on this thread.
        let _ = effort::take();
        driven.node.state_machine().update_status(|status| status.is_on_node_task = true);
        let result = call(driven);
        driven.node.state_machine().update_status(|status| status.is_on_node_task = false);
        self.step_effort += effort::take();
        result
    }

    /// Returns the effort of the node since the last call.
    pub(super) fn take_effort(&mut self) -> u64 {
        core::mem::take(&mut self.step_effort)
    }

    /// Assigns an ID to the request of a client and records who waits for the answer.
    pub(super) fn register_request(&mut self, attempt: Attempt) -> RequestId {
        self.last_request_id = self.last_request_id.next();
        self.client_attempts.insert(self.last_request_id, attempt);
        self.last_request_id
    }

    /// Assigns an ID to a gossip request and records its sender.
    pub(super) fn register_gossip_request(&mut self, requester: Requester) -> CallId {
        self.last_gossip_call_id += 1;
        self.gossip_requests.insert(CallId(self.last_gossip_call_id), requester);
        CallId(self.last_gossip_call_id)
    }
}

/// Loads a snapshot of the state machine of `node` into `empty_state_machine`.
///
/// Returns `None` if the state is on disk, or the two have different rules.
fn copy_of_state_machine<M: StateMachine>(
    node: &Node<Recorded<M>>,
    empty_state_machine: M,
) -> Option<Recorded<M>> {
    let original = node.state_machine();
    let is_in_memory = original.stored().is_none();
    if !is_in_memory || empty_state_machine.rules() != original.rules() {
        return None;
    }
    let is_recording = true;
    let mut state_machine = Recorded::new(empty_state_machine, is_recording);
    let version = node.rules_in_force().map_or(FIRST_RULES_VERSION, |rules| rules.version);
    state_machine
        .restore_as(version, &original.snapshot())
        .expect("a state machine reads what it has written");
    Some(state_machine.with_wrapper_state_of(original))
}

// `encode_image` and `decode_image` are neither generic nor inlined, so they are not compiled again for each application.
#[inline(never)]
fn encode_image(image: &Image) -> Vec<u8> {
    codec::encode(image)
}

#[inline(never)]
fn decode_image(bytes: &[u8]) -> Image {
    codec::decode_state(bytes).expect("what was written can be read")
}
