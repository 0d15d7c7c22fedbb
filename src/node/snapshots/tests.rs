//! What a snapshot leaves in memory.

use core::assert_matches;
use core::time::Duration;

use bytes::Bytes;

use super::super::tests::{
    config, elected, formed, hear, id, leader, messages, propose, replies, settle, settle_saving,
};
use super::jobs::Jobs;
use super::{ENTRY_OVERHEAD_BYTES, RETRY_BACKOFF, Snapshots, staggered_threshold};
use crate::application::kv::{self, KeyValue, Operation, Transaction};
use crate::application::state_machine::{Decoder, Rules, RulesInForce};
use crate::base::id::{LogIndex, NodeId, RequestId, Term};
use crate::base::machine::Machine as _;
use crate::base::primitives::to_u64;
use crate::base::rng::Seed;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::cluster_state::ledger::ClusterState;
use crate::cluster_state::session::{ClusterTime, ControlEntry, Proposal};
use crate::node::compat::rejection;
use crate::node::parts::Part as _;
use crate::node::tests::catch_up;
use crate::node::tests::cluster::Cluster;
use crate::node::{
    Caller, Config, Halt, Input, Limits, Message, Node, Output, Rejection, Reply, Request, SnapshotMessage,
};
use crate::partition::log::{Logs, Room};
use crate::raft::{self, BIRTH, Body, Change, Step};

#[test]
fn entries_retained_after_compaction_are_bounded_in_bytes() {
    const KIB: u64 = 1024;
    let limits = Limits { snapshot_bytes: 1024 * KIB, retained_bytes: 512 * KIB, ..config().limits };
    let config = Config { limits, ..config() };
    let started = Node::start(config, Seed::new(1), formed(), KeyValue::default(), Instant::ORIGIN);
    let mut node = elected(started.unwrap());
    let mut most = 0;
    for request in 1..=300 {
        propose(&mut node, request, 16 * 1024);
        settle(&mut node);
        let last = node.indexes().unwrap().last;
        hear(&mut node, 2, Body::AppendAccepted { index: last, commit: LogIndex::new(1) });
        settle(&mut node);
        while node.deadline().is_some_and(|due| due <= node.core.cx.now) {
            node.handle_timeout(node.core.cx.now);
            settle(&mut node);
        }
        most = most.max(node.log_bytes());
    }
    assert!(node.status().stats.snapshots_built > 1);
    let bound = limits.snapshot_bytes + limits.retained_bytes + 64 * KIB;
    assert!(most <= bound, "{} KiB, of at most {} KiB", most / KIB, bound / KIB);
}

#[test]
fn three_nodes_build_their_first_snapshots_at_different_times() {
    let limits = [1, 2, 3].map(|id| staggered_threshold(1000, NodeId::new(id).unwrap()));
    assert_eq!(limits, [500, 750, 250]);
}

/// Node 1, which leads node 2 and the learner 3, and retains no entries for followers that are away.
fn leader_with_learner() -> Node<KeyValue> {
    let mut durable = formed();
    let snapshot = durable.snapshot.as_mut().unwrap();
    let add = Change::one(Step::AddLearner(id(3)));
    snapshot.membership = snapshot.membership.after(&add, BIRTH.term).unwrap();
    let limits = Limits { snapshot_entries: 3, retained_entries: 0, ..config().limits };
    let config = Config { limits, ..config() };
    elected(Node::start(config, Seed::new(1), durable, KeyValue::default(), Instant::ORIGIN).unwrap())
}

/// Appends enough commands for several snapshots. Node 2 confirms each.
fn write(node: &mut Node<KeyValue>) {
    let before = node.status().stats.snapshots_built;
    for _ in 0..20 {
        propose(node, 1, 10);
        settle(node);
        catch_up(node);
    }
    assert!(node.status().stats.snapshots_built > before + 2);
}

fn told_by_learner(node: &mut Node<KeyValue>, message: Message) -> Vec<Output> {
    node.handle(node.core.cx.now, Input::Message { from: id(3), message });
    settle(node)
}

fn answer(body: Body) -> Message {
    Message::Raft(raft::Message { to: id(1), term: Term::new(2), body })
}

