//! Long polls: holds the queries of watches and lock waiters until a key changes.
//!
//! ```text
//!   query ─► nothing to report? ─► wait ─► a key with its prefix changes ─► released ─► query again ─► reply
//!                  │ no                └─► some seconds pass ─────────────►
//!                  └─► reply
//! ```
//!
//! The state machine says whether a query [waits](crate::StateMachine::waits_for), and which keys its commands have
//! changed. The queries are indexed by their prefixes, so a write touches only those that wait for its key. A released
//! query is *repeated*: it is authorized and run again, and does not wait a second time. The node repeats released queries only
//! as fast as it answers them.

use core::time::Duration;
use std::collections::BTreeSet;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::replies::Query;
use crate::base::id::{LogIndex, RequestId};
use crate::base::knobs::Knob;
use crate::base::payload;
use crate::base::shared_map::SharedMap;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::node::context::Context;
use crate::node::parts::Part;
use crate::node::{Limits, Rejection};

/// Maximum number of queries that wait or are released. Further ones are answered at once.
const WAITING_MAX: usize = 65_536;
/// Maximum number of released queries that are repeated in one *turn*, the node's work for one input or timeout. A single
/// change can release all queries.
const REPEATED_PER_TURN_MAX: usize = 1000;
/// Maximum time for which a query waits. Its answer then tells the client how far it has seen all changes.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// The queries that wait for a change, or for their turn after one.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct WaitingQueries {
    /// The queries that wait for a change, by a sequence number. Lower numbers have earlier deadlines.
    waiting: SharedMap<u64, WaitingQuery>,
    /// Index of `waiting`: the set of pairs of prefix and sequence number.
    by_prefix: SharedMap<(Prefix, u64), ()>,
    /// Number of waiting queries for each length of a prefix.
    count_by_prefix_length: SortedMap<usize, usize>,
    /// The queries that wait to be repeated, by a new sequence number that gives the order of their release.
    released: SharedMap<u64, (RequestId, Query)>,
    /// Size of the queries in `waiting` and `released`.
    query_bytes: usize,
    /// The last number that was assigned in `waiting` or `released`.
    last_number: u64,
    /// Number of released queries that were taken in this turn.
    repeated_in_turn: usize,
    /// The value of `last_number` when the driver last asked for the new queries. It affects no output.
    #[serde(skip)]
    last_reported_number: u64,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
struct WaitingQuery {
    id: RequestId,
    query: Query,
    prefix: Prefix,
    expires_at: Instant,
}

