//! A step that applies committed entries ends when it has done enough, however short the entries are.

use bytes::Bytes;

use super::*;
use crate::application::kv::KeyValue;
use crate::base::effort;
use crate::base::id::{BootId, LogIndex, NodeEpoch, Token};
use crate::base::time::Instant;
use crate::cluster_state::session::{ClusterTime, Proposal};
use crate::node::Durable;
use crate::node::tests::{formed, hear, id, parts_at, settle, start, told_by_2};
use crate::partition::metadata::command::Registration;
use crate::partition::metadata::{Command, FenceReason, TopicSpec};
use crate::raft::{Body, Entry, Position};

/// Number of partitions, all of which node 2 leads.
const PARTITIONS: usize = 3000;
/// Work of a step that changes each partition once, with some to spare.
const WORK_MAX: u64 = 50_000;
/// Index of the last entry of the log.
const LAST: LogIndex = LogIndex::new(24);

/// The disk of a node that was killed after node 2 had been fenced and unfenced ten times. Each of these entries changes
/// all partitions, and all entries together have a few kilobytes.
fn disk() -> Durable {
    let (node, epoch, reason) = (id(2), NodeEpoch::new(2), FenceReason::Dead);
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
    let mut durable = formed();
    let term = durable.hard_state.term;
    let entries = (2..).map(LogIndex::new).zip(commands).map(|(index, command)| {
        let command = Proposal::Metadata(Box::new(command)).seal(ClusterTime::default());
        Entry::of_command(Position { index, term }, command)
    });
    durable.entries = entries.collect();
    durable.hard_state.commit = LAST;
    durable
}

/// Starts a node on this disk. Its first step ends in the middle of the log.
fn started() -> Node<KeyValue> {
    let mut node = start(disk(), Instant::ORIGIN);
    settle(&mut node);
    assert!(node.cx.applied < LAST);
    node
}

#[test]
fn short_entries_that_change_thousands_of_partitions_are_applied_in_several_steps() {
    let mut node = start(disk(), Instant::ORIGIN);
    let mut steps = 0;
    while node.cx.applied < LAST {
        let _ = effort::take();
        settle(&mut node);
        let work = effort::take();
        assert!(work < WORK_MAX, "{work} units of work in the step that ends at {}", node.cx.applied);
        assert_eq!(node.indexes().unwrap().applied, node.cx.applied);
        if node.cx.applied < LAST {
            assert_eq!(node.deadline(), Some(node.cx.now), "the rest is due at once");
            node.handle_timeout(node.cx.now);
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
    assert_eq!(node.cx.applied, snapshot.at.index);
    node.handle_timeout(node.cx.now);
    settle(&mut node);
    assert_eq!((node.cx.applied, node.metadata().partitions()), (snapshot.at.index, 0));
    node.assert_invariants();
}
