//! What a node makes of more questions than it can answer at once.

use core::assert_matches;

use bytes::Bytes;

use super::ANSWER_BATCH_MAX;
use crate::application::kv::{Answer, Command, KeyValue};
use crate::base::id::{BootId, LogIndex, RequestId, Term, Token, WriteId};
use crate::base::machine::Machine as _;
use crate::base::primitives::to_u64;
use crate::base::rng::Seed;
use crate::base::time::Instant;
use crate::cluster_state::session::{Applied, ClusterTime, Proposal};
use crate::node::parts::node_core::Core;
use crate::node::requests::metadata_cache::INLINE_PARTITIONS_MAX;
use crate::node::requests::replies::{COMMAND_ANSWER_BYTES_MAX, ReadRequest};
use crate::node::tests::{config, hear, id, leader, replies, settle};
use crate::node::{Caller, Durable, Input, Limits, Message, Node, Output, Rejection, Reply, Request};
use crate::partition::metadata::command::Registration;
use crate::partition::metadata::{self, Recovery, TopicSpec};
use crate::partition::retention::Retention;
use crate::raft::{Body, Position};

const VALUE_BYTES: usize = 100_000;

fn ask(node: &mut Node<KeyValue>, number: u64, request: Request) {
    let id = RequestId::new(number);
    let from = Caller::Client;
    node.handle(node.core.cx.now, Input::Request { id, from, request });
}

fn get() -> Bytes {
    Bytes::from("k")
}

/// A leader that has applied one long value, and answers so many bytes a turn.
fn with_long_value(answer_bytes_per_turn: usize) -> Node<KeyValue> {
    let mut node = leader();
    node.core.cx.config.limits = Limits { answer_bytes_per_turn, ..Limits::default() };
    let value = Bytes::from(vec![7; VALUE_BYTES]);
    let command = Command::Put { key: "k".into(), value }.encode();
    ask(&mut node, 1, Request::Propose(Proposal::Command(command)));
    settle(&mut node);
    hear(&mut node, 2, Body::AppendAccepted { index: LogIndex::new(3), commit: LogIndex::new(1) });
    assert_matches!(replies(settle(&mut node))[..], [(1, Reply::Done { .. })]);
    node
}

fn assert_answered(replies: &[(u64, Reply)], numbers: core::ops::Range<u64>) {
    assert_eq!(replies.iter().map(|(number, _)| *number).collect::<Vec<_>>(), numbers.collect::<Vec<_>>());
    for (_, reply) in replies {
        let Reply::Answer { answer, .. } = reply else { panic!("{reply:?}") };
        assert_matches!(Answer::decode(answer), Ok(Answer::Value(Some(value))) if value.len() == VALUE_BYTES);
    }
}

#[test]
fn large_replies_are_produced_in_order_within_per_turn_byte_budget() {
    let mut node = with_long_value(3 * VALUE_BYTES);
    for number in 10..20 {
        ask(&mut node, number, Request::QueryStale { query: get() });
    }
    assert_answered(&replies(settle(&mut node)), 10..13);
    assert!(settle(&mut node).is_empty(), "the turn is over");
    for first in [13, 16] {
        assert_eq!(node.deadline(), Some(node.core.cx.now), "the rest is due at once");
        node.handle_timeout(node.core.cx.now);
        assert_answered(&replies(settle(&mut node)), first..first + 3);
    }
    node.handle_timeout(node.core.cx.now);
    assert_answered(&replies(settle(&mut node)), 19..20);
    assert_ne!(node.deadline(), Some(node.core.cx.now));
}

#[test]
fn each_turn_produces_at_least_one_reply() {
    let mut node = with_long_value(0);
    for number in 10..12 {
        ask(&mut node, number, Request::QueryStale { query: get() });
    }
    assert_answered(&replies(settle(&mut node)), 10..11);
    node.handle_timeout(node.core.cx.now);
    assert_answered(&replies(settle(&mut node)), 11..12);
}

#[test]
fn reply_is_produced_only_after_earlier_outputs_are_polled() {
    let mut node = with_long_value(usize::MAX);
    for number in 10..13 {
        ask(&mut node, number, Request::QueryStale { query: get() });
    }
    for number in 10..13 {
        assert!(node.core.cx.outputs.is_empty(), "an answer is made when the driver takes it");
        assert_answered(&replies(node.poll().into_iter().collect()), number..number + 1);
    }
}

