//! (Ours) Mutual exclusion (Dijkstra 1965), extended to shared locks, semaphores and barriers.
//!
//! Locks, elections, semaphores and barriers (the *recipes*) are queues of keys. The key of a participant is its *entry*. A
//! participant that the queue's [`GrantRule`] lets proceed becomes a *holder*.
//!
//! In log order, a participant may proceed only when the earlier entries that block it are deleted, which also makes fencing
//! tokens increase. In real time, the earlier holders must have stopped relying on their entries by then. A clock that jumps or
//! drifts during a lease can break the second condition.

use core::time::Duration;
use std::collections::BTreeSet;

use bytes::Bytes;
use rivven_cluster::client::{RECIPE_PREFIX, Rule as GrantRule};
use rivven_cluster::history::Change;
use rivven_cluster::id::LogIndex;
use rivven_cluster::kv::{self, Operation, Range, Transaction};
use rivven_cluster::sorted_map::SortedMap;

use super::{Rule, Verdict, violated};

/// The period in which a participant was a holder, and relied on its entry.
#[derive(Clone, Debug)]
pub struct Tenure {
    /// Key prefix of the queue.
    pub queue_prefix: Bytes,
    /// The condition under which it could proceed: as an exclusive lock, a shared lock, a semaphore, and so on.
    pub grant_rule: GrantRule,
    /// Fencing token: the index at which its key was created.
    pub token: LogIndex,
    /// Last index of the log when it proceeded. The state that let it proceed has this index or a lower one.
    pub granted_by_index: LogIndex,
    /// Time when it learned that it may proceed, in nanoseconds.
    pub began_ns: u64,
    /// Time when it no longer relied on its entry, in nanoseconds.
    pub ended_ns: u64,
}

/// Remembers the participants that have proceeded, and those that have left their queues.
#[derive(Default)]
pub struct MutualExclusion {
    tenures: Vec<Tenure>,
    departures: Vec<Departure>,
}

/// A transaction by which a participant leaves its queue. It deletes the participant's entry, if that exists.
struct Departure {
    keys: Range,
    /// Index of the transaction that deletes the keys.
    index: LogIndex,
}

/// An entry of a queue.
struct QueueEntry<'a> {
    key: &'a Bytes,
    /// Index at which it was deleted; `None` if it still exists.
    deletion_index: Option<LogIndex>,
}

/// End of the key of a participant that wants a shared lock.
const SHARED_KEY_SUFFIX: &[u8] = b"shared";

/// Returns the entries of all queues, by their fencing tokens.
fn queue_entries(changes: &[Change<kv::Entry>]) -> SortedMap<LogIndex, QueueEntry<'_>> {
    let mut entries = SortedMap::new();
    for change in changes.iter().filter(|change| change.key.starts_with(RECIPE_PREFIX.as_bytes())) {
        let Some(stored_value) = change.after.as_ref().or(change.before.as_ref()) else { continue };
        // Only a key that is bound to a session is an entry.
        if stored_value.session.is_some() {
            let is_deletion = change.after.is_none();
            let entry = QueueEntry { key: &change.key, deletion_index: is_deletion.then_some(change.at) };
            let token = stored_value.created;
            entries.insert(token, entry);
        }
    }
    entries
}

/// Checks whether a participant may proceed beside `other_count` others, of which `exclusive_count` are exclusive holders.
fn admits(grant_rule: GrantRule, other_count: usize, exclusive_count: usize) -> bool {
    match grant_rule {
        GrantRule::First => other_count == 0,
        GrantRule::Shared => exclusive_count == 0,
        GrantRule::Permits(permits) => other_count < permits,
        // `check_log_order` checks barriers (`Participants`). The wildcard is for the `#[non_exhaustive]` enum.
        GrantRule::Participants(_) | GrantRule::Always | _ => true,
    }
}

