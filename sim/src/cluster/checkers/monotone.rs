//! Raft Fig. 2: while a process runs, its term, commit index and applied index never decrease.

use rivven_cluster::id::{LogIndex, Term};
use rivven_cluster::raft::Indexes;
use rivven_cluster::sorted_map::SortedMap;

use super::{Rule, Verdict, violated};

/// Remembers the last term, commit index and applied index of each process.
#[derive(Default)]
pub struct Monotone {
    last_seen: SortedMap<u64, (Term, LogIndex, LogIndex)>,
}

impl Monotone {
    /// Records that a new process of `node` started.
    pub fn on_start(&mut self, node: u64) {
        self.last_seen.remove(&node);
    }

    /// Checks the term and the indexes of `node`.
    pub fn on_outputs_drained(&mut self, node: u64, term: Term, indexes: Indexes) -> Verdict {
        let current = (term, indexes.commit, indexes.applied);
        let previous = self.last_seen.insert(node, current).unwrap_or(current);
        let (previous_term, previous_commit, previous_applied) = previous;
        let has_decreased =
            term < previous_term || indexes.commit < previous_commit || indexes.applied < previous_applied;
        let is_ordered = indexes.applied <= indexes.commit && indexes.commit <= indexes.last;
        if !has_decreased && is_ordered {
            return Ok(());
        }
        let description =
            format!("node {node} went from (term, commit, applied) {previous:?} to {current:?}, {indexes:?}");
        violated(Rule::Monotone, description)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn indexes(commit: u64, applied: u64) -> Indexes {
        let index = LogIndex::new;
        Indexes { last: index(9), persisted: index(9), commit: index(commit), applied: index(applied) }
    }

    #[test]
    fn regression_without_a_restart_is_a_violation() {
        let mut checker = Monotone::default();
        assert_eq!(checker.on_outputs_drained(1, Term::new(2), indexes(5, 5)), Ok(()));
        assert!(checker.on_outputs_drained(1, Term::new(2), indexes(4, 4)).is_err());
        checker.on_start(1);
        assert_eq!(checker.on_outputs_drained(1, Term::new(2), indexes(3, 2)), Ok(()));
        assert!(checker.on_outputs_drained(1, Term::new(1), indexes(3, 2)).is_err());
        assert!(
            checker.on_outputs_drained(2, Term::new(1), indexes(3, 4)).is_err(),
            "applied is past commit"
        );
    }
}
