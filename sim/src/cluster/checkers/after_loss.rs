//! (Ours) After a recovery or a restore, running clients learn that the log they knew is gone.
//!
//! Acknowledged commands may be missing. No session may continue, because it could hold a lock that the log does not
//! contain. No watch may continue either, because its client may have seen changes that were lost.

use rivven_cluster::id::LogIndex;

use super::{Rule, Verdict, Watched, broken};

/// Remembers where the last loss was.
#[derive(Default)]
pub struct AfterLoss {
    /// Highest index of any log before the loss. The cluster continues above it.
    last_index_before_loss: Option<LogIndex>,
}

impl AfterLoss {
    /// Records that the cluster continues above an index.
    pub fn on_recovery(&mut self, last_index: LogIndex) {
        self.last_index_before_loss = Some(last_index);
    }

    /// Checks whether something that a client knew before the loss is still valid at an index.
    fn spans_loss(&self, old_index: LogIndex, new_index: LogIndex) -> bool {
        self.last_index_before_loss
            .is_some_and(|last_index| old_index <= last_index && new_index > last_index)
    }

    /// Checks an answer to a client that watches keys.
    pub fn check_watch(&self, watched: &Watched) -> Verdict {
        let Watched { watch_id, after, changes, .. } = watched;
        if self.spans_loss(*after, changes.until) {
            let description =
                format!("watch {watch_id} goes on from index {after}, before a loss, to {}", changes.until);
            return broken(Rule::Watches, description);
        }
        Ok(())
    }

    /// Checks a command of a session, which was executed at an index.
    pub fn check_session(&self, session: LogIndex, executed_at: LogIndex) -> Verdict {
        if self.spans_loss(session, executed_at) {
            let description = format!(
                "session {session} is older than a loss, and still executed a command at index {executed_at}"
            );
            return broken(Rule::Leases, description);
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
            let watched = Watched { watch_id: 1, range: Range::all(), after: known, changes };
            assert_eq!(checker.check_watch(&watched).is_ok(), checker.check_session(known, at).is_ok());
            checker.check_session(known, at).is_ok()
        };
        assert!(check(&checker, 5, 900));
        checker.on_recovery(LogIndex::new(10));
        assert!(!check(&checker, 5, 900));
        assert!(check(&checker, 5, 9) && check(&checker, 800, 900));
    }
}
