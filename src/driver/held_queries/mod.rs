//! Long polls: holds back the replies to watch queries until a key changes.
//!
//! ```text
//!   query ─► node ─► nothing to report? ─► wait ─► a key with its prefix changes ─► query again
//!                          │ no                └─► some seconds pass ─────────────► query again
//!                          └─► reply
//! ```
//!
//! The node replies to each query immediately, and signals if the state machine [waits](crate::StateMachine::waits_for)
//! for a change. The driver then drops that reply, and passes the query to the node again later. Waiting clients therefore
//! cost the node nothing, and a write touches only the queries that wait for its key.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;

use crate::base::id::{LogIndex, RequestId};
use crate::base::knobs::Knob;
use crate::base::time::Instant;
use crate::node::{Caller, Input, Node, Query, Reply, Signal};

/// A callback that receives the reply to one request. It runs on the node's task, so it must not block.
pub type ReplyTo = Box<dyn FnOnce(Reply) + Send>;

/// Maximum number of queries that wait. Further ones are answered at once.
const WAITING_MAX: usize = 65_536;
/// Maximum number of them that are answered at once. A single change can concern all.
const ANSWERED_AT_ONCE: usize = 1000;
/// Maximum time for which a query waits. Its answer then tells the client how far it has seen all changes.
const PATIENCE: Duration = Duration::from_secs(5);

/// Queries that wait.
#[derive(Clone, Default)]
#[doc(hidden)]
pub struct HeldQueries {
    /// Queries whose reply is only a placeholder, and has not been output yet.
    placeholders: BTreeSet<RequestId>,
    /// Queries that wait, in the order of their deadlines.
    waiting: BTreeMap<u64, WaitingQuery>,
    by_prefix: BTreeMap<Bytes, BTreeSet<u64>>,
    /// Number of prefixes of each length.
    lengths: BTreeMap<usize, usize>,
    last: u64,
    /// The node, as the caller of the repetitions.
    own: Option<Caller>,
    /// Queries that wait only for their turn, each with the index up to which it has missed no change.
    due: VecDeque<(WaitingQuery, LogIndex)>,
}

#[derive(Clone)]
struct WaitingQuery {
    id: RequestId,
    query: Query,
    prefix: Bytes,
    until: Instant,
}

impl HeldQueries {
    /// Makes a node signal its waiting queries. Call this before its next input.
    pub fn attach<S>(&self, node: &mut Node<S>) {
        node.hold_queries(!self.waiting.is_empty());
    }

    /// Returns the time at which the next query is repeated, unless a key changes before.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        if !self.due.is_empty() {
            return Some(Instant::ORIGIN);
        }
        self.waiting.first_key_value().map(|(_, waiting)| waiting.until)
    }

    /// Returns whether the node's reply to a request must be dropped, because its query waits.
    pub fn holds<S>(&mut self, id: RequestId, node: &mut Node<S>, now: Instant) -> bool {
        self.read_signals(node, now);
        self.placeholders.remove(&id)
    }

    /// Finds the queries whose keys have changed, and those that have waited long enough. Call this after each drain.
    pub fn settle<S>(&mut self, node: &mut Node<S>, now: Instant) {
        self.read_signals(node, now);
        let is_late = |(_, waiting): &(&u64, &WaitingQuery)| waiting.until <= now;
        let late = self.waiting.iter().take_while(is_late).map(|(number, _)| *number).collect();
        self.make_due(late, node.applied());
        self.attach(node);
    }

    /// Returns the inputs that repeat the next of these queries.
    pub fn take_due(&mut self) -> Vec<Input> {
        let turn = self.due.len().min(Knob::WatchesPerStep.or(ANSWERED_AT_ONCE));
        let input = |(WaitingQuery { id, query, .. }, seen)| {
            Some(Input::again(id, self.own?, seen, *query.sender, &query.bytes))
        };
        self.due.drain(..turn).filter_map(input).collect()
    }

    fn read_signals<S>(&mut self, node: &mut Node<S>, now: Instant) {
        while let Some(signal) = node.poll_signal() {
            match signal {
                Signal::Waits { id, query, prefix } => {
                    self.own = Some(Caller::Node(node.id()));
                    self.placeholders.insert(id);
                    self.hold(WaitingQuery { id, query, prefix, until: now + PATIENCE });
                }
                Signal::Changed { after, keys: Some(keys) } => {
                    self.make_due(keys.iter().flat_map(|key| self.waiting_for(key)).collect(), after);
                }
                Signal::Changed { after, keys: None } => {
                    self.make_due(self.waiting.keys().copied().collect(), after)
                }
            }
        }
    }

    fn hold(&mut self, waiting: WaitingQuery) {
        if self.waiting.len() >= WAITING_MAX {
            return self.due.push_back((waiting, LogIndex::default()));
        }
        self.last += 1;
        let same = self.by_prefix.entry(waiting.prefix.clone()).or_default();
        if same.is_empty() {
            *self.lengths.entry(waiting.prefix.len()).or_default() += 1;
        }
        same.insert(self.last);
        self.waiting.insert(self.last, waiting);
    }

    fn release(&mut self, number: u64) -> Option<WaitingQuery> {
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

    /// Iterates over the queries that wait for a prefix of this key.
    fn waiting_for(&self, key: &Bytes) -> impl Iterator<Item = u64> {
        let prefixes = self.lengths.keys().filter_map(|length| key.get(..*length));
        prefixes.filter_map(|prefix| self.by_prefix.get(prefix)).flatten().copied()
    }

    fn make_due(&mut self, numbers: BTreeSet<u64>, seen: LogIndex) {
        for number in numbers {
            let released = self.release(number);
            self.due.extend(released.map(|waiting| (waiting, seen)));
        }
    }
}

#[cfg(test)]
mod tests;
