//! What a node says for itself, what it believes of others, and who may ask for what.

use core::assert_matches;
use core::time::Duration;

use super::*;
use crate::application::kv::KeyValue;
use crate::application::state_machine::StateMachine;
use crate::base::id::{LogIndex, NodeId, Offset, PartitionId, RequestId, Term, TopicId};
use crate::base::machine::Machine;
use crate::base::rng::Seed;
use crate::cluster_state::ledger::ClusterState;
use crate::cluster_state::session::{Applied, ClusterTime, Proposal};
use crate::node::Message;
use crate::node::Unfitness;
use crate::node::protocol::fitness::Fitness;
use crate::node::tests::{config, elected, formed, hear, id, replies, settle};
use crate::node::{
    Caller, Config, Durable, Event, Input, Limits, Node, Output, Partitioning, Rejection, Reply, Request,
};
use crate::partition::log::{Entry, Logs, Room};
use crate::partition::metadata::{Alteration, Command, FenceReason, Outcome, TopicSpec};
use crate::partition::records::{self, Record};
use crate::partition::replica::io::{Acks, Fetch};
use crate::partition::replicas;
use crate::partition::replicas::io::{Answer, PartitionRequest, PartitionRequestError, Produce};
use crate::raft::{Body, Position};

/// Node 1 of two, which leads, and has a part in partitions.
fn leader() -> Node<KeyValue> {
    let config = Config { partitioning: Some(Partitioning::default()), ..config() };
    let node = Node::start(config, Seed::new(1), formed(), KeyValue::default(), Instant::ORIGIN).unwrap();
    let mut node = elected(node);
    commit(&mut node);
    node
}

/// Node 2 has stored all that node 1 has.
fn commit(node: &mut Node<KeyValue>) -> Vec<Output> {
    let indexes = node.indexes().unwrap();
    hear(node, 2, Body::AppendAccepted { index: indexes.last, commit: indexes.commit });
    settle(node)
}

/// Lets time pass, with all that is due, and node 2 storing all at once.
fn pass(node: &mut Node<KeyValue>, time: Duration) -> Vec<Output> {
    let until = node.core.cx.now + time;
    let mut outputs = Vec::new();
    while let Some(due) = node.deadline().filter(|due| *due <= until) {
        node.handle_timeout(due);
        outputs.extend(settle(node));
        outputs.extend(commit(node));
    }
    outputs
}

fn ask(node: &mut Node<KeyValue>, from: Caller, request: Request) -> Vec<(u64, Reply)> {
    node.handle(node.core.cx.now, Input::Request { id: RequestId::new(7), from, request });
    let mut outputs = settle(node);
    outputs.extend(commit(node));
    replies(outputs)
}

fn order(command: Command) -> Request {
    Request::Propose(Proposal::Metadata(Box::new(command)))
}

fn topic(assignment: &[NodeId]) -> Command {
    let replicas = u16::try_from(assignment.len()).unwrap();
    let spec = TopicSpec::for_test("t", replicas, 1);
    Command::CreateTopic { spec, assignments: vec![assignment.to_vec()] }
}

/// What node 2 says of a node.
fn beat_of(node: &Node<KeyValue>, of: u64) -> Message {
    let mut registration = own_registration(&node.core.cx).unwrap();
    registration.node = id(of);
    registration.known = None;
    Message::Beat(Box::new(Heartbeat { registration, applied: node.core.cx.applied, is_leaving: false }))
}

#[test]
fn leader_registers_itself_and_nodes_that_send_heartbeats() {
    let mut node = leader();
    let outputs = pass(&mut node, Duration::from_secs(2));
    assert_eq!(node.metadata().node(id(1)).map(|record| record.state), Some(NodeState::Active));
    let told =
        outputs.iter().filter(|output| matches!(output, Output::Event(Event::Metadata { .. }))).count();
    assert!(told >= 2, "registered, unfenced");
    assert_eq!(node.metadata().node(id(2)), None);
    // A node's heartbeat concerns that node only.
    for of in [3, 2] {
        let message = beat_of(&node, of);
        node.handle(node.core.cx.now, Input::Message { from: id(2), message });
    }
    pass(&mut node, Duration::from_secs(1));
    assert!(node.metadata().node(id(2)).is_some());
    assert_eq!(node.metadata().node(id(3)), None);
}

