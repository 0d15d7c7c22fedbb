//! (Ours) A cluster bootstraps (*forms*) only after all initial voters have durably agreed on who the initial voters are.
//!
//! A node records its agreement as a *pledge*, which counts once its disk has acknowledged the write or is found to
//! contain it. A node never withdraws a pledge, so the pledge counts even if the disk is lost later.

use rivven_cluster::formation::{FormationState, VoterSet};
use rivven_cluster::id::NodeId;
use rivven_cluster::node::WriteBatch;
use rivven_cluster::sorted_map::SortedMap;

use super::{Rule, Verdict, violated};

/// Remembers the pledges of each node.
#[derive(Default)]
pub struct Formation {
    /// The sets of initial voters that each node has agreed to. A node can pledge again after it has lost its disk.
    pledges: SortedMap<u64, Vec<VoterSet>>,
    has_formed: bool,
}

impl Formation {
    /// Records the formation state on the disk of `node`.
    pub fn record_state(&mut self, node: u64, state: &FormationState) {
        let FormationState::Pledged(initial_voters) = state else { return };
        let pledges = self.pledges.entry(node).or_default();
        if !pledges.contains(initial_voters) {
            pledges.push(initial_voters.clone());
        }
    }

    /// Checks a batch that `node` writes: a formed cluster needs the pledges of all its initial voters.
    pub fn on_write(&mut self, node: u64, batch: &WriteBatch) -> Verdict {
        let formation_state = &batch.standing;
        let Some(FormationState::Formed(initial_voters)) = formation_state else { return Ok(()) };
        self.has_formed = true;
        match initial_voters.voters().iter().find(|voter| !self.has_pledged(**voter, initial_voters)) {
            None => Ok(()),
            Some(unpledged_voter) => violated(
                Rule::Formation,
                format!(
                    "node {node} holds {initial_voters} for a cluster, which node {unpledged_voter} has not pledged"
                ),
            ),
        }
    }

    /// Checks whether any node has written that the cluster has formed.
    pub fn has_formed(&self) -> bool {
        self.has_formed
    }

    fn has_pledged(&self, node: NodeId, initial_voters: &VoterSet) -> bool {
        self.pledges.get(&node.value()).is_some_and(|pledges| pledges.contains(initial_voters))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn initial_voters(ids: &[u64]) -> VoterSet {
        VoterSet::new(ids.iter().copied().filter_map(NodeId::new).collect()).unwrap()
    }

    #[test]
    fn bootstrap_without_the_pledge_of_every_founding_node_is_a_violation() {
        let formed = WriteBatch {
            standing: Some(FormationState::Formed(initial_voters(&[1, 2]))),
            ..WriteBatch::default()
        };
        let mut checker = Formation::default();
        checker.record_state(1, &FormationState::Pledged(initial_voters(&[1, 2])));
        checker.record_state(2, &FormationState::Pledged(initial_voters(&[1, 2, 3])));
        assert!(checker.on_write(1, &formed).is_err(), "the other has pledged itself to more");
        checker.record_state(2, &FormationState::Pledged(initial_voters(&[1, 2])));
        checker.record_state(2, &FormationState::Damaged);
        assert_eq!(checker.on_write(1, &formed), Ok(()), "a pledge counts, whatever becomes of the disk");
    }
}
