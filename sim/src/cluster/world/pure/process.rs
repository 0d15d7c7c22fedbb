//! One process of a node: the state machines, its connections, and the requests that it has not answered yet.

use std::collections::BTreeSet;

use bytes::Bytes;
use rivven_cluster::access::Sender;
use rivven_cluster::effort;
use rivven_cluster::flight::{Reason, Ring, Tape};
use rivven_cluster::formation::Founding;
use rivven_cluster::id::{PartitionId, RequestId};
use rivven_cluster::node::{Config, Durable, Halt, Image, Input, Lineage, Node, Output, Peer, StartError};
use rivven_cluster::primitives::to_usize;
use rivven_cluster::raft::{Indexes, Membership, SoftState};
use rivven_cluster::rng::Seed;
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::state_machine::{Frozen, StateMachine};
use rivven_cluster::swim::CallId;
use rivven_cluster::time::Instant;
use rivven_cluster::wire::codec;

use super::claims::Claims;
use super::event::Attempt;
use super::interface::{Duty, Interface};
use crate::cluster::app::{Application, Executed, Recorded, SessionEnd};
use crate::cluster::checkers::ReplicaState;
use crate::cluster::releases::ReleasedNode;
use crate::cluster::releases::protocol::{self, Files, Turn};
use crate::cluster::world::names::Address;

/// What a process runs.
enum Program<M> {
    Present(Interface<Recorded<M>>),
    /// A node of an earlier release, with its last turn.
    Released(Box<(ReleasedNode, Turn)>),
}

/// A running process.
pub(super) struct Process<M> {
    /// Number of the process on its node, from 1.
    pub(super) number: u64,
    program: Program<M>,
    /// Release of the user's program.
    release: u16,
    /// Recording of the latest inputs and outputs, if it was requested.
    ring: Option<Ring>,
    /// Clients that wait for an answer, by request.
    pub(super) requests: SortedMap<RequestId, Attempt>,
    pub(super) claims: Claims,
    /// The last sender that was announced to the node.
    pub(super) announced: Option<Sender>,
    /// The last lineage of a peer that was announced to it.
    pub(super) stamp: Option<Lineage>,
    /// Whether the state machine runs off the node's task, and whether the end of its task is scheduled.
    is_offloaded: bool,
    is_executing: bool,
    /// End of a graceful shutdown at the latest, in the world's time.
    pub(super) leaves_by: Option<u64>,
    /// Time at which the store does its maintenance, unless another write comes first.
    pub(super) tidies_at: Option<u64>,
    last_request: RequestId,
    /// Gossip questions without an answer: the node that asked, its process, and the number of the call there.
    pub(super) asked: SortedMap<CallId, (u64, u64, CallId)>,
    last_call: u64,
    /// Addresses that the process wants to be connected to.
    pub(super) dials: BTreeSet<Address>,
    /// Addresses that the process is connected to, with the ID of the node there.
    pub(super) links: SortedMap<Address, u64>,
    /// Time of the next timer, in the world's time.
    pub(super) timer_at: Option<u64>,
    /// Whether a node of an earlier release waits for a write.
    pub(super) is_writing: bool,
    /// Work of the present step, in units of [`effort::UNIT`].
    effort: u64,
}

/// Arguments of the start of a node.
pub(super) struct Start {
    pub(super) founding: Founding,
    pub(super) config: Config,
    pub(super) seed: Seed,
    pub(super) durable: Durable,
    pub(super) now: Instant,
    /// Release of the user's program.
    pub(super) release: u16,
    pub(super) uses_node_machine: bool,
}

impl<M: StateMachine> Process<M> {
    /// Starts a process.
    pub(super) fn start(number: u64, start: Start, machine: Recorded<M>) -> Result<Process<M>, StartError> {
        let is_offloaded = !machine.runs_inline();
        let mut node =
            Node::start_with(start.founding, start.config, start.seed, start.durable, machine, start.now)?;
        if is_offloaded {
            node.defer_calls();
        }
        Ok(Process {
            release: start.release,
            is_offloaded,
            ..Process::new(number, Program::Present(Interface::new(node, start.uses_node_machine)))
        })
    }

