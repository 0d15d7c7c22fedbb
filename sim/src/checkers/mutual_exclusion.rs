//! Dijkstra 1965, mutual exclusion: a lock has at most one holder. (Ours, recipes: fencing tokens increase.)
//!
//! In log order, a client may acquire a lock only after the previous holder's key is deleted. In real time, the
//! previous holder must have stopped relying on the lock by then. The real-time check applies only if all clocks run
//! at the same speed.

use std::collections::BTreeMap;

use bytes::Bytes;
use rivven_cluster::history::Change;
use rivven_cluster::id::LogIndex;
use rivven_cluster::kv::Entry;

use super::{Rule, Verdict, broken};

/// Time in which a client relied on a lock.
#[derive(Clone, Debug)]
pub struct Tenure {
    /// Name of the lock.
    pub lock: Bytes,
    /// Fencing token: the index at which the client's key was created.
    pub token: LogIndex,
    /// Index of the state that gave the lock to the client, or a higher one that the log had reached by then.
    pub since: LogIndex,
    /// Time when the client learned that it holds the lock, in nanoseconds.
    pub from: u64,
    /// Time when it no longer relied on it.
    pub until: u64,
}

/// Remembers who held the locks.
#[derive(Clone, Default)]
pub struct MutualExclusion {
    tenures: Vec<Tenure>,
    /// Places that clients have left, with the index of the last command that deleted them.
    left: BTreeMap<Bytes, LogIndex>,
}

impl MutualExclusion {
    /// Records a client that has held a lock.
    pub fn held(&mut self, tenure: Tenure) {
        self.tenures.push(tenure);
    }

    /// Records a client that has left a queue for good.
    pub fn left(&mut self, key: Bytes, at: LogIndex) {
        self.left.insert(key, at);
    }

    /// Returns the holders, each with the next one of the same lock.
    fn successions(&self) -> impl Iterator<Item = (&Tenure, &Tenure)> {
        let mut tenures: Vec<&Tenure> = self.tenures.iter().collect();
        tenures.sort_by_key(|tenure| (tenure.since, tenure.from));
        let mut last: BTreeMap<&Bytes, &Tenure> = BTreeMap::new();
        tenures.into_iter().filter_map(move |tenure| Some((last.insert(&tenure.lock, tenure)?, tenure)))
    }

    /// Returns how often a lock was passed on at one of these indexes.
    pub fn passed_on(&self, changes: &[Change<Entry>], ends: &dyn Fn(LogIndex) -> bool) -> usize {
        let deleted = deletions(changes);
        let ended = |(before, _): &(&Tenure, &Tenure)| deleted.get(&before.token).is_some_and(|at| ends(*at));
        self.successions().filter(ended).count()
    }

    /// Checks all holders against the changes of the log, which was read up to `read`.
    pub fn judge(&self, changes: &[Change<Entry>], read: LogIndex, are_clocks_even: bool) -> Verdict {
        let returns = |change: &&Change<Entry>| {
            change.after.is_some() && self.left.get(&change.key).is_some_and(|left| change.at > *left)
        };
        if let Some(Change { key, at, .. }) = changes.iter().find(returns) {
            let what =
                format!("the place {key:?} is in its queue again at index {at}, after its client had left");
            return broken(Rule::MutualExclusion, what);
        }
        let deleted = deletions(changes);
        for (before, next) in self.successions() {
            if next.token <= before.token {
                let what = format!("the token of {next:?} is not above that of {before:?}");
                return broken(Rule::MutualExclusion, what);
            }
            let is_free = deleted.get(&before.token).is_some_and(|at| *at <= next.since);
            if !is_free && next.since <= read {
                let what = format!("by the log, {next:?} began before the end of {before:?}");
                return broken(Rule::MutualExclusion, what);
            }
            if are_clocks_even && next.from < before.until {
                let what = format!("{next:?} began while the client of {before:?} still relied on the lock");
                return broken(Rule::MutualExclusion, what);
            }
        }
        Ok(())
    }
}

/// Returns the index at which each key was deleted, by the index at which it was created.
fn deletions(changes: &[Change<Entry>]) -> BTreeMap<LogIndex, LogIndex> {
    let deleted = changes.iter().filter(|change| change.after.is_none());
    deleted.filter_map(|change| Some((change.before.as_ref()?.created, change.at))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The key with this token is deleted at an index.
    fn deletion(token: u64, at: u64) -> Change<Entry> {
        let created = LogIndex::new(token);
        let before = Entry { value: Bytes::new(), created, modified: created, session: None };
        Change { at: LogIndex::new(at), key: Bytes::from("k"), before: Some(before), after: None }
    }

    /// Checks a client that held the lock from index 5 and nanosecond 10 to 20, and the next one. The key of the first
    /// one was deleted at index 8.
    fn judge(token: u64, since: u64, from: u64, are_clocks_even: bool) -> Verdict {
        let mut checker = MutualExclusion::default();
        for (token, since, from) in [(token, since, from), (4, 5, 10)] {
            let (token, since) = (LogIndex::new(token), LogIndex::new(since));
            checker.held(Tenure { lock: Bytes::from("a"), token, since, from, until: from + 10 });
        }
        let changes = [deletion(4, 8)];
        assert_eq!(checker.passed_on(&changes, &|at| at == LogIndex::new(8)), 1);
        checker.judge(&changes, LogIndex::new(9), are_clocks_even)
    }

    #[test]
    fn queue_entry_that_reappears_after_its_client_left_is_a_violation() {
        let returns_at = |at| {
            let Change { key, before, .. } = deletion(4, 8);
            let mut checker = MutualExclusion::default();
            checker.left(key.clone(), LogIndex::new(8));
            checker.judge(
                &[Change { at: LogIndex::new(at), key, before: None, after: before }],
                LogIndex::new(9),
                true,
            )
        };
        assert_eq!(returns_at(7), Ok(()));
        assert!(returns_at(9).is_err());
    }

    #[test]
    fn overlapping_holders_or_a_non_increasing_fencing_token_are_a_violation() {
        assert_eq!(judge(6, 8, 20, true), Ok(()));
        assert!(judge(6, 7, 20, true).is_err(), "the first one still had the lock");
        assert!(judge(3, 8, 20, true).is_err(), "its token is lower");
        assert!(judge(6, 8, 19, true).is_err(), "the first one did not know that it had lost the lock");
        assert_eq!(judge(6, 8, 19, false), Ok(()), "no lease can prevent that if clocks differ");
    }
}
