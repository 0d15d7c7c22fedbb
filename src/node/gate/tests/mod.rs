//! The gate by hand: what waits for what, and in which order it leaves.

use core::assert_matches;

use super::*;
use crate::base::id::{LogIndex, NodeId, Term};
use crate::base::machine::Machine;
use crate::node::{Config, Durable, Input, Node, Output};
use crate::raft::{Entry, HardState, Position};

mod orders;

fn number(value: u64) -> ReadyNumber {
    ReadyNumber::for_tests(value)
}

fn persist(ready: u64, index: u64) -> Persist {
    let at = Position { index: LogIndex::new(index), term: Term::new(2) };
    let entries = vec![Entry::of_command(at, "x")];
    Persist { number: number(ready), entries, must_sync: true, ..Persist::default() }
}

/// A `Ready` that only moves the commit index.
fn lazy(ready: u64, commit: u64) -> Persist {
    let hard_state = HardState { commit: LogIndex::new(commit), ..HardState::default() };
    Persist { number: number(ready), hard_state: Some(hard_state), ..Persist::default() }
}

/// A message that can be told from others.
fn outbound(to: u64) -> OutboundMessage {
    let answer = formation::Message::Answer { standing: formation::FormationState::Fresh, names: None };
    let message = Message::Formation(answer);
    OutboundMessage { to: Peer::Node(NodeId::new(to).unwrap()), message }
}

fn open_gate() -> Gate {
    let mut gate = Gate::new(BootId::new(1));
    assert_eq!(gate.take_due_batch().unwrap().boot, Some(BootId::new(1)));
    gate.confirm_written(WriteId::new(1));
    gate
}

#[test]
fn no_message_is_sent_before_boot_number_is_durable() {
    let mut gate = Gate::new(BootId::new(1));
    assert_eq!(gate.pass_or_hold(outbound(2), None), None);
    assert_eq!(gate.pass_or_hold_for_commit(outbound(4)), None);
    let batch = gate.take_due_batch().unwrap();
    assert_eq!(gate.pass_or_hold(outbound(3), None), None);
    assert_eq!(gate.confirm_written(batch.id).outbound_messages, [outbound(2), outbound(4), outbound(3)]);
    assert_eq!(gate.pass_or_hold(outbound(2), None), Some(outbound(2)));
}

#[test]
fn a_message_waits_for_its_own_batch_and_not_for_the_one_before() {
    let mut gate = open_gate();
    assert_eq!(gate.add_ready(persist(1, 2)), None);
    let first = gate.take_due_batch().unwrap();
    assert_eq!(gate.add_ready(persist(2, 3)), None);
    assert_eq!(gate.take_due_batch(), None, "one batch is in flight at a time");
    assert_eq!(gate.pass_or_hold(outbound(2), Some(number(2))), None);
    assert_eq!(gate.confirm_written(first.id).outbound_messages, []);
    let second = gate.take_due_batch().unwrap();
    assert_eq!(gate.confirm_written(second.id).outbound_messages, [outbound(2)]);
}

#[test]
fn message_depending_on_commit_index_forces_a_write() {
    let mut gate = open_gate();
    assert_eq!(gate.pass_or_hold_for_commit(outbound(2)), Some(outbound(2)));
    assert_eq!(gate.add_ready(lazy(1, 5)), Some(number(1)));
    assert_eq!(gate.take_due_batch(), None, "nothing needs it");
    assert_eq!(gate.pass_or_hold_for_commit(outbound(2)), None);
    let batch = gate.take_due_batch().unwrap();
    assert_eq!(batch.hard_state.map(|hard_state| hard_state.commit), Some(LogIndex::new(5)));
    assert_eq!(gate.pass_or_hold_for_commit(outbound(3)), None, "it is not on the disk yet");
    assert_eq!(gate.confirm_written(batch.id).outbound_messages, [outbound(2), outbound(3)]);
}

#[test]
fn a_ready_that_writes_nothing_waits_for_those_before_it() {
    let mut gate = open_gate();
    gate.add_ready(persist(1, 2));
    let batch = gate.take_due_batch().unwrap();
    let empty = Persist { number: number(2), ..Persist::default() };
    assert_eq!(gate.add_ready(empty), None);
    assert_eq!(gate.pass_or_hold(outbound(2), Some(number(2))), None, "the ack of a repeated append");
    let released = gate.confirm_written(batch.id);
    assert_eq!((released.ready_number, released.outbound_messages), (Some(number(2)), vec![outbound(2)]));
}

#[test]
fn commit_index_alone_is_deferred_to_next_write() {
    let mut gate = open_gate();
    assert_eq!(gate.add_ready(lazy(1, 5)), Some(number(1)));
    assert_eq!(gate.take_due_batch(), None);
    gate.add_ready(persist(2, 6));
    let batch = gate.take_due_batch().unwrap();
    assert_eq!(batch.hard_state.unwrap().commit, LogIndex::new(5));
}