#[test]
fn small_replies_are_produced_in_batches_and_none_is_lost() {
    let mut node = with_long_value(usize::MAX);
    let last = 10 + 2 * to_u64(ANSWER_BATCH_MAX);
    for number in 10..=last {
        ask(&mut node, number, Request::QueryStale { query: "absent".into() });
    }
    let first = node.poll();
    assert_eq!(
        node.core.cx.outputs.len(),
        ANSWER_BATCH_MAX - 1,
        "the others of the first few are there already"
    );
    let all = replies(first.into_iter().chain(settle(&mut node)).collect());
    assert_eq!(all.iter().map(|(number, _)| *number).collect::<Vec<_>>(), (10..=last).collect::<Vec<_>>());
}

fn context_of(body: &Body) -> Option<Bytes> {
    let Body::Heartbeat { context, .. } = body else { return None };
    (!context.is_empty()).then(|| context.clone())
}

#[test]
fn confirmed_reads_obey_per_turn_budget() {
    let mut node = with_long_value(VALUE_BYTES);
    for number in 10..13 {
        ask(&mut node, number, Request::Query { query: get() });
    }
    let asked = settle(&mut node);
    let context = asked.iter().find_map(|output| {
        let Output::Send { message: Message::Raft(message), .. } = output else { return None };
        context_of(&message.body)
    });
    let context = context.expect("a round");
    hear(&mut node, 2, Body::HeartbeatResponse { commit: LogIndex::new(3), context });
    assert_answered(&replies(settle(&mut node)), 10..11);
    assert_eq!((node.core.parts.reads.waiting_count(), node.core.cx.replies.waiting_count()), (0, 2));
    node.handle_timeout(node.core.cx.now);
    assert_answered(&replies(settle(&mut node)), 11..12);
}

#[test]
fn queries_beyond_limits_are_rejected_as_busy() {
    let mut node = with_long_value(1);
    node.core.cx.config.limits.reads_max = 3;
    // One is answered before the next is asked for.
    for number in 10..14 {
        ask(&mut node, number, Request::QueryStale { query: get() });
    }
    assert_eq!(replies(settle(&mut node))[0], (13, Reply::Rejected(Rejection::Busy)));
    let mut node = with_long_value(1);
    node.core.cx.config.limits.reads_bytes_max = 2 * get().len();
    ask(&mut node, 10, Request::QueryStale { query: get() });
    ask(&mut node, 11, Request::Query { query: get() });
    ask(&mut node, 12, Request::QueryStale { query: get() });
    ask(&mut node, 13, Request::Query { query: Bytes::new() });
    assert_eq!(replies(settle(&mut node))[0], (12, Reply::Rejected(Rejection::Busy)), "of a few bytes each");
    assert_eq!(node.core.parts.reads.waiting_count(), 2, "one that asks nothing has room");
}

#[test]
fn command_replies_beyond_per_turn_budget_become_unknown() {
    let mut node = with_long_value(usize::MAX);
    let get = Command::Get { key: "k".into() }.encode();
    for number in 10..210 {
        ask(&mut node, number, Request::Propose(Proposal::Command(get.clone())));
    }
    settle(&mut node);
    hear(&mut node, 2, Body::AppendAccepted { index: LogIndex::new(203), commit: LogIndex::new(3) });
    let told = replies(settle(&mut node));
    let done = told.iter().filter(|(_, reply)| matches!(reply, Reply::Done { .. })).count();
    let unknown = told.iter().filter(|(_, reply)| *reply == Reply::Unknown).count();
    assert_eq!(done + unknown, 200);
    let most = COMMAND_ANSWER_BYTES_MAX.div_ceil(VALUE_BYTES);
    assert!(done <= most && done + 1 >= most, "{done} of {most}");
}

#[test]
fn status_requests_are_answered_first() {
    let mut node = with_long_value(1);
    node.core.cx.config.limits.reads_max = 3;
    for number in 10..13 {
        ask(&mut node, number, Request::QueryStale { query: get() });
    }
    ask(&mut node, 13, Request::Status);
    let told = replies(settle(&mut node));
    assert_matches!(told[..], [(13, Reply::Status(_))]);
}

#[test]
fn encoded_metadata_is_cached_until_it_changes() {
    let mut node = with_long_value(usize::MAX);
    let encoded = |node: &mut Node<KeyValue>| {
        let Core { cx, parts, .. } = node.core_mut();
        parts
            .metadata_cache
            .encode_or_enqueue(cx, &parts.metadata_watchers, RequestId::new(1))
            .expect("it is written here")
    };
    let first = encoded(&mut node);
    let again = encoded(&mut node);
    assert_eq!(first.as_ptr(), again.as_ptr());
    node.core.parts.for_each_part(|part| part.handle_snapshot_restored(&mut node.core.cx));
    let other = encoded(&mut node);
    assert_eq!(first, other);
    assert_ne!(first.as_ptr(), other.as_ptr(), "the state was replaced: it is not taken for the same");
}

