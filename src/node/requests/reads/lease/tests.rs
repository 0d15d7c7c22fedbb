//! A leader answers reads by its lease as long as no other node can lead, and not longer.

use bytes::Bytes;

use super::*;
use crate::application::kv::KeyValue;
use crate::base::features::LEASES;
use crate::base::id::RequestId;
use crate::base::machine::Machine as _;
use crate::base::rng::Seed;
use crate::node::tests::{config, elected, formed, formed_at, hear, id, replies, settle, start};
use crate::node::{Caller, Config, Input, Limits, Message, Node, Output, Request};
use crate::raft::{BIRTH, Ballot, Body, Message as RaftMessage, Position, Refusal, Role};

const MILLISECOND: Duration = Duration::from_millis(1);
/// Length of a lease with the default timing: nine tenths of 500 ms, less two ticks.
const LENGTH: Duration = Duration::from_millis(430);

/// Returns node 1 of two, which leads a cluster of this feature level and is configured to use leases.
fn leader(level: u16) -> Node<KeyValue> {
    let config = Config { limits: Limits { lease_reads: true, ..config().limits }, ..config() };
    let node =
        Node::start(config, Seed::new(1), formed_at(level), KeyValue::default(), Instant::ORIGIN).unwrap();
    let mut node = elected(node);
    store(&mut node);
    node
}

/// Returns the same leader at the moment at which its lease begins.
fn leader_with_lease() -> Node<KeyValue> {
    let mut node = leader(LEASES);
    let now = node.core.cx.now;
    let outputs = read(&mut node, now, 1);
    assert_eq!(answered(confirm(&mut node, &outputs)), [1]);
    node
}

/// Node 2 stores everything that node 1 has.
fn store(node: &mut Node<KeyValue>) {
    let indexes = node.indexes().unwrap();
    hear(node, 2, Body::AppendAccepted { index: indexes.last, commit: indexes.commit });
    settle(node);
}

fn read(node: &mut Node<KeyValue>, at: Instant, number: u64) -> Vec<Output> {
    let request = Request::Query { query: Bytes::from_static(b"k") };
    node.handle(at, Input::Request { id: RequestId::new(number), from: Caller::Client, request });
    settle(node)
}

/// Returns the requests to confirm a read.
fn rounds(outputs: &[Output]) -> Vec<Bytes> {
    let mut rounds = Vec::new();
    for output in outputs {
        if let Output::Send { message: Message::Raft(message), .. } = output
            && let Body::Heartbeat { context, .. } = &message.body
            && !context.is_empty()
        {
            rounds.push(context.clone());
        }
    }
    rounds
}

/// Node 2 confirms the round that these outputs have begun.
fn confirm(node: &mut Node<KeyValue>, outputs: &[Output]) -> Vec<Output> {
    let context = rounds(outputs).pop().expect("a round has begun");
    let commit = node.indexes().unwrap().commit;
    hear(node, 2, Body::HeartbeatResponse { commit, context });
    settle(node)
}

fn answered(outputs: Vec<Output>) -> Vec<u64> {
    replies(outputs).into_iter().map(|(request, _)| request).collect()
}

/// Checks that each read needs a round of its own.
#[track_caller]
fn assert_no_lease(node: &mut Node<KeyValue>) {
    let now = node.core.cx.now;
    for request in [11, 12] {
        let outputs = read(node, now, request);
        assert!(!rounds(&outputs).is_empty(), "{outputs:?}");
        assert_eq!(answered(confirm(node, &outputs)), [request]);
    }
}

#[test]
fn a_read_under_a_lease_needs_no_message() {
    let mut node = leader_with_lease();
    let now = node.core.cx.now;
    let outputs = read(&mut node, now, 2);
    assert!(!outputs.iter().any(|output| matches!(output, Output::Send { .. })), "{outputs:?}");
    assert_eq!(answered(outputs), [2]);
    assert_eq!(node.status().stats.reads_by_lease, 1);
}

