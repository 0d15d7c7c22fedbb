//! The trait of a protocol, and the state that its checks can inspect: nodes, disks, and client requests with their replies.

use core::fmt::Debug;
use std::collections::BTreeSet;

use rivven_cluster::machine::Machine;
use rivven_cluster::rng::{Seed, Stream};
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::time::Instant;

use super::action::{Action, RequestId, Setting, Start, Verdict};
use super::disk::Disk;
use super::drawing::MessageTag;
use super::limits::Explorer;
use crate::kit::faults::FaultKind;
use crate::kit::linearizability::RegisterCall;
use crate::kit::runtime::clock::LocalClock;

/// The input type of a protocol's machine.
pub type Input<P> = <<P as Protocol>::Machine as Machine>::Input;

/// The output type of a protocol's machine.
pub type Output<P> = <<P as Protocol>::Machine as Machine>::Output;

/// The [`Action`] type of a protocol.
pub type ActionOf<P> = Action<Input<P>, <P as Protocol>::Record, <P as Protocol>::Reply>;

/// Describes a protocol to the simulator. Nodes are numbered from 1.
///
/// Each run gets its own clone, so the fields may hold state for the checks, such as all decisions made so far.
pub trait Protocol: Clone {
    /// The sans-IO machine that runs on each node.
    type Machine: Machine<Input: Clone + Debug, Output: Debug>;
    /// A record on the disk of a node.
    type Record: Clone + Debug;
    /// The reply to a client request.
    type Reply: Clone + Debug;

    /// The function behind the `explore` command, which searches all orders of events. `None` disables the command.
    ///
    /// To enable it, implement [`Explorable`](super::Explorable) and set this to `Some(explore)`.
    const EXPLORE: Explorer<Self> = None;

    /// Creates the machine of a node, at its first start and after each crash.
    fn start(&self, start: &Start<'_, Self::Record>) -> Self::Machine;

    /// Translates an output of a node's machine into the actions that the simulator performs.
    fn actions(&mut self, node: u64, output: Output<Self>) -> Vec<ActionOf<Self>>;

    /// Generates the next client request. Returns the number of the node that receives it, and the input for that node.
    ///
    /// Returns `None` to skip this request.
    fn request(&self, _id: RequestId, _node_count: u64, _rng: &mut Stream) -> Option<(u64, Input<Self>)> {
        None
    }

    /// Checks the invariants that must hold after every step of a node.
    ///
    /// # Errors
    ///
    /// Returns the [`Violation`](super::Violation) if an invariant does not hold. The run then ends.
    fn check(&mut self, _world: &World<Self>) -> Verdict {
        Ok(())
    }

    /// Checks the invariants that must hold at the end of a run, long after the last fault.
    ///
    /// # Errors
    ///
    /// Returns the [`Violation`](super::Violation) if an invariant does not hold.
    fn check_end(&mut self, _world: &World<Self>) -> Verdict {
        Ok(())
    }

    /// Describes the state of a node for the [timeline](crate::kit::report), for example with its `Debug` output.
    fn describe(&self, _machine: &Self::Machine) -> String {
        String::new()
    }

    /// Describes a request as a register operation, so that the simulator can check it for linearizability.
    ///
    /// `reply` is `None` if the client received no reply. Return `None` if the request is not a register operation, or
    /// if the reply says that it was rejected.
    fn register(&self, _request: &Input<Self>, _reply: Option<&Self::Reply>) -> Option<RegisterCall> {
        None
    }

    /// Returns whether the protocol must tolerate faults of this kind, which is one of [`KINDS`](super::KINDS).
    ///
    /// The simulator injects only the kinds for which this returns `true`. By default, it injects all of them.
    fn survives(&self, _kind: FaultKind) -> bool {
        true
    }

    /// Returns the [coverage marks](Action::Mark) that a sweep (one run for each seed) of 800 seeds or more must reach.
    fn marks(&self) -> &'static [&'static str] {
        &[]
    }

    /// Returns the parameters of the runs: the number of nodes, the delays and the duration.
    fn setting(&self) -> Setting {
        Setting::default()
    }
}

/// The nodes, disks and client requests of a run, as [`Protocol::check`] sees them.
pub struct World<P: Protocol> {
    /// Time since the start of the run, in nanoseconds.
    pub(super) now_ns: u64,
    /// Node `n` is at index `n - 1`.
    pub(super) nodes: Vec<Node<P>>,
    /// The request with the ID `n` is at index `n - 1`.
    pub(super) requests: Vec<Request<P>>,
}

