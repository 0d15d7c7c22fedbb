//! Long polls: holds back the replies to watch queries until a key changes.
//!
//! ```text
//!   query ─► node ─► answer ─► nothing to report? ─► wait ─► a key with its prefix changes ─► answer again
//!                                    │ no                └─► some seconds pass ─────────────► answer again
//!                                    └─► reply
//! ```
//!
//! The node answers each query immediately. The driver then holds the reply back if the state machine
//! [waits](StateMachine::waits_for) for a change. Waiting clients therefore cost the node nothing, and a write touches
//! only the queries that wait for its key.
//!
//! As in the node, a panic of the state machine fails only the query that caused it.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;

use crate::id::{LogIndex, RequestId};
use crate::knobs::Knob;
use crate::node::{Rejection, Reply, Request};
use crate::state_machine::{StateMachine, catch_panic};
use crate::time::Instant;

/// A callback that receives the reply to one request. It runs on the node's task, so it must not block.
pub type ReplyTo = Box<dyn FnOnce(Reply) + Send>;

/// Maximum number of queries that wait. Further ones are answered at once.
const WAITING_MAX: usize = 65_536;
/// Maximum number of them that are answered at once. A single change can concern all.
const ANSWERED_AT_ONCE: usize = 1000;
/// Maximum time for which a query waits. Its answer then tells the client how far it has seen all changes.
const PATIENCE: Duration = Duration::from_secs(5);

/// Queries that wait, and those that the node is answering. `C` identifies the caller of a query.
#[derive(Clone)]
#[doc(hidden)]
pub struct HeldQueries<C> {
    /// Queries that will wait if nothing happens before the node answers.
    asked: BTreeMap<RequestId, Bytes>,
    /// Queries that wait, in the order of their deadlines.
    waiting: BTreeMap<u64, WaitingQuery<C>>,
    by_prefix: BTreeMap<Bytes, BTreeSet<u64>>,
    /// Number of prefixes of each length.
    lengths: BTreeMap<usize, usize>,
    last: u64,
    /// Queries that wait only for their turn, each with the index up to which it has missed no change.
    due: VecDeque<(WaitingQuery<C>, LogIndex)>,
    /// Index up to which no query that waits has missed a change.
    seen: LogIndex,
}

#[derive(Clone)]
struct WaitingQuery<C> {
    query: Bytes,
    prefix: Bytes,
    until: Instant,
    caller: C,
}

impl<C> Default for HeldQueries<C> {
    fn default() -> HeldQueries<C> {
        let (asked, waiting, by_prefix, lengths, last, due, seen) = Default::default();
        HeldQueries { asked, waiting, by_prefix, lengths, last, due, seen }
    }
}

impl<C> HeldQueries<C> {
    /// Returns the time at which the next query is answered, unless a key changes before.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        if !self.due.is_empty() {
            return Some(Instant::ORIGIN);
        }
        self.waiting.first_key_value().map(|(_, waiting)| waiting.until)
    }

    /// Notes a request, if it is a query that has nothing to report yet.
    pub fn note(&mut self, id: RequestId, request: &Request, machine: &impl StateMachine) {
        if let Request::Query { query } | Request::QueryStale { query } = request
            && catch_panic(|| machine.waits_for(query)) != Ok(None)
        {
            self.asked.insert(id, query.clone());
        }
    }

    /// Handles the node's reply to a request: returns it for its caller, or holds it back. `applied` is the last index in
    /// the state machine.
    pub fn reply(
        &mut self,
        (id, reply): (RequestId, Reply),
        caller: C,
        (applied, machine): (LogIndex, &impl StateMachine),
        now: Instant,
    ) -> Option<(C, Reply)> {
        let may_wait = matches!(reply, Reply::Answer { .. }) && self.waiting.len() < WAITING_MAX;
        let Some(query) = self.asked.remove(&id).filter(|_| may_wait) else { return Some((caller, reply)) };
        let prefix = match catch_panic(|| machine.waits_for(&query)) {
            Ok(Some(prefix)) => prefix,
            // Something has changed since the node answered.
            Ok(None) => return Some((caller, answer(applied, || machine.query(&query)))),
            Err(reason) => return Some((caller, rejected(reason))),
        };
        if self.waiting.is_empty() {
            self.seen = applied;
        }
        self.hold(WaitingQuery { query, prefix, until: now + PATIENCE, caller });
        None
    }

    fn hold(&mut self, waiting: WaitingQuery<C>) {
        self.last += 1;
        let same = self.by_prefix.entry(waiting.prefix.clone()).or_default();
        if same.is_empty() {
            *self.lengths.entry(waiting.prefix.len()).or_default() += 1;
        }
        same.insert(self.last);
        self.waiting.insert(self.last, waiting);
    }

    fn release(&mut self, number: u64) -> Option<WaitingQuery<C>> {
        let waiting = self.waiting.remove(&number)?;
        let same = self.by_prefix.get_mut(&waiting.prefix)?;
        same.remove(&number);
        if same.is_empty() {
            self.by_prefix.remove(&waiting.prefix);
            let length = waiting.prefix.len();
            let count = self.lengths.get_mut(&length)?;
            *count -= 1;
            if *count == 0 {
                self.lengths.remove(&length);
            }
        }
        Some(waiting)
    }

    /// Answers the queries that wait for a key that has changed, and those that have waited long enough.
    pub fn settle(
        &mut self,
        applied: LogIndex,
        machine: &impl StateMachine,
        now: Instant,
    ) -> Vec<(C, Reply)> {
        if self.waiting.is_empty() && self.due.is_empty() {
            return Vec::new();
        }
        let seen = self.seen;
        if applied > seen {
            let due = match catch_panic(|| machine.changed_keys(seen)).unwrap_or_default() {
                Some(keys) => keys.iter().flat_map(|key| self.waiting_for(key)).collect(),
                None => self.waiting.keys().copied().collect::<BTreeSet<u64>>(),
            };
            self.make_due(due);
            self.seen = applied;
        }
        let is_late = |(_, waiting): &(&u64, &WaitingQuery<C>)| waiting.until <= now;
        let late = self.waiting.iter().take_while(is_late).map(|(number, _)| *number).collect();
        self.make_due(late);
        let turn = self.due.len().min(Knob::WatchesPerStep.or(ANSWERED_AT_ONCE));
        let reply = |(WaitingQuery { query, caller, .. }, seen)| {
            (caller, answer(applied, || machine.query_again(&query, seen)))
        };
        self.due.drain(..turn).map(reply).collect()
    }

    /// Iterates over the callers whose queries wait.
    pub fn callers(&self) -> impl Iterator<Item = &C> {
        self.waiting.values().chain(self.due.iter().map(|(due, _)| due)).map(|waiting| &waiting.caller)
    }

    fn waiting_for(&self, key: &[u8]) -> impl Iterator<Item = u64> {
        let prefixes = self.lengths.keys().filter_map(|length| key.get(..*length));
        let waiting = prefixes.filter_map(|prefix| self.by_prefix.get(prefix));
        waiting.flatten().copied()
    }

    fn make_due(&mut self, numbers: BTreeSet<u64>) {
        for number in numbers {
            let released = self.release(number);
            self.due.extend(released.map(|waiting| (waiting, self.seen)));
        }
    }
}

