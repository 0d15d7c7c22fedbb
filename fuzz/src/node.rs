//! Fuzz target for three complete nodes, driven in a loop as an application would drive them. Messages are delayed,
//! duplicated, lost and, for half of the tapes, corrupted.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use rivven_cluster::formation::FormationState;
use rivven_cluster::id::{LogIndex, NodeId, Offset, PartitionId, PeerName, RequestId};
use rivven_cluster::kv::{self, Command, KeyValue, Range};
use rivven_cluster::machine::Machine as _;
use rivven_cluster::node::{
    Caller, Config, Durable, Event, Limits, LinkState, MemoryStorage, NodeInput, NodeJob, NodeMachine,
    NodeOutput, OpaqueMessage, Partitioning, Peer, Reply, Request, StartError, Storage, StorageError,
    StoreTask, WriteBatch,
};
use rivven_cluster::partition::log::Read;
use rivven_cluster::partition::records::{self, Record};
use rivven_cluster::partition::replica::io::{Acks, Batch};
use rivven_cluster::partition::replicas::io::{Consume, PartitionRequest, Produce};
use rivven_cluster::raft::{Snapshot, Timing};
use rivven_cluster::rng::{Seed, Stream};
use rivven_cluster::session::{Proposal, Ticket};
use rivven_cluster::time::{Instant, WallSeconds};
use rivven_sim::workload::admin;

/// Number of nodes.
const NODES: u64 = 3;
/// Maximum number of steps that a tape decides.
const STEPS_MAX: usize = 500;
/// Time in which a cluster without faults elects a leader.
const WARM_UP: Duration = Duration::from_millis(350);
/// Maximum number of messages in flight. If there are more, the oldest are lost.
const WIRE_MAX: usize = 96;

/// Runs the steps of a tape. No node may panic, the invariants of each node must hold after each step, and no node may
/// raise an alarm about a peer unless messages are corrupted. Returns the number of requests that succeeded.
pub fn node(tape: &[u8]) -> usize {
    let mut world = World::new(Seed::new(0).stream("node", 0).behind(tape));
    for _ in 0..(tape.len() / 2).min(STEPS_MAX) {
        world.step();
    }
    world.answered
}

struct World {
    draws: Stream,
    now: Instant,
    processes: BTreeMap<u64, Process>,
    disks: BTreeMap<u64, MemoryStorage>,
    /// Encoded messages in flight, each with its sender and its recipient.
    wire: VecDeque<(u64, u64, Vec<u8>)>,
    starts: u64,
    last_request: RequestId,
    lies: bool,
    sessions: Vec<LogIndex>,
    answered: usize,
}

/// A node, with the work that waits for its other threads.
struct Process {
    machine: NodeMachine<KeyValue>,
    tasks: VecDeque<StoreTask>,
    jobs: VecDeque<NodeJob>,
}

