//! Three nodes with real metadata and disks in memory, whose messages are delivered by hand.

use core::assert_matches;
use core::time::Duration;

use bytes::Bytes;

use super::io::{Answer, Consume, PartitionRequest, Produce};
use super::*;
use crate::base::id::{BootId, LogIndex, Offset, ProducerId, Token, TopicId};
use crate::base::primitives::{to_u64, to_usize};
use crate::partition::log::Logs;
use crate::partition::metadata::command::Registration;
use crate::partition::metadata::{Command, Delta, Election, FenceReason, Outcome, TopicSpec};
use crate::partition::records::{self, Record};
use crate::partition::replica;
use crate::partition::replica::io::{Acks, Stamp};
use crate::partition::retention::Retention;

mod attacks;
mod deletion;
mod exchanges;
mod forged;
mod links;
mod reading;
mod retention;

const NODES: [u64; 3] = [1, 2, 3];

fn id(node: u64) -> NodeId {
    NodeId::new(node).unwrap()
}

/// A node, with a disk that has what was written, and one batch that is being written.
struct Host {
    replicas: Replicas,
    disk: Logs<Bytes>,
    open: Vec<Change>,
    writing: Option<(Vec<Change>, Marks)>,
    is_up: bool,
    boot: u64,
}

/// The world, in which nothing is lost unless a test says so.
struct World {
    /// Feature level with which a node registers.
    features: u16,
    now: Instant,
    metadata: Metadata,
    index: LogIndex,
    hosts: SortedMap<NodeId, Host>,
    topic: TopicId,
    settings: Settings,
    messages: VecDeque<(NodeId, NodeId, Message)>,
    restarts: Vec<(NodeId, NodeId, ReplicaMessage)>,
    proposals: Vec<Vec<Alteration>>,
    replies: SortedMap<RequestId, Result<Answer, PartitionRequestError>>,
    requests: u64,
    sent: u64,
}

impl World {
    /// A topic of so many partitions, each on all nodes, of which two must be in sync; node 1 leads the first.
    fn new(partitions: usize, settings: Settings) -> World {
        let host = |node: u64| Host {
            replicas: Replicas::start(id(node), settings, Vec::new()),
            disk: Logs::default(),
            open: Vec::new(),
            writing: None,
            is_up: true,
            boot: 1,
        };
        let mut world = World {
            features: 1,
            now: Instant::from_nanos(0),
            metadata: Metadata::default(),
            index: LogIndex::new(1),
            hosts: NODES.into_iter().map(|node| (id(node), host(node))).collect(),
            topic: TopicId::new(0),
            settings,
            messages: VecDeque::new(),
            restarts: Vec::new(),
            proposals: Vec::new(),
            replies: SortedMap::new(),
            requests: 0,
            sent: 0,
        };
        for node in NODES {
            world.register(node);
        }
        let spec = TopicSpec::for_test("t", 3, 2);
        let assignment = |place: usize| (0..3).map(|next| id(NODES[(place + next) % 3])).collect();
        let assignments = (0..partitions).map(assignment).collect();
        let outcome = world.order(Command::CreateTopic { spec, assignments });
        let Outcome::Created(topic) = outcome else { panic!("{outcome:?}") };
        world.topic = topic;
        world
    }

    fn partition(&self, number: u32) -> PartitionId {
        PartitionId { topic: self.topic, number }
    }

    fn order(&mut self, command: Command) -> Outcome {
        self.index = self.index.next();
        let (answer, deltas) = self.metadata.apply(self.index, &command);
        let mut changed = BTreeSet::new();
        for delta in deltas {
            match delta {
                Delta::Partition(partition) => drop(changed.insert(partition)),
                Delta::Topic(topic) | Delta::TopicGone(topic) => {
                    changed.extend((0..8).map(|number| PartitionId { topic, number }));
                }
                Delta::Node(node) | Delta::NodeGone(node) => {
                    changed.extend(self.metadata.partitions_of(node))
                }
                Delta::MayHaveLost(_) | Delta::Plan | Delta::FeatureLevel => {}
            }
        }
        for host in self.hosts.values_mut() {
            host.replicas.observe(self.now, &self.metadata, &changed);
        }
        answer.unwrap()
    }