/// A key prefix. It is user data, so a flight recording serializes it like a query.
#[derive(Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
struct Prefix(#[serde(serialize_with = "payload::plain")] Bytes);

impl WaitingQueries {
    /// Returns whether another query may wait. Waiting queries have their own budget of `reads_bytes_max`.
    pub(in crate::node) fn has_capacity(&self, query: &Query, limits: &Limits) -> bool {
        self.waiting.len() + self.released.len() < WAITING_MAX
            && self.query_bytes + query.bytes.len() <= limits.reads_bytes_max
    }

    /// Returns the queries that have begun to wait since the last call, and still do.
    pub(in crate::node) fn take_newly_waiting_ids(&mut self) -> impl Iterator<Item = RequestId> {
        let reported_number = core::mem::replace(&mut self.last_reported_number, self.last_number);
        self.waiting.iter_from(reported_number + 1).map(|(_, waiting)| waiting.id)
    }

    /// Holds a query until a key with this prefix changes.
    pub(in crate::node) fn hold(&mut self, now: Instant, id: RequestId, query: Query, prefix: Bytes) {
        self.query_bytes += query.bytes.len();
        let number = self.allocate_number();
        *self.count_by_prefix_length.entry(prefix.len()).or_default() += 1;
        let prefix = Prefix(prefix);
        self.by_prefix.insert((prefix.clone(), number), ());
        self.waiting.insert(number, WaitingQuery { id, query, prefix, expires_at: now + WAIT_MAX });
    }

    pub(in crate::node) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Returns the numbers of the queries that wait for one of these keys, or of all queries if the keys are unknown.
    pub(in crate::node) fn numbers_affected_by(&self, keys: Option<&[Bytes]>) -> Vec<u64> {
        let Some(keys) = keys else { return self.waiting_numbers() };
        // Many keys can have the same prefix.
        let prefixes: BTreeSet<Prefix> = keys.iter().flat_map(|key| self.prefixes_of(key)).collect();
        let mut numbers = Vec::new();
        for prefix in prefixes {
            let lowest_number = 0;
            for ((entry_prefix, number), ()) in self.by_prefix.iter_from((prefix.clone(), lowest_number)) {
                if *entry_prefix != prefix {
                    break;
                }
                numbers.push(*number);
            }
        }
        numbers.sort_unstable();
        numbers
    }

    /// Ends the wait of these queries, which have missed no change up to `unchanged_until`.
    pub(in crate::node) fn release(&mut self, numbers: &[u64], unchanged_until: LogIndex) {
        for number in numbers {
            if let Some(WaitingQuery { id, query, .. }) = self.remove_waiting(*number) {
                let release_number = self.allocate_number();
                self.released.insert(release_number, (id, Query { seen: Some(unchanged_until), ..query }));
            }
        }
    }

    pub(in crate::node) fn has_released(&self) -> bool {
        !self.released.is_empty()
    }

    /// Takes the next released query, unless this turn has reached its limit.
    pub(in crate::node) fn take_released(&mut self) -> Option<(RequestId, Query)> {
        // The simulator can lower the limit.
        let repeated_max = Knob::WatchesPerStep.or(REPEATED_PER_TURN_MAX);
        if self.repeated_in_turn >= repeated_max {
            return None;
        }
        let (&first_number, _) = self.released.iter().next()?;
        let (id, query) = self.released.remove(&first_number)?;
        self.repeated_in_turn += 1;
        self.query_bytes -= query.bytes.len();
        Some((id, query))
    }

    fn waiting_numbers(&self) -> Vec<u64> {
        self.waiting.iter().map(|(number, _)| *number).collect()
    }

    /// Iterates over the prefixes of `key` that a query may wait for: one for each prefix length that is in use.
    fn prefixes_of(&self, key: &Bytes) -> impl Iterator<Item = Prefix> {
        self.count_by_prefix_length.range(..=key.len()).map(|(length, _)| Prefix(key.slice(..*length)))
    }

    fn remove_waiting(&mut self, number: u64) -> Option<WaitingQuery> {
        let removed = self.waiting.remove(&number)?;
        self.by_prefix.remove(&(removed.prefix.clone(), number));
        let Prefix(prefix_bytes) = &removed.prefix;
        let length = prefix_bytes.len();
        let count = self
            .count_by_prefix_length
            .get_mut(&length)
            .expect("the prefix of each waiting query is counted");
        *count -= 1;
        if *count == 0 {
            self.count_by_prefix_length.remove(&length);
        }
        Some(removed)
    }

    fn allocate_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }
}

impl Part for WaitingQueries {
    /// Returns the time at which the next wait expires. The node itself schedules the released queries, because other parts
    /// determine when they can run.
    fn deadline(&self, _: &Context) -> Option<Instant> {
        if self.waiting.is_empty() {
            return None;
        }
        self.waiting.iter().next().map(|(_, waiting)| waiting.expires_at)
    }

    /// Releases the queries that have waited long enough.
    fn handle_timeout(&mut self, cx: &mut Context) {
        let expired_queries = self.waiting.iter().take_while(|(_, waiting)| waiting.expires_at <= cx.now);
        let expired_numbers: Vec<u64> = expired_queries.map(|(number, _)| *number).collect();
        self.release(&expired_numbers, cx.applied);
    }

    fn begin_turn(&mut self, _: &mut Context) {
        self.repeated_in_turn = 0;
    }

    fn handle_halt(&mut self, cx: &mut Context) {
        let all_numbers = self.waiting_numbers();
        self.release(&all_numbers, cx.applied);
        self.query_bytes = 0;
        let released = core::mem::take(&mut self.released);
        for (_number, (id, _query)) in released.iter() {
            cx.reject_request(*id, Rejection::Halted);
        }
    }
}

#[cfg(test)]
mod tests;
