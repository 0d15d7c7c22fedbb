//! Three nodes, with their disks and the messages between them.

use std::collections::VecDeque;
use std::time::Duration;

use rivven_cluster::access::Sender;
use rivven_cluster::formation::FormationState;
use rivven_cluster::id::NodeId;
use rivven_cluster::machine::Machine as _;
use rivven_cluster::node::{
    Event, NodeInput, NodeJob, NodeMachine, NodeOutput, OpaqueMessage, Peer, Request, StartError, Storage,
    StoreTask, WriteBatch,
};
use rivven_cluster::rng::{Seed, Stream};
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::time::Instant;

use super::application::Application;
use super::checker::{Checker, ExpectedReply};
use super::disk::Disk;
use super::settings::{NODE_COUNT, Settings};
use crate::cluster::world::identities::node_id;
use crate::components::driver::{Driver, Processes, link_up_input, node_id_of_peer, three_node_ids};
use crate::kit::runtime::choice::below;

/// Time in which a cluster without faults elects a leader.
const WARM_UP_DURATION: Duration = Duration::from_millis(350);

pub(super) struct World {
    pub(super) rng: Stream,
    /// The clock and the running processes.
    pub(super) processes: Processes<NodeId, Application>,
    /// The unfinished work of each node's process.
    pub(super) backlogs: SortedMap<NodeId, Backlog>,
    disks: SortedMap<NodeId, Disk>,
    pub(super) packets_in_flight: VecDeque<Packet>,
    /// Number of processes that were started. It seeds the next process.
    start_count: u64,
    /// Whether a node may raise an alarm about an impossible message, because the current input may be meant for another node.
    pub(super) tolerates_alarms: bool,
    pub(super) settings: Settings,
    pub(super) checker: Checker,
}

/// An encoded message in flight.
#[derive(Clone)]
pub(super) struct Packet {
    pub(super) from: NodeId,
    pub(super) to: NodeId,
    pub(super) bytes: Vec<u8>,
}

/// The work that a node has handed to its other threads. It waits until the simulation chooses to complete it.
#[derive(Default)]
pub(super) struct Backlog {
    /// Operations on the disk.
    pub(super) tasks: VecDeque<StoreTask>,
    /// Computations, such as encoding a snapshot.
    pub(super) jobs: VecDeque<NodeJob>,
}

impl Backlog {
    fn is_empty(&self) -> bool {
        self.tasks.is_empty() && self.jobs.is_empty()
    }
}

impl World {
    pub(super) fn new(rng: Stream, settings: Settings, corrupts_messages: bool) -> World {
        let mut world = World {
            rng,
            processes: Processes::new(),
            backlogs: SortedMap::new(),
            disks: SortedMap::new(),
            packets_in_flight: VecDeque::new(),
            start_count: 0,
            tolerates_alarms: false,
            settings,
            checker: Checker::new(corrupts_messages),
        };
        for node in three_node_ids() {
            world.start_process(node).expect("an empty disk is sound");
        }
        // Usually begin with a leader, since random steps would need most of a fuzzer's input to elect one.
        let starts_cold = world.rng.chance(1, 4);
        if !starts_cold {
            world.warm_up();
        }
        world
    }

    /// Starts a process on the disk of a node, and carries out its first outputs.
    fn start_process(&mut self, node: NodeId) -> Result<(), StartError> {
        let config = self.settings.config(node);
        let application = Application::new(self.settings.behavior, self.checker.applied_commands.clone());
        self.checker.forget_process(node);
        self.start_count += 1;
        let durable_state = self.disk_mut(node).recover().expect("memory does not fail");
        let node_machine = NodeMachine::start(
            config,
            Seed::new(self.start_count),
            durable_state,
            application,
            self.processes.now,
        )?;
        self.processes.start(node, node_machine);
        self.backlogs.insert(node, Backlog::default());
        self.drain_outputs(node);
        Ok(())
    }

    /// Runs the cluster without faults for [`WARM_UP_DURATION`].
    fn warm_up(&mut self) {
        while self.processes.now < Instant::ORIGIN + WARM_UP_DURATION {
            if let Some(Packet { from, to, bytes }) = self.packets_in_flight.pop_front() {
                self.receive(from, to, &bytes);
            } else if let Some(node) =
                three_node_ids().into_iter().find(|node| !self.backlogs[node].is_empty())
            {
                let should_fail = false;
                self.complete_next_task_or_job(node, should_fail);
            } else {
                self.advance_clock(Duration::from_millis(10));
            }
        }
    }

    pub(super) fn backlog_mut(&mut self, node: NodeId) -> &mut Backlog {
        self.backlogs.entry(node).or_default()
    }

    /// Draws from `0..bound`.
    pub(super) fn draw_below(&mut self, bound: usize) -> usize {
        below(&mut self.rng, bound)
    }

    pub(super) fn random_node(&mut self) -> NodeId {
        node_id(self.rng.between(1, NODE_COUNT + 1))
    }

    pub(super) fn disk_mut(&mut self, node: NodeId) -> &mut Disk {
        self.disks.entry(node).or_default()
    }

