//! (Ours) After a *loss*, which is a forced recovery or a restore from a backup, clients learn that the log they knew is gone.
//!
//! Acknowledged commands may be missing. No session may continue, because it could hold a lock that the log does not
//! contain. No watch may continue either, because its client may have seen changes that were lost.

use rivven_cluster::id::LogIndex;

use super::{Rule, Verdict, WatchResponse, violated};

/// Checks that no watch and no session continues across the last loss.
#[derive(Default)]
pub struct AfterLoss {
    /// Highest index of any log before the last loss, if there was one. All entries since then have higher indexes.
    last_index_before_loss: Option<LogIndex>,
}

impl AfterLoss {
    /// Records a loss, before which `last_index` was the highest index of any log.
    pub fn on_recovery(&mut self, last_index: LogIndex) {
        self.last_index_before_loss = Some(last_index);
    }

    /// Returns whether the last loss lies between two indexes.
    fn spans_loss(&self, old_index: LogIndex, new_index: LogIndex) -> bool {
        let Some(last_index) = self.last_index_before_loss else { return false };
        old_index <= last_index && last_index < new_index
    }

    /// Checks that a response to a watch does not continue from an index before the loss to one after it.
    pub fn check_watch(&self, response: &WatchResponse) -> Verdict {
        let WatchResponse { watch_id, after: resume_index, changes, .. } = response;
        if self.spans_loss(*resume_index, changes.until) {
            let description = format!(
                "watch {watch_id} goes on from index {resume_index}, before a loss, to {}",
                changes.until
            );
            return violated(Rule::Watches, description);
        }
        Ok(())
    }

    /// Checks that a command is not executed after the loss in a session from before it.
    ///
    /// `session` is the ID of the session, which is the index of the entry that opened it.
    pub fn check_session(&self, session: LogIndex, executed_at: LogIndex) -> Verdict {
        if self.spans_loss(session, executed_at) {
            let description = format!(
                "session {session} is older than a loss, and still executed a command at index {executed_at}"
            );
            return violated(Rule::Leases, description);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use rivven_cluster::kv::{Changes, Range};

    use super::*;

    #[test]
    fn sessions_and_watches_must_not_survive_a_forced_recovery() {
        let mut checker = AfterLoss::default();
        let check = |checker: &AfterLoss, known: u64, at: u64| {
            let known = LogIndex::new(known);
            let at = LogIndex::new(at);
            let changes = Changes { changes: Vec::new(), until: at };
            let watched = WatchResponse { watch_id: 1, range: Range::all(), after: known, changes };
            assert_eq!(checker.check_watch(&watched).is_ok(), checker.check_session(known, at).is_ok());
            checker.check_session(known, at).is_ok()
        };
        assert!(check(&checker, 5, 900));
        checker.on_recovery(LogIndex::new(10));
        assert!(!check(&checker, 5, 900));
        assert!(check(&checker, 5, 9) && check(&checker, 800, 900));
    }
}