fn answer(applied: LogIndex, query: impl FnOnce() -> Bytes) -> Reply {
    catch_panic(query).map_or_else(rejected, |answer| Reply::Answer { applied, answer })
}

fn rejected(reason: String) -> Reply {
    tracing::error!(?reason, "a waiting query was rejected, because the state machine panicked on it");
    Reply::Rejected(Rejection::QueryPanicked(reason))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::{Changes, KeyValue, Operation, Query, Range, Transaction, decode_answer};
    use crate::state_machine::Context;

    /// A map with clients that watch it.
    #[derive(Default)]
    struct Watched {
        map: KeyValue,
        held: HeldQueries<&'static str>,
        index: u64,
        answered: Vec<(&'static str, Reply)>,
    }

    impl Watched {
        fn put(&mut self, key: &'static str) {
            self.index += 1;
            let context = Context::new(LogIndex::new(self.index), 3);
            let put = Transaction::new().then(Operation::put(key, "value"));
            self.map.apply_in(&context, &put.encode());
        }

        fn watch(&mut self, name: &'static str, range: Range, after: u64) {
            let query = Query::Watch { range, after: LogIndex::new(after) }.encode();
            let id = RequestId::new(after);
            self.held.note(id, &Request::Query { query: query.clone() }, &self.map);
            let reply = Reply::Answer { applied: LogIndex::new(self.index), answer: self.map.query(&query) };
            let state = (LogIndex::new(self.index), &self.map);
            self.answered.extend(self.held.reply((id, reply), name, state, Instant::ORIGIN));
        }

        /// Returns the names of the clients that were answered, with the number of changes that they got.
        fn settle(&mut self, seconds: u64) -> Vec<(&'static str, usize)> {
            let now = Instant::ORIGIN + Duration::from_secs(seconds);
            self.answered.extend(self.held.settle(LogIndex::new(self.index), &self.map, now));
            let count = |(name, reply)| {
                let Reply::Answer { answer, .. } = reply else { panic!("{reply:?}") };
                let changes: Changes = decode_answer(&answer).unwrap().unwrap();
                (name, changes.changes.len())
            };
            self.answered.drain(..).map(count).collect()
        }
    }

    #[test]
    fn key_change_releases_only_matching_queries() {
        let mut world = Watched::default();
        world.put("a/1");
        world.watch("all", Range::all(), 1);
        world.watch("a", Range::prefix("a/"), 1);
        world.watch("a/1", Range::key("a/1"), 1);
        world.watch("behind", Range::key("a/1"), 0);
        assert_eq!(world.settle(0), [("behind", 1)], "it has missed a change, so it does not wait");
        world.put("b");
        assert_eq!(world.settle(1), [("all", 1)]);
        world.put("a/2");
        world.put("a/2");
        assert_eq!(world.settle(1), [("a", 2)]);
        assert_eq!(world.settle(4), []);
        assert_eq!(world.settle(5), [("a/1", 0)], "it learns that nothing has happened");
        assert!(world.held.by_prefix.is_empty() && world.held.lengths.is_empty());
    }

    #[test]
    fn many_watchers_are_answered_in_batches_without_missing_a_change() {
        let mut world = Watched::default();
        world.put("a");
        (0..2500).for_each(|_| world.watch("a", Range::key("a"), 1));
        world.put("a");
        assert_eq!(world.settle(0), vec![("a", 1); 1000]);
        assert_eq!(world.held.deadline(), Some(Instant::ORIGIN));
        world.put("b");
        assert_eq!(world.settle(0), vec![("a", 1); 1000]);
        assert_eq!(world.settle(0), vec![("a", 1); 500]);
        assert_eq!(world.held.deadline(), None);
    }
}