#[test]
fn writes_arriving_during_a_write_are_coalesced_into_one_batch() {
    let mut gate = open_gate();
    gate.add_ready(persist(1, 2));
    let first = gate.take_due_batch().unwrap();
    gate.add_ready(persist(2, 3));
    gate.add_ready(persist(3, 4));
    gate.confirm_written(first.id);
    let second = gate.take_due_batch().unwrap();
    assert_eq!(second.entries.iter().map(|entry| entry.at.index.value()).collect::<Vec<_>>(), [3, 4]);
    assert_eq!(gate.confirm_written(second.id).ready_number, Some(number(3)));
}

#[test]
fn conflicting_entries_truncate_the_open_batch() {
    let mut gate = open_gate();
    gate.add_ready(persist(1, 2));
    gate.add_ready(persist(2, 3));
    gate.add_ready(persist(3, 2));
    let batch = gate.take_due_batch().unwrap();
    assert_eq!(batch.entries.iter().map(|entry| entry.at.index.value()).collect::<Vec<_>>(), [2]);
}

#[test]
fn held_acknowledgments_are_coalesced_into_the_last() {
    let accepted = |to: u64, term: u64, index: u64| {
        let index = LogIndex::new(index);
        let commit = LogIndex::new(1);
        let to = NodeId::new(to).unwrap();
        let body = Body::AppendAccepted { index, commit };
        let message = Message::Raft(crate::raft::Message { to, term: Term::new(term), body });
        OutboundMessage { to: Peer::Node(to), message }
    };
    let mut gate = open_gate();
    gate.add_ready(persist(1, 2));
    let batch = gate.take_due_batch().unwrap();
    let sent = [accepted(2, 2, 3), outbound(2), accepted(2, 2, 4), accepted(3, 3, 2), accepted(3, 3, 5)];
    for message in sent {
        assert_eq!(gate.pass_or_hold(message, Some(number(1))), None);
    }
    let left = gate.confirm_written(batch.id).outbound_messages;
    assert_eq!(left, [outbound(2), accepted(2, 2, 4), accepted(3, 3, 5)]);
}

#[test]
fn held_messages_are_released_in_order() {
    let mut gate = open_gate();
    gate.add_ready(persist(1, 2));
    let first = gate.take_due_batch().unwrap();
    gate.add_ready(persist(2, 3));
    gate.pass_or_hold(outbound(2), Some(number(2)));
    // It could leave with the first batch, but not ahead of what was said before it.
    gate.pass_or_hold(outbound(3), Some(number(1)));
    assert_eq!(gate.confirm_written(first.id).outbound_messages, []);
    let second = gate.take_due_batch().unwrap();
    assert_eq!(gate.confirm_written(second.id).outbound_messages, [outbound(2), outbound(3)]);
}

#[test]
#[should_panic(expected = "batches become durable in order")]
fn confirming_the_wrong_batch_panics() {
    let mut gate = Gate::new(BootId::new(1));
    gate.take_due_batch();
    gate.confirm_written(WriteId::new(7));
}

#[test]
fn failed_write_halts_node_and_releases_no_message() {
    let config = Config::new(
        NodeId::new(1).unwrap(),
        "node1:9093".parse().unwrap(),
        ["node2:9093".parse().unwrap()].into(),
    );
    let now = Instant::ORIGIN;
    let map = crate::application::kv::KeyValue::default();
    let mut node = Node::start(config, crate::base::rng::Seed::new(1), Durable::default(), map, now).unwrap();
    node.handle_timeout(now);
    let Some(Output::Write(batch)) = node.poll() else { panic!("the boot number is written first") };
    node.handle(now, Input::WriteFailed { id: batch.id, reason: "no space".to_owned() });
    let left: Vec<Output> = core::iter::from_fn(|| node.poll()).collect();
    assert_matches!(&left[..], [Output::Event(crate::node::Event::Halted { .. })]);
    assert!(node.halted().unwrap().to_string().contains("no space"));
    assert_eq!(node.deadline(), None);
}

/// A leader whose disk hangs must not go on leading a cluster that it cannot serve, and a follower's
/// promises must not pile up.
#[test]
fn node_with_stalled_disk_sends_nothing_and_drops_messages() {
    use crate::raft::{Body, Message as RaftMessage, Timing};
    let now = Instant::ORIGIN;
    let durable = crate::node::tests::formed();
    let mut node = crate::node::tests::start(durable, now);
    let Some(Output::Write(batch)) = node.poll() else { panic!("the boot number is written first") };
    let heartbeat = || {
        let body = Body::Heartbeat { commit: LogIndex::new(1), context: Bytes::new() };
        let message = RaftMessage { to: NodeId::new(1).unwrap(), term: Term::new(1), body };
        Input::Message { from: NodeId::new(2).unwrap(), message: Message::Raft(message) }
    };
    let later = now + Timing::default().election_timeout.end * 5;
    for _ in 0..1000 {
        node.handle(later, heartbeat());
        assert_eq!(node.poll(), None);
    }
    assert_eq!(node.status().stats.stalled, 1000);
    assert_eq!(node.status().stats.held, 0);
    node.handle(later, Input::Written(batch.id));
    node.handle(later, heartbeat());
    assert_matches!(node.poll(), Some(Output::Event(_) | Output::Send { .. }), "and it hears again");
}