    /// Takes over a process that runs an earlier release.
    pub(super) fn released(number: u64, node: ReleasedNode, turn: Turn) -> Process<M> {
        Process::new(number, Program::Released(Box::new((node, turn))))
    }

    fn new(number: u64, program: Program<M>) -> Process<M> {
        Process {
            effort: 0,
            release: 1,
            number,
            program,
            ring: None,
            requests: SortedMap::new(),
            claims: Claims::default(),
            announced: None,
            stamp: None,
            is_offloaded: false,
            is_executing: false,
            leaves_by: None,
            tidies_at: None,
            last_request: RequestId::default(),
            asked: SortedMap::new(),
            last_call: 0,
            dials: BTreeSet::new(),
            links: SortedMap::new(),
            timer_at: None,
            is_writing: false,
        }
    }

    /// Replaces the node by a copy that is decoded from its encoded image, unless it has halted. Returns the length
    /// of the image in bytes.
    pub(super) fn write_down<A: Application<Machine = M>>(&mut self, app: &A) -> usize {
        let Program::Present(interface) = &mut self.program else { return 0 };
        let node = interface.node_mut();
        let Some(image) = node.image() else { return 0 };
        let Some(machine) = same_machine(node, app.machine_of(self.release)) else { return 0 };
        let written = encode_image(&image);
        *node = restore(decode_image(&written), machine);
        let again = node.image().expect("a restored node has nothing to say");
        assert_eq!(encode_image(&again), written, "a restored node has the same image");
        written.len()
    }

    /// Returns the node, unless it runs an earlier release.
    pub(super) fn node(&self) -> Option<&Node<Recorded<M>>> {
        match &self.program {
            Program::Present(interface) => Some(interface.node()),
            Program::Released(_) => None,
        }
    }

    /// Ends the process. Returns the files of a node that runs an earlier release, without the last write if it `is_lost`.
    pub(super) fn into_files(self, is_lost: bool) -> Option<Files> {
        match self.program {
            Program::Present(_) => None,
            Program::Released(released) => {
                // A batch that the world has not taken yet was never written.
                let is_write = |output: &Output| matches!(output, Output::Write(_));
                Some(released.0.stop(is_lost || released.1.outputs.iter().any(is_write)))
            }
        }
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        match &self.program {
            Program::Present(interface) => interface.deadline(),
            Program::Released(released) => released.1.deadline,
        }
    }

    pub(super) fn halted(&self) -> Option<&Halt> {
        match &self.program {
            Program::Present(interface) => interface.halted(),
            Program::Released(released) => released.1.halted.as_ref(),
        }
    }

    pub(super) fn standing(&self) -> Option<SoftState> {
        match &self.program {
            Program::Present(interface) => interface.node().standing(),
            Program::Released(released) => {
                released.1.standing.map(|(role, term, leader)| SoftState { role, term, leader })
            }
        }
    }

    pub(super) fn indexes(&self) -> Option<Indexes> {
        match &self.program {
            Program::Present(interface) => interface.node().indexes(),
            Program::Released(released) => released.1.indexes,
        }
    }

    pub(super) fn membership(&self) -> Option<&Membership> {
        match &self.program {
            Program::Present(interface) => interface.node().membership(),
            Program::Released(released) => released.1.membership.as_ref(),
        }
    }

    pub(super) fn has_committed_in_its_term(&self) -> bool {
        match &self.program {
            Program::Present(interface) => interface.node().has_committed_in_its_term(),
            Program::Released(released) => released.1.has_committed_in_its_term,
        }
    }

    /// Returns the replicas of a node that runs an earlier release.
    pub(super) fn shown_replicas(&self) -> Vec<(PartitionId, ReplicaState)> {
        let Program::Released(released) = &self.program else { return Vec::new() };
        let state = |replica: &protocol::Replica| {
            let protocol::Replica { id, leads, high_watermark, durable, start, min_in_sync } = *replica;
            let min_in_sync = to_usize(min_in_sync);
            (id, ReplicaState { leads, high_watermark, durable, start, min_in_sync })
        };
        released.1.replicas.iter().map(state).collect()
    }

