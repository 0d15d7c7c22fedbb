//! The event loop that all component worlds with whole nodes share.
//!
//! ```text
//!   queue of a process ─► turn: due inputs, tasks and jobs; timers ─► outputs ─► the world: its network, disks and rules
//!          ▲                                                                         │
//!          └─────────────────────────────── schedule ◄───────────────────────────────┘
//! ```
//!
//! It drives a [`NodeMachine`] as the production driver does, and checks that each request has at most one reply. In a
//! *turn*, a process handles the inputs that are due, fires its timers, and emits its outputs. A world implements [`Driver`]
//! to supply the network, the disks and its own checks.

use core::time::Duration;
use std::collections::BTreeSet;

use rivven_cluster::access::Sender;
use rivven_cluster::id::{LogIndex, NodeId, PeerName, RequestId};
use rivven_cluster::machine::Machine as _;
use rivven_cluster::node::{
    Config, Limits, LinkState, NodeInput, NodeJob, NodeMachine, NodeOutput, Peer, Request, StoreTask,
};
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::state_machine::StateMachine;
use rivven_cluster::time::{Instant, WallSeconds};

use crate::cluster::world::identities::node_id;
use crate::kit::runtime::event_queue::Queue;

/// Maximum number of inputs in one turn, as in the production driver.
const INPUTS_PER_TURN: u32 = 1024;
const WALL_CLOCK_START: WallSeconds = WallSeconds(1_800_000_000);

/// An item in the queue of a process.
pub(super) enum Work {
    Input(NodeInput),
    /// An operation on the node's store. Its result becomes an input.
    StoreTask(StoreTask),
    /// A computation that the production driver runs on another thread. Its result becomes an input.
    Job(NodeJob),
}

/// The running process of a host. `M` is the state machine of the application.
pub(super) struct Process<M> {
    pub(super) node_machine: NodeMachine<M>,
    /// Time before which the process takes no turn, because it is working or paused.
    pub(super) busy_until: Instant,
    /// Distinguishes the process from earlier ones on the same host.
    process_id: u64,
    /// The work of the process, by the time in nanoseconds at which it is due.
    queue: Queue<Work>,
    /// IDs of the requests that the node has yet to reply to.
    pub(super) pending_requests: BTreeSet<RequestId>,
}

/// The next turn of a host's process. Turns are ordered by their time.
#[derive(Eq, Ord, PartialEq, PartialOrd)]
struct Turn<H> {
    due_at: Instant,
    host: H,
}

/// The clock and the processes of a world. `H` identifies a host.
pub(super) struct Processes<H, M> {
    pub(super) now: Instant,
    pub(super) running: SortedMap<H, Process<M>>,
    pub(super) last_request_id: RequestId,
    /// Number of processes that were started, which gives each its ID.
    start_count: u64,
}

/// A world of whole nodes. It carries out their outputs, and the provided methods run the event loop.
pub(super) trait Driver {
    /// The ID of a host.
    type Host: Copy + Ord;
    /// The state machine of the application.
    type Machine: StateMachine;

    fn processes(&mut self) -> &mut Processes<Self::Host, Self::Machine>;

    /// Carries out an output, which may end the process.
    fn handle_output(&mut self, host: Self::Host, output: NodeOutput);

    fn run_task(&mut self, host: Self::Host, task: StoreTask) -> NodeInput;

    fn run_job(&mut self, _host: Self::Host, job: NodeJob) -> NodeInput {
        job.run()
    }

    /// Returns the next output of a node, or `None` if it has none or is not running.
    fn poll(&mut self, host: Self::Host) -> Option<NodeOutput> {
        self.processes().running.get_mut(&host)?.node_machine.poll()
    }

    /// Called when a turn with this many inputs is over.
    fn end_turn(&mut self, _host: Self::Host, _input_count: u32) {}

    /// Passes an input to a node at once, and carries out its outputs.
    fn handle_and_drain(&mut self, host: Self::Host, input: NodeInput) {
        self.processes().handle_input(host, input);
        self.drain_outputs(host);
    }

