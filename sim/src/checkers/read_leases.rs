//! Raft thesis §6.4.1: no other node is elected while a leader holds a read lease.
//!
//! A client observes a violated lease only if it writes through the new leader and reads from the old one before the
//! lease expires. This checker detects the violation as soon as the new leader is elected.

use rivven_cluster::id::Term;

use super::{Rule, Verdict, broken};

/// Checks the election of `node` against the nodes that have a lease at that moment, and the terms of these leases.
pub fn judge(node: u64, term: Term, leases: &[(u64, Term)]) -> Verdict {
    match leases.iter().find(|(holder, of)| *holder != node && *of < term) {
        None => Ok(()),
        Some((holder, of)) => {
            let what = format!(
                "node {node} leads term {term} while node {holder} still answers reads alone, by its lease of term {of}"
            );
            broken(Rule::ReadLeases, what)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_election_during_the_lease_of_another_leader_is_a_violation() {
        let judge = |leases: &[(u64, u64)]| {
            let leases: Vec<_> = leases.iter().map(|(node, term)| (*node, Term::new(*term))).collect();
            judge(1, Term::new(5), &leases)
        };
        assert_eq!(judge(&[]), Ok(()));
        assert_eq!(judge(&[(1, 4)]), Ok(()), "it knows that its own lease has ended");
        assert_eq!(judge(&[(2, 6)]), Ok(()), "this election came late: a later leader exists");
        assert!(judge(&[(2, 4)]).is_err());
    }
}
