//! How much a step applies, and how a node routes work that is late, refused or interrupted.

use core::assert_matches;

use bytes::Bytes;

use super::*;
use crate::application::kv::KeyValue;
use crate::base::effort;
use crate::base::features::ACCESS_CHANGES;
use crate::base::id::{
    BootId, LogIndex, NodeEpoch, PartitionEpoch, PartitionId, RequestId, Term, Token, TopicId,
};
use crate::base::time::Instant;
use crate::cluster_state::session::{ClusterTime, Proposal, Release, Termination};
use crate::node::Node;
use crate::node::protocol::job::StateDigest;
use crate::node::protocol::message::StateMessage;
use crate::node::snapshots::SnapshotTask;
use crate::node::tests::{
    catch_up, elected, follower, formed, formed_at, hear, id, leader, messages, parts_at, replies, settle,
    start, told_by_2,
};
use crate::node::{Caller, Durable, Halt, Input, NotReady, Rejection, Reply, Request};
use crate::partition::metadata::command::Registration;
use crate::partition::metadata::{Command, FEATURE_LEVEL, FenceReason, TopicSpec};
use crate::raft::{BIRTH, Body, Entry, Membership, Position, Snapshot};

/// Number of partitions, all of which node 2 leads.
const PARTITIONS: usize = 3000;
/// Work of a step that changes each partition once, with some to spare.
const WORK_MAX: u64 = 50_000;
/// Index of the last entry of the log.
const LAST: LogIndex = LogIndex::new(24);

/// The disk of a node that was killed after node 2 had been fenced and unfenced ten times. Each of these entries changes
/// all partitions, and all entries together have a few kilobytes.
fn disk() -> Durable {
    let node = id(2);
    let epoch = NodeEpoch::new(2);
    let reason = FenceReason::Dead;
    let address = "node2:9093".parse().unwrap();
    let register = Command::RegisterNode(Registration::new(node, Token::new(0), BootId::new(1), address));
    let spec = TopicSpec::for_test("t", 1, 1);
    let unfence = |seen| Command::UnfenceNode { node, epoch, seen, applied: seen };
    let create = Command::CreateTopic { spec, assignments: vec![vec![node]; PARTITIONS] };
    let mut commands = vec![register, unfence(LogIndex::new(2)), create];
    let mut seen = LogIndex::new(3);
    for index in (5..LAST.value()).step_by(2).map(LogIndex::new) {
        commands.extend([Command::FenceNode { node, epoch, seen, reason }, unfence(index)]);
        seen = index.next();
    }
    committed(formed(), commands)
}

/// Adds these commands to the disk of a new cluster, as its committed log.
fn committed(mut durable: Durable, commands: Vec<Command>) -> Durable {
    let term = durable.hard_state.term;
    let entries = (2..).map(LogIndex::new).zip(commands).map(|(index, command)| {
        let command = Proposal::Metadata(Box::new(command)).seal(ClusterTime::default());
        Entry::of_command(Position { index, term }, command)
    });
    durable.entries = entries.collect();
    durable.hard_state.commit = durable.entries.last().unwrap().at.index;
    durable
}

/// Starts a node on this disk. Its first step ends in the middle of the log.
fn started() -> Node<KeyValue> {
    let mut node = start(disk(), Instant::ORIGIN);
    settle(&mut node);
    assert!(node.core.cx.applied < LAST);
    node
}

#[test]
fn short_entries_that_change_thousands_of_partitions_are_applied_in_several_steps() {
    let mut node = start(disk(), Instant::ORIGIN);
    let mut steps = 0;
    while node.core.cx.applied < LAST {
        let _ = effort::take();
        settle(&mut node);
        let work = effort::take();
        assert!(work < WORK_MAX, "{work} units of work in the step that ends at {}", node.core.cx.applied);
        assert_eq!(node.indexes().unwrap().applied, node.core.cx.applied);
        if node.core.cx.applied < LAST {
            assert_eq!(node.deadline(), Some(node.core.cx.now), "the rest is due at once");
            node.handle_timeout(node.core.cx.now);
        }
        steps += 1;
    }
    assert_eq!(steps, 21, "one for the topic, and one for each change of all partitions");
    let leads = |record: &crate::partition::metadata::Partition| record.leader == Some(id(2));
    assert!(node.metadata().all_partitions().all(|(_, record)| leads(record)));
}