#[test]
fn a_lease_ends_in_time_unless_a_read_in_its_second_half_renews_it() {
    let mut node = leader_with_lease();
    let began = node.core.cx.now;
    let early = read(&mut node, began + LENGTH / 2, 2);
    assert_eq!((rounds(&early).len(), answered(early)), (0, vec![2]));
    let timed_out = read(&mut node, began + LENGTH - MILLISECOND, 3);
    assert_eq!((rounds(&timed_out).len(), answered(timed_out.clone())), (1, vec![3]));
    let too_late = read(&mut node, began + LENGTH, 4);
    assert!(answered(too_late).is_empty(), "the renewal is not confirmed yet");
    assert_eq!(answered(confirm(&mut node, &timed_out)), [4]);
}

#[test]
fn a_lease_is_shorter_than_the_election_timeout_and_a_very_short_timeout_gives_none() {
    assert_eq!(lease_duration(Duration::from_millis(500)), LENGTH);
    assert_eq!(lease_duration(Duration::from_millis(20)), Duration::ZERO);
}

#[test]
fn leadership_transfer_disables_lease_for_rest_of_term() {
    let mut node = leader_with_lease();
    let request = Request::HandOver { to: Some(id(2)) };
    node.handle(node.core.cx.now, Input::Request { id: RequestId::new(2), from: Caller::Operator, request });
    settle(&mut node);
    assert_eq!(node.standing().unwrap().role, Role::Leader, "the transfer takes time, and can fail");
    assert_no_lease(&mut node);
}

#[test]
fn after_a_change_of_the_members_the_lease_needs_a_new_round() {
    let mut node = leader_with_lease();
    let timed_out = node.core.cx.now + LENGTH - MILLISECOND;
    let renewal = read(&mut node, timed_out, 2);
    let address = "node3:9093".parse().unwrap();
    let request = Request::AddMember { node: id(3), address, votes: true };
    node.handle(timed_out, Input::Request { id: RequestId::new(3), from: Caller::Operator, request });
    settle(&mut node);
    store(&mut node);
    assert!(node.membership().unwrap().contains(id(3)));
    confirm(&mut node, &renewal);
    let outputs = read(&mut node, timed_out, 4);
    assert!(!rounds(&outputs).is_empty(), "the renewal began with the old members: {outputs:?}");
    assert_eq!(answered(confirm(&mut node, &outputs)), [4]);
    assert_eq!(answered(read(&mut node, timed_out, 5)), [5], "this round began with the new ones");
}

#[test]
fn below_its_feature_level_there_is_no_lease() {
    let mut node = leader(LEASES - 1);
    assert_no_lease(&mut node);
    assert_eq!(node.status().stats.reads_by_lease, 0);
}

/// The voter does not know what its earlier process has promised.
#[test]
fn a_restarted_voter_elects_no_leader_before_every_lease_has_ended() {
    let mut node = start(formed(), Instant::ORIGIN);
    settle(&mut node);
    let ends = Instant::ORIGIN + node.core.cx.config.timing.election_timeout.start;
    assert!(votes(&mut node, ends - MILLISECOND).is_empty());
    assert_eq!(node.status().stats.refused.get(&Refusal::VotePromised), Some(&1));
    assert_eq!(votes(&mut node, ends), [true]);
}

/// Node 2 asks for a vote. Returns the answers.
fn votes(node: &mut Node<KeyValue>, at: Instant) -> Vec<bool> {
    let ballot = Ballot { last: BIRTH, commit: Position::default(), transfer: false };
    let message = Message::Raft(RaftMessage { to: id(1), term: Term::new(2), body: Body::Vote(ballot) });
    node.handle(at, Input::Message { from: id(2), message });
    let mut votes = Vec::new();
    for output in settle(node) {
        if let Output::Send { message: Message::Raft(message), .. } = output
            && let Body::VoteResponse(verdict) = message.body
        {
            votes.push(verdict.granted);
        }
    }
    votes
}