    /// Carries out all outputs of a node.
    fn drain_outputs(&mut self, host: Self::Host) {
        while let Some(output) = self.poll(host) {
            let processes = self.processes();
            if let NodeOutput::ReadWallClock = output {
                processes.handle_input(host, NodeInput::wall_clock(processes.wall_clock()));
                continue;
            }
            if let NodeOutput::Reply { id, .. } = &output {
                assert!(
                    processes.process_mut(host).pending_requests.remove(id),
                    "a request has only one reply"
                );
            }
            self.handle_output(host, output);
        }
    }

    /// Lets a process do the work that is due.
    fn run_turn(&mut self, host: Self::Host) {
        let process_id = self.processes().process_mut(host).process_id;
        let mut input_count = 0;
        while input_count < INPUTS_PER_TURN
            && let Some(work) = self.processes().take_due_work(host)
        {
            let input = match work {
                Work::Input(input) => input,
                Work::StoreTask(task) => self.run_task(host, task),
                Work::Job(job) => self.run_job(host, job),
            };
            // A world may let time pass during a job, so the process may have ended or restarted.
            let is_still_running =
                self.processes().running.get(&host).is_some_and(|process| process.process_id == process_id);
            if !is_still_running {
                return;
            }
            self.processes().handle_input(host, input);
            input_count += 1;
        }
        let now = self.processes().now;
        self.processes().process_mut(host).node_machine.handle_timeout(now);
        self.drain_outputs(host);
        self.end_turn(host, input_count);
    }

    /// Lets time pass until a condition holds. Returns `false` if the timeout expires first.
    fn run_until(&mut self, timeout: Duration, mut condition: impl FnMut(&mut Self) -> bool) -> bool {
        let deadline = self.processes().now + timeout;
        while !condition(self) {
            let processes = self.processes();
            // The clock never runs backwards, although a turn can be overdue, and a job can let time pass beyond the deadline.
            if let Some(turn) = processes.next_turn()
                && turn.due_at <= deadline
            {
                processes.now = processes.now.max(turn.due_at);
                self.run_turn(turn.host);
            } else {
                processes.now = processes.now.max(deadline);
                return false;
            }
        }
        true
    }

    fn run_for(&mut self, duration: Duration) {
        self.run_until(duration, |_| false);
    }
}

impl<M: StateMachine> Process<M> {
    /// Returns the time of the next turn, or `None` if the process has neither queued work nor a timer.
    fn next_turn_at(&self) -> Option<Instant> {
        let work_at = self.queue.next_at().map(Instant::from_nanos);
        let timer_at = self.node_machine.deadline();
        let due_at = [work_at, timer_at].into_iter().flatten().min()?;
        Some(due_at.max(self.busy_until))
    }
}

impl<H: Copy + Ord, M: StateMachine> Processes<H, M> {
    pub(super) fn new() -> Processes<H, M> {
        Processes {
            now: Instant::ORIGIN,
            running: SortedMap::new(),
            last_request_id: RequestId::default(),
            start_count: 0,
        }
    }

    /// Starts a process. The queued work of the host's previous process is lost.
    pub(super) fn start(&mut self, host: H, node_machine: NodeMachine<M>) {
        self.start_count += 1;
        let process = Process {
            node_machine,
            busy_until: self.now,
            process_id: self.start_count,
            queue: Queue::default(),
            pending_requests: BTreeSet::new(),
        };
        self.running.insert(host, process);
    }

    pub(super) fn process_mut(&mut self, host: H) -> &mut Process<M> {
        self.running.get_mut(&host).expect("the host has a process")
    }

    pub(super) fn node(&self, host: H) -> &NodeMachine<M> {
        &self.running[&host].node_machine
    }

    /// Returns the last index that a node has applied, or 0 if it has no log.
    pub(super) fn applied_index(&self, host: H) -> LogIndex {
        self.node(host).indexes().map(|indexes| indexes.applied).unwrap_or_default()
    }