    /// Returns the commands that were executed since the last call.
    pub(super) fn take_executed(&mut self) -> Vec<Executed> {
        match &mut self.program {
            Program::Present(interface) => interface.node().state_machine().take_executed(),
            Program::Released(released) => {
                let executed = core::mem::take(&mut released.1.executed).into_iter();
                let executed = executed.map(|protocol::Executed { index, command, answer }| Executed {
                    index,
                    version: 1,
                    command: command.into(),
                    answer: answer.into(),
                });
                executed.collect()
            }
        }
    }

    /// Returns the sessions that have ended since the last call.
    pub(super) fn take_ended(&mut self) -> Vec<SessionEnd> {
        match &mut self.program {
            Program::Present(interface) => interface.node().state_machine().take_ended(),
            Program::Released(released) => {
                let ended = core::mem::take(&mut released.1.ended).into_iter();
                ended.map(|(session, index)| SessionEnd { session, index }).collect()
            }
        }
    }

    /// Returns the number of reads that the node has confirmed by a lease.
    pub(super) fn reads_by_lease(&self) -> u64 {
        self.node().map_or(0, |node| node.status().stats.reads_by_lease)
    }

    /// Returns the host and the ID of a peer, if the process is connected to it.
    pub(super) fn route(&self, to: &Peer) -> Option<(u64, u64)> {
        let mut links = self.links.iter().map(|(address, id)| (address.node, *id));
        match to {
            Peer::Node(node) => links.find(|(_, id)| *id == node.value()),
            Peer::Address(name) => links.find(|(host, _)| *host == Address::of(name).node),
        }
    }

    pub(super) fn handle(&mut self, now: Instant, input: Input) {
        if let Some(ring) = &mut self.ring {
            ring.input(now, &input);
        }
        match &mut self.program {
            Program::Present(_) => self.work(|interface| interface.handle(now, input)),
            Program::Released(released) => {
                let turn = released.0.handle(now, input);
                released.1.follow(turn);
            }
        }
    }

    pub(super) fn handle_timeout(&mut self, now: Instant) {
        if let Some(ring) = &mut self.ring {
            ring.timeout(now);
        }
        match &mut self.program {
            Program::Present(_) => self.work(|interface| interface.handle_timeout(now)),
            Program::Released(released) => {
                let turn = released.0.handle_timeout(now);
                released.1.follow(turn);
            }
        }
    }

    pub(super) fn poll(&mut self) -> Option<Duty> {
        if let Program::Released(released) = &mut self.program {
            return released.1.outputs.pop_front().map(Duty::Output);
        }
        let Some(mut ring) = self.ring.take() else { return self.work(|interface| interface.poll(|_| {})) };
        let duty = self.work(|interface| interface.poll(|output| ring.output(output)));
        self.ring = Some(ring);
        duty
    }

    /// Returns the next job or task of the store, unless [`poll`](Process::poll) returns those.
    pub(super) fn poll_after_drain(&mut self) -> Option<Duty> {
        self.work(Interface::poll_after_drain)
    }

    /// Takes the next result of a job that a node of an earlier release has run.
    pub(super) fn take_released_result(&mut self) -> Option<Input> {
        let Program::Released(released) = &mut self.program else { return None };
        released.1.results.pop_front()
    }

    /// Records that the node has no further output.
    pub(super) fn settled(&mut self) {
        if let (Program::Present(interface), Some(ring)) = (&self.program, &mut self.ring) {
            ring.settled(interface.node());
        }
    }

    /// Returns whether the node asks for its dials, the wall clock and free space itself.
    pub(super) fn uses_node_machine(&self) -> bool {
        matches!(&self.program, Program::Present(Interface::Machine(_)))
    }

    /// Returns whether the graceful shutdown has ended at this time of the world: complete or not.
    pub(super) fn has_stopped(&self, now: u64) -> bool {
        let is_overdue = self.leaves_by.is_some_and(|until| until <= now);
        match &self.program {
            Program::Present(interface) => {
                interface.has_stopped().unwrap_or_else(|| is_overdue || interface.node().has_left())
            }
            Program::Released(_) => is_overdue,
        }
    }

