//! The one loop of the component worlds that run whole nodes.
//!
//! ```text
//!   queue of a process ─► turn: due inputs, tasks and jobs; timers ─► outputs ─► the world: its network, disks and rules
//!          ▲                                                                         │
//!          └─────────────────────────────── schedule ◄───────────────────────────────┘
//! ```
//!
//! It drives a [`NodeMachine`] as the production driver does, and checks that each request has at most one reply. A world
//! supplies the rest.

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

/// Something that a process has to do.
pub(super) enum Work {
    Input(NodeInput),
    Task(StoreTask),
    Job(NodeJob),
}

/// The running process of a host.
pub(super) struct Process<M> {
    pub(super) machine: NodeMachine<M>,
    /// Time until which it works or is paused.
    pub(super) busy_until: Instant,
    /// Distinguishes it from the earlier processes of its host.
    process_id: u64,
    queue: Queue<Work>,
    /// IDs of the requests that the node has yet to reply to.
    pub(super) pending_requests: BTreeSet<RequestId>,
}

/// The clock and the processes of a world.
pub(super) struct Processes<H, M> {
    pub(super) now: Instant,
    pub(super) running: SortedMap<H, Process<M>>,
    pub(super) last_request_id: RequestId,
    /// Number of processes that were started, which gives each its incarnation.
    start_count: u64,
}

/// A world of whole nodes.
pub(super) trait Driver {
    type Host: Copy + Ord;
    type Machine: StateMachine;

    fn processes(&mut self) -> &mut Processes<Self::Host, Self::Machine>;

    /// Carries out an output, which may end the process.
    fn handle_output(&mut self, host: Self::Host, output: NodeOutput);

    fn run_task(&mut self, host: Self::Host, task: StoreTask) -> NodeInput;

    fn run_job(&mut self, _host: Self::Host, job: NodeJob) -> NodeInput {
        job.run()
    }

    fn poll(&mut self, host: Self::Host) -> Option<NodeOutput> {
        self.processes().running.get_mut(&host)?.machine.poll()
    }

    /// Called when a turn with this many inputs is over.
    fn end_turn(&mut self, _host: Self::Host, _input_count: u32) {}

    /// Passes an input to a node at once, and carries out its outputs.
    fn handle_and_drain(&mut self, host: Self::Host, input: NodeInput) {
        self.processes().handle(host, input);
        self.drain(host);
    }

    fn drain(&mut self, host: Self::Host) {
        while let Some(output) = self.poll(host) {
            let processes = self.processes();
            if let NodeOutput::ReadWallClock = output {
                processes.handle(host, NodeInput::wall_clock(processes.wall_clock()));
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
                Work::Task(task) => self.run_task(host, task),
                Work::Job(job) => self.run_job(host, job),
            };
            // A world may let time pass during a job, so the process may have ended or restarted.
            if self.processes().running.get(&host).is_none_or(|process| process.process_id != process_id) {
                return;
            }
            self.processes().handle(host, input);
            input_count += 1;
        }
        let now = self.processes().now;
        self.processes().process_mut(host).machine.handle_timeout(now);
        self.drain(host);
        self.end_turn(host, input_count);
    }

    /// Lets time pass until a condition holds. Returns whether it did so in time.
    fn run_until(&mut self, timeout: Duration, mut condition: impl FnMut(&mut Self) -> bool) -> bool {
        let deadline = self.processes().now + timeout;
        while !condition(self) {
            let processes = self.processes();
            if let Some((turn_at, host)) = processes.next_turn()
                && turn_at <= deadline
            {
                processes.now = processes.now.max(turn_at);
                self.run_turn(host);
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
    /// Returns when queued work or a timer is due and the process is free, or `None` if it has neither.
    fn next_turn_at(&self) -> Option<Instant> {
        let work_at = self.queue.next_at().map(Instant::from_nanos);
        let due_at = [work_at, self.machine.deadline()].into_iter().flatten().min()?;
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
    pub(super) fn start(&mut self, host: H, machine: NodeMachine<M>) {
        self.start_count += 1;
        let process = Process {
            machine,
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
        &self.running[&host].machine
    }

    /// Returns the last index that a node has applied, or 0 if it has no log.
    pub(super) fn applied_index(&self, host: H) -> LogIndex {
        self.node(host).indexes().map(|indexes| indexes.applied).unwrap_or_default()
    }

    /// Returns the hosts whose nodes lead, and have committed an entry in their terms.
    pub(super) fn leaders(&self) -> Vec<H> {
        let leaders = self.running.iter().filter(|(_, process)| process.machine.has_committed_in_its_term());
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

    /// Passes an input to a node, if it runs, without draining it.
    pub(super) fn handle(&mut self, host: H, input: NodeInput) {
        if let Some(process) = self.running.get_mut(&host) {
            process.machine.handle(self.now, input);
        }
    }

    /// Gives work to the present process of a host, if there is one.
    pub(super) fn schedule(&mut self, host: H, delay: Duration, work: Work) {
        if let Some(process) = self.running.get_mut(&host) {
            process.queue.push((self.now + delay).as_nanos(), work);
        }
    }

    fn take_due_work(&mut self, host: H) -> Option<Work> {
        let now = self.now.as_nanos();
        let queue = &mut self.process_mut(host).queue;
        let is_due = queue.next_at().is_some_and(|due_at| due_at <= now);
        if is_due { queue.pop().map(|(_, work)| work) } else { None }
    }

    /// Returns the time and the host of the earliest turn.
    fn next_turn(&self) -> Option<(Instant, H)> {
        self.running.iter().filter_map(|(host, process)| Some((process.next_turn_at()?, *host))).min()
    }
}

impl<M: StateMachine> Processes<NodeId, M> {
    /// Connects the new process of one of the three nodes. Its peers learn that the previous process is gone.
    pub(super) fn connect(&mut self, node: NodeId) {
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
pub(super) fn config(node: NodeId, limits: Limits) -> Config {
    Config { limits, ..Config::new(node, address(node), peers(node).map(address).collect()) }
}

fn peers(node: NodeId) -> impl Iterator<Item = NodeId> {
    three_node_ids().into_iter().filter(move |peer| *peer != node)
}

pub(super) fn address(node: NodeId) -> PeerName {
    format!("node{node}:9093").parse().expect("a host and a port")
}

/// Returns which of the three nodes a peer is.
pub(super) fn recipient(peer: &Peer) -> Option<NodeId> {
    three_node_ids().into_iter().find(|node| match peer {
        Peer::Node(id) => id == node,
        Peer::Address(name) => *name == address(*node),
    })
}

/// Returns the input that reports a connection to a node.
pub(super) fn link_up_input(node: NodeId) -> NodeInput {
    NodeInput::link(address(node), LinkState::Up { node })
}