/// A read-only view of a running process, for the checks.
pub struct Process<'a, M> {
    /// Number of the node, from 1.
    pub node: u64,
    /// The machine of the process.
    pub machine: &'a M,
    /// Time on the clock of the process. Clocks of different processes are not comparable.
    pub now: Instant,
}

/// A client request, with its reply if one has arrived.
#[derive(Clone)]
pub struct Request<P: Protocol> {
    /// Input for the node that receives the request. The network may lose it.
    pub input: Input<P>,
    /// Time at which the client sent the request, since the start of the run.
    pub called: Instant,
    /// The first reply, as `(arrived_at, reply)`. The time is measured from the start of the run.
    pub reply: Option<(Instant, P::Reply)>,
}

impl<P: Protocol> World<P> {
    /// Returns the time since the start of the run. Nodes cannot see it, because they have clocks of their own.
    #[must_use]
    pub fn now(&self) -> Instant {
        Instant::from_nanos(self.now_ns)
    }

    /// Returns all running processes, including paused ones.
    pub fn processes(&self) -> impl Iterator<Item = Process<'_, P::Machine>> {
        (1..).zip(&self.nodes).filter_map(|(node_number, node)| {
            node.running_process.as_ref().map(|process| Process {
                node: node_number,
                machine: &process.machine,
                now: node.clock.local_time(self.now_ns),
            })
        })
    }

    /// Returns the records on the disk of a node, durable or not.
    ///
    /// # Panics
    ///
    /// If there is no such node.
    #[must_use]
    pub fn records(&self, node_number: u64) -> &[P::Record] {
        self.nodes[index_of(node_number)].disk.records()
    }

    /// Returns all requests so far, in the order of their IDs. The first one has the ID 1.
    #[must_use]
    pub fn requests(&self) -> &[Request<P>] {
        &self.requests
    }

    pub(super) fn new(node_count: u64) -> World<P> {
        let nodes = (0..node_count).map(|_| Node::new()).collect();
        World { now_ns: 0, nodes, requests: Vec::new() }
    }

    /// Returns a request, or `None` if it has a reply already. Only the first reply counts.
    pub(super) fn unanswered_request_mut(&mut self, id: RequestId) -> Option<&mut Request<P>> {
        let RequestId(request_number) = id;
        let Some(request) = zero_based(request_number).and_then(|index| self.requests.get_mut(index)) else {
            panic!("a node answers request {request_number}, which no client has sent");
        };
        if request.reply.is_some() { None } else { Some(request) }
    }

    /// Asserts that the receiver of a message exists.
    pub(super) fn assert_node_exists(&self, node_number: u64) {
        let node_count = self.nodes.len();
        assert!(
            zero_based(node_number).is_some_and(|index| index < node_count),
            "a message goes to node {node_number}, but there are {node_count} nodes"
        );
    }

    pub(super) fn node_mut(&mut self, node_number: u64) -> &mut Node<P> {
        &mut self.nodes[index_of(node_number)]
    }
}

fn index_of(node_number: u64) -> usize {
    zero_based(node_number).expect("nodes are numbered from 1")
}

/// Converts a number that counts from 1 to an index. Returns `None` for 0.
fn zero_based(number: u64) -> Option<usize> {
    usize::try_from(number).ok()?.checked_sub(1)
}

/// The hardware of a node. It outlives the processes that run on it.
pub(super) struct Node<P: Protocol> {
    /// `None` while the node is down.
    pub(super) running_process: Option<RunningProcess<P>>,
    /// Number of processes that were started so far. It is also the `process_number` of the latest one.
    pub(super) process_count: u64,
    pub(super) disk: Disk<P::Record>,
    /// Time at which the last sync ends, in nanoseconds since the start of the run. Syncs end in the order in which
    /// they began. It is 0 before the first sync.
    pub(super) last_sync_ends_at_ns: u64,
    /// Converts between the time of the world and that of the node.
    pub(super) clock: LocalClock,
    /// Faults that keep the node down, as indexes in the *fault plan*: the list of all faults of the run.
    pub(super) crash_faults: BTreeSet<usize>,
    /// Index in the fault plan of a power loss that has begun, and waits for a write before it stops the node.
    pub(super) pending_power_loss: Option<usize>,
    /// Index in the fault plan of the fault that slows down syncs.
    pub(super) slow_sync_fault: Option<usize>,
}

