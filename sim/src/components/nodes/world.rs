//! The driver of three nodes, with their disks and the messages between them.

use std::collections::VecDeque;
use std::time::Duration;

use rivven_cluster::access::Sender;
use rivven_cluster::formation::FormationState;
use rivven_cluster::id::RequestId;
use rivven_cluster::machine::Machine as _;
use rivven_cluster::node::{
    Event, LinkState, NodeInput, NodeJob, NodeMachine, NodeOutput, OpaqueMessage, Peer, Request, StartError,
    Storage, StoreTask, WriteBatch,
};
use rivven_cluster::rng::{Seed, Stream};
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::time::{Instant, WallSeconds};

use super::application::Application;
use super::checker::{Checker, Expected};
use super::disk::Disk;
use super::settings::{NODES, Settings, id, name};
use crate::kit::runtime::choice::below;

/// Time in which a cluster without faults elects a leader.
const WARM_UP: Duration = Duration::from_millis(350);

pub(super) struct World {
    pub(super) draws: Stream,
    pub(super) now: Instant,
    pub(super) processes: SortedMap<u64, Process>,
    disks: SortedMap<u64, Disk>,
    /// Encoded messages in flight, each with its sender and its recipient.
    pub(super) wire: VecDeque<(u64, u64, Vec<u8>)>,
    starts: u64,
    pub(super) last_request: RequestId,
    /// Whether messages are corrupted in ways that no node can detect.
    pub(super) lies: bool,
    /// Whether the present input may have the wrong sender or recipient.
    pub(super) expects_alarms: bool,
    pub(super) settings: Settings,
    pub(super) checker: Checker,
}

/// A node, with the work that waits for its other threads.
pub(super) struct Process {
    pub(super) machine: NodeMachine<Application>,
    pub(super) tasks: VecDeque<StoreTask>,
    pub(super) jobs: VecDeque<NodeJob>,
}

impl World {
    pub(super) fn new(draws: Stream, settings: Settings, lies: bool) -> World {
        let mut world = World {
            lies,
            draws,
            now: Instant::ORIGIN,
            processes: SortedMap::new(),
            disks: SortedMap::new(),
            wire: VecDeque::new(),
            starts: 0,
            expects_alarms: false,
            last_request: RequestId::default(),
            settings,
            checker: Checker::new(lies),
        };
        for node in 1..=NODES {
            world.boot(node).expect("an empty disk is sound");
        }
        // Random steps would need most of a tape to elect a leader.
        if !world.draws.chance(1, 4) {
            world.warm_up();
        }
        world
    }

    /// Starts a process on the disk of a node, and carries out its first outputs.
    fn boot(&mut self, node: u64) -> Result<(), StartError> {
        let config = self.settings.config(node);
        let application = Application::new(self.settings.behavior, self.checker.applied.clone());
        self.checker.forget(node);
        self.starts += 1;
        let durable = self.disk(node).recover().expect("memory does not fail");
        let machine = NodeMachine::start(config, Seed::new(self.starts), durable, application, self.now)?;
        self.processes.insert(node, Process { machine, tasks: VecDeque::new(), jobs: VecDeque::new() });
        self.drain(node);
        Ok(())
    }

    /// Runs the cluster without faults.
    fn warm_up(&mut self) {
        while self.now < Instant::ORIGIN + WARM_UP {
            let is_busy = |process: &Process| !process.tasks.is_empty() || !process.jobs.is_empty();
            if let Some((from, to, bytes)) = self.wire.pop_front() {
                self.receive(from, to, &bytes);
            } else if let Some(node) = (1..=NODES).find(|node| is_busy(&self.processes[node])) {
                self.work(node, false);
            } else {
                self.pass(Duration::from_millis(10));
            }
        }
    }

    pub(super) fn process(&mut self, node: u64) -> &mut Process {
        self.processes.get_mut(&node).expect("every node runs")
    }

    pub(super) fn draw(&mut self, bound: usize) -> usize {
        below(&mut self.draws, bound)
    }

    pub(super) fn disk(&mut self, node: u64) -> &mut Disk {
        self.disks.entry(node).or_default()
    }

    /// Passes a request to a node, without draining it.
    pub(super) fn submit(&mut self, node: u64, from: Sender, request: Request, expected: Expected) {
        self.last_request = self.last_request.next();
        self.checker.expect(node, self.last_request, expected);
        self.handle(node, NodeInput::request(self.last_request, from, request.into()));
    }