    fn register(&mut self, node: u64) {
        let known = self.metadata.node(id(node)).map(|record| record.epoch);
        let registration = Registration {
            known,
            features: self.features,
            ..Registration::new(
                id(node),
                Token::new(1),
                BootId::new(self.hosts[&id(node)].boot),
                "node:1".parse().unwrap(),
            )
        };
        self.order(Command::RegisterNode(registration));
        let record = self.metadata.node(id(node)).unwrap();
        let epoch = record.epoch;
        let seen = record.changed;
        self.order(Command::UnfenceNode { node: id(node), epoch, seen, applied: seen });
        let host = self.hosts.get_mut(&id(node)).unwrap();
        let all = host.replicas.begin(epoch, &self.metadata);
        host.replicas.observe(self.now, &self.metadata, &all);
    }

    fn fence(&mut self, node: u64) {
        let record = self.metadata.node(id(node)).unwrap();
        let epoch = record.epoch;
        let seen = record.changed;
        self.order(Command::FenceNode { node: id(node), epoch, seen, reason: FenceReason::Dead });
    }

    fn elect(&mut self, number: u32, node: u64) {
        let partition = self.partition(number);
        let epoch = self.metadata.partition(partition).unwrap().epoch;
        self.order(Command::ElectLeader { partition, epoch, election: Election::Designated(id(node)) });
    }

    /// The process dies: what is not on the disk is gone.
    fn crash(&mut self, node: u64) {
        let host = self.hosts.get_mut(&id(node)).unwrap();
        host.is_up = false;
        host.writing = None;
        host.open.clear();
        self.fence(node);
    }

    /// Stops or continues all nodes but the first, without a word to the controller.
    fn set_followers_up(&mut self, is_up: bool) {
        for host in self.hosts.values_mut().skip(1) {
            host.is_up = is_up;
        }
    }

    fn restart(&mut self, node: u64) {
        let host = self.hosts.get_mut(&id(node)).unwrap();
        let level = host.replicas.feature_level;
        let cluster = host.replicas.cluster;
        host.replicas = Replicas::start(id(node), self.settings, host.disk.stored());
        host.replicas.note_cluster(cluster);
        host.replicas.set_feature_level(level);
        host.is_up = true;
        host.boot += 1;
        self.register(node);
    }

    fn ask(&mut self, node: u64, number: u32, ask: PartitionRequest) -> RequestId {
        self.requests += 1;
        let request_id = RequestId::new(self.requests);
        let partition = self.partition(number);
        let host = self.hosts.get_mut(&id(node)).unwrap();
        host.replicas.handle_ask(self.now, request_id, (partition, None), ask);
        request_id
    }