#[test]
fn entries_that_wait_for_the_next_step_are_not_applied_after_a_snapshot_that_contains_them() {
    let mut node = started();
    hear(&mut node, 3, Body::Heartbeat { commit: LAST, context: Bytes::new() });
    let (parts, snapshot) = parts_at(100);
    for part in parts {
        told_by_2(&mut node, part);
    }
    assert_eq!(node.core.cx.applied, snapshot.at.index);
    node.handle_timeout(node.core.cx.now);
    settle(&mut node);
    assert_eq!((node.core.cx.applied, node.metadata().partitions()), (snapshot.at.index, 0));
    node.assert_invariants();
}

/// A follower that is saving its leader's snapshot, which has this state and index 20.
fn receiving(state: Bytes) -> Node<KeyValue> {
    let mut node = follower();
    let snapshot = Snapshot { state, ..parts_at(20).1 };
    node.core.parts.snapshots.task = Some(SnapshotTask::Receiving(id(2), Term::new(3), snapshot));
    node
}

#[test]
fn snapshot_that_is_restored_during_an_election_is_installed_under_the_next_leader() {
    let (_, snapshot) = parts_at(20);
    let mut node = receiving(snapshot.state);
    node.defer_calls();
    node.handle(node.core.cx.now, Input::SnapshotSaved);
    settle(&mut node);
    hear(&mut node, 3, Body::TimeoutNow);
    settle(&mut node);
    let restored = node.run_pending_task(|| true).unwrap();
    node.handle(node.core.cx.now, restored);
    for _ in 0..100 {
        settle(&mut node);
        node.handle_timeout(node.deadline().unwrap());
    }
    assert_eq!((node.core.cx.applied, node.core.cx.last_index()), (snapshot.at.index, BIRTH.index));

    hear(&mut node, 5, Body::Heartbeat { commit: BIRTH.index, context: Bytes::new() });
    settle(&mut node);
    assert_eq!(node.indexes().unwrap().applied, snapshot.at.index);
    assert!(node.core.parts.snapshots.task.is_none());
    node.assert_invariants();
}

#[test]
fn snapshot_of_an_unknown_feature_level_halts_the_node_once_and_is_not_installed() {
    let mut node = receiving(formed_at(2).snapshot.unwrap().state);
    node.core.cx.config.limits.feature_level_max = 1;
    node.handle(node.core.cx.now, Input::SnapshotSaved);
    settle(&mut node);
    assert_matches!(node.halted(), Some(Halt::Outdated(_)));
    assert_eq!(node.core.cx.last_index(), BIRTH.index);
    assert!(node.core_mut().halt_if_outdated());
    assert_eq!(settle(&mut node), []);
}

#[test]
fn snapshot_that_waits_behind_an_unreadable_one_is_dropped() {
    let mut node = receiving("unreadable".into());
    let (parts, next) = parts_at(40);
    for part in parts {
        told_by_2(&mut node, part);
    }
    assert_eq!(node.core.parts.transfers.received_bytes(), to_u64(next.state.len()));
    node.handle(node.core.cx.now, Input::SnapshotSaved);
    settle(&mut node);
    assert_eq!(node.core.parts.snapshots.not_ready_reason(), Some(NotReady::SnapshotUnreadable));
    assert_eq!((node.core.cx.applied, node.core.parts.transfers.received_bytes()), (BIRTH.index, 0));
}

