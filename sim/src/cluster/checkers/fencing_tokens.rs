//! (Ours) A fencing token, which is the term of a leader, is used by only one process. Tokens grow across a forced recovery, too.
//!
//! A resource that has seen a token rejects lower ones. If a token were used twice, two leaders could write.

use rivven_cluster::id::Term;
use rivven_cluster::sorted_map::SortedMap;

use super::{Rule, Verdict, violated};

/// Remembers which process has used each token.
#[derive(Default)]
pub struct FencingTokens {
    /// The first process that used each token.
    first_holders: SortedMap<Term, Process>,
    /// Number of processes that each node has started.
    start_counts: SortedMap<u64, u64>,
    /// Highest token that was used before the last forced recovery; 0, which is below every token, if there was none.
    highest_before_recovery: Term,
}

#[derive(Clone, Copy, Eq, PartialEq)]
struct Process {
    node: u64,
    /// Number of starts of the node, up to and including this process.
    start_count: u64,
}

impl FencingTokens {
    /// Records that a process of `node` started.
    pub fn on_start(&mut self, node: u64) {
        *self.start_counts.entry(node).or_default() += 1;
    }

    /// Checks the token that the leader `node` uses.
    pub fn check_token(&mut self, node: u64, token: Term) -> Verdict {
        let process =
            Process { node, start_count: self.start_counts.get(&node).copied().unwrap_or_default() };
        let first_holder = *self.first_holders.entry(token).or_insert(process);
        if token > self.highest_before_recovery && first_holder == process {
            return Ok(());
        }
        let highest_before_recovery = self.highest_before_recovery;
        let first_node = first_holder.node;
        let description = format!(
            "node {node} shows the token {token}, which node {first_node} has shown, or which is not above {highest_before_recovery}"
        );
        violated(Rule::FencingTokens, description)
    }

    /// Checks that the term in which `node` continues after a forced recovery is above every term that had a leader.
    pub fn check_recovery_term(&self, node: u64, term: Term, latest_leader_term: Term) -> Verdict {
        if term > latest_leader_term.max(self.highest_before_recovery) {
            return Ok(());
        }
        violated(
            Rule::FencingTokens,
            format!("node {node} continues in term {term}, although {latest_leader_term} had a leader"),
        )
    }

    /// Records a forced recovery, after which the cluster continues with one node.
    pub fn on_recovery(&mut self) {
        if let Some((&highest_token, _)) = self.first_holders.last_key_value() {
            self.highest_before_recovery = self.highest_before_recovery.max(highest_token);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicate_or_decreasing_fencing_token_is_a_violation() {
        let mut checker = FencingTokens::default();
        let token = Term::new;
        for _ in 0..2 {
            assert_eq!(checker.check_token(1, token(5)), Ok(()));
        }
        assert!(checker.check_token(2, token(5)).is_err());
        checker.on_start(1);
        assert!(checker.check_token(1, token(5)).is_err(), "its process before has shown it");
        checker.on_recovery();
        assert!(checker.check_token(1, token(4)).is_err());
        assert_eq!(checker.check_token(1, token(6)), Ok(()));
    }
}
