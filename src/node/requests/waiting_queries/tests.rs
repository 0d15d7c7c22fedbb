//! Clients that wait for changes at a cluster of one node.

use std::assert_matches;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::*;
use crate::application::kv::{Changes, Operation, Query, Range, Transaction, WithMap, decode_answer};
use crate::application::state_machine::Context;
use crate::application::state_machine::stored::{MaintenanceResult, StateGap};
use crate::base::machine::Machine as _;
use crate::cluster_state::session::Proposal;
use crate::node::tests::cluster::Cluster;
use crate::node::tests::{follower, replies, settle};
use crate::node::{Caller, Input, Reply, Request};
use crate::{Replicated, Typed};

/// The index at which each key was last touched. A query waits for the key that it names, and returns a constant.
#[derive(Clone, Default, Deserialize, Serialize)]
struct Touched(SortedMap<String, LogIndex>);

impl Replicated for Touched {
    type Command = String;
    type Answer = ();
    type Query = String;
    type Reply = ();

    fn apply(&mut self, context: &Context, key: String) {
        self.0.insert(key, context.index);
    }

    fn query(&self, _key: String) {}

    fn waits(&self, key: &String) -> bool {
        !self.0.contains_key(key)
    }

    fn watched_prefix(key: &String) -> Bytes {
        key.clone().into()
    }

    fn keys_changed_after(&self, index: LogIndex) -> Option<Vec<Bytes>> {
        Some(self.0.iter().filter(|(_, at)| **at > index).map(|(key, _)| key.clone().into()).collect())
    }
}

/// A cluster of one node that holds queries, and the names of those that were sent to it.
struct Watched {
    cluster: Cluster<WithMap<Typed<Touched>>>,
    names: SortedMap<RequestId, &'static str>,
}

impl Watched {
    fn new(is_offloaded: bool) -> Watched {
        Watched::with_limits(is_offloaded, Limits::default())
    }

    fn with_limits(is_offloaded: bool, limits: Limits) -> Watched {
        let mut cluster = Cluster::form_with(limits, vec![WithMap::new(Typed::default())]);
        let node = cluster.nodes.get_mut(&1).unwrap();
        node.allow_waiting_queries();
        if is_offloaded {
            node.offload();
        }
        Watched { cluster, names: SortedMap::new() }
    }

    fn input(&mut self, input: Input) {
        self.cluster.input(1, input);
        self.cluster.settle();
    }

    fn part(&self) -> &WaitingQueries {
        &self.cluster.nodes[&1].core.parts.waiting_queries
    }

    /// Applies a command, and returns its index.
    fn apply(&mut self, command: Bytes) -> LogIndex {
        let input = self.cluster.request(Caller::Client, Request::Propose(Proposal::Command(command)));
        self.input(input);
        self.cluster.nodes[&1].core.cx.applied
    }

    fn put(&mut self, key: &'static str) -> LogIndex {
        self.apply(Transaction::new().then(Operation::put(key, "value")).encode())
    }

    fn ask(&mut self, name: &'static str, query: Bytes) {
        let input = self.cluster.request(Caller::Client, Request::Query { query });
        let Input::Request { id, .. } = &input else { unreachable!("it is a request") };
        self.names.insert(*id, name);
        self.input(input);
    }

    fn watch(&mut self, name: &'static str, range: Range, after: LogIndex) {
        self.ask(name, Query::Watch { range, after }.encode());
    }

    /// Lets some seconds pass, if any. Returns the answers since the last call.
    fn answers_after(&mut self, seconds: u64) -> Vec<(&'static str, Bytes)> {
        if seconds > 0 {
            self.cluster.pass(Duration::from_secs(seconds));
        }
        let named = |(id, reply)| {
            let Reply::Answer { answer, .. } = reply else { return None };
            Some((self.names[&id], answer))
        };
        self.cluster.replies.drain(..).filter_map(named).collect()
    }

    /// Returns the names of the watches that were answered, with the number of changes that they got.
    fn changes_after(&mut self, seconds: u64) -> Vec<(&'static str, usize)> {
        let count = |(name, answer): (_, Bytes)| {
            (name, decode_answer::<Changes>(&answer).unwrap().unwrap().changes.len())
        };
        self.answers_after(seconds).into_iter().map(count).collect()
    }
}

#[test]
fn key_change_releases_only_matching_queries() {
    for mut world in [false, true].map(Watched::new) {
        let before = world.put("other");
        let after = world.put("a/1");
        world.watch("all", Range::all(), after);
        world.watch("a", Range::prefix("a/"), after);
        world.watch("a/1", Range::key("a/1"), after);
        world.watch("behind", Range::key("a/1"), before);
        assert_eq!(world.changes_after(0), [("behind", 1)], "it has missed a change, so it does not wait");
        world.put("b");
        assert_eq!(world.changes_after(1), [("all", 1)]);
        world.put("a/2");
        world.put("a/2");
        assert_eq!(world.changes_after(0), [("a", 1)]);
        assert_eq!(world.changes_after(3), []);
        assert_eq!(world.changes_after(1), [("a/1", 0)], "it learns that nothing has happened");
        assert!(world.part().by_prefix.is_empty() && world.part().count_by_prefix_length.is_empty());
    }
}