/// Checks a holder against the entries that its queue had in the log when it proceeded.
fn check_log_order(tenure: &Tenure, entries: &SortedMap<LogIndex, QueueEntry<'_>>) -> Verdict {
    let entries_of_queue = || entries.iter().filter(|(_, entry)| entry.key.starts_with(&tenure.queue_prefix));
    let entries_at = |index: LogIndex| {
        entries_of_queue().filter(move |(token, entry)| {
            **token <= index && entry.deletion_index.is_none_or(|deletion_index| index < deletion_index)
        })
    };
    let own_entry = entries.get(&tenure.token);
    // The state that let the holder proceed still had its entry, so that state precedes the entry's deletion.
    let grant_index_max = match own_entry.and_then(|entry| entry.deletion_index) {
        Some(deletion_index) => LogIndex::new(deletion_index.value() - 1).min(tenure.granted_by_index),
        None => tenure.granted_by_index,
    };
    let entries_ahead = || entries_at(grant_index_max).filter(|(token, _)| **token < tenure.token);
    let exclusive_count =
        entries_ahead().filter(|(_, entry)| !entry.key.ends_with(SHARED_KEY_SUFFIX)).count();
    let was_never_queued = own_entry.is_none();
    if was_never_queued || !admits(tenure.grant_rule, entries_ahead().count(), exclusive_count) {
        let tokens_ahead: Vec<&LogIndex> = entries_ahead().map(|(token, _)| token).collect();
        return violated(
            Rule::MutualExclusion,
            format!("by the log, {tenure:?} began behind the entries {tokens_ahead:?}"),
        );
    }
    if let GrantRule::Participants(required_count) = tenure.grant_rule {
        // A barrier can only become full when a participant arrives, and a token is the index of that arrival.
        let mut arrival_indexes = entries_of_queue()
            .map(|(token, _)| *token)
            .filter(|token| (tenure.token..=tenure.granted_by_index).contains(token));
        let was_full = arrival_indexes.any(|index| entries_at(index).count() >= required_count);
        if !was_full {
            return violated(
                Rule::MutualExclusion,
                format!("{tenure:?} passed a barrier that was never full"),
            );
        }
    }
    Ok(())
}

impl MutualExclusion {
    /// Records a participant that has proceeded.
    pub fn record_tenure(&mut self, tenure: Tenure) {
        self.tenures.push(tenure);
    }

    /// Records a transaction if it is a `Departure`: its `then` branch scans a range, and deletes it.
    pub fn on_transaction(&mut self, index: LogIndex, transaction: &Transaction) {
        if let [Operation::Scan(_), Operation::Delete(range)] = &transaction.then[..] {
            self.departures.push(Departure { keys: range.clone(), index });
        }
    }

    /// Returns the number of holders whose entries were deleted at the end of a session.
    pub fn count_handovers_by_session_end(
        &self,
        changes: &[Change<kv::Entry>],
        session_end_indexes: &BTreeSet<LogIndex>,
    ) -> usize {
        let entries = queue_entries(changes);
        let holder_entries = self.tenures.iter().filter_map(|tenure| entries.get(&tenure.token));
        let deletion_indexes = holder_entries.filter_map(|entry| entry.deletion_index);
        deletion_indexes.filter(|index| session_end_indexes.contains(index)).count()
    }

    /// Checks all holders against the changes of the log, which was read up to `last_read_index`.
    ///
    /// `try_excuse(time)` returns whether a clock fault may have ended a lease early at that time, and counts the exemption.
    pub fn check(
        &self,
        changes: &[Change<kv::Entry>],
        last_read_index: LogIndex,
        try_excuse: &mut dyn FnMut(Duration) -> bool,
    ) -> Verdict {
        let entries = queue_entries(changes);
        if let Some((token, QueueEntry { key, .. })) =
            entries.iter().find(|(token, entry)| self.had_left_before(entry.key, **token))
        {
            let description =
                format!("the place {key:?} is in its queue at index {token}, after its client had left");
            return violated(Rule::MutualExclusion, description);
        }
        for tenure in self.tenures.iter().filter(|tenure| tenure.granted_by_index <= last_read_index) {
            check_log_order(tenure, &entries)?;
            if let Err(overlap_violation) = self.check_real_time(tenure)
                && !try_excuse(Duration::from_nanos(tenure.began_ns))
            {
                return Err(overlap_violation);
            }
        }
        Ok(())
    }

    /// Checks whether the participant with this key had left its queue before its entry was created.
    fn had_left_before(&self, key: &Bytes, token: LogIndex) -> bool {
        self.departures.iter().any(|departure| departure.index < token && departure.keys.contains(key))
    }