/// Node 2 says that its log of a partition is empty.
fn fetch(node: &Node<KeyValue>, place: PartitionId) -> Input {
    let session = node.metadata().node(id(2)).unwrap().epoch;
    let leader_epoch = node.metadata().partition(place).unwrap().leader_epoch;
    let fetch =
        Fetch { session, leader_epoch, at: Offset::new(0), last_epoch: None, knows: Default::default() };
    let message = Message::Records(replicas::io::Message::Fetch(vec![(place, fetch)]));
    Input::Message { from: id(2), message }
}

#[test]
fn only_the_leader_of_a_partition_changes_its_in_sync_replicas() {
    let mut node = leader();
    pass(&mut node, Duration::from_secs(2));
    let message = beat_of(&node, 2);
    node.handle(node.core.cx.now, Input::Message { from: id(2), message });
    pass(&mut node, Duration::from_secs(1));
    let message = beat_of(&node, 2);
    node.handle(node.core.cx.now, Input::Message { from: id(2), message });
    pass(&mut node, Duration::from_secs(1));
    let created = ask(&mut node, Caller::Client, order(topic(&[id(1), id(2)])));
    let [(7, Reply::Ordered { answer, .. })] = &created[..] else { panic!("{created:?}") };
    let Ok(Outcome::Created(topic)) = **answer else { panic!("{answer:?}") };
    let place = PartitionId { topic, number: 0 };
    let in_sync = |node: &Node<KeyValue>| node.metadata().partition(place).unwrap().in_sync.clone();
    // Node 2 falls silent, and is fenced; when it speaks again it comes back.
    pass(&mut node, Duration::from_secs(12));
    assert_eq!(in_sync(&node), [id(1)]);
    let forged = Alteration {
        partition: place,
        leader: id(1),
        node_epoch: node.metadata().node(id(1)).unwrap().epoch,
        leader_epoch: node.metadata().partition(place).unwrap().leader_epoch,
        epoch: node.metadata().partition(place).unwrap().epoch,
        in_sync: vec![(id(1), node.metadata().node(id(1)).unwrap().epoch)],
        is_recovered: false,
        voids_earlier: true,
    };
    let before = node.metadata().clone();
    let message = Message::Alterations(vec![forged]);
    node.handle(node.core.cx.now, Input::Message { from: id(2), message });
    settle(&mut node);
    commit(&mut node);
    assert_eq!(*node.metadata(), before, "node 2 does not speak for node 1");
    for _ in 0..5 {
        let message = beat_of(&node, 2);
        node.handle(node.core.cx.now, Input::Message { from: id(2), message });
        pass(&mut node, Duration::from_secs(1));
    }
    assert_eq!(in_sync(&node), [id(1)], "that it is there is not enough");
    let fetches = fetch(&node, place);
    node.handle(node.core.cx.now, fetches);
    settle(&mut node);
    commit(&mut node);
    commit(&mut node);
    assert_eq!(in_sync(&node), [id(1), id(2)]);
}

