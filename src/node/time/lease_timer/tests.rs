//! A leader of an idle cluster ends sessions in time, and writes no more than that takes.

use core::assert_matches;
use core::time::Duration;

use bytes::Bytes;

use super::*;
use crate::application::kv::KeyValue;
use crate::base::features::LEASES;
use crate::base::id::{LogIndex, RequestId};
use crate::base::machine::Machine as _;
use crate::cluster_state::session::{ENDED_AT_ONCE, Proposal};
use crate::node::tests::{elected, formed_at, hear, replies, settle, start};
use crate::node::{Caller, Input, Node, Output, Reply, Request};
use crate::raft::Body;

/// Lifetime of the sessions. They end before the time is recorded again.
const LIFETIME: Duration = Duration::from_secs(4);

/// Returns node 1 of two, which leads an idle cluster of this feature level.
fn leader(level: u16) -> Node<KeyValue> {
    let mut node = elected(start(formed_at(level), Instant::ORIGIN));
    // A new leader writes its own address into the log after a while.
    pass(&mut node, Duration::from_secs(5), store);
    node
}

/// Node 2 stores everything that node 1 has.
fn store(node: &mut Node<KeyValue>) -> Vec<Output> {
    let indexes = node.indexes().unwrap();
    hear(node, 2, Body::AppendAccepted { index: indexes.last, commit: indexes.commit });
    settle(node)
}

/// Node 2 answers heartbeats, but stores nothing.
fn answer_heartbeat(node: &mut Node<KeyValue>) -> Vec<Output> {
    let commit = node.indexes().unwrap().commit;
    hear(node, 2, Body::HeartbeatResponse { commit, context: Bytes::new() });
    settle(node)
}

/// Lets time pass. Whenever node 1 has done something, node 2 does this.
fn pass(node: &mut Node<KeyValue>, time: Duration, other: fn(&mut Node<KeyValue>) -> Vec<Output>) {
    let until = node.core.cx.now + time;
    while let Some(due) = node.deadline().filter(|due| *due <= until) {
        node.handle_timeout(due.max(node.core.cx.now));
        settle(node);
        other(node);
    }
}

fn open_session(node: &mut Node<KeyValue>) {
    open_session_for(node, LIFETIME);
}

fn open_session_for(node: &mut Node<KeyValue>, lifetime: Duration) {
    let request = Request::Propose(Proposal::Open { lifetime });
    node.handle(node.core.cx.now, Input::Request { id: RequestId::new(1), from: Caller::Client, request });
    settle(node);
    let opened = replies(store(node));
    assert_matches!(opened[..], [(1, Reply::Opened { .. })]);
}

/// Returns how many sessions are open, and how many entries the log has.
fn progress(node: &Node<KeyValue>) -> (usize, u64) {
    (node.sessions(), node.indexes().unwrap().last.value())
}

#[test]
fn time_is_recorded_only_while_a_deadline_is_pending() {
    let mut node = leader(LEASES);
    open_session_for(&mut node, CHECKPOINT_INTERVAL * 10);
    let (_, last) = progress(&node);
    pass(&mut node, CHECKPOINT_INTERVAL * 100, store);
    assert_eq!(progress(&node), (0, last + 10));
}

#[test]
fn session_expiry_appends_exactly_one_entry() {
    let mut node = leader(LEASES);
    open_session(&mut node);
    let (_, last) = progress(&node);
    pass(&mut node, LIFETIME - Duration::from_secs(1), store);
    assert_eq!(progress(&node), (1, last));
    pass(&mut node, Duration::from_secs(2), store);
    assert_eq!(progress(&node), (0, last + 1));
    pass(&mut node, LIFETIME * 5, store);
    assert_eq!(progress(&node), (0, last + 1));
}

#[test]
fn mass_session_expiry_is_split_across_entries() {
    let mut node = leader(LEASES);
    for _ in 0..2 * ENDED_AT_ONCE + 1 {
        open_session(&mut node);
    }
    let (sessions, last) = progress(&node);
    assert_eq!(sessions, 2 * ENDED_AT_ONCE + 1);
    pass(&mut node, LIFETIME + Duration::from_secs(1), store);
    assert_eq!(progress(&node), (0, last + 3));
}

#[test]
fn uncommitted_expiry_entry_is_not_repeated() {
    let mut node = leader(LEASES);
    open_session(&mut node);
    let (_, last) = progress(&node);
    let patience = node.core.cx.config.timing.election_timeout.end;
    pass(&mut node, LIFETIME - patience / 5, store);
    pass(&mut node, patience * 5, answer_heartbeat);
    assert_eq!(progress(&node), (1, last + 1));
    pass(&mut node, LIFETIME, store);
    assert_eq!(progress(&node), (0, last + 1));
}

#[test]
fn no_expiry_entry_is_appended_below_lease_feature_level() {
    let mut node = leader(LEASES - 1);
    open_session(&mut node);
    let before = progress(&node);
    pass(&mut node, LIFETIME * 5, store);
    assert_eq!(progress(&node), before);
}

#[test]
fn only_the_leader_expires_sessions() {
    let mut node = leader(LEASES);
    open_session(&mut node);
    assert!(node.core.parts.lease_timer.deadline(&node.core.cx).is_some());
    hear(&mut node, 3, Body::Heartbeat { commit: LogIndex::new(1), context: Bytes::new() });
    settle(&mut node);
    assert_eq!((node.sessions(), node.core.parts.lease_timer.deadline(&node.core.cx)), (1, None));
}