    fn produce(&mut self, node: u64, number: u32, values: &[&'static str]) -> RequestId {
        self.ask(node, number, PartitionRequest::Produce(produce(values, None)))
    }

    /// Everything moves on until nothing does.
    fn run(&mut self) {
        let ends = (0..10_000).any(|_| !self.step());
        assert!(ends, "nodes speak for ever");
    }

    /// Drains all nodes, delivers their messages, writes what they want written.
    fn step(&mut self) -> bool {
        let mut is_busy = false;
        for node in NODES.map(id) {
            is_busy |= self.drain(node);
        }
        self.deliver() || is_busy
    }

    /// Delivers the proposals and messages that were sent, and completes the writes. Returns whether there were any.
    fn deliver(&mut self) -> bool {
        let mut is_busy = false;
        for alterations in core::mem::take(&mut self.proposals) {
            self.order(Command::AlterPartitions(alterations));
            is_busy = true;
        }
        for (from, to, message) in core::mem::take(&mut self.restarts) {
            self.hosts.get_mut(&to).unwrap().replicas.handle_replica_message(self.now, from, message);
            is_busy = true;
        }
        while let Some((from, to, message)) = self.messages.pop_front() {
            let host = self.hosts.get_mut(&to).unwrap();
            if host.is_up {
                host.replicas.handle_message(self.now, from, message);
                is_busy = true;
            }
        }
        for host in self.hosts.values_mut().filter(|host| host.is_up) {
            if let Some((changes, marks)) = host.writing.take() {
                for change in changes.iter() {
                    host.disk.apply(change);
                }
                host.replicas.written(marks);
                is_busy = true;
            }
        }
        is_busy
    }

    fn drain(&mut self, node: NodeId) -> bool {
        let host = self.hosts.get_mut(&node).unwrap();
        if !host.is_up {
            return false;
        }
        let mut is_busy = false;
        host.replicas.settle(self.now);
        loop {
            // The released outputs have no room for tombstones.
            let has_tombstones = |it: &mut Action| {
                matches!(it, Action::Send { message: ReplicaMessage::OutOfRangeResponse(_), .. })
            };
            while let Some(Action::Send { to, message }) = host.replicas.outputs.pop_front_if(has_tombstones)
            {
                self.restarts.push((node, to, message));
            }
            let Some(output) = host.replicas.poll() else { break };
            is_busy = true;
            match output {
                Output::Change(change) => host.open.push(change),
                Output::Send { to, message } => {
                    self.sent += 1;
                    self.messages.push_back((node, to, message));
                }
                Output::Propose(alterations) => self.proposals.push(alterations),
                Output::Reply { request: request_id, answer } => {
                    assert!(
                        self.replies.insert(request_id, answer).is_none(),
                        "{request_id} is answered twice"
                    );
                }
                Output::Read { id, read } => {
                    let batches = host.disk.read(&read);
                    host.replicas.handle_read(id, batches);
                }
            }
        }
        if host.writing.is_none() && !host.open.is_empty() {
            let (committed, marks) = host.replicas.close_batch();
            let mut changes = core::mem::take(&mut host.open);
            changes.extend(committed);
            host.writing = Some((changes, marks));
        }
        host.replicas.assert_invariants();
        is_busy
    }

    fn sleep(&mut self, millis: u64) {
        let until = self.now + Duration::from_millis(millis);
        loop {
            self.run();
            let deadlines =
                self.hosts.values().filter(|host| host.is_up).filter_map(|host| host.replicas.deadline());
            let Some(next) = deadlines.min().filter(|at| *at <= until) else { break };
            assert!(next > self.now, "no node spins");
            self.now = next;
            for host in self.hosts.values_mut().filter(|host| host.is_up) {
                host.replicas.handle_timeout(self.now);
            }
        }
        self.now = until;
    }

    fn values(&mut self, node: u64, number: u32, from: u64) -> Vec<String> {
        let consume =
            Consume { from: Offset::new(from), bytes: 1 << 20, wait: Duration::ZERO, from_anybody: false };
        let request_id = self.ask(node, number, PartitionRequest::Consume(consume));
        self.run();
        let Ok(Answer::Consumed { batches, .. }) = &self.replies[&request_id] else {
            panic!("{:?}", self.replies[&request_id])
        };
        let unpack = |batch: &replica::io::Batch| {
            let all = records::decode(&batch.records, batch.count).unwrap();
            all.into_iter()
                .map(|record| String::from_utf8(record.value.to_vec()).unwrap())
                .collect::<Vec<_>>()
        };
        batches.iter().flat_map(unpack).collect()
    }

    fn in_sync(&self, number: u32) -> usize {
        self.metadata.partition(self.partition(number)).unwrap().in_sync.len()
    }
}

fn produce(values: &[&'static str], stamp: Option<(u64, u64)>) -> Produce {
    let record = |value: &&'static str| Record { key: None, value: Bytes::from_static(value.as_bytes()) };
    let all: Vec<Record> = values.iter().map(record).collect();
    Produce {
        acks: Acks::All,
        timeout: Duration::from_secs(5),
        count: u32::try_from(values.len()).unwrap(),
        stamp: stamp.map(|(producer, sequence)| Stamp { producer: ProducerId::new(producer), sequence }),
        records: records::encode(&all),
    }
}

fn first(first: u64) -> Result<Answer, PartitionRequestError> {
    Ok(Answer::Produced { first: Some(Offset::new(first)) })
}

#[test]
fn acknowledged_records_are_on_every_disk() {
    let mut world = World::new(1, Settings::default());
    world.run();
    let request_id = world.produce(1, 0, &["a", "b"]);
    while !world.replies.contains_key(&request_id) {
        assert!(world.step(), "it is answered");
    }
    assert_eq!(world.replies[&request_id], first(0));
    for host in world.hosts.values() {
        assert_eq!(host.disk.get(world.partition(0)).unwrap().end(), Offset::new(2));
    }
    assert_eq!(world.values(1, 0, 0), ["a", "b"]);
}

#[test]
fn idle_follower_fetches_periodically_and_gets_no_response() {
    let mut world = World::new(6, Settings::default());
    for number in 0..6 {
        let leader = NODES[to_usize(number) % 3];
        world.produce(leader, number, &["a"]);
    }
    world.sleep(5_000);
    let before = world.sent;
    world.sleep(10_000);
    // Each of three nodes follows two others: one message to each of them in half a second.
    assert_eq!(world.sent - before, 3 * 2 * 20);
}

#[test]
fn many_partitions_share_messages() {
    let mut one = World::new(3, Settings::default());
    let mut many = World::new(6, Settings::default());
    one.run();
    many.run();
    let before_one = one.sent;
    let before_many = many.sent;
    one.produce(1, 0, &["a"]);
    for number in [0, 3] {
        many.produce(1, number, &["a"]);
    }
    one.run();
    many.run();
    assert_eq!(one.sent - before_one, many.sent - before_many);
}

#[test]
fn retried_batch_is_written_exactly_once_across_leaders() {
    let mut world = World::new(1, Settings::default());
    world.run();
    let stamped = |sequence| PartitionRequest::Produce(produce(&["a", "b"], Some((7, sequence))));
    let before = [world.ask(1, 0, stamped(0)), world.ask(1, 0, stamped(0))];
    world.run();
    let again = world.ask(1, 0, stamped(0));
    world.elect(0, 2);
    world.run();
    let elsewhere = world.ask(2, 0, stamped(0));
    let next = world.ask(2, 0, stamped(2));
    let gap = world.ask(2, 0, stamped(9));
    world.run();
    for request_id in before.into_iter().chain([again, elsewhere]) {
        assert_eq!(world.replies[&request_id], first(0));
    }
    assert_eq!(world.replies[&next], first(2));
    assert_eq!(world.replies[&gap], Err(PartitionRequestError::OutOfSequence { expected: 4 }));
    assert_eq!(world.values(2, 0, 0), ["a", "b", "a", "b"]);
}

#[test]
fn restarted_process_recovers_producer_state_and_catches_up_from_disk() {
    // Nothing stays in memory that is on the disk.
    let settings = Settings { tail_bytes: 0, answer_bytes: 20, ..Settings::default() };
    let mut world = World::new(1, settings);
    world.run();
    world.ask(1, 0, PartitionRequest::Produce(produce(&["a"], Some((7, 0)))));
    world.run();
    world.crash(3);
    world.run();
    for sequence in 1..20 {
        world.ask(1, 0, PartitionRequest::Produce(produce(&["b"], Some((7, sequence)))));
        world.run();
    }
    assert_eq!(world.in_sync(0), 2);
    world.restart(3);
    world.sleep(2_000);
    assert_eq!(world.in_sync(0), 3, "it has caught up");
    world.elect(0, 3);
    world.run();
    let again = world.ask(3, 0, PartitionRequest::Produce(produce(&["b"], Some((7, 19)))));
    world.run();
    assert_eq!(world.replies[&again], first(19));
    assert_eq!(world.values(3, 0, 18), ["b"], "as many as fit");
}

#[test]
fn long_poll_returns_on_commit_or_empty_after_timeout() {
    let mut world = World::new(1, Settings::default());
    world.run();
    let consume =
        Consume { from: Offset::new(0), bytes: 1000, wait: Duration::from_secs(1), from_anybody: false };
    let first = world.ask(1, 0, PartitionRequest::Consume(consume));
    world.run();
    assert!(!world.replies.contains_key(&first));
    world.produce(1, 0, &["a"]);
    world.run();
    assert_matches!(&world.replies[&first], Ok(Answer::Consumed { batches, .. }) if batches.len() == 1);
    let second = world.ask(1, 0, PartitionRequest::Consume(Consume { from: Offset::new(1), ..consume }));
    world.sleep(999);
    assert!(!world.replies.contains_key(&second));
    world.sleep(2);
    assert_matches!(&world.replies[&second], Ok(Answer::Consumed { batches, .. }) if batches.is_empty());
    let beyond = world.ask(1, 0, PartitionRequest::Consume(Consume { from: Offset::new(2), ..consume }));
    world.run();
    let start = Offset::new(0);
    let end = Offset::new(1);
    assert_eq!(world.replies[&beyond], Err(PartitionRequestError::OutOfRange { start, end }));
}

#[test]
fn follower_redirects_request_to_leader() {
    let mut world = World::new(1, Settings::default());
    world.run();
    let consume = Consume { from: Offset::new(0), bytes: 1000, wait: Duration::ZERO, from_anybody: false };
    let asks = [
        PartitionRequest::Produce(produce(&["a"], Some((7, 0)))),
        PartitionRequest::Consume(consume),
        PartitionRequest::Offsets,
    ];
    for ask in asks {
        let request_id = world.ask(2, 0, ask);
        world.run();
        assert_matches!(world.replies[&request_id], Err(PartitionRequestError::NotLeader { leader: Some(leader), .. }) if leader == id(1));
    }
}

#[test]
fn follower_serves_committed_records_if_caller_allows() {
    let mut world = World::new(1, Settings::default());
    world.run();
    world.produce(1, 0, &["a"]);
    world.run();
    let from = Offset::new(0);
    let wait = Duration::from_secs(1);
    let consumer =
        world.ask(2, 0, PartitionRequest::Consume(Consume { from, bytes: 1000, wait, from_anybody: true }));
    world.run();
    assert!(!world.replies.contains_key(&consumer), "it does not know yet");
    world.sleep(600);
    let told = &world.replies[&consumer];
    assert_matches!(told, Ok(Answer::Consumed { batches, .. }) if batches.len() == 1);
}

#[test]
fn invalid_batches_are_rejected_and_not_written() {
    let mut world = World::new(1, Settings { batch_bytes_max: 100, ..Settings::default() });
    world.run();
    let sound = produce(&["a"], None);
    let large = produce(&["a"; 12], None);
    let length = to_u64(large.records.len());
    let damaged = Produce { records: Bytes::from_static(b"no records at all"), ..sound.clone() };
    let wrong = Produce { count: 2, ..sound.clone() };
    let empty = Produce { count: 0, ..sound.clone() };
    let unsafe_stamp = Produce { acks: Acks::Leader, ..produce(&["a"], Some((7, 0))) };
    let cases = [
        (large, PartitionRequestError::TooLarge { length, limit: 100 }),
        (damaged, PartitionRequestError::Malformed(records::RecordsError::Checksum)),
        (wrong, PartitionRequestError::Malformed(records::RecordsError::Count)),
        (empty, PartitionRequestError::Malformed(records::RecordsError::Count)),
        (unsafe_stamp, PartitionRequestError::StampWithoutAll),
    ];
    for (produce, error) in cases {
        let request_id = world.ask(1, 0, PartitionRequest::Produce(produce));
        world.run();
        assert_eq!(world.replies[&request_id], Err(error));
    }
    assert_eq!(world.replies.len(), 5);
    let request_id = world.ask(1, 0, PartitionRequest::Offsets);
    world.run();
    let zero = Offset::new(0);
    let followers = vec![(id(2), zero), (id(3), zero)];
    let nothing = Answer::Offsets { start: zero, high_watermark: zero, end: zero, followers };
    assert_eq!(world.replies[&request_id], Ok(nothing));
}

#[test]
fn slow_disk_applies_backpressure_to_producers() {
    let mut world = World::new(1, Settings { unwritten_bytes_max: 40, ..Settings::default() });
    world.run();
    let requests: Vec<RequestId> = (0..4).map(|_| world.produce(1, 0, &["a"])).collect();
    world.run();
    assert_eq!(world.replies[&requests[1]], first(1));
    assert_eq!(world.replies[&requests[3]], Err(PartitionRequestError::Busy));
    let later = world.produce(1, 0, &["b"]);
    world.run();
    assert_eq!(world.replies[&later], first(2));
}

#[test]
fn topic_deletion_removes_logs_and_fails_pending_requests() {
    let mut world = World::new(1, Settings::default());
    world.run();
    let written = world.produce(1, 0, &["a"]);
    world.run();
    let consume =
        Consume { from: Offset::new(1), bytes: 1000, wait: Duration::from_secs(1), from_anybody: false };
    let consumer = world.ask(1, 0, PartitionRequest::Consume(consume));
    let producer = world.produce(1, 0, &["b"]);
    let topic = world.topic;
    world.order(Command::DeleteTopic { topic });
    world.run();
    assert_eq!(world.replies[&written], first(0));
    assert_matches!(world.replies[&consumer], Err(PartitionRequestError::NotLeader { .. }));
    assert_eq!(world.replies[&producer], Err(PartitionRequestError::Deposed));
    for host in world.hosts.values() {
        assert_eq!(host.disk.iter().count(), 0);
        assert_eq!(host.replicas.iter().count(), 0);
    }
}

#[test]
fn silent_follower_leaves_isr_and_pending_records_commit() {
    let mut world = World::new(1, Settings::default());
    world.run();
    world.hosts.get_mut(&id(3)).unwrap().is_up = false;
    let request_id = world.produce(1, 0, &["a"]);
    world.sleep(4_000);
    assert!(!world.replies.contains_key(&request_id));
    world.sleep(7_000);
    assert_eq!(world.replies[&request_id], Err(PartitionRequestError::TimedOut));
    assert_eq!(world.in_sync(0), 2);
    assert_eq!(world.values(1, 0, 0), ["a"], "it is committed after all");
}

#[test]
fn lost_message_is_recovered_by_retry() {
    let mut world = World::new(1, Settings::default());
    world.run();
    world.sleep(100);
    let request_id = world.produce(1, 0, &["a"]);
    world.drain(id(1));
    world.messages.clear();
    world.sleep(1_100);
    assert_eq!(world.replies[&request_id], first(0));
}

#[test]
fn records_corrupted_in_transit_are_fetched_again() {
    let mut world = World::new(1, Settings::default());
    world.run();
    let request_id = world.produce(1, 0, &["a"]);
    world.drain(id(1));
    for (_, _, message) in &mut world.messages {
        let Message::Fetched(deliveries) = message else { continue };
        deliveries[0].records[0].records = Bytes::from_static(b"something else");
    }
    world.sleep(1_100);
    assert_eq!(world.replies[&request_id], first(0));
    assert_eq!(world.values(1, 0, 0), ["a"]);
}

#[test]
fn topic_deletion_cost_is_proportional_to_deleted_partitions() {
    let mut world = World::new(8, Settings::default());
    for number in 0..8 {
        for _ in 0..10 {
            world.produce(NODES[to_usize(number % 3)], number, &["a"]);
        }
    }
    world.run();
    let steps = |world: &World| world.hosts[&id(1)].replicas.tails.steps;
    assert_eq!((world.hosts[&id(1)].replicas.tails.batch_count(), steps(&world)), (80, 0));
    let topic = world.topic;
    world.order(Command::DeleteTopic { topic });
    assert_eq!(steps(&world), 80, "each batch is looked at once");
    world.run();
}

#[test]
fn caught_up_follower_stays_in_isr_with_any_timeout_settings() {
    for (lag_max, wait_max) in [(10_000, 500), (400, 500), (10_000, 12_000)] {
        let lag_max = Duration::from_millis(lag_max);
        let wait_max = Duration::from_millis(wait_max);
        let replica = replica::Settings { lag_max, ..replica::Settings::default() };
        let mut world = World::new(1, Settings { replica, wait_max, ..Settings::default() });
        for _ in 0..10 {
            world.sleep(30_450);
            let request_id = world.produce(1, 0, &["a"]);
            world.run();
            world.sleep(1_000);
            assert!(world.replies[&request_id].is_ok(), "lag_max {lag_max:?}, wait_max {wait_max:?}");
        }
        let replica = world.hosts[&id(1)].replicas.replica(world.partition(0)).unwrap();
        assert_eq!(replica.stats().put_out, 0, "lag_max {lag_max:?}, wait_max {wait_max:?}");
    }
}

#[test]
fn one_timeout_fires_a_bounded_number_of_replica_timers() {
    let mut world = World::new(FIRED_TIMERS_MAX + 1, Settings::default());
    let now = world.now;
    let replicas = &mut world.hosts.get_mut(&id(1)).unwrap().replicas;
    let partitions = replicas.all(&world.metadata);
    replicas.observe(now, &world.metadata, &partitions);
    for (partition, hosted) in &mut replicas.hosted {
        hosted.timer = Some(now);
        replicas.timers.insert((now, *partition));
    }

    replicas.handle_timeout(now);
    assert_eq!(replicas.timers.len(), 1);
    assert_eq!(replicas.deadline(), Some(now));
    replicas.handle_timeout(now);
    assert!(replicas.timers.is_empty());
}