/// The disk of node 1, whose snapshot says that it leads a partition, and that node 2 is there and not in sync.
fn formed_with_a_topic() -> Durable {
    let mut cluster_state = ClusterState::default();
    let mut index = LogIndex::new(1);
    let mut run = |cluster_state: &mut ClusterState, command: Command| {
        index = index.next();
        let at = Position { index, term: Term::new(1) };
        let entry = Proposal::Metadata(Box::new(command)).seal(ClusterTime::default());
        let Applied::Metadata(applied_command) = cluster_state.apply(at, &entry, |_| unreachable!()) else {
            unreachable!()
        };
        applied_command.answer.unwrap()
    };
    let blank = leader();
    for node in [1, 2] {
        let registration =
            Registration { node: id(node), known: None, ..own_registration(&blank.core.cx).unwrap() };
        let Outcome::Registered(epoch) = run(&mut cluster_state, Command::RegisterNode(registration)) else {
            panic!()
        };
        let seen = LogIndex::new(epoch.value());
        run(&mut cluster_state, Command::UnfenceNode { node: id(node), epoch, seen, applied: seen });
    }
    run(&mut cluster_state, topic(&[id(1), id(2)]));
    let record = cluster_state.metadata().node(id(2)).unwrap().clone();
    let epoch = record.epoch;
    let seen = record.changed;
    let reason = FenceReason::Dead;
    run(&mut cluster_state, Command::FenceNode { node: id(2), epoch, seen, reason });
    let seen = cluster_state.metadata().node(id(2)).unwrap().changed;
    let unfence = Command::UnfenceNode { node: id(2), epoch, seen, applied: seen };
    run(&mut cluster_state, unfence);
    let mut durable = formed();
    if let Some(snapshot) = &mut durable.snapshot {
        snapshot.state = cluster_state.snapshot(&KeyValue::default().snapshot());
    }
    durable
}

#[test]
fn unanswered_isr_changes_are_proposed_again() {
    let config = Config { partitioning: Some(Partitioning::default()), ..config() };
    let disk = formed_with_a_topic();
    let mut node = Node::start(config, Seed::new(1), disk, KeyValue::default(), Instant::ORIGIN).unwrap();
    settle(&mut node);
    let topic = node.metadata().topics().next().map(|(topic, _)| topic).unwrap();
    let fetches = fetch(&node, PartitionId { topic, number: 0 });
    node.handle(node.core.cx.now, fetches);
    let told = |outputs: Vec<Output>| {
        let is_told = |output: &&Output| matches!(output, Output::Send { message: Message::Alterations(all), .. } if all.len() == 1);
        outputs.iter().filter(is_told).count()
    };
    let mut heartbeats = 0;
    let mut count = 0;
    while heartbeats < 70 {
        // Node 2 leads, and never hears what it is told.
        hear(&mut node, 2, Body::Heartbeat { commit: LogIndex::new(1), context: bytes::Bytes::new() });
        count += told(settle(&mut node));
        node.handle_timeout(node.core.cx.now + Duration::from_millis(50));
        count += told(settle(&mut node));
        heartbeats += 1;
    }
    assert!((3..=4).contains(&count), "{count} times in three and a half seconds");
}

#[test]
fn clients_change_topics_operators_change_nodes_neither_acts_as_a_node() {
    let mut node = leader();
    pass(&mut node, Duration::from_secs(2));
    let record = node.metadata().node(id(1)).unwrap().clone();
    let drain = Command::SetDraining { node: id(1), seen: record.changed, is_draining: true };
    let forbidden = |replies: Vec<(u64, Reply)>| replies == [(7, Reply::Rejected(Rejection::Forbidden))];
    assert!(forbidden(ask(&mut node, Caller::Client, order(drain.clone()))));
    assert!(forbidden(ask(&mut node, Caller::Node(id(2)), order(drain.clone()))));
    let register = Command::RegisterNode(own_registration(&node.core.cx).unwrap());
    assert!(forbidden(ask(&mut node, Caller::Operator, order(register))));
    let epoch = record.epoch;
    let seen = record.changed;
    let fence = |reason| Command::FenceNode { node: id(1), epoch, seen, reason };
    assert!(forbidden(ask(&mut node, Caller::Operator, order(fence(FenceReason::Dead)))));
    let drained = ask(&mut node, Caller::Operator, order(drain));
    assert_matches!(&drained[..], [(7, Reply::Ordered { answer, .. })] if **answer == Ok(Outcome::Changed));
    let created = ask(&mut node, Caller::Client, order(topic(&[id(1)])));
    assert_matches!(&created[..], [(7, Reply::Ordered { answer, .. })] if answer.is_ok());
    let unknown = Command::DeleteTopic { topic: TopicId::new(99) };
    let refused = ask(&mut node, Caller::Client, order(unknown));
    assert_matches!(&refused[..], [(7, Reply::Ordered { answer, .. })] if answer.is_err());
}

