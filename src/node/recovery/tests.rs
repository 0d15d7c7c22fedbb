//! What a survivor keeps, what it forgets, and what it must not give out a second time.

use core::assert_matches;
use core::iter;
use core::time::Duration;

use bytes::Bytes;

use super::*;
use crate::application::kv::{self, KeyValue};
use crate::base::features::LEASES;
use crate::base::id::{LeaderEpoch, NodeEpoch, PeerName, RequestId, Token};
use crate::base::machine::Machine as _;
use crate::base::rng::Seed;
use crate::base::time::Instant;
use crate::cluster_state::directory::Listing;
use crate::cluster_state::session::{ClusterTime, Proposal, Ticket, seal_listing};
use crate::node::tests::{config, formed, id, replies, settle};
use crate::node::{Caller, Config, Input, Node, Output, Partitioning, Reply, Request, WriteBatch};
use crate::partition::metadata::command::Registration;
use crate::partition::metadata::{Command, FEATURE_LEVEL, NodeState, Outcome, TopicSpec};
use crate::raft::{Change, Step};

/// Some day in 2026.
const WALL: WallSeconds = WallSeconds(200_000_000);

fn at(index: u64) -> Position {
    Position { index: LogIndex::new(index), term: Term::new(2) }
}

fn registration(node: u64, features: u16) -> Proposal {
    let registration = Registration {
        features,
        ..Registration::new(
            id(node),
            Token::default(),
            BootId::new(40),
            format!("node{node}:9093").parse().unwrap(),
        )
    };
    Proposal::Metadata(Box::new(Command::RegisterNode(registration)))
}

fn unfence(node: u64, registered: u64) -> Proposal {
    let seen = LogIndex::new(registered);
    let epoch = NodeEpoch::new(registered);
    Proposal::Metadata(Box::new(Command::UnfenceNode { node: id(node), epoch, seen, applied: seen }))
}

/// The first command of the session that was opened at 2.
fn once() -> Proposal {
    let ticket = Ticket { session: LogIndex::new(2), number: 1, oldest: 0 };
    let command = kv::Command::Put { key: "k".into(), value: "v".into() }.encode();
    Proposal::Once { ticket, command }
}

fn topic() -> Proposal {
    let spec = TopicSpec::for_test("orders", 2, 2);
    let assignments = vec![vec![id(2), id(1)], vec![id(1), id(2)]];
    Proposal::Metadata(Box::new(Command::CreateTopic { spec, assignments }))
}

/// The disk of node 1 of two, which hold a topic. Node 2 leads half of it, and is of an earlier version.
fn disk() -> Durable {
    let listing = Listing { address: "node2:9093".parse().unwrap(), token: Token::new(7), votes: true };
    let proposals = [
        Proposal::Open { lifetime: Duration::from_secs(3600) },
        once(),
        registration(1, FEATURE_LEVEL),
        registration(2, 1),
        unfence(1, 4),
        unfence(2, 5),
        topic(),
    ];
    let sealed = proposals.iter().map(|proposal| proposal.seal(ClusterTime::default()));
    let sealed = sealed.chain([seal_listing(ClusterTime::default(), id(2), listing)]);
    let entries: Vec<Entry> =
        (2..).zip(sealed).map(|(index, entry)| Entry::of_command(at(index), entry)).collect();
    let hard_state = HardState { term: Term::new(2), vote: Some(id(2)), commit: LogIndex::new(6) };
    Durable { boot: BootId::new(40), entries, hard_state, ..formed() }
}

/// The disk after a survivor's batch.
fn after(disk: Durable, batch: WriteBatch) -> Durable {
    let boot = batch.boot.unwrap_or(disk.boot);
    let WriteBatch { snapshot, entries, hard_state, .. } = batch;
    Durable { boot, snapshot, entries, hard_state: hard_state.unwrap(), ..disk }
}

fn start(disk: Durable) -> Node<KeyValue> {
    let config = Config { partitioning: Some(Partitioning::default()), ..config() };
    Node::start(config, Seed::new(1), disk, KeyValue::default(), Instant::ORIGIN).unwrap()
}

/// Lets time pass until the node is like this.
fn pass_until(node: &mut Node<KeyValue>, wanted: impl Fn(&Node<KeyValue>) -> bool) {
    settle(node);
    while !wanted(node) {
        assert!(node.core.cx.now < Instant::ORIGIN + Duration::from_secs(60), "{node:?}");
        let next = node.deadline().unwrap();
        node.handle_timeout(next);
        settle(node);
    }
}

fn leads_all(node: &Node<KeyValue>) -> bool {
    node.metadata().all_partitions().all(|(_, partition)| partition.leader == Some(id(1)))
}

fn ask(node: &mut Node<KeyValue>, proposal: Proposal) -> Reply {
    let id = RequestId::new(1);
    let from = Caller::Operator;
    let request = Request::Propose(proposal);
    node.handle(node.core.cx.now, Input::Request { id, from, request });
    let [(_, reply)] = &replies(settle(node))[..] else { panic!("one request, one answer") };
    reply.clone()
}