impl World {
    fn new(mut draws: Stream) -> World {
        let mut world = World {
            lies: draws.chance(1, 2),
            draws,
            now: Instant::ORIGIN,
            processes: BTreeMap::new(),
            disks: BTreeMap::new(),
            wire: VecDeque::new(),
            starts: 0,
            last_request: RequestId::default(),
            sessions: Vec::new(),
            answered: 0,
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
        let election_timeout = Duration::from_millis(150)..Duration::from_millis(300);
        let peers = (1..=NODES).filter(|peer| *peer != node).map(name).collect();
        let config = Config {
            timing: Timing { election_timeout, ..Timing::default() },
            limits: Limits {
                snapshot_entries: 20,
                retained_entries: 4,
                snapshot_part_bytes: 200,
                founding_delay: Duration::ZERO,
                ..Limits::default()
            },
            partitioning: Some(Partitioning::default()),
            ..Config::new(id(node), name(node), peers)
        };
        self.starts += 1;
        let durable = self.disks.entry(node).or_default().recover().expect("memory does not fail");
        let machine =
            NodeMachine::start(config, Seed::new(self.starts), durable, KeyValue::default(), self.now)?;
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

    fn process(&mut self, node: u64) -> &mut Process {
        self.processes.get_mut(&node).expect("every node runs")
    }

    fn draw(&mut self, bound: usize) -> usize {
        usize::try_from(self.draws.below(u64::try_from(bound).expect("a few"))).expect("a few")
    }

    fn step(&mut self) {
        let node = self.draws.below(NODES) + 1;
        match self.draw(64) {
            0..=3 => {
                let millis = self.draws.between(1, 60);
                self.pass(Duration::from_millis(millis));
            }
            4..=37 => self.deliver(),
            38..=55 => {
                let fails = self.draw(200) == 0;
                self.work(node, fails);
            }
            56..=61 => self.ask(node),
            62 => self.link(node),
            _ => {
                if self.draw(4) == 0 {
                    self.restart(node);
                }
            }
        }
        let excess = self.wire.len().saturating_sub(WIRE_MAX);
        self.wire.drain(..excess);
    }

    fn give(&mut self, node: u64, input: NodeInput) {
        let now = self.now;
        self.process(node).machine.handle(now, input);
        self.drain(node);
    }

    /// Carries out the outputs of a node, and checks its invariants. A node that has halted is restarted.
    fn drain(&mut self, node: u64) {
        let now = self.now;
        while let Some(output) = self.process(node).machine.poll() {
            match output {
                NodeOutput::Send { to, message } => {
                    let is_recipient =
                        |peer: &u64| to == Peer::Node(id(*peer)) || to == Peer::Address(name(*peer));
                    self.wire.extend((1..=NODES).find(is_recipient).map(|to| (node, to, message.encode())));
                }
                NodeOutput::Dial(address) => {
                    if let Some(peer) = (1..=NODES).find(|peer| address == name(*peer)) {
                        self.process(node).machine.handle(now, link_to(peer));
                    }
                }
                NodeOutput::Reply { reply, .. } => self.hear(&reply.into()),
                NodeOutput::Store(task) => self.process(node).tasks.push_back(task),
                NodeOutput::Job(job) => self.process(node).jobs.push_back(job),
                NodeOutput::ReadWallClock => {
                    let time = WallSeconds(0).plus(now.saturating_since(Instant::ORIGIN));
                    self.process(node).machine.handle(now, NodeInput::wall_clock(time));
                }
                NodeOutput::Event(alarm @ Event::Alarm { .. }) => {
                    assert!(self.lies, "no message is corrupted, but: {alarm:?}");
                }
                NodeOutput::Stop(_) => return self.restart(node),
                _ => {}
            }
        }
        self.process(node).machine.assert_invariants();
    }

    fn pass(&mut self, time: Duration) {
        let now = self.now + time;
        self.now = now;
        for node in 1..=NODES {
            self.process(node).machine.handle_timeout(now);
            self.drain(node);
        }
    }

    /// Delivers a message once, repeatedly, corrupted or not at all.
    fn deliver(&mut self) {
        if self.wire.is_empty() {
            return;
        }
        let place = if self.draw(4) == 0 { self.draw(self.wire.len()) } else { 0 };
        let fate = self.draw(24);
        let taken = if fate == 0 { self.wire.get(place).cloned() } else { self.wire.remove(place) };
        let Some((from, to, mut bytes)) = taken.filter(|_| fate != 1) else { return };
        if self.lies && fate < 5 {
            self.corrupt(&mut bytes);
        }
        self.receive(from, to, &bytes);
    }

    /// Flips one or two bits.
    fn corrupt(&mut self, bytes: &mut [u8]) {
        for _ in 0..=self.draw(2) {
            let place = self.draw(bytes.len());
            let bit = self.draw(8);
            bytes[place] ^= 1 << bit;
        }
    }

    fn receive(&mut self, from: u64, to: u64, bytes: &[u8]) {
        match OpaqueMessage::decode(bytes) {
            Ok(message) => self.give(to, NodeInput::message(id(from), message)),
            Err(error) => assert!(self.lies, "no message is corrupted, but: {error}"),
        }
    }

    /// Completes the next task of a node's store, or else its next job.
    fn work(&mut self, node: u64, fails: bool) {
        let result = match self.process(node).tasks.pop_front() {
            Some(task) if fails => Some(task.run(&mut FailingStorage)),
            Some(task) => Some(task.run(self.disks.entry(node).or_default())),
            None => self.process(node).jobs.pop_front().map(NodeJob::run),
        };
        if let Some(result) = result {
            self.give(node, result);
        }
    }

    fn link(&mut self, node: u64) {
        let other = (node + self.draws.below(NODES - 1)) % NODES + 1;
        self.give(node, NodeInput::link(name(other), LinkState::Down { reason: "a cable".to_owned() }));
        self.give(node, NodeInput::unreachable(id(other)));
        self.give(node, link_to(other));
    }

    /// Sends a request of a client or an operator to a node.
    fn ask(&mut self, node: u64) {
        let request = self.request(node);
        let from = if self.draw(2) == 0 { Caller::Client } else { Caller::Operator };
        self.last_request = self.last_request.next();
        self.give(node, NodeInput::request(self.last_request, from, request.into()));
    }

    fn request(&mut self, node: u64) -> Request {
        let key = Bytes::from(vec![b'a' + u8::try_from(self.draw(4)).expect("a few")]);
        let command = Command::Put { key: key.clone(), value: key.clone() }.encode();
        match self.draw(13) {
            0..=2 => Request::Propose(Proposal::Command(command)),
            3 => Request::Propose(Proposal::Open { lifetime: Duration::from_secs(2) }),
            4 => match self.sessions.last() {
                Some(session) => {
                    let number = self.draws.below(4);
                    let ticket = Ticket { session: *session, number, oldest: number };
                    Request::Propose(Proposal::Once { ticket, command })
                }
                None => Request::Members,
            },
            5 => Request::Query { query: key },
            6 => Request::Entries { from: LogIndex::new(self.draws.below(40)), limit: 10 },
            7 => Request::HandOver { to: Some(id(self.draws.below(NODES) + 1)) },
            8 => Request::FollowMetadata { after: LogIndex::new(self.draws.below(60)) },
            9 => match admin::draw_command(self.processes[&node].machine.metadata(), &mut self.draws) {
                Some(command) => Request::Propose(Proposal::Metadata(Box::new(command))),
                None => Request::Metadata,
            },
            10 => {
                let watch =
                    kv::Query::Watch { range: Range::key(key), after: LogIndex::new(self.draws.below(60)) };
                Request::Query { query: watch.encode() }
            }
            _ => self.request_of_records(node),
        }
    }

    fn request_of_records(&mut self, node: u64) -> Request {
        let metadata = self.processes[&node].machine.metadata();
        let Some((topic, _)) = metadata.topics().next() else { return Request::Status };
        let partition = PartitionId { topic, number: 0 };
        let record = Record { key: None, value: Bytes::from_static(b"a record") };
        let ask = if self.draw(2) == 0 {
            let acks = [Acks::None, Acks::Leader, Acks::All][self.draw(3)];
            let timeout = Duration::from_secs(1);
            PartitionRequest::Produce(Produce {
                acks,
                timeout,
                count: 1,
                stamp: None,
                records: records::encode(&[record]),
            })
        } else {
            PartitionRequest::Consume(Consume {
                from: Offset::new(self.draws.below(9)),
                bytes: 100,
                wait: Duration::ZERO,
                from_anybody: false,
            })
        };
        Request::Ask { partition, epoch: None, ask }
    }

    /// Ends the process, and starts another one on its disk. The write in progress may be there or not.
    fn restart(&mut self, node: u64) {
        let is_there = self.draw(2) == 0;
        if let Some(task) = self.process(node).tasks.pop_front().filter(|_| is_there) {
            drop(task.run(self.disks.entry(node).or_default()));
        }
        if let Err(error) = self.boot(node) {
            assert!(self.lies, "what an honest node wrote makes no sense: {error}");
            // The driver of a node quarantines the files.
            let mut disk = MemoryStorage::default();
            let damaged = WriteBatch { standing: Some(FormationState::Damaged), ..WriteBatch::default() };
            disk.write(&damaged).expect("memory does not fail");
            self.disks.insert(node, disk);
            self.boot(node).expect("an empty disk is sound");
        }
    }

    fn hear(&mut self, reply: &Reply) {
        if let Reply::Opened { session } = reply {
            self.sessions.push(*session);
        }
        let has_succeeded = matches!(
            reply,
            Reply::Done { .. } | Reply::Answer { .. } | Reply::Opened { .. } | Reply::Told { .. }
        );
        self.answered += usize::from(has_succeeded);
    }
}

/// A store on which every operation fails.
struct FailingStorage;

impl Storage for FailingStorage {
    fn recover(&mut self) -> Result<Durable, StorageError> {
        Err(failure())
    }

    fn write(&mut self, _batch: &WriteBatch) -> Result<(), StorageError> {
        Err(failure())
    }

    fn read(&mut self, _read: &Read) -> Result<Vec<Batch>, StorageError> {
        Err(failure())
    }

    fn save(&mut self, _snapshot: &Snapshot) -> Result<(), StorageError> {
        Err(failure())
    }
}

fn failure() -> StorageError {
    StorageError::Failed { place: "the disk".to_owned(), reason: "the tape says so".to_owned() }
}

fn id(node: u64) -> NodeId {
    NodeId::new(node).expect("nodes count from 1")
}

fn name(node: u64) -> PeerName {
    format!("node{node}:9093").parse().expect("a valid name")
}

fn link_to(node: u64) -> NodeInput {
    NodeInput::link(name(node), LinkState::Up { node: id(node) })
}