    /// Passes an input to a node, without draining it.
    pub(super) fn handle(&mut self, node: u64, input: NodeInput) {
        let now = self.now;
        self.process(node).machine.handle(now, input);
    }

    pub(super) fn give(&mut self, node: u64, input: NodeInput) {
        self.handle(node, input);
        self.drain(node);
    }

    /// Carries out the outputs of a node, and checks its invariants. A node that has halted is restarted.
    #[expect(clippy::wildcard_enum_match_arm, reason = "a driver may ignore the other outputs")]
    pub(super) fn drain(&mut self, node: u64) {
        let now = self.now;
        while let Some(output) = self.process(node).machine.poll() {
            match output {
                NodeOutput::Send { to, message } => {
                    let is_recipient =
                        |peer: &u64| to == Peer::Node(id(*peer)) || to == Peer::Address(name(*peer));
                    self.wire.extend((1..=NODES).find(is_recipient).map(|to| (node, to, message.encode())));
                    self.checker.check_message(node, &message.into());
                }
                NodeOutput::Dial(address) => {
                    if let Some(peer) = (1..=NODES).find(|peer| address == name(*peer)) {
                        self.process(node).machine.handle(now, link_to(peer));
                    }
                }
                NodeOutput::Reply { id, reply } => self.checker.check_reply(now, node, id, reply),
                NodeOutput::Store(task) => self.process(node).tasks.push_back(task),
                NodeOutput::Job(job) => self.process(node).jobs.push_back(job),
                NodeOutput::ReadWallClock => {
                    let time = WallSeconds(0).plus(now.saturating_since(Instant::ORIGIN));
                    self.process(node).machine.handle(now, NodeInput::wall_clock(time));
                }
                NodeOutput::Event(alarm @ Event::Alarm { .. }) => {
                    assert!(self.lies || self.expects_alarms, "no message is corrupted, but: {alarm:?}");
                }
                NodeOutput::Event(event) => self.checker.note_event(&event),
                NodeOutput::Stop(result) => {
                    let may_halt = self.lies || self.disk(node).has_failed;
                    assert!(result.is_ok() || may_halt, "node {node} halts without a fault: {result:?}");
                    return self.restart(node);
                }
                _ => {}
            }
        }
        self.process(node).machine.assert_invariants();
    }

    pub(super) fn pass(&mut self, time: Duration) {
        let now = self.now + time;
        self.now = now;
        for node in 1..=NODES {
            self.process(node).machine.handle_timeout(now);
            self.drain(node);
        }
    }

    pub(super) fn receive(&mut self, from: u64, to: u64, bytes: &[u8]) {
        match OpaqueMessage::decode(bytes) {
            Ok(message) => self.give(to, NodeInput::message(id(from), message)),
            Err(error) => assert!(self.lies, "no message is corrupted, but: {error}"),
        }
    }

    /// Completes the next task of a node's store, or else its next job.
    pub(super) fn work(&mut self, node: u64, fails: bool) {
        self.disk(node).is_failing = fails;
        let result = match self.process(node).tasks.pop_front() {
            Some(task) => Some(task.run(self.disk(node))),
            None => self.process(node).jobs.pop_front().map(NodeJob::run),
        };
        self.disk(node).is_failing = false;
        assert!(
            self.lies || !self.disk(node).has_wrong_copy,
            "node {node} repairs records with a wrong copy"
        );
        if let Some(result) = result {
            self.give(node, result);
        }
    }

    /// Ends the process, and starts another one on its disk. The write in progress may be there or not.
    pub(super) fn restart(&mut self, node: u64) {
        let is_there = self.draw(2) == 0;
        if let Some(task) = self.process(node).tasks.pop_front().filter(|_| is_there) {
            drop(task.run(self.disk(node)));
        }
        if let Err(error) = self.boot(node) {
            assert!(self.lies, "what an honest node wrote makes no sense: {error}");
            // The driver of a node quarantines the files.
            let mut disk = Disk::default();
            let damaged = WriteBatch { standing: Some(FormationState::Damaged), ..WriteBatch::default() };
            disk.write(&damaged).expect("memory does not fail");
            self.disks.insert(node, disk);
            self.boot(node).expect("an empty disk is sound");
        }
    }
}

pub(super) fn link_to(node: u64) -> NodeInput {
    NodeInput::link(name(node), LinkState::Up { node: id(node) })
}
