//! Raft §5.3, leader append-only: a leader never overwrites or deletes entries of its own log.
//!
//! A deposed leader may replace its entries. So the check covers only entries of the term that the node leads, and
//! only if entries of the same term replace them.

use rivven_cluster::id::Term;
use rivven_cluster::node::WriteBatch;
use rivven_cluster::raft::{Role, SoftState};
use rivven_cluster::sorted_map::SortedMap;

use super::{LogMatching, Rule, Verdict, violated};

/// Remembers the role and term of each node.
#[derive(Default)]
pub struct LeaderAppendOnly {
    soft_states: SortedMap<u64, SoftState>,
}

impl LeaderAppendOnly {
    /// Records the role and term of `node`.
    pub fn record_soft_state(&mut self, node: u64, soft_state: SoftState) {
        self.soft_states.insert(node, soft_state);
    }

    /// Records that a new process of `node` started.
    pub fn on_start(&mut self, node: u64) {
        self.soft_states.remove(&node);
    }

    /// Checks the entries that `node` writes against its log in `logs`.
    pub fn on_write(&self, node: u64, batch: &WriteBatch, logs: &LogMatching) -> Verdict {
        let Some(term) = self.leader_term(node) else { return Ok(()) };
        let Some(first_entry) = batch.entries.first() else { return Ok(()) };
        // A prefix has the term of its last entry, which here is the entry that the batch replaces.
        let replaced_term = logs.prefix_up_to(node, first_entry.at.index).map(|prefix| prefix.term);
        let replaces_own_entry = replaced_term == Some(term) && first_entry.at.term == term;
        if !replaces_own_entry {
            return Ok(());
        }
        let description =
            format!("node {node} leads term {term} and replaces its own entry at {:?}", first_entry.at);
        violated(Rule::LeaderAppendOnly, description)
    }

    /// Returns the term that `node` leads, or `None` if it is no leader.
    fn leader_term(&self, node: u64) -> Option<Term> {
        let soft_state = self.soft_states.get(&node)?;
        (soft_state.role == Role::Leader).then_some(soft_state.term)
    }
}

#[cfg(test)]
mod tests {
    use super::super::log_matching::tests::{batch, entry, founded};
    use super::*;
    use rivven_cluster::id::NodeId;

    #[test]
    fn a_leader_that_replaces_its_own_entry_is_a_violation() {
        let mut logs = founded(&[1]);
        logs.on_written(1, &batch(vec![entry(2, 2, "a")])).unwrap();
        let mut checker = LeaderAppendOnly::default();
        let leads = SoftState { role: Role::Leader, term: Term::new(2), leader: NodeId::new(1) };
        checker.record_soft_state(1, leads);
        assert_eq!(checker.on_write(1, &batch(vec![entry(3, 2, "b")]), &logs), Ok(()));
        assert_eq!(checker.on_write(1, &batch(vec![entry(2, 3, "c")]), &logs), Ok(()), "deposed since");
        assert!(checker.on_write(1, &batch(vec![entry(2, 2, "c")]), &logs).is_err());
    }
}