#[test]
fn metadata_watchers_receive_applied_commands() {
    let mut node = leader();
    pass(&mut node, Duration::from_secs(2));
    let follow = |after| Request::FollowMetadata { after: LogIndex::new(after) };
    assert_eq!(
        ask(&mut node, Caller::Client, follow(0)),
        [(7, Reply::Rejected(Rejection::Forgotten))],
        "what was before the snapshot is not known"
    );
    let told = ask(&mut node, Caller::Client, follow(1));
    let [(7, Reply::Followed { applied, commands })] = &told[..] else { panic!("{told:?}") };
    assert_eq!((*applied, commands.len()), (node.core.cx.applied, 2), "registered, unfenced");
    // A client that has all waits for the next one, refused or not, and in the end learns that there was none.
    let last = node.core.cx.applied.value();
    assert_eq!(ask(&mut node, Caller::Client, follow(last)), []);
    node.handle(
        node.core.cx.now,
        Input::Request { id: RequestId::new(8), from: Caller::Client, request: order(topic(&[id(9)])) },
    );
    settle(&mut node);
    let told = replies(commit(&mut node));
    let nothing = Reply::Followed { applied: node.core.cx.applied, commands: Vec::new() };
    assert!(told.contains(&(7, nothing)), "{told:?}");
    let last = node.core.cx.applied.value();
    assert_eq!(ask(&mut node, Caller::Client, follow(last)), []);
    let told = replies(pass(&mut node, Duration::from_secs(6)));
    assert_eq!(told, [(7, Reply::Followed { applied: node.core.cx.applied, commands: Vec::new() })]);
}

/// The node may lack what the others know. Its clients ask them after this answer.
#[test]
fn metadata_watch_is_rejected_by_node_without_leader() {
    let mut node = leader();
    pass(&mut node, Duration::from_secs(2));
    let after = node.core.cx.applied;
    assert_eq!(ask(&mut node, Caller::Client, Request::FollowMetadata { after }), []);
    let mut told = Vec::new();
    while told.is_empty() {
        node.handle_timeout(node.deadline().unwrap());
        told = replies(settle(&mut node));
    }
    assert_eq!(told, [(7, Reply::Rejected(Rejection::Unconfirmed))]);
}

#[test]
fn leader_serves_explain_and_followers_redirect() {
    let mut node = leader();
    pass(&mut node, Duration::from_secs(2));
    let told = ask(&mut node, Caller::Client, Request::Explain { node: id(1) });
    assert_matches!(&told[..], [(7, Reply::Explained(_))]);
    let mut node = crate::node::tests::leader();
    let told = ask(&mut node, Caller::Client, Request::Explain { node: id(1) });
    assert_eq!(told, [(7, Reply::Rejected(Rejection::NoPartitions))]);
}

