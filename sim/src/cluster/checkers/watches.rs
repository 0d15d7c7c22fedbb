//! (Ours, watch) A watch delivers each change of its keys exactly once, in order and without gaps.
//!
//! This must hold across lost connections, whichever nodes serve the watch.

use rivven_cluster::history::Change;
use rivven_cluster::id::LogIndex;
use rivven_cluster::knobs::Knob;
use rivven_cluster::kv::{Changes, Entry, Range};
use rivven_cluster::sorted_map::SortedMap;

use super::{Rule, Verdict, violated};

/// One response to a client that watches keys.
#[derive(Clone, Debug)]
pub struct WatchResponse {
    /// Number of the watch, unique in the run.
    pub watch_id: u64,
    /// The watched keys.
    pub range: Range,
    /// The position of the watch: the client asked for the changes after this log index.
    pub after: LogIndex,
    /// The delivered changes, and the new position of the watch (`until`).
    pub changes: Changes,
}

/// Remembers the changes that clients received of the keys that they watch.
#[derive(Default)]
pub struct Watches {
    responses: Vec<WatchResponse>,
    rejected_watches: Vec<RejectedWatch>,
}

/// A watch that was rejected because the changes after its position were compacted.
struct RejectedWatch {
    range: Range,
    /// The log index after which the watch wanted to continue.
    position: LogIndex,
    /// Last index of the longest log at the time of the rejection.
    last_index_at_rejection: LogIndex,
}

impl RejectedWatch {
    /// Returns whether the watch would have delivered this change before it was rejected.
    fn has_missed(&self, change: &Change<Entry>) -> bool {
        self.position < change.at
            && change.at <= self.last_index_at_rejection
            && self.range.contains(&change.key)
    }
}

impl Watches {
    /// Records a response.
    pub fn record_response(&mut self, response: WatchResponse) {
        self.responses.push(response);
    }

    /// Records that a watch could not continue after `position`, while the log ended at `last_index`.
    pub fn record_rejection(&mut self, range: Range, position: LogIndex, last_index: LogIndex) {
        self.rejected_watches.push(RejectedWatch { range, position, last_index_at_rejection: last_index });
    }

    /// Checks that a watch was rejected only if its own keys had changed.
    ///
    /// `logged_changes` are all changes in the committed log, up to and including the index `logged_until`.
    pub fn check_rejections(&self, logged_changes: &[Change<Entry>], logged_until: LogIndex) -> Verdict {
        // The store remembers the last compacted change for a limited number of key prefixes. If this run has lowered that
        // limit, a change to another key can cause a rejection.
        if is_limit_lowered(Knob::ChangeGroups) {
            return Ok(());
        }
        for watch in &self.rejected_watches {
            let is_checkable = watch.last_index_at_rejection <= logged_until;
            if is_checkable && !logged_changes.iter().any(|change| watch.has_missed(change)) {
                let RejectedWatch { range, position, .. } = watch;
                let description = format!(
                    "a watch of {range:?} was rejected, although nothing in it has changed after {position}"
                );
                return violated(Rule::Watches, description);
            }
        }
        Ok(())
    }

    /// Returns the number of changes that clients received.
    pub fn delivered_change_count(&self) -> usize {
        self.responses.iter().map(|response| response.changes.changes.len()).sum()
    }

    /// Compares all responses with `logged_changes`: all changes up to and including the index `logged_until`.
    pub fn check(&self, logged_changes: &[Change<Entry>], logged_until: LogIndex) -> Verdict {
        let mut positions_by_watch: SortedMap<u64, LogIndex> = SortedMap::new();
        for response in &self.responses {
            let WatchResponse { watch_id, after: start_position, changes: received, .. } = response;
            let end_position = received.until;
            let previous_position = positions_by_watch.insert(*watch_id, end_position);
            let goes_backward = end_position < *start_position;
            let resumes_elsewhere = previous_position.is_some_and(|position| position != *start_position);
            if goes_backward || resumes_elsewhere {
                let description = format!(
                    "watch {watch_id} goes on after {start_position:?}, up to {}, and was at {previous_position:?}",
                    received.until
                );
                return violated(Rule::Watches, description);
            }
            check_delivered_changes(response, logged_changes, logged_until)?;
        }
        Ok(())
    }
}

/// Checks that a response has exactly the logged changes of its keys between its old and its new position.
fn check_delivered_changes(
    response: &WatchResponse,
    logged_changes: &[Change<Entry>],
    logged_until: LogIndex,
) -> Verdict {
    let WatchResponse { watch_id, range, after: start_position, changes: received } = response;
    let earlier_change_count = logged_changes.partition_point(|change| change.at <= *start_position);
    let last_checked_index = logged_until.min(received.until);
    let expected = logged_changes[earlier_change_count..]
        .iter()
        .take_while(|change| change.at <= last_checked_index)
        .filter(|change| range.contains(&change.key));
    let delivered = received.changes.iter().filter(|change| change.at <= logged_until);
    let has_expected_count = delivered.clone().count() == expected.clone().count();
    let mut pairs = delivered.zip(expected.clone());
    if has_expected_count && pairs.all(|(delivered, expected)| matches_logged_change(delivered, expected)) {
        return Ok(());
    }
    let expected: Vec<&Change<Entry>> = expected.collect();
    let description = format!(
        "watch {watch_id} of {range:?} got {received:?} after {start_position}, the log has {expected:?}"
    );
    violated(Rule::Watches, description)
}

/// Compares a change with the one in the log. Its fields `before` and `after` are the key's old and new entry.
fn matches_logged_change(delivered: &Change<Entry>, expected: &Change<Entry>) -> bool {
    // A response that reaches its size limit omits the old entries. No run reaches the default limit.
    let omits_old_entry = is_limit_lowered(Knob::ScanBytes) && delivered.before.is_none();
    delivered.at == expected.at
        && delivered.key == expected.key
        && delivered.after == expected.after
        && (delivered.before == expected.before || omits_old_entry)
}

/// Returns whether this run has lowered a limit of the library.
fn is_limit_lowered(knob: Knob) -> bool {
    // A knob overrides a limit. `Knob::or` returns the given default, unless the run has set a lower value.
    knob.or(usize::MAX) < usize::MAX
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
        for (start_position, until, received) in answers {
            let is_received =
                |change: &&Change<Entry>| received.contains(&change.at.value()) && change.key != "b";
            let changes = log.iter().filter(is_received).cloned().collect();
            checker.record_response(WatchResponse {
                watch_id: 1,
                range: Range::prefix("a"),
                after: LogIndex::new(*start_position),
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