    /// Begins the node's new task for its executor, if it has one. Returns the number of entries that wait for it.
    pub(super) fn begin_task(&mut self) -> Option<u64> {
        let node = self.node().filter(|_| self.is_offloaded && !self.is_executing)?;
        let backlog = |indexes: Indexes| indexes.commit.value().saturating_sub(indexes.applied.value());
        let backlog = if node.pending_task()? { node.indexes().map_or(0, backlog) } else { 0 };
        self.is_executing = true;
        Some(backlog)
    }

    /// Carries that task out, for at most `count` entries or queries. Returns the result for the node.
    pub(super) fn execute(&mut self, count: u64) -> Option<Input> {
        let Program::Present(interface) = &mut self.program else { return None };
        self.is_executing = false;
        let mut further = 1..count;
        interface.node_mut().execute(|| further.next().is_some())
    }

    /// Returns the recording of the latest inputs and outputs. Starts to record if the process was not recorded
    /// before.
    pub(super) fn take_tape(&mut self, new: impl FnOnce() -> Ring) -> Option<Tape> {
        let Program::Present(interface) = &self.program else { return None };
        let ring = self.ring.get_or_insert_with(new);
        let tape = ring.take(Reason::Asked);
        ring.settled(interface.node());
        tape
    }

    /// Serializes the state that the node wants to put into a snapshot.
    pub(super) fn build(&mut self) -> Option<Bytes> {
        self.work(Interface::take_snapshot_job).map(Frozen::write)
    }

    /// Calls the node and counts its work. Does nothing if it runs an earlier release.
    fn work<T: Default>(&mut self, work: impl FnOnce(&mut Interface<Recorded<M>>) -> T) -> T {
        let Program::Present(interface) = &mut self.program else { return T::default() };
        // Discard the work that other nodes have counted on this thread.
        let _ = effort::take();
        interface.node().state_machine().update(|condition| condition.is_on_task = true);
        let done = work(interface);
        interface.node().state_machine().update(|condition| condition.is_on_task = false);
        self.effort += effort::take();
        done
    }

    /// Returns the work of the node since the last call.
    pub(super) fn take_effort(&mut self) -> u64 {
        core::mem::take(&mut self.effort)
    }

    /// Assigns an ID to the request of a client and records who waits for the answer.
    pub(super) fn admit(&mut self, attempt: Attempt) -> RequestId {
        self.last_request = self.last_request.next();
        self.requests.insert(self.last_request, attempt);
        self.last_request
    }

    /// Assigns an ID to a gossip question and records who asked.
    pub(super) fn owe(&mut self, asker: (u64, u64, CallId)) -> CallId {
        self.last_call += 1;
        self.asked.insert(CallId(self.last_call), asker);
        CallId(self.last_call)
    }
}

/// Brings a new state machine into the state of the one in `node`, unless that is on disk or of another application.
fn same_machine<M: StateMachine>(node: &Node<Recorded<M>>, new: M) -> Option<Recorded<M>> {
    let is_in_memory = node.state_machine().stored().is_none();
    let mut machine =
        (is_in_memory && new.rules() == node.state_machine().rules()).then(|| Recorded::new(new, true))?;
    let state = node.state_machine().snapshot();
    let version = node.rules_in_force().map_or(1, |rules| rules.version);
    machine.restore_as(version, &state).expect("a state machine reads what it has written");
    Some(machine.with_records_of(node.state_machine()))
}

/// Restores a node. One that may still found a cluster needs its initial state again, which no image has.
fn restore<M: StateMachine>(image: Image, machine: Recorded<M>) -> Node<Recorded<M>> {
    let is_offloaded = !machine.runs_inline();
    let mut node = image.restore(machine);
    if is_offloaded && node.standing().is_none() {
        node.defer_calls();
    }
    node
}

// Outside of the generic code, these two are not compiled again for each application.
#[inline(never)]
fn encode_image(image: &Image) -> Vec<u8> {
    codec::encode(image)
}

#[inline(never)]
fn decode_image(bytes: &[u8]) -> Image {
    codec::decode_state(bytes).expect("what was written can be read")
}