/// Returns the entries that the leader sends to the learner.
fn sent_to_learner(outputs: &[Output]) -> Vec<LogIndex> {
    let mut indexes = Vec::new();
    for output in outputs {
        if let Output::Send { message: Message::Raft(message), .. } = output
            && let (3, Body::Append { entries, .. }) = (message.to.value(), &message.body)
        {
            indexes.extend(entries.iter().map(|entry| entry.at.index));
        }
    }
    indexes
}

#[test]
fn entries_after_a_snapshot_stay_until_the_follower_that_receives_it_has_them() {
    let mut node = leader_with_learner();
    while node.core.cx.now < Instant::ORIGIN + Duration::from_secs(10) {
        node.handle_timeout(node.deadline().unwrap());
        settle(&mut node);
        catch_up(&mut node);
    }
    write(&mut node);
    assert!(node.first_entry() > Some(LogIndex::new(20)), "a silent follower retains nothing");

    let alive = || answer(Body::HeartbeatResponse { commit: BIRTH.index, context: Bytes::new() });
    let outputs = told_by_learner(&mut node, alive());
    let Some(Message::Transfer(SnapshotMessage::Part { parcel: meta, .. })) =
        messages(&outputs).first().copied()
    else {
        panic!("{outputs:?}")
    };
    let term = meta.term;
    let at = meta.at;
    let until = meta.length;
    write(&mut node);
    let received = SnapshotMessage::Received { term, at, until, is_done: true };
    told_by_learner(&mut node, Message::Transfer(received));
    write(&mut node);
    told_by_learner(&mut node, alive());
    let has = |index| answer(Body::AppendAccepted { index, commit: at.index });
    let sent = sent_to_learner(&told_by_learner(&mut node, has(at.index)));
    assert_eq!(sent.first(), Some(&at.index.next()), "it needs no other snapshot");
    assert_eq!(node.status().stats.snapshots_sent, 1);

    let last = node.indexes().unwrap().last;
    told_by_learner(&mut node, has(last));
    write(&mut node);
    assert!(node.first_entry() > Some(last), "it has them");
}

/// Node 1 of one, whose disk was full when it started.
fn on_full_disk() -> Node<KeyValue> {
    let room = Room { lacks_snapshot: true, ..Room::default() };
    let mut durable = formed();
    durable.logs = Logs::default().with_room(room);
    elected(Node::start(config(), Seed::new(1), durable, KeyValue::default(), Instant::ORIGIN).unwrap())
}

fn execute(node: &mut Node<KeyValue>, command: Bytes) -> Option<Reply> {
    let request = Request::Propose(Proposal::Command(command));
    node.handle(node.core.cx.now, Input::Request { id: RequestId::new(1), from: Caller::Client, request });
    let mut outputs = settle_without_room(node);
    let last = node.indexes().unwrap().last;
    hear(node, 2, Body::AppendAccepted { index: last, commit: LogIndex::new(1) });
    outputs.extend(settle_without_room(node));
    replies(outputs).pop().map(|(_, reply)| reply)
}

/// Drains, while the disk takes entries, but no snapshots.
fn settle_without_room(node: &mut Node<KeyValue>) -> Vec<Output> {
    settle_saving(node, &Input::SnapshotFailed { reason: "the disk is full".to_owned() })
}

#[test]
fn node_with_full_disk_accepts_only_commands_that_shrink_state() {
    let mut node = on_full_disk();
    let put = kv::Command::Put { key: "k".into(), value: "v".into() }.encode();
    let delete = Transaction::new().then(Operation::delete("k")).encode();
    // At this feature level, the rejection has the form that every release can decode.
    assert_eq!(
        execute(&mut node, put.clone()),
        Some(Reply::Rejected(rejection::encode(Rejection::DiskFull, 1)))
    );
    assert_matches!(execute(&mut node, delete.clone()), Some(Reply::Done { .. }));
    assert_eq!(node.halted(), None, "it does without a snapshot that fails");
    assert!(node.core.parts.snapshots.deadline(&node.core.cx).is_some(), "it tries again");
    // As if it was time for that, and the state had been longer before.
    node.core.parts.snapshots.retry_at = None;
    node.core.parts.snapshots.failed_state_bytes = 0;
    node.core_mut().begin_snapshot_if_due();
    settle(&mut node);
    assert_matches!(execute(&mut node, put), Some(Reply::Done { .. }), "there was room for a snapshot");
    node.core.parts.snapshots.is_wanted = true;
    execute(&mut node, delete);
    assert_matches!(node.halted(), Some(Halt::SnapshotFailed { .. }), "the disk is full again");
}