    /// Returns the hosts whose nodes are Raft leaders and have committed an entry in their terms. Some may be deposed already.
    pub(super) fn leaders(&self) -> Vec<H> {
        let leaders =
            self.running.iter().filter(|(_, process)| process.node_machine.has_committed_in_its_term());
        leaders.map(|(host, _)| *host).collect()
    }

    pub(super) fn wall_clock(&self) -> WallSeconds {
        WALL_CLOCK_START.plus(self.now.saturating_since(Instant::ORIGIN))
    }

    /// Records a new request as pending, and returns the input that delivers it. Afterwards, `last_request_id` is its ID.
    pub(super) fn register_request(
        &mut self,
        host: H,
        from: impl Into<Sender>,
        request: Request,
    ) -> NodeInput {
        self.last_request_id = self.last_request_id.next();
        if let Some(process) = self.running.get_mut(&host) {
            process.pending_requests.insert(self.last_request_id);
        }
        NodeInput::request(self.last_request_id, from, request.into())
    }

    /// Passes an input to a node, if it is running. Its outputs are not carried out yet.
    pub(super) fn handle_input(&mut self, host: H, input: NodeInput) {
        if let Some(process) = self.running.get_mut(&host) {
            process.node_machine.handle(self.now, input);
        }
    }

    /// Gives work to the present process of a host, if there is one.
    pub(super) fn schedule(&mut self, host: H, delay: Duration, work: Work) {
        if let Some(process) = self.running.get_mut(&host) {
            process.queue.push((self.now + delay).as_nanos(), work);
        }
    }

    fn take_due_work(&mut self, host: H) -> Option<Work> {
        let now_nanos = self.now.as_nanos();
        let queue = &mut self.process_mut(host).queue;
        let is_due = queue.next_at().is_some_and(|due_nanos| due_nanos <= now_nanos);
        if is_due { queue.pop().map(|(_, work)| work) } else { None }
    }

    /// Returns the earliest turn of any process.
    fn next_turn(&self) -> Option<Turn<H>> {
        let turns = self
            .running
            .iter()
            .filter_map(|(&host, process)| process.next_turn_at().map(|due_at| Turn { due_at, host }));
        turns.min()
    }
}

impl<M: StateMachine> Processes<NodeId, M> {
    /// Connects the new process of one of the [`three_node_ids`]. Its peers learn that the previous process is gone.
    pub(super) fn connect_to_peers(&mut self, node: NodeId) {
        for peer in peers(node) {
            self.schedule(node, Duration::ZERO, Work::Input(link_up_input(peer)));
            self.schedule(peer, Duration::ZERO, Work::Input(NodeInput::unreachable(node)));
        }
    }
}

/// Returns the IDs of a cluster of three.
pub(super) fn three_node_ids() -> [NodeId; 3] {
    [1, 2, 3].map(node_id)
}

/// Returns the configuration of one of the three nodes.
pub(super) fn node_config(node: NodeId, limits: Limits) -> Config {
    Config { limits, ..Config::new(node, node_address(node), peers(node).map(node_address).collect()) }
}

fn peers(node: NodeId) -> impl Iterator<Item = NodeId> {
    three_node_ids().into_iter().filter(move |peer| *peer != node)
}

pub(super) fn node_address(node: NodeId) -> PeerName {
    format!("node{node}:9093").parse().expect("a host and a port")
}

/// Resolves a peer, which is given by its ID or its address, to one of the [`three_node_ids`].
pub(super) fn node_id_of_peer(peer: &Peer) -> Option<NodeId> {
    three_node_ids().into_iter().find(|node| match peer {
        Peer::Node(id) => id == node,
        Peer::Address(name) => *name == node_address(*node),
    })
}

/// Returns the input that reports a connection to a node.
pub(super) fn link_up_input(node: NodeId) -> NodeInput {
    NodeInput::link(node_address(node), LinkState::Up { node })
}