#[test]
fn large_topic_is_deleted_incrementally() {
    let mut node = leader();
    pass(&mut node, Duration::from_secs(2));
    let Command::CreateTopic { spec, .. } = topic(&[id(1)]) else { unreachable!() };
    let assignments = vec![vec![id(1)]; 1200];
    let created = ask(&mut node, Caller::Client, order(Command::CreateTopic { spec, assignments }));
    let [(7, Reply::Ordered { answer, .. })] = &created[..] else { panic!("{created:?}") };
    let Ok(Outcome::Created(topic)) = **answer else { panic!("{answer:?}") };
    pass(&mut node, Duration::from_millis(100));
    let hosted = |node: &Node<KeyValue>| node.replicas().unwrap().iter().count();
    assert_eq!(hosted(&node), 1200);
    let request = order(Command::DeleteTopic { topic });
    node.handle(node.core.cx.now, Input::Request { id: RequestId::new(8), from: Caller::Client, request });
    settle(&mut node);
    let indexes = node.indexes().unwrap();
    hear(&mut node, 2, Body::AppendAccepted { index: indexes.last, commit: indexes.commit });
    for left in [700, 200, 0] {
        while node.poll().is_some() {}
        assert_eq!(hosted(&node), left);
        assert_eq!(node.deadline() == Some(node.core.cx.now), left > 0, "the rest is due at once");
        node.handle(node.core.cx.now, Input::Unreachable(id(2)));
        while node.poll().is_some() {}
        assert_eq!(hosted(&node), left, "what the driver reports of a step's outputs is part of the step");
        node.handle_timeout(node.core.cx.now);
    }
}

/// Node 1, which leads, on a disk with so much room and a log of a hundred bytes that belongs to no topic.
fn leader_with(room: Room) -> Node<KeyValue> {
    let mut logs = Logs::default();
    let (first, epoch, stamp, time) = Default::default();
    let entry = Entry { first, epoch, count: 1, stamp, time, length: 100, records: () };
    logs.append(PartitionId { topic: TopicId::new(99), number: 0 }, entry);
    let durable = Durable { logs: logs.with_room(room), ..formed() };
    let config = Config { partitioning: Some(Partitioning::default()), ..config() };
    let node = Node::start(config, Seed::new(1), durable, KeyValue::default(), Instant::ORIGIN).unwrap();
    let mut node = elected(node);
    commit(&mut node);
    // Otherwise node 1 would try to transfer its leadership, and append nothing meanwhile.
    for _ in 0..4 {
        node.core
            .cx
            .record_fitness(id(2), Fitness { obstacle: Some(Unfitness::DiskFull), ..Fitness::default() });
        pass(&mut node, Duration::from_millis(500));
    }
    node
}

#[test]
fn records_written_before_restart_count_toward_next_snapshot() {
    let built = |awaiting_snapshot| {
        leader_with(Room { awaiting_snapshot, ..Room::default() }).status().stats.snapshots_built
    };
    // Node 1 builds its first snapshot after half of the limit.
    let limit = Limits::default().snapshot_bytes / 2;
    assert_eq!((built(limit / 2), built(limit)), (0, 1));
}

#[test]
fn full_disk_accepts_records_once_enough_is_deleted_and_released() {
    let produced = |missing| {
        let mut node = leader_with(Room { missing: Some(missing), ..Room::default() });
        let created = ask(&mut node, Caller::Client, order(topic(&[id(1)])));
        let [(7, Reply::Ordered { answer, .. })] = &created[..] else { panic!("{created:?}") };
        let Ok(Outcome::Created(topic)) = **answer else { panic!("{answer:?}") };
        let record = Record { key: None, value: "x".into() };
        let produce = Produce {
            acks: Acks::Leader,
            timeout: Duration::from_secs(1),
            count: 1,
            stamp: None,
            records: records::encode(&[record]),
        };
        let partition = PartitionId { topic, number: 0 };
        let request = Request::Ask { partition, epoch: None, ask: PartitionRequest::Produce(produce) };
        let told = ask(&mut node, Caller::Client, request);
        let [(7, Reply::Told(answer))] = &told[..] else { panic!("{told:?}") };
        (answer.clone(), node.status().stats.snapshots_built > 0)
    };
    assert_eq!(produced(101).0, Err(PartitionRequestError::Busy));
    assert_eq!(produced(100), (Ok(Answer::Produced { first: Some(Offset::new(0)) }), true));
}