#[test]
fn unreadable_snapshot_is_forgotten_only_when_the_log_reaches_it() {
    let mut node = receiving("unreadable".into());
    node.handle(node.core.cx.now, Input::SnapshotSaved);
    settle(&mut node);
    let mut previous = BIRTH;
    while previous.index < LogIndex::new(20) {
        assert_eq!(node.core.parts.snapshots.not_ready_reason(), Some(NotReady::SnapshotUnreadable));
        let at = Position { index: previous.index.next(), term: Term::new(3) };
        let entries = vec![Entry::of_command(at, Bytes::new())];
        hear(&mut node, 3, Body::Append { previous, entries, commit: at.index });
        settle(&mut node);
        previous = at;
    }
    assert_eq!(node.core.parts.snapshots.not_ready_reason(), None);
}

#[test]
fn leader_builds_a_snapshot_for_a_member_that_the_latest_one_does_not_list() {
    let requests: [fn(&mut Node<KeyValue>); 2] = [
        |node| node.core_mut().route_raft(raft::Output::SendSnapshot { to: id(2) }),
        |node| node.core_mut().handle_state_transfer_message(id(2), StateMessage::WantsSnapshot(BIRTH.index)),
    ];
    for request in requests {
        let mut node = leader();
        catch_up(&mut node);
        node.core.cx.snapshot.as_mut().unwrap().membership = Membership::of_voters([id(1)]);
        for sent in [0, 1] {
            request(&mut node);
            settle(&mut node);
            assert_eq!((node.core.cx.stats.snapshots_built, node.core.cx.stats.snapshots_sent), (1, sent));
        }
    }
}

#[test]
fn leader_builds_no_snapshot_for_a_node_that_is_not_a_member() {
    let mut node = leader();
    catch_up(&mut node);
    let applied = node.core.cx.applied;
    node.core_mut().handle_state_transfer_message(id(3), StateMessage::WantsSnapshot(applied));
    settle(&mut node);
    assert_eq!((node.core.cx.stats.snapshots_built, node.core.cx.stats.snapshots_sent), (0, 0));
}

#[test]
fn halted_node_builds_no_snapshot_and_reports_no_new_leader() {
    let mut node = leader();
    catch_up(&mut node);
    node.core_mut().halt(Halt::DatabaseFailed { reason: "broken".to_owned() });
    settle(&mut node);
    node.core_mut().force_snapshot();
    assert!(node.core.parts.snapshots.task.is_none());

    let before = node.core.cx.soft_state();
    let body = Body::Heartbeat { commit: BIRTH.index, context: Bytes::new() };
    node.core_mut().handle_raft_message(id(2), raft::Message { to: id(1), term: Term::new(3), body });
    assert_ne!(node.core.cx.soft_state(), before);
    node.core_mut().route_soft_state(before);
    assert_eq!(settle(&mut node), []);
}

#[test]
fn failed_audit_begins_a_snapshot_unless_the_state_is_known_to_be_unreadable() {
    for unreadable in [None, Some(BIRTH.index)] {
        let mut node = leader();
        catch_up(&mut node);
        node.core.parts.snapshots.unreadable = unreadable;
        let core = node.core_mut();
        core.parts.audits.begin_hashing(&mut core.cx, core.state_machine_host.freeze(), None);
        node.core_mut().handle_audit_digest(None);
        assert_eq!(node.core.parts.snapshots.task.is_some(), unreadable.is_none());
    }
}

#[test]
fn leader_publishes_no_hash_of_a_state_that_a_snapshot_has_replaced() {
    for is_replaced in [false, true] {
        let mut node = leader();
        catch_up(&mut node);
        let last = node.indexes().unwrap().last;
        let core = node.core_mut();
        core.parts.audits.begin_hashing(&mut core.cx, core.state_machine_host.freeze(), None);
        if is_replaced {
            core.parts.audits.handle_snapshot_restored(&mut core.cx);
        }
        node.core_mut().handle_audit_digest(Some(StateDigest { hash: Some(7), length: 0, row_bytes: 0 }));
        settle(&mut node);
        assert_eq!(node.indexes().unwrap().last, if is_replaced { last } else { last.next() });
    }
}