#[test]
fn survivor_becomes_sole_voter_keeps_its_log_and_removes_others() {
    let add = Content::Change(Change::one(Step::AddLearner(id(7))));
    let entries =
        vec![Entry::of_command(at(2), "a"), Entry { at: at(3), content: add }, Entry::of_command(at(4), "b")];
    let hard_state = HardState { term: Term::new(5), vote: Some(id(2)), commit: LogIndex::new(3) };
    let durable = Durable { entries, hard_state, ..formed() };
    let ForcedRecovery { batch, members, last, last_term, commit } = durable.survive(id(1)).unwrap();
    assert!(members.learners().contains(&id(7)));
    assert_eq!((last, last_term, commit), (LogIndex::new(4), Term::new(2), LogIndex::new(3)));
    let membership = &batch.snapshot.as_ref().unwrap().membership;
    assert_eq!(membership.voters().iter().copied().collect::<Vec<_>>(), [id(1)]);
    assert_eq!(membership.removed().iter().copied().collect::<Vec<_>>(), [id(2), id(7)]);
    let kept: Vec<_> = batch.entries.iter().map(Entry::command).take(3).collect();
    assert_eq!(kept, [Some(&"a".into()), None, Some(&"b".into())]);
    let hard_state = batch.hard_state.unwrap();
    assert!(hard_state.term > Term::new(1 << 20) && hard_state.vote.is_none(), "{hard_state:?}");
}

#[test]
fn forced_recovery_cancels_pending_removal_of_survivor() {
    let remove = Content::Change(Change::one(Step::Remove(id(1))));
    let hard_state = HardState { term: Term::new(2), vote: None, commit: LogIndex::new(1) };
    let durable = Durable { entries: vec![Entry { at: at(2), content: remove }], hard_state, ..formed() };
    let membership = durable.survive(id(1)).unwrap().batch.snapshot.unwrap().membership;
    assert!(membership.is_sound() && membership.voters().contains(&id(1)), "{membership:?}");
}

/// Node 2 is listed but not registered, so it blocks a raise of the feature level until it is removed.
#[test]
fn forced_recovery_keeps_a_feature_level_that_was_raised_after_a_removal() {
    let time = ClusterTime::default();
    let listing = Listing { address: "node2:9093".parse().unwrap(), token: Token::new(7), votes: true };
    let raise = Proposal::Metadata(Box::new(Command::SetFeatureLevel { from: 1, to: LEASES }));
    let entries = vec![
        Entry::of_command(at(2), registration(1, FEATURE_LEVEL).seal(time)),
        Entry::of_command(at(3), seal_listing(time, id(2), listing)),
        Entry { at: at(4), content: Content::Change(Change::one(Step::Remove(id(2)))) },
        Entry::of_command(at(5), raise.seal(time)),
    ];
    let hard_state = HardState { term: Term::new(2), vote: None, commit: LogIndex::new(5) };
    let durable = Durable { entries, hard_state, ..formed() };
    assert_eq!(durable.metadata().unwrap().feature_level(), LEASES);

    let batch = durable.survive_at(id(1), WALL).unwrap().batch;
    let node = start(after(durable, batch));
    assert_eq!(node.metadata().feature_level(), LEASES);
}

#[test]
fn node_keeps_its_address_while_its_removal_is_in_its_log() {
    let address: PeerName = "node2:9093".parse().unwrap();
    let listing = Listing { address: address.clone(), token: Token::new(7), votes: true };
    let entries = vec![
        Entry::of_command(at(2), seal_listing(ClusterTime::default(), id(2), listing)),
        Entry { at: at(3), content: Content::Change(Change::one(Step::Remove(id(2)))) },
    ];
    assert_eq!(Durable { entries, ..formed() }.address_of(id(2)), Some(address));
}

#[test]
fn forced_recovery_requires_a_cluster_member() {
    assert_eq!(Durable::default().survive(id(1)), Err(StartError::NoMember));
}

#[test]
fn survivor_serves_its_data_and_lists_no_removed_member() {
    let survivor = disk().survive_at(id(1), WALL).unwrap();
    assert_eq!(survivor.holdings(id(1)).unwrap(), Holdings { complete: 2, ..Holdings::default() });
    let mut node = start(after(disk(), survivor.batch));
    assert_eq!(node.state_machine().query(b"k"), kv_value("v"));
    pass_until(&mut node, leads_all);
    let named: Vec<NodeId> = node.metadata().nodes().map(|(node, _)| node).collect();
    assert_eq!(named, [id(1)]);
    assert_eq!(node.core.cx.cluster_state.directory().find(id(2)), None);
    for (_, partition) in node.metadata().all_partitions() {
        assert_eq!((&partition.replicas[..], &partition.in_sync[..]), (&[id(1)][..], &[id(1)][..]));
    }
    // Node 2 understood level 1, and keeps the others from nothing any more.
    let raise = Command::SetFeatureLevel { from: 1, to: FEATURE_LEVEL };
    let raised = ask(&mut node, Proposal::Metadata(Box::new(raise)));
    assert_matches!(raised, Reply::Ordered { answer, .. } if *answer == Ok(Outcome::Changed));
}

