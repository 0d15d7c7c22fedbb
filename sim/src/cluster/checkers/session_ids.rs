//! Raft §6.3, client sessions: a session ID is never assigned twice. (Ours: not even after a recovery or a restore.)

use std::collections::BTreeSet;

use rivven_cluster::id::LogIndex;

use super::{Rule, Verdict, violated};

/// Remembers the session IDs that clients received.
#[derive(Default)]
pub struct SessionIds {
    assigned: BTreeSet<LogIndex>,
    /// Highest ID that was assigned before the cluster continued with one node.
    highest_before_recovery: LogIndex,
}

impl SessionIds {
    /// Checks the ID of a session that `node` opens for a client.
    pub fn on_open(&mut self, node: u64, session: LogIndex) -> Verdict {
        if session > self.highest_before_recovery && !self.assigned.contains(&session) {
            self.assigned.insert(session);
            return Ok(());
        }
        let highest_before_recovery = self.highest_before_recovery;
        let description = format!(
            "node {node} opens session {session}, which was told before, or is not above {highest_before_recovery}"
        );
        violated(Rule::SessionIds, description)
    }

    /// Records that the cluster continues with one node.
    pub fn on_recovery(&mut self) {
        self.highest_before_recovery =
            self.assigned.last().copied().unwrap_or_default().max(self.highest_before_recovery);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reused_or_decreasing_session_id_after_recovery_is_a_violation() {
        let mut checker = SessionIds::default();
        let id = LogIndex::new;
        assert_eq!(checker.on_open(1, id(9)), Ok(()));
        assert_eq!(checker.on_open(2, id(5)), Ok(()), "an answer may be late");
        assert!(checker.on_open(2, id(9)).is_err());
        checker.on_recovery();
        assert!(checker.on_open(1, id(7)).is_err());
        assert_eq!(checker.on_open(1, id(10)), Ok(()));
    }
}