impl<P: Protocol> Node<P> {
    pub(super) fn new() -> Node<P> {
        Node {
            running_process: None,
            process_count: 0,
            disk: Disk::default(),
            last_sync_ends_at_ns: 0,
            // Each start of a process restarts the clock.
            clock: LocalClock::starting_at(0),
            crash_faults: BTreeSet::new(),
            pending_power_loss: None,
            slow_sync_fault: None,
        }
    }

    /// Starts a process, with a seed of its own that is derived from `run_seed`.
    pub(super) fn start(
        &mut self,
        protocol: &P,
        node_number: u64,
        node_count: u64,
        now_ns: u64,
        run_seed: Seed,
    ) {
        self.process_count += 1;
        self.clock.restart(now_ns);
        let seed = run_seed.child("node", node_number).child("process", self.process_count);
        let start = Start { node: node_number, nodes: node_count, records: self.disk.records(), seed };
        let machine = protocol.start(&start);
        self.running_process = Some(RunningProcess::new(machine));
    }
}

/// A process, and all state that is lost when it ends.
#[derive(Clone)]
pub(super) struct RunningProcess<P: Protocol> {
    pub(super) machine: P::Machine,
    /// The input that each pending timer delivers when it fires.
    pub(super) timers: SortedMap<TimerKey, Input<P>>,
    /// Sequence number of the timer that was set last.
    pub(super) last_timer_sequence: u64,
    /// Time of the queued event for the next timer, in nanoseconds since the start of the run. `None` if none is queued.
    pub(super) timer_event_at_ns: Option<u64>,
    /// Events that wait until the process resumes. `None` if it is not paused.
    pub(super) events_while_paused: Option<Vec<NodeEvent<P>>>,
}

/// Orders timers by due time, and then by the order in which they were set.
#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct TimerKey {
    /// Time on the clock of the process.
    pub(super) due: Instant,
    sequence: u64,
}

impl<P: Protocol> RunningProcess<P> {
    pub(super) fn new(machine: P::Machine) -> RunningProcess<P> {
        RunningProcess {
            machine,
            timers: SortedMap::new(),
            last_timer_sequence: 0,
            timer_event_at_ns: None,
            events_while_paused: None,
        }
    }

    /// Pauses the process, unless it is paused already.
    pub(super) fn pause(&mut self) {
        if self.events_while_paused.is_none() {
            self.events_while_paused = Some(Vec::new());
        }
    }

    /// Ends any pause, and returns the events that arrived during it.
    pub(super) fn resume(&mut self) -> Vec<NodeEvent<P>> {
        self.events_while_paused.take().unwrap_or_default()
    }

    /// Sets a timer. The process gets the input when its clock shows `due`.
    pub(super) fn set_timer(&mut self, due: Instant, input: Input<P>) {
        self.last_timer_sequence += 1;
        self.timers.insert(TimerKey { due, sequence: self.last_timer_sequence }, input);
    }

    /// Returns the time on the clock of the process at which the next timer or the deadline of the machine is due.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        let first_timer_at = self.timers.first_key_value().map(|(key, _)| key.due);
        [first_timer_at, self.machine.deadline()].into_iter().flatten().min()
    }

    /// Removes the first timer that is due at `now`, and returns its input.
    pub(super) fn take_due_timer(&mut self, now: Instant) -> Option<Input<P>> {
        self.timers.pop_first_if(|key, _| key.due <= now).map(|(_, input)| input)
    }
}

/// An event for the process of a node.
#[derive(Clone)]
pub(super) enum NodeEvent<P: Protocol> {
    /// A message or a request arrives. `tag` connects the arrival with its send in the timeline.
    Input { tag: MessageTag, input: Input<P> },
    /// A sync of a process ends. It makes the first `record_count` records of the disk durable, and the
    /// process then gets `input`.
    Synced { process_number: u64, record_count: usize, input: Input<P> },
    /// The next timer of a process is due. The event is stale if `at_ns` differs from the `timer_event_at_ns` of the process.
    Timer { process_number: u64, at_ns: u64 },
}