#[test]
fn backup_restored_twice_uses_different_leader_epochs() {
    let epochs = |wall| -> Vec<LeaderEpoch> {
        let mut node = start(after(disk(), disk().survive_at(id(1), wall).unwrap().batch));
        pass_until(&mut node, leads_all);
        node.metadata().all_partitions().map(|(_, partition)| partition.leader_epoch).collect()
    };
    let first = epochs(WALL);
    let second = epochs(WallSeconds(WALL.0 + 1));
    assert!(first.iter().max() < second.iter().min(), "{first:?} {second:?}");
}

fn kv_value(value: &'static str) -> Bytes {
    let mut store = KeyValue::default();
    let put = kv::Command::Put { key: "k".into(), value: value.into() };
    store.apply(LogIndex::new(1), &put.encode());
    store.query(b"k")
}

#[test]
fn forced_recovery_never_reuses_an_index_or_term() {
    let survivor = disk().survive_at(id(1), WALL).unwrap();
    let index = u64::from(WALL.0) * INDEXES_PER_SECOND_MAX;
    let term = u64::from(WALL.0) * TERMS_PER_SECOND_MAX;
    let mut node = start(after(disk(), survivor.batch));
    pass_until(&mut node, leads_all);
    assert!(node.standing().unwrap().term > Term::new(term), "fencing tokens are terms");
    let opened = ask(&mut node, Proposal::Open { lifetime: Duration::from_secs(60) });
    assert_matches!(opened, Reply::Opened { session } if session > LogIndex::new(index));
    assert_eq!(ask(&mut node, once()), Reply::Expired, "the log may lack what this session has done");
}

#[test]
fn second_restore_of_a_backup_continues_beyond_the_first() {
    let resumes_at = |wall| {
        let batch = disk().survive_at(id(1), wall).unwrap().batch;
        let mark = marks::decode_resume_index(&batch.entries);
        (mark.unwrap().value(), batch.hard_state.unwrap().term.value())
    };
    let (index, term) = resumes_at(WALL);
    let (later_index, later_term) = resumes_at(WALL.plus(Duration::from_secs(3600)));
    assert_eq!(later_index - index, 3600 * INDEXES_PER_SECOND_MAX);
    assert_eq!(later_term - term, 3600 * TERMS_PER_SECOND_MAX);
    // A clock that is not set is no reason to begin at the end of the log.
    assert_eq!(resumes_at(WallSeconds::default()).0, 10 + INDEXES_PER_SECOND_MAX * LEAP_SECONDS_MIN);
}

#[test]
fn lost_boot_number_is_replaced_by_one_above_the_registered_boot() {
    let forgotten = Durable { boot: BootId::default(), ..disk() };
    let boot = |wall| forgotten.survive_at(id(1), wall).unwrap().batch.boot.unwrap().value();
    assert_eq!((boot(WALL), boot(WallSeconds::default())), (WALL.0.into(), 40 + LEAP_SECONDS_MIN));
    assert_eq!(disk().survive_at(id(1), WALL).unwrap().batch.boot, None, "it knows them");
}

#[test]
fn forced_recovery_is_idempotent_after_crash_before_first_write() {
    let disk = after(disk(), disk().survive_at(id(1), WALL).unwrap().batch);
    let first_write = |disk: Durable| {
        let mut node = start(disk);
        iter::from_fn(|| node.poll())
            .find_map(|output| if let Output::Write(batch) = output { Some(batch) } else { None })
    };
    let batch = first_write(disk.clone()).unwrap();
    let snapshot = batch.snapshot.clone().expect("it replaces the whole log");
    assert_eq!(snapshot.at.index, LogIndex::new(u64::from(WALL.0) * INDEXES_PER_SECOND_MAX));
    assert_eq!((batch.entries.len(), first_write(disk.clone())), (0, Some(batch.clone())));
    // From then on it is a node like any other.
    let again = start(after(disk, batch));
    assert_eq!(again.indexes().unwrap().applied, snapshot.at.index);
    assert!(again.metadata().nodes().all(|(_, record)| record.state == NodeState::Fenced));
}

#[test]
fn recovery_that_an_earlier_release_has_planned_completes_without_a_succession() {
    let mut batch = disk().survive_at(id(1), WALL).unwrap().batch;
    let resumption = batch.entries.pop().unwrap();
    batch.entries.last_mut().unwrap().content = resumption.content;
    assert!(marks::merged_recovery_options(&batch.entries).is_none());
    let resumes_at = marks::decode_resume_index(&batch.entries).unwrap();
    let node = start(after(disk(), batch));
    assert_eq!((node.core.cx.applied, node.state_machine().query(b"k")), (resumes_at, kv_value("v")));
}

#[test]
fn plan_without_a_snapshot_has_no_holdings() {
    let mut plan = disk().survive_at(id(1), WALL).unwrap();
    plan.batch.snapshot = None;
    assert_eq!(plan.holdings(id(1)).unwrap(), Holdings::default());
}
