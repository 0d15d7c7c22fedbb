//! Raft thesis §6.4.1: a leader holds a read lease only while a quorum would not elect another node.
//!
//! A client observes a violated lease only if it writes through a new leader and reads from the old one before the lease
//! expires. This checker verifies each lease while it is held: a quorum must have heard from the leader within the shortest
//! election timeout, and must not have voted since. It also checks each election against the leases of other nodes.

use core::time::Duration;
use std::collections::BTreeSet;

use rivven_cluster::id::{NodeId, Term};
use rivven_cluster::raft::{Body, Membership, Message};
use rivven_cluster::sorted_map::SortedMap;

use super::{Rule, Verdict, violated};

/// Remembers what each node has promised to its leader.
#[derive(Default)]
pub struct ReadLeases {
    /// Time at which each node last heard from the leader of each term.
    last_contact_at: SortedMap<(u64, Term), Duration>,
    /// Latest term in which each node has voted, for itself or for another node.
    last_vote_terms: SortedMap<u64, Term>,
    /// Terms whose leaders have begun a leadership transfer.
    transferred_terms: BTreeSet<Term>,
    /// The lease of each leader that held one at the end of its last step.
    leases: SortedMap<u64, Lease>,
}

/// The term and the membership under which a leader holds a read lease.
struct Lease {
    term: Term,
    members: Membership,
}

impl ReadLeases {
    /// Records a message that `node` receives.
    pub fn on_receive(&mut self, node: u64, message: &Message, now: Duration) {
        if matches!(message.body, Body::Append { .. } | Body::Heartbeat { .. }) {
            self.last_contact_at.insert((node, message.term), now);
        }
    }

    /// Records a message that `node` sends.
    pub fn on_send(&mut self, node: u64, message: &Message) {
        let votes_for_itself = matches!(&message.body, Body::Vote(_));
        let grants_vote = matches!(&message.body, Body::VoteResponse(response) if response.granted);
        if votes_for_itself || grants_vote {
            self.last_vote_terms.insert(node, message.term);
        }
        if message.body == Body::TimeoutNow {
            self.transferred_terms.insert(message.term);
        }
    }

    /// Returns whether the leader of a term has begun a leadership transfer.
    pub fn has_begun_transfer(&self, term: Term) -> bool {
        self.transferred_terms.contains(&term)
    }

    /// Checks the lease that `leader` holds after a step. `lease` is its term and membership, or `None` if it holds none.
    ///
    /// A node that last heard from the leader before `contact_cutoff` may vote for another node.
    pub fn check_lease(
        &mut self,
        leader: u64,
        lease: Option<(Term, &Membership)>,
        contact_cutoff: Duration,
    ) -> Verdict {
        let Some((term, membership)) = lease else {
            self.leases.remove(&leader);
            return Ok(());
        };
        let violation =
            |reason: &str| violated(Rule::ReadLeases, format!("node {leader} keeps its read lease {reason}"));
        if self.transferred_terms.contains(&term) {
            return violation("after a leadership transfer");
        }
        let previous_lease =
            self.leases.entry(leader).or_insert_with(|| Lease { term, members: membership.clone() });
        // A membership change ends the lease, unless the leader is a quorum by itself. A new term begins a new lease.
        if previous_lease.term != term || previous_lease.members != *membership {
            let only_leader = BTreeSet::from_iter(NodeId::new(leader));
            let is_sole_voter = membership.is_quorum(&only_leader);
            let is_same_term = previous_lease.term == term;
            *previous_lease = Lease { term, members: membership.clone() };
            if is_same_term && !is_sole_voter {
                return violation("across a membership change");
            }
        }
        // A node that has recently heard from its leader has promised not to vote for another one.
        let is_bound_by_promise = |node: &NodeId| {
            let is_leader = node.value() == leader;
            let has_recent_contact = is_leader
                || self
                    .last_contact_at
                    .get(&(node.value(), term))
                    .is_some_and(|contact_at| *contact_at >= contact_cutoff);
            let has_voted_since =
                self.last_vote_terms.get(&node.value()).is_some_and(|vote_term| *vote_term > term);
            has_recent_contact && !has_voted_since
        };
        let bound_nodes: BTreeSet<NodeId> = membership.members().filter(is_bound_by_promise).collect();
        if membership.is_quorum(&bound_nodes) {
            return Ok(());
        }
        violated(
            Rule::ReadLeases,
            format!(
                "node {leader} holds a read lease in term {term}, to which only {bound_nodes:?} are bound"
            ),
        )
    }
}

/// Checks that no other node has a lease of an earlier term when `node` is elected in `term`. `leases` has the nodes that hold a
/// lease at that time, each with the term of its lease.
pub fn check_election(node: u64, term: Term, leases: &[(u64, Term)]) -> Verdict {
    for &(holder, lease_term) in leases {
        if holder != node && lease_term < term {
            let description = format!(
                "node {node} leads term {term} while node {holder} still answers reads alone, by its lease of term {lease_term}"
            );
            return violated(Rule::ReadLeases, description);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_election_during_the_lease_of_another_leader_is_a_violation() {
        let check = |leases: &[(u64, u64)]| {
            let leases: Vec<_> = leases.iter().map(|(node, term)| (*node, Term::new(*term))).collect();
            check_election(1, Term::new(5), &leases)
        };
        assert_eq!(check(&[]), Ok(()));
        assert_eq!(check(&[(1, 4)]), Ok(()), "it knows that its own lease has ended");
        assert_eq!(check(&[(2, 6)]), Ok(()), "this election came late: a later leader exists");
        assert!(check(&[(2, 4)]).is_err());
    }
}
