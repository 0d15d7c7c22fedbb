//! (Ours, watch) A watch delivers each change of its keys exactly once, in order and without gaps.
//!
//! This must hold across lost connections, whichever nodes serve the watch.

use rivven_cluster::history::Change;
use rivven_cluster::id::LogIndex;
use rivven_cluster::knobs::Knob;
use rivven_cluster::kv::{Changes, Entry, Range, SCANNED_BYTES_MAX};
use rivven_cluster::sorted_map::SortedMap;

use super::{Rule, Verdict, broken};

/// One answer to a client that watches keys.
#[derive(Clone, Debug)]
pub struct WatchResponse {
    /// Number of the watch, unique in the run.
    pub watch_id: u64,
    /// The keys.
    pub range: Range,
    /// Index up to which the client had all changes before.
    pub after: LogIndex,
    /// The answer.
    pub changes: Changes,
}

/// Compares a change with the one in the log. An answer that reaches its size limit omits the previous values of keys.
fn matches_logged_change(delivered: &Change<Entry>, expected: &Change<Entry>) -> bool {
    let may_omit_previous_value = Knob::ScanBytes.or(SCANNED_BYTES_MAX) < SCANNED_BYTES_MAX;
    (delivered.at, &delivered.key, &delivered.after) == (expected.at, &expected.key, &expected.after)
        && (delivered.before == expected.before || (may_omit_previous_value && delivered.before.is_none()))
}

/// Remembers the changes that clients received of the keys that they watch.
#[derive(Default)]
pub struct Watches {
    responses: Vec<WatchResponse>,
    rejected_watches: Vec<RejectedWatch>,
}

/// A watch that could not continue after the index `after`, while the log ended at `until`.
struct RejectedWatch {
    range: Range,
    after: LogIndex,
    until: LogIndex,
}

impl Watches {
    /// Records an answer.
    pub fn record_response(&mut self, response: WatchResponse) {
        self.responses.push(response);
    }

    /// Records that a watch could not continue after an index, while the log ended at `until`.
    pub fn record_rejection(&mut self, range: Range, after: LogIndex, until: LogIndex) {
        self.rejected_watches.push(RejectedWatch { range, after, until });
    }

    /// Checks that only watches were rejected whose own keys had changed. The log was read up to `last_read_index`.
    pub fn check_rejections(&self, logged_changes: &[Change<Entry>], last_read_index: LogIndex) -> Verdict {
        // A store that remembers few key prefixes attributes changes to their neighbors, too.
        let is_prefix_limit_lowered = Knob::ChangeGroups.or(usize::MAX) < usize::MAX;
        if is_prefix_limit_lowered {
            return Ok(());
        }
        let is_rejection_justified = |RejectedWatch { range, after, until }: &&RejectedWatch| {
            let is_missed = |change: &Change<Entry>| {
                *after < change.at && change.at <= *until && range.contains(&change.key)
            };
            let is_beyond_read_log = *until > last_read_index;
            is_beyond_read_log || logged_changes.iter().any(is_missed)
        };
        match self.rejected_watches.iter().find(|watch| !is_rejection_justified(watch)) {
            None => Ok(()),
            Some(RejectedWatch { range, after, .. }) => broken(
                Rule::Watches,
                format!(
                    "a watch of {range:?} was rejected, although nothing in it has changed after {after}"
                ),
            ),
        }
    }

    /// Returns the number of changes that clients received.
    pub fn delivered_count(&self) -> usize {
        self.responses.iter().map(|response| response.changes.changes.len()).sum()
    }

    /// Compares all answers with the changes of the log, which was read up to `last_read_index`.
    pub fn check(&self, changes: &[Change<Entry>], last_read_index: LogIndex) -> Verdict {
        let mut watch_positions: SortedMap<u64, LogIndex> = SortedMap::new();
        for WatchResponse { watch_id, range, after, changes: received } in &self.responses {
            let previous_position = watch_positions.insert(*watch_id, received.until);
            if received.until < *after
                || previous_position.is_some_and(|previous_position| previous_position != *after)
            {
                let description = format!(
                    "watch {watch_id} goes on after {after:?}, up to {}, and was at {previous_position:?}",
                    received.until
                );
                return broken(Rule::Watches, description);
            }
            let first_expected_position = changes.partition_point(|change| change.at <= *after);
            let until = last_read_index.min(received.until);
            let expected = changes[first_expected_position..].iter().take_while(|change| change.at <= until);
            let expected = expected.filter(|change| range.contains(&change.key));
            let delivered = || received.changes.iter().filter(|change| change.at <= last_read_index);
            let is_as_expected = delivered().count() == expected.clone().count()
                && delivered()
                    .zip(expected.clone())
                    .all(|(delivered, expected)| matches_logged_change(delivered, expected));
            if !is_as_expected {
                let expected: Vec<&Change<Entry>> = expected.collect();
                let description = format!(
                    "watch {watch_id} of {range:?} got {received:?} after {after}, the log has {expected:?}"
                );
                return broken(Rule::Watches, description);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;

    fn change(at: u64, key: &'static str) -> Change<Entry> {
        let at = LogIndex::new(at);
        let after = Entry { value: Bytes::from("v"), created: at, modified: at, session: None };
        Change { at, key: Bytes::from(key), before: None, after: Some(after) }
    }

    /// Checks a client that watches `a` after index 2. The log has changes at 3, 4 and 6. Each answer has the index
    /// after which it begins, the one up to which it is complete, and the indexes of its changes.
    fn check(answers: &[(u64, u64, &[u64])]) -> Verdict {
        let log = [change(3, "a1"), change(4, "b"), change(4, "a2"), change(6, "a3")];
        let mut checker = Watches::default();
        for (after, until, received) in answers {
            let is_received =
                |change: &&Change<Entry>| received.contains(&change.at.value()) && change.key != "b";
            let changes = log.iter().filter(is_received).cloned().collect();
            checker.record_response(WatchResponse {
                watch_id: 1,
                range: Range::prefix("a"),
                after: LogIndex::new(*after),
                changes: Changes { changes, until: LogIndex::new(*until) },
            });
        }
        checker.check(&log, LogIndex::new(6))
    }

    #[test]
    fn a_change_that_is_missed_repeated_or_too_early_is_a_violation() {
        assert_eq!(check(&[(2, 3, &[3]), (3, 5, &[4]), (5, 5, &[]), (5, 7, &[6])]), Ok(()));
        assert!(check(&[(2, 3, &[3]), (3, 6, &[6])]).is_err(), "one is missed");
        assert!(check(&[(2, 3, &[3]), (3, 5, &[3, 4])]).is_err(), "one comes twice");
        assert!(check(&[(2, 3, &[3, 4])]).is_err(), "the client would get one of them again");
        assert!(check(&[(2, 3, &[3]), (4, 6, &[6])]).is_err(), "the client went on too far");
        assert!(check(&[(2, 1, &[])]).is_err(), "the client would go back");
    }
}