#[test]
fn many_watchers_are_answered_in_batches_without_missing_a_change() {
    let mut world = Watched::new(false);
    let after = world.put("a");
    for _ in 0..2500 {
        world.watch("a", Range::key("a"), after);
    }
    world.put("a");
    assert_eq!(world.changes_after(0), vec![("a", 1); 1000]);
    assert_eq!(world.cluster.nodes[&1].deadline(), Some(world.cluster.now));
    world.cluster.time_out(1);
    assert_eq!(world.changes_after(0), vec![("a", 1); 1000]);
    world.put("b");
    assert_eq!(world.changes_after(0), vec![("a", 1); 500]);
    assert!(world.part().released.is_empty() && world.part().waiting.is_empty());
}

#[test]
fn change_answers_more_watchers_than_there_is_room_for_reads() {
    for is_offloaded in [false, true] {
        let mut world = Watched::with_limits(is_offloaded, Limits { reads_max: 10, ..Limits::default() });
        let after = world.put("a");
        for _ in 0..100 {
            world.watch("a", Range::key("a"), after);
        }
        world.put("a");
        assert_eq!(world.changes_after(1), vec![("a", 1); 100]);
    }
}

#[test]
fn released_query_gets_its_turn_while_other_reads_fill_the_node() {
    // A task takes 1,024 reads, so more than half of the room stays in use.
    let reads_max = 2500;
    let mut world = Watched::with_limits(false, Limits { reads_max, ..Limits::default() });
    let after = world.put("a");
    world.watch("watch", Range::key("a"), after);
    world.cluster.nodes.get_mut(&1).unwrap().defer_calls();
    world.put("a");
    for _ in 0..6 {
        for _ in 0..reads_max {
            let read = world.cluster.request(Caller::Client, Request::QueryStale { query: "b".into() });
            let Input::Request { id, .. } = &read else { unreachable!("it is a request") };
            world.names.insert(*id, "read");
            world.input(read);
        }
        let result = world.cluster.nodes.get_mut(&1).unwrap().run_pending_task(|| true).unwrap();
        world.input(result);
    }
    assert!(world.answers_after(0).iter().any(|(name, _)| *name == "watch"));
}

#[test]
fn queries_beyond_the_limit_of_bytes_are_answered_without_waiting() {
    let mut world = Watched::with_limits(true, Limits { reads_bytes_max: 3500, ..Limits::default() });
    let after = world.put("a");
    for _ in 0..5 {
        world.watch("long", Range::prefix(vec![b'a'; 500]), after);
    }
    let held = world.part().waiting.len();
    assert!((1..5).contains(&held) && world.part().query_bytes <= 3500, "{held} are held");
    assert_eq!(world.changes_after(0), vec![("long", 0); 5 - held]);
    assert_eq!(world.changes_after(5), vec![("long", 0); held]);
    assert_eq!(world.part().query_bytes, 0);
}

#[test]
fn halted_node_rejects_its_waiting_queries() {
    let mut world = Watched::new(false);
    let after = world.put("a");
    world.watch("a", Range::key("a"), after);
    world.cluster.replies.clear();
    world.input(Input::WriteFailed { id: Default::default(), reason: "the disk has failed".to_owned() });
    assert_matches!(world.cluster.replies[..], [(_, Reply::Rejected(Rejection::Halted))]);
}

#[test]
fn queries_of_a_state_machine_next_to_the_store_wake_only_for_their_keys() {
    for mut world in [false, true].map(Watched::new) {
        let after = world.put("a");
        world.watch("store", Range::key("a"), after);
        for key in ["a", "b"] {
            world.ask(key, Typed::<Touched>::query_of(&key.to_owned()));
        }
        let woken = |world: &mut Watched| {
            world.answers_after(0).into_iter().map(|(name, _)| name).collect::<Vec<_>>()
        };
        world.apply(Typed::<Touched>::command(&"b".to_owned()));
        assert_eq!(woken(&mut world), ["b"]);
        world.put("a");
        assert_eq!(woken(&mut world), ["store"]);
    }
}

fn empty_query() -> super::Query {
    super::Query { sender: Arc::new(Caller::Client.into()), bytes: Bytes::new(), seen: None }
}

#[test]
fn query_counts_once_towards_the_limit_until_it_is_repeated() {
    let mut queries = WaitingQueries::default();
    let query = empty_query();
    let limits = Limits::default();
    for _ in 0..WAITING_MAX {
        queries.hold(Instant::ORIGIN, RequestId::new(1), query.clone(), Bytes::new());
    }
    queries.release(&[1, 1], LogIndex::new(1));
    assert!(!queries.has_capacity(&query, &limits));
    assert!(queries.take_released().is_some());
    assert!(queries.has_capacity(&query, &limits));
}

#[test]
fn released_query_is_rejected_while_the_node_fetches_its_state() {
    let mut node = follower();
    let cx = &mut node.core.cx;
    let state = &mut node.core.parts;
    state.waiting_queries.hold(cx.now, RequestId::new(7), empty_query(), Bytes::new());
    let mut round = MaintenanceResult::default();
    round.report.gap = Some(StateGap::Behind);
    cx.lacks_state = true;
    state.state_transfer.record_durable_snapshot(cx);
    state.state_transfer.begin_round(cx);
    state.state_transfer.end_round(cx, Some(&round));
    state.waiting_queries.release(&[1], cx.applied);
    assert_eq!(replies(settle(&mut node)), [(7, Reply::Rejected(Rejection::Busy))]);
}