    /// Checks a holder against the holders that still relied on their entries when it proceeded.
    fn check_real_time(&self, tenure: &Tenure) -> Verdict {
        let overlaps = |other: &&Tenure| {
            other.queue_prefix == tenure.queue_prefix
                && other.token != tenure.token
                && (other.began_ns..other.ended_ns).contains(&tenure.began_ns)
        };
        let overlapping: Vec<&Tenure> = self.tenures.iter().filter(overlaps).collect();
        let exclusive_count =
            overlapping.iter().filter(|other| other.grant_rule != GrantRule::Shared).count();
        let never_relied_on_entry = tenure.began_ns == tenure.ended_ns;
        if never_relied_on_entry || admits(tenure.grant_rule, overlapping.len(), exclusive_count) {
            return Ok(());
        }
        violated(
            Rule::MutualExclusion,
            format!("{tenure:?} began while others still relied on their places: {overlapping:?}"),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn index(index: u64) -> LogIndex {
        LogIndex::new(index)
    }

    /// The key with this token and mode is created, or deleted at an index.
    fn change(token: u64, mode: &str, deleted: Option<u64>) -> Change<kv::Entry> {
        let entry = kv::Entry {
            value: Bytes::new(),
            created: index(token),
            modified: index(token),
            session: Some(index(1)),
        };
        let (before, after) = if deleted.is_some() { (Some(entry), None) } else { (None, Some(entry)) };
        Change {
            at: index(deleted.unwrap_or(token)),
            key: format!("rivven/q/{token}-{mode}").into(),
            before,
            after,
        }
    }

    /// Checks a participant with token 6, behind one that held its place from nanosecond 10 to 20 and lost it at index 8.
    fn passes(
        first: GrantRule,
        (grant_rule, since, from): (GrantRule, u64, u64),
        are_clocks_even: bool,
    ) -> bool {
        let mut checker = MutualExclusion::default();
        for (grant_rule, token, since, from) in [(grant_rule, 6, since, from), (first, 4, 5, 10)] {
            checker.record_tenure(Tenure {
                queue_prefix: "rivven/q/".into(),
                grant_rule,
                token: index(token),
                granted_by_index: index(since),
                began_ns: from,
                ended_ns: from + 10,
            });
        }
        let mode = if first == GrantRule::Shared { "shared" } else { "alone" };
        let changes = [change(4, mode, None), change(6, "shared", None), change(4, mode, Some(8))];
        assert_eq!(checker.count_handovers_by_session_end(&changes, &[index(8)].into()), 1);
        checker.check(&changes, index(9), &mut |_| !are_clocks_even).is_ok()
    }

    #[test]
    fn overlapping_holders_of_a_lock_are_a_violation() {
        assert!(passes(GrantRule::First, (GrantRule::First, 8, 20), true));
        assert!(
            !passes(GrantRule::First, (GrantRule::First, 7, 20), true),
            "the first one still had the lock"
        );
        assert!(
            !passes(GrantRule::First, (GrantRule::First, 8, 19), true),
            "the first one did not know that it had lost the lock"
        );
        assert!(
            passes(GrantRule::First, (GrantRule::First, 8, 19), false),
            "no lease can prevent that if clocks differ"
        );
    }

    #[test]
    fn each_rule_admits_only_what_its_recipe_promises() {
        assert!(passes(GrantRule::Shared, (GrantRule::Shared, 7, 15), true));
        assert!(!passes(GrantRule::First, (GrantRule::Shared, 7, 20), true));
        assert!(passes(GrantRule::Always, (GrantRule::Permits(2), 7, 15), true));
        assert!(!passes(GrantRule::Always, (GrantRule::Permits(1), 7, 20), true));
        assert!(passes(GrantRule::Always, (GrantRule::Participants(2), 9, 30), true));
        assert!(!passes(GrantRule::Always, (GrantRule::Participants(3), 9, 30), true));
    }

    #[test]
    fn queue_entry_that_appears_after_its_client_left_is_a_violation() {
        let passes_if_left_at = |at| {
            let mut checker = MutualExclusion::default();
            let created = change(6, "alone", None);
            let removal = Transaction::new()
                .then(Operation::get(created.key.clone()))
                .then(Operation::delete(created.key.clone()));
            checker.on_transaction(index(at), &removal);
            checker.check(&[created], index(9), &mut |_| false).is_ok()
        };
        assert_eq!([passes_if_left_at(7), passes_if_left_at(5)], [true, false]);
    }
}
