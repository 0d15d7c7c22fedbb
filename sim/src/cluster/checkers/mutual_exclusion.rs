//! Dijkstra 1965, mutual exclusion: a queue admits only the participants that its rule allows. (Ours: all recipes.)
//!
//! In log order, a participant may proceed only when the earlier entries that block it are deleted, which also makes fencing
//! tokens increase. In real time, their holders must have stopped relying on them by then. A clock that jumps or drifts
//! during a lease can break that.

use core::time::Duration;
use std::collections::BTreeSet;

use bytes::Bytes;
use rivven_cluster::client::{RECIPE_PREFIX, Rule as Turn};
use rivven_cluster::history::Change;
use rivven_cluster::id::LogIndex;
use rivven_cluster::kv::{Entry, Operation, Range, Transaction};
use rivven_cluster::sorted_map::SortedMap;

use super::{Rule, Verdict, broken};

/// Time in which a participant relied on its place in a queue.
#[derive(Clone, Debug)]
pub struct Tenure {
    /// Key prefix of the queue.
    pub queue: Bytes,
    /// The rule by which it proceeded.
    pub turn: Turn,
    /// Fencing token: the index at which its key was created.
    pub token: LogIndex,
    /// Index of the state that let it proceed, or a higher one that the log had reached by then.
    pub since: LogIndex,
    /// Time when it learned that it may proceed, in nanoseconds.
    pub from: u64,
    /// Time when it no longer relied on its place.
    pub until: u64,
}

/// Remembers who has proceeded.
#[derive(Default)]
pub struct MutualExclusion {
    tenures: Vec<Tenure>,
    /// Keys that their participants have removed, or tried to, each with the index of the attempt.
    left: Vec<(Range, LogIndex)>,
}

/// An entry of a queue.
struct QueueEntry<'a> {
    key: &'a Bytes,
    /// Index at which it was deleted.
    gone: Option<LogIndex>,
}

/// Returns the entries of all queues, by their tokens.
fn places(changes: &[Change<Entry>]) -> SortedMap<LogIndex, QueueEntry<'_>> {
    let mut places = SortedMap::new();
    for Change { at, key, before, after } in
        changes.iter().filter(|change| change.key.starts_with(RECIPE_PREFIX.as_bytes()))
    {
        if let Some(entry) = after.as_ref().or(before.as_ref())
            && entry.session.is_some()
        {
            places.insert(entry.created, QueueEntry { key, gone: after.is_none().then_some(*at) });
        }
    }
    places
}

/// Checks whether a rule lets a participant proceed next to others, of which `exclusive` do not share.
fn admits(turn: Turn, others: usize, exclusive: usize) -> bool {
    match turn {
        Turn::First => others == 0,
        Turn::Shared => exclusive == 0,
        Turn::Permits(permits) => others < permits,
        Turn::Participants(_) | Turn::Always | _ => true,
    }
}

impl MutualExclusion {
    /// Records a participant that has proceeded.
    pub fn held(&mut self, tenure: Tenure) {
        self.tenures.push(tenure);
    }

    /// Reads a transaction of a session. It may be the one with which a participant leaves its queue.
    pub fn executed(&mut self, at: LogIndex, transaction: &Transaction) {
        if let [Operation::Scan(_), Operation::Delete(range)] = &transaction.then[..] {
            self.left.push((range.clone(), at));
        }
    }

    /// Returns how often the place of a holder ended at one of these indexes.
    pub fn passed_on(&self, changes: &[Change<Entry>], ends: &BTreeSet<LogIndex>) -> usize {
        let places = places(changes);
        let gone = self.tenures.iter().filter_map(|tenure| places.get(&tenure.token)?.gone);
        gone.filter(|at| ends.contains(at)).count()
    }