#[test]
fn snapshot_that_had_no_room_is_saved_again_only_after_the_longest_pause() {
    let mut node = leader();
    let snapshot = formed().snapshot.unwrap();
    let failed_state_bytes = snapshot.state.len();
    let mut snapshots = Snapshots {
        is_store_full: true,
        failed_state_bytes,
        backoff: RETRY_BACKOFF.max / 2,
        ..Snapshots::default()
    };
    for saving in [None, Some(&snapshot)] {
        snapshots.save_built(&mut node.core.cx, snapshot.clone());
        assert_eq!(snapshots.pending_snapshot(), saving);
    }
}

#[test]
fn older_snapshot_does_not_replace_the_latest_one() {
    let mut node = leader_with_learner();
    write(&mut node);
    let latest = node.core.cx.snapshot.clone();
    node.core.parts.snapshots.compact_with(&mut node.core.cx, formed().snapshot.unwrap(), &SortedMap::new());
    assert_eq!(node.core.cx.snapshot, latest);
    assert_eq!(node.poll(), None);
}

#[test]
fn node_has_no_image_until_the_driver_takes_the_snapshot_job() {
    let mut node = leader();
    catch_up(&mut node);
    node.core_mut().force_snapshot_if_stale();
    while node.poll().is_some() {}
    assert!(node.image().is_none());
    assert!(node.take_snapshot_job().is_some());
    assert!(node.image().is_some());
}

#[test]
fn snapshot_of_an_unsupported_version_is_joined_but_not_decoded() {
    let mut cluster_state = ClusterState::default();
    let activate = ControlEntry::InForce(RulesInForce::new("store", 2)).encode_at(ClusterTime::default());
    cluster_state.apply(BIRTH, &activate, |_| unreachable!("it has no command"));
    let state = cluster_state.snapshot(b"state");
    let checksum = xxhash_rust::xxh3::xxh3_64(&state);
    for (versions, is_decoded) in [(1..=1, false), (1..=2, true)] {
        let mut jobs = Jobs::default();
        let decoder = Decoder::new(|_, _| Ok(()));
        jobs.queue_assembly(vec![state.clone()], checksum, Some(decoder), Rules::new("store", versions));
        assert_eq!(jobs.waiting_snapshot_job.take().unwrap().write(), state);
        assert_eq!(jobs.take_decoded_snapshot().is_some(), is_decoded);
    }
}

#[test]
fn commands_that_are_said_not_to_grow_leave_room_in_a_full_log() {
    const ROOM: u64 = 100_000;
    let mut cluster = Cluster::form(vec![KeyValue::default()]);
    cluster.stop(1);
    let durable = &mut cluster.disk(1).durable;
    durable.logs = durable.logs.clone().with_room(Room { missing: Some(1), ..Room::default() });
    durable.logs.space_for_entries = Some(ROOM);
    cluster.start(1, KeyValue::default()).unwrap();
    cluster.pass(Duration::from_secs(2));
    assert!(cluster.nodes[&1].core.cx.stats.snapshots_built > 0, "a snapshot alone frees no segment");
    let mut used = 0;
    for length in [900, 100, 10] {
        let command = Transaction::new().then(Operation::delete(vec![b'k'; length]));
        let accepted = cluster.propose(&command.encode(), 1000);
        used += accepted * (to_u64(length) + ENTRY_OVERHEAD_BYTES);
        assert!(accepted > 0 && used < ROOM, "{accepted} keys of {length} bytes");
    }
    let node = cluster.nodes.get_mut(&1).unwrap();
    node.handle(node.core.cx.now, node.room_is_back());
    assert!(!node.accepts_only_deletions());
}
