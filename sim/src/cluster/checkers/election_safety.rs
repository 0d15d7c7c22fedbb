//! Raft §5.2, election safety: at most one leader can be elected in a given term.

use rivven_cluster::id::Term;
use rivven_cluster::sorted_map::SortedMap;

use super::{Rule, Verdict, violated};

/// Remembers the leader of each term.
#[derive(Default)]
pub struct ElectionSafety {
    leaders: SortedMap<Term, u64>,
}

impl ElectionSafety {
    /// Checks that `node` is the only leader of `term`.
    pub fn check_leader(&mut self, node: u64, term: Term) -> Verdict {
        let first = *self.leaders.entry(term).or_insert(node);
        if first == node {
            return Ok(());
        }
        violated(Rule::ElectionSafety, format!("nodes {first} and {node} both lead term {term}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_leader_in_a_term_is_a_violation() {
        let mut checker = ElectionSafety::default();
        assert_eq!(checker.check_leader(1, Term::new(2)), Ok(()));
        assert_eq!(checker.check_leader(1, Term::new(2)), Ok(()));
        assert_eq!(checker.check_leader(2, Term::new(3)), Ok(()));
        assert!(checker.check_leader(2, Term::new(2)).is_err());
    }
}