    /// Checks all holders against the changes of the log, which was read up to `read`.
    ///
    /// `is_excused` tells whether a wrong clock may have ended a lease early at this time.
    pub fn judge(
        &self,
        changes: &[Change<Entry>],
        read: LogIndex,
        is_excused: &mut dyn FnMut(Duration) -> bool,
    ) -> Verdict {
        let places = places(changes);
        if let Some((token, QueueEntry { key, .. })) =
            places.iter().find(|(token, place)| self.has_left(place.key, **token))
        {
            let what =
                format!("the place {key:?} is in its queue at index {token}, after its client had left");
            return broken(Rule::MutualExclusion, what);
        }
        for tenure in self.tenures.iter().filter(|tenure| tenure.since <= read) {
            let queue = || places.iter().filter(|(_, place)| place.key.starts_with(&tenure.queue));
            let at = |index: LogIndex| {
                queue().filter(move |(token, place)| {
                    **token <= index && place.gone.is_none_or(|gone| index < gone)
                })
            };
            // It may have proceeded only while its own entry was there.
            let gone = places.get(&tenure.token).and_then(|place| place.gone);
            let latest = gone.map_or(tenure.since, |gone| LogIndex::new(gone.value() - 1).min(tenure.since));
            let earlier = || at(latest).filter(|(token, _)| **token < tenure.token);
            let exclusive = earlier().filter(|(_, place)| !place.key.ends_with(b"shared")).count();
            if !places.contains_key(&tenure.token) || !admits(tenure.turn, earlier().count(), exclusive) {
                let earlier: Vec<&LogIndex> = earlier().map(|(token, _)| token).collect();
                return broken(
                    Rule::MutualExclusion,
                    format!("by the log, {tenure:?} began behind the entries {earlier:?}"),
                );
            }
            let mut arrivals = queue()
                .map(|(token, _)| *token)
                .filter(|token| (tenure.token..=tenure.since).contains(token));
            if matches!(tenure.turn, Turn::Participants(count) if !arrivals.any(|index| at(index).count() >= count))
            {
                return broken(
                    Rule::MutualExclusion,
                    format!("{tenure:?} passed a barrier that was never full"),
                );
            }
            if let Err(overlap) = self.judge_time(tenure)
                && !is_excused(Duration::from_nanos(tenure.from))
            {
                return Err(overlap);
            }
        }
        Ok(())
    }

    fn has_left(&self, key: &Bytes, token: LogIndex) -> bool {
        self.left.iter().any(|(range, left)| *left < token && range.contains(key))
    }

    /// Checks a holder against those that still relied on their places when it began.
    fn judge_time(&self, tenure: &Tenure) -> Verdict {
        let overlaps = |other: &&Tenure| {
            other.queue == tenure.queue
                && other.token != tenure.token
                && (other.from..other.until).contains(&tenure.from)
        };
        let others: Vec<&Tenure> = self.tenures.iter().filter(overlaps).collect();
        let exclusive = others.iter().filter(|other| other.turn != Turn::Shared).count();
        if tenure.from == tenure.until || admits(tenure.turn, others.len(), exclusive) {
            return Ok(());
        }
        broken(
            Rule::MutualExclusion,
            format!("{tenure:?} began while others still relied on their places: {others:?}"),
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
    fn change(token: u64, mode: &str, deleted: Option<u64>) -> Change<Entry> {
        let entry = Entry {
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
    fn passes(first: Turn, (turn, since, from): (Turn, u64, u64), are_clocks_even: bool) -> bool {
        let mut checker = MutualExclusion::default();
        for (turn, token, since, from) in [(turn, 6, since, from), (first, 4, 5, 10)] {
            checker.held(Tenure {
                queue: "rivven/q/".into(),
                turn,
                token: index(token),
                since: index(since),
                from,
                until: from + 10,
            });
        }
        let mode = if first == Turn::Shared { "shared" } else { "alone" };
        let changes = [change(4, mode, None), change(6, "shared", None), change(4, mode, Some(8))];
        assert_eq!(checker.passed_on(&changes, &BTreeSet::from([index(8)])), 1);
        checker.judge(&changes, index(9), &mut |_| !are_clocks_even).is_ok()
    }

    #[test]
    fn overlapping_holders_of_a_lock_are_a_violation() {
        assert!(passes(Turn::First, (Turn::First, 8, 20), true));
        assert!(!passes(Turn::First, (Turn::First, 7, 20), true), "the first one still had the lock");
        assert!(
            !passes(Turn::First, (Turn::First, 8, 19), true),
            "the first one did not know that it had lost the lock"
        );
        assert!(
            passes(Turn::First, (Turn::First, 8, 19), false),
            "no lease can prevent that if clocks differ"
        );
    }

    #[test]
    fn each_rule_admits_only_what_its_recipe_promises() {
        assert!(passes(Turn::Shared, (Turn::Shared, 7, 15), true));
        assert!(!passes(Turn::First, (Turn::Shared, 7, 20), true));
        assert!(passes(Turn::Always, (Turn::Permits(2), 7, 15), true));
        assert!(!passes(Turn::Always, (Turn::Permits(1), 7, 20), true));
        assert!(passes(Turn::Always, (Turn::Participants(2), 9, 30), true));
        assert!(!passes(Turn::Always, (Turn::Participants(3), 9, 30), true));
    }

    #[test]
    fn queue_entry_that_appears_after_its_client_left_is_a_violation() {
        let passes_if_left_at = |at| {
            let mut checker = MutualExclusion::default();
            let created = change(6, "alone", None);
            let removal = Transaction::new()
                .then(Operation::get(created.key.clone()))
                .then(Operation::delete(created.key.clone()));
            checker.executed(index(at), &removal);
            checker.judge(&[created], index(9), &mut |_| false).is_ok()
        };
        assert_eq!([passes_if_left_at(7), passes_if_left_at(5)], [true, false]);
    }
}
