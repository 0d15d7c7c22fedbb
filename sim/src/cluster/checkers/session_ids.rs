//! Raft §6.3, client sessions: a session ID is never assigned twice. (Ours: not even after a recovery or a restore.)

use std::collections::BTreeSet;

use rivven_cluster::id::LogIndex;

use super::{Rule, Verdict, broken};

/// Remembers the session IDs that clients received.
#[derive(Default)]
pub struct SessionIds {
    told: BTreeSet<LogIndex>,
    /// Highest ID that was assigned before the cluster continued with one node.
    former: LogIndex,
}

impl SessionIds {
    /// Checks the ID of a session that `node` opens for a client.
    pub fn opened(&mut self, node: u64, session: LogIndex) -> Verdict {
        if session > self.former && self.told.insert(session) {
            return Ok(());
        }
        let former = self.former;
        let what =
            format!("node {node} opens session {session}, which was told before, or is not above {former}");
        broken(Rule::SessionIds, what)
    }

    /// Records that the cluster continues with one node.
    pub fn continues_alone(&mut self) {
        self.former = self.told.last().copied().unwrap_or_default().max(self.former);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reused_or_decreasing_session_id_after_recovery_is_a_violation() {
        let mut checker = SessionIds::default();
        let id = LogIndex::new;
        assert_eq!(checker.opened(1, id(9)), Ok(()));
        assert_eq!(checker.opened(2, id(5)), Ok(()), "an answer may be late");
        assert!(checker.opened(2, id(9)).is_err());
        checker.continues_alone();
        assert!(checker.opened(1, id(7)).is_err());
        assert_eq!(checker.opened(1, id(10)), Ok(()));
    }
}