    /// Passes a request to a node, without carrying out the node's outputs.
    pub(super) fn submit(&mut self, node: NodeId, from: Sender, request: Request, expected: ExpectedReply) {
        let input = self.processes.register_request(node, from, request);
        self.checker.expected_replies.insert((node, self.processes.last_request_id), expected);
        self.processes.handle_input(node, input);
    }

    /// Moves the clock in one jump, and then lets each node fire its timers.
    pub(super) fn advance_clock(&mut self, duration: Duration) {
        self.processes.now = self.processes.now + duration;
        for node in three_node_ids() {
            self.run_turn(node);
        }
    }

    pub(super) fn receive(&mut self, from: NodeId, to: NodeId, bytes: &[u8]) {
        match OpaqueMessage::decode(bytes) {
            Ok(message) => self.handle_and_drain(to, NodeInput::message(from, message)),
            Err(error) => assert!(self.checker.corrupts_messages, "no message is corrupted, but: {error}"),
        }
    }

    /// Completes the next task of a node's store, or else its next job. If `should_fail` is set, the disk fails meanwhile.
    pub(super) fn complete_next_task_or_job(&mut self, node: NodeId, should_fail: bool) {
        self.disk_mut(node).is_failing = should_fail;
        let completion = match self.backlog_mut(node).tasks.pop_front() {
            Some(task) => Some(self.run_task(node, task)),
            None => self.backlog_mut(node).jobs.pop_front().map(NodeJob::run),
        };
        self.disk_mut(node).is_failing = false;
        assert!(
            self.checker.corrupts_messages || !self.disk_mut(node).has_wrong_repair,
            "node {node} repairs records with a wrong copy"
        );
        if let Some(completion) = completion {
            self.handle_and_drain(node, completion);
        }
    }

    /// Ends the process, and starts another one on its disk. The write in progress may reach the disk or not.
    pub(super) fn restart(&mut self, node: NodeId) {
        let completes_write = self.draw_below(2) == 0;
        let task_in_progress = self.backlog_mut(node).tasks.pop_front();
        if completes_write && let Some(task) = task_in_progress {
            // The process has ended, so the result is lost.
            drop(task.run(self.disk_mut(node)));
        }
        if let Err(error) = self.start_process(node) {
            assert!(self.checker.corrupts_messages, "what an honest node wrote makes no sense: {error}");
            // As in production, the node gets an empty store that records the damage of the previous one.
            let mut disk = Disk::default();
            let formation_state = Some(FormationState::Damaged);
            let damage_marker = WriteBatch { standing: formation_state, ..WriteBatch::default() };
            disk.write(&damage_marker).expect("memory does not fail");
            self.disks.insert(node, disk);
            self.start_process(node).expect("an empty disk is sound");
        }
    }
}

impl Driver for World {
    type Host = NodeId;
    type Machine = Application;

    fn processes(&mut self) -> &mut Processes<NodeId, Application> {
        &mut self.processes
    }

    /// Returns the next output of a node. If there is none, checks the node's invariants.
    fn poll(&mut self, node: NodeId) -> Option<NodeOutput> {
        let node_machine = &mut self.processes.process_mut(node).node_machine;
        let output = node_machine.poll();
        if output.is_none() {
            node_machine.assert_invariants();
        }
        output
    }

    /// Carries out and checks an output. A node that stops is restarted.
    #[expect(clippy::wildcard_enum_match_arm, reason = "a driver may ignore the other outputs")]
    fn handle_output(&mut self, node: NodeId, output: NodeOutput) {
        match output {
            NodeOutput::Send { to, message } => {
                if let Some(peer) = node_id_of_peer(&to) {
                    self.packets_in_flight.push_back(Packet {
                        from: node,
                        to: peer,
                        bytes: message.encode(),
                    });
                }
                self.checker.check_message(node, &message.into());
            }
            // A connection to one of the three nodes succeeds immediately.
            NodeOutput::Dial(address) => {
                if let Some(peer) = node_id_of_peer(&Peer::Address(address)) {
                    self.processes.handle_input(node, link_up_input(peer));
                }
            }
            NodeOutput::Reply { id, reply } => self.checker.check_reply(self.processes.now, node, id, reply),
            NodeOutput::Store(task) => self.backlog_mut(node).tasks.push_back(task),
            NodeOutput::Job(job) => self.backlog_mut(node).jobs.push_back(job),
            NodeOutput::Event(alarm @ Event::Alarm { .. }) => {
                assert!(
                    self.checker.corrupts_messages || self.tolerates_alarms,
                    "no message is corrupted, but: {alarm:?}"
                );
            }
            NodeOutput::Event(event) => self.checker.check_event(&event),
            NodeOutput::Stop(result) => {
                let may_halt = self.checker.corrupts_messages || self.disk_mut(node).has_failed;
                assert!(result.is_ok() || may_halt, "node {node} halts without a fault: {result:?}");
                self.restart(node);
            }
            _ => {}
        }
    }

    fn run_task(&mut self, node: NodeId, task: StoreTask) -> NodeInput {
        task.run(self.disk_mut(node))
    }
}