/// Executes a command to the metadata, as if it had come to this in the log.
fn order(node: &mut Node<KeyValue>, command: metadata::Command) {
    let at = Position { index: node.core.cx.applied.next(), term: Term::new(1) };
    let entry = Proposal::Metadata(Box::new(command)).seal(ClusterTime::default());
    let applied = node.core.cx.cluster_state.apply(at, &entry, |_| unreachable!("it is for the metadata"));
    assert_matches!(applied, Applied::Metadata(ordered) if ordered.answer.is_ok());
    node.core.cx.applied = at.index;
}

/// Gives a node a topic of so many partitions.
fn grow(node: &mut Node<KeyValue>, partitions: usize) {
    let holder = node.core.cx.config.id;
    let registration =
        Registration::new(holder, Token::default(), BootId::default(), "node1:9093".parse().unwrap());
    order(node, metadata::Command::RegisterNode(registration));
    let record = node.core.cx.cluster_state.metadata().node(holder).unwrap();
    let epoch = record.epoch;
    let seen = record.changed;
    order(node, metadata::Command::UnfenceNode { node: holder, epoch, seen, applied: seen });
    let name = "large".to_owned();
    let recovery = Recovery::Manual;
    let retention = Retention::default();
    let spec = TopicSpec { name, replicas: 1, min_in_sync: 1, recovery, retention };
    let assignments = vec![vec![holder]; partitions];
    order(node, metadata::Command::CreateTopic { spec, assignments });
}

#[test]
fn large_metadata_is_encoded_in_a_background_job() {
    let mut node = with_long_value(usize::MAX);
    assert!(node.poll_job().is_none());
    grow(&mut node, INLINE_PARTITIONS_MAX + 1);
    let ask = |node: &mut Node<KeyValue>, number| {
        node.core.cx.replies.push(RequestId::new(number), ReadRequest::Metadata);
        replies(settle(node))
    };
    assert_eq!(ask(&mut node, 10), []);
    let Some(crate::node::Job::Background(job)) = node.poll_job() else { panic!("a client waits for it") };
    assert_eq!(ask(&mut node, 11), []);
    assert!(node.poll_job().is_none(), "one at a time");
    node.handle(node.core.cx.now, job.run());
    let told = |number, node: &Node<KeyValue>| {
        let state = node.core.cx.cluster_state.metadata_snapshot();
        (number, Reply::Metadata { applied: node.core.cx.applied, state })
    };
    assert_eq!(replies(settle(&mut node)), [told(10, &node), told(11, &node)]);
    assert_eq!(ask(&mut node, 12), [told(12, &node)], "it is still there");
    grow_again(&mut node);
    assert_eq!(ask(&mut node, 13), []);
    let Some(crate::node::Job::Background(job)) = node.poll_job() else { panic!("it has changed") };
    node.handle(node.core.cx.now, job.failed());
    assert_eq!(replies(settle(&mut node)), [told(13, &node)], "then the node does it itself");
}

/// The metadata is another one now.
fn grow_again(node: &mut Node<KeyValue>) {
    let name = "small".to_owned();
    let recovery = Recovery::Manual;
    let retention = Retention::default();
    let spec = TopicSpec { name, replicas: 1, min_in_sync: 1, recovery, retention };
    let assignments = vec![vec![node.core.cx.config.id]];
    order(node, metadata::Command::CreateTopic { spec, assignments });
    node.core.parts.for_each_part(|part| part.handle_snapshot_restored(&mut node.core.cx));
}

#[test]
fn halting_node_rejects_queued_queries() {
    let mut node = with_long_value(1);
    for number in 10..13 {
        ask(&mut node, number, Request::QueryStale { query: get() });
    }
    settle(&mut node);
    let reason = "the disk is gone".to_owned();
    node.handle(node.core.cx.now, Input::WriteFailed { id: WriteId::default(), reason });
    let halted = |number| (number, Reply::Rejected(Rejection::Halted));
    assert_eq!(replies(settle(&mut node)), [halted(11), halted(12)]);
}

#[test]
fn status_is_available_before_bootstrap() {
    let durable = Durable::default();
    let mut node =
        Node::start(config(), Seed::new(1), durable, KeyValue::default(), Instant::ORIGIN).unwrap();
    ask(&mut node, 10, Request::Status);
    ask(&mut node, 11, Request::QueryStale { query: get() });
    let told = replies(settle(&mut node));
    let status = told.iter().find(|(number, _)| *number == 10);
    assert_matches!(status, Some((_, Reply::Status(status))) if status.node == id(1), "{told:?}");
    assert!(told.contains(&(11, Reply::Rejected(Rejection::NotFormed))));
}