#[test]
fn result_of_the_executor_without_a_task_applies_nothing() {
    let mut node = started();
    let applied = node.core.cx.applied;
    node.core_mut().handle_task_end(1);
    assert_eq!(node.core.cx.applied, applied);
}

#[test]
fn member_that_is_not_removed_is_never_dismissed() {
    let mut node = leader();
    node.core_mut().route_raft(raft::Output::Refused { from: id(2), refusal: Refusal::Departed });
    let outputs = settle(&mut node);
    assert!(messages(&outputs).is_empty(), "{outputs:?}");
}

#[test]
fn end_of_sessions_that_is_declined_during_a_leadership_transfer_is_not_pending() {
    let mut node = elected(start(formed_at(ACCESS_CHANGES), Instant::ORIGIN));
    catch_up(&mut node);
    let termination = Termination { sessions: vec![BIRTH.index], release: Release::AtExpiry };
    node.core_mut().end_sessions(RequestId::new(1), termination.clone());
    settle(&mut node);
    assert_eq!(node.core.cx.access.unapplied_count(), 1);
    catch_up(&mut node);

    node.core.cx.handle_raft(raft::Input::HandOver(id(2)));
    node.core_mut().end_sessions(RequestId::new(2), termination);
    let replies = replies(settle(&mut node));
    assert_matches!(replies[..], [(2, Reply::Rejected(_))]);
    assert_eq!(node.core.cx.access.unapplied_count(), 0);
}

/// A leader that has applied the creation of a topic with one partition, and has an entry that it has not applied.
fn lagging_leader() -> (Node<KeyValue>, TopicId) {
    let seen = LogIndex::new(1);
    let unfence = Command::UnfenceNode { node: id(1), epoch: NodeEpoch::new(1), seen, applied: seen };
    let create =
        Command::CreateTopic { spec: TopicSpec::for_test("t", 1, 1), assignments: vec![vec![id(1)]] };
    let mut node =
        elected(start(committed(formed_at(FEATURE_LEVEL), vec![unfence, create]), Instant::ORIGIN));
    catch_up(&mut node);
    let (topic, _) = node.metadata().topic_named("t").unwrap();
    assert_eq!(ask(&mut node, Request::set_replication_factor(topic, 1, 2)), None);
    (node, topic)
}

/// Returns the reply that a request gets at once.
fn ask(node: &mut Node<KeyValue>, request: Request) -> Option<Reply> {
    let id = RequestId::new(node.core.cx.last_index().value());
    node.handle(node.core.cx.now, Input::Request { id, from: Caller::Operator, request });
    replies(settle(node)).pop().map(|(_, reply)| reply)
}

#[test]
fn change_that_is_ahead_of_the_leader_is_busy_until_the_leader_has_applied_its_log() {
    let (mut node, topic) = lagging_leader();
    let cancel = |number, epoch| {
        let partition = PartitionId { topic, number };
        let command = Command::CancelReassignment { partition, epoch: PartitionEpoch::new(epoch) };
        Request::Propose(Proposal::Metadata(Box::new(command)))
    };
    let next_topic = TopicId::new(node.core.cx.last_index().value());
    let ahead = [
        Request::set_replication_factor(topic, 9, 3),
        Request::set_replication_factor(next_topic, 1, 3),
        cancel(0, 9),
        cancel(1, 1),
    ];
    for request in ahead.clone() {
        assert_eq!(ask(&mut node, request), Some(Reply::Rejected(Rejection::Busy)));
    }
    for stale in [Request::set_replication_factor(topic, 0, 3), cancel(0, 0)] {
        assert_matches!(ask(&mut node, stale), Some(Reply::Ordered { answer, .. }) if answer.is_err());
    }
    catch_up(&mut node);
    for request in ahead {
        assert_matches!(ask(&mut node, request), Some(Reply::Ordered { answer, .. }) if answer.is_err());
    }
}
