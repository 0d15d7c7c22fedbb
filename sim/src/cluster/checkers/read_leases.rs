//! Raft thesis §6.4.1: a leader holds a read lease only while a quorum would not elect another node.
//!
//! A client observes a violated lease only if it writes through a new leader and reads from the old one before the lease
//! expires. This checker judges each lease while it is held: a quorum must have heard from the leader within the shortest
//! election timeout, and must not have voted since. It also judges each election against the leases of other nodes.

use core::time::Duration;
use std::collections::BTreeSet;

use rivven_cluster::id::{NodeId, Term};
use rivven_cluster::raft::{Body, Membership, Message};
use rivven_cluster::sorted_map::SortedMap;

use super::{Rule, Verdict, broken};

/// Remembers what each node has promised to its leader.
#[derive(Default)]
pub struct ReadLeases {
    /// Time at which each node last heard from the leader of each term.
    heard: SortedMap<(u64, Term), Duration>,
    /// Latest term in which each node has voted.
    voted: SortedMap<u64, Term>,
    /// Terms whose leaders have asked a successor to campaign.
    transferred: BTreeSet<Term>,
    /// Members of each leader that held a lease at the end of its last step.
    held: SortedMap<u64, (Term, Membership)>,
}

impl ReadLeases {
    /// Records a message that `node` receives.
    pub fn hears(&mut self, node: u64, message: &Message, now: Duration) {
        if matches!(message.body, Body::Append { .. } | Body::Heartbeat { .. }) {
            self.heard.insert((node, message.term), now);
        }
    }

    /// Records a message that `node` sends.
    pub fn sends(&mut self, node: u64, message: &Message) {
        if matches!(&message.body, Body::Vote(_))
            || matches!(&message.body, Body::VoteResponse(verdict) if verdict.granted)
        {
            self.voted.insert(node, message.term);
        }
        if message.body == Body::TimeoutNow {
            self.transferred.insert(message.term);
        }
    }

    /// Checks whether the leader of a term has asked a successor to campaign.
    pub fn has_transferred(&self, term: Term) -> bool {
        self.transferred.contains(&term)
    }

    /// Checks the lease that `leader` holds after a step, with its term and its members. Nodes that have not heard from it
    /// `since` may vote for another node.
    pub fn holds(&mut self, leader: u64, lease: Option<(Term, &Membership)>, since: Duration) -> Verdict {
        let Some((term, members)) = lease else {
            self.held.remove(&leader);
            return Ok(());
        };
        let violation =
            |why: &str| broken(Rule::ReadLeases, format!("node {leader} keeps its read lease {why}"));
        if self.transferred.contains(&term) {
            return violation("after a leadership transfer");
        }
        let (held_term, held_members) = self.held.entry(leader).or_insert_with(|| (term, members.clone()));
        if *held_term != term || held_members != members {
            let is_alone = members.is_quorum(&NodeId::new(leader).into_iter().collect());
            let is_same_term = *held_term == term;
            *held_term = term;
            *held_members = members.clone();
            if is_same_term && !is_alone {
                return violation("across a membership change");
            }
        }
        let is_bound = |node: &NodeId| {
            let has_heard = node.value() == leader
                || self.heard.get(&(node.value(), term)).is_some_and(|heard| *heard >= since);
            has_heard && self.voted.get(&node.value()).is_none_or(|voted| *voted <= term)
        };
        let bound: BTreeSet<NodeId> = members.members().filter(is_bound).collect();
        if members.is_quorum(&bound) {
            return Ok(());
        }
        broken(
            Rule::ReadLeases,
            format!("node {leader} holds a read lease in term {term}, to which only {bound:?} are bound"),
        )
    }
}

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
