//! The safety rules, which compare what a node does with what all nodes have done before.

use std::collections::BTreeSet;

use rivven_cluster::formation::FormationState;
use rivven_cluster::id::NodeId;
use rivven_cluster::node::{Event, Halt, Lineage, NodeMachine};
use rivven_cluster::sorted_map::SortedMap;

use super::host::Installation;
use super::journal::Journal;
use super::marks::Mark;
use crate::components::MarkCounts;

#[derive(Default)]
pub(super) struct History {
    pub(super) marks: MarkCounts,
    /// The lineages that nodes have reported.
    pub(super) lineages: Vec<Lineage>,
    /// Nodes that have reached themselves at their own addresses.
    pub(super) self_connected_nodes: BTreeSet<NodeId>,
    /// Each node with the initial voters to which it has durably agreed.
    pledges: BTreeSet<(NodeId, Vec<NodeId>)>,
    removed: BTreeSet<NodeId>,
    /// The command that was applied before each command, or `None` for the first of a log.
    predecessors: SortedMap<u8, Option<u8>>,
}

impl History {
    /// Checks a bootstrap state that a node writes.
    pub(super) fn check_formation_state(
        &mut self,
        installation: &Installation,
        formation_state: &FormationState,
    ) {
        let FormationState::Pledged(voters) = formation_state else { return };
        let config = &installation.config;
        assert_eq!(voters.voters().len(), config.peers.len() + 1, "each listed peer is another founder");
        if config.peers.is_empty() && !config.limits.address_cache_time.is_zero() {
            assert!(
                self.self_connected_nodes.contains(&config.id),
                "a sole founder first reaches itself at its address"
            );
        }
        self.pledges.insert((config.id, voters.voters().to_vec()));
    }

    pub(super) fn check_event(&mut self, event: &Event) {
        if let Event::Formed { voters } = event {
            let has_pledged = |voter: &NodeId| self.pledges.contains(&(*voter, voters.clone()));
            assert!(voters.iter().all(has_pledged), "all founders have pledged to {voters:?}");
            self.marks.add(Mark::Formed, 1);
        } else if let Event::Membership(membership) = event {
            self.removed.extend(membership.removed());
        } else if *event == Event::TakenIn {
            self.marks.add(Mark::Joined, 1);
        }
    }

    pub(super) fn check_halt(&mut self, node: &NodeMachine<Journal>, halt: &Halt) {
        if let Halt::Superseded(supersession) = halt {
            let is_later_generation = node.lineage().is_some_and(|own_lineage| {
                supersession.by != own_lineage && supersession.by.continues(&own_lineage)
            });
            assert!(is_later_generation, "only a later generation of its own cluster stops a node");
            self.marks.add(Mark::Superseded, 1);
        } else if *halt == Halt::Removed {
            assert!(self.removed.contains(&node.id()), "only a removed node halts as removed");
            self.marks.add(Mark::Removed, 1);
        } else {
            assert!(matches!(halt, Halt::Outdated(_) | Halt::OtherRules(_)), "a node has halted: {halt}");
        }
    }

    pub(super) fn check_state(&mut self, node: &NodeMachine<Journal>) {
        node.assert_invariants();
        if let Some(membership) = node.membership() {
            self.removed.extend(membership.removed());
        }
        let mut predecessor = None;
        for command in &node.state_machine().commands {
            let recorded_predecessor = *self.predecessors.entry(*command).or_insert(predecessor);
            assert_eq!(
                recorded_predecessor,
                predecessor,
                "node {} has mixed the logs of two clusters",
                node.id()
            );
            predecessor = Some(*command);
        }
        if let Some(swim) = node.gossip() {
            let ip = swim.record().address.ip();
            assert!(!ip.is_loopback() && !ip.is_unspecified(), "no other host reaches the address {ip}");
        }
    }
}
