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
    /// The lineages (cluster IDs and generations) that nodes have reported.
    pub(super) lineages: Vec<Lineage>,
    /// Nodes that have reached themselves at their own addresses.
    pub(super) self_connected_nodes: BTreeSet<NodeId>,
    pledges: BTreeSet<Pledge>,
    /// Nodes that any membership has listed as removed.
    removed_nodes: BTreeSet<NodeId>,
    /// The command that was applied before each command, or `None` for the first of a log.
    predecessors: SortedMap<u8, Option<u8>>,
}

/// A node's durable promise to bootstrap a cluster with exactly these voters.
#[derive(Eq, Ord, PartialEq, PartialOrd)]
struct Pledge {
    node: NodeId,
    initial_voters: Vec<NodeId>,
}

impl History {
    /// Checks a bootstrap state that a node writes.
    pub(super) fn check_formation_state(
        &mut self,
        installation: &Installation,
        formation_state: &FormationState,
    ) {
        let FormationState::Pledged(voter_set) = formation_state else { return };
        let initial_voters = voter_set.voters().to_vec();
        let config = &installation.config;
        assert_eq!(initial_voters.len(), config.peers.len() + 1, "each listed peer is another founder");
        let must_verify_own_address = !config.limits.address_cache_time.is_zero();
        if config.peers.is_empty() && must_verify_own_address {
            assert!(
                self.self_connected_nodes.contains(&config.id),
                "a sole founder first reaches itself at its address"
            );
        }
        self.pledges.insert(Pledge { node: config.id, initial_voters });
    }

    pub(super) fn check_event(&mut self, event: &Event) {
        if let Event::Formed { voters } = event {
            let has_pledged = |voter: &NodeId| {
                self.pledges.contains(&Pledge { node: *voter, initial_voters: voters.clone() })
            };
            assert!(voters.iter().all(has_pledged), "all founders have pledged to {voters:?}");
            self.marks.add(Mark::Formed, 1);
        } else if let Event::Membership(membership) = event {
            self.removed_nodes.extend(membership.removed());
        } else if *event == Event::TakenIn {
            self.marks.add(Mark::Joined, 1);
        }
    }

    pub(super) fn check_halt(&mut self, node: &NodeMachine<Journal>, halt: &Halt) {
        if let Halt::Superseded(supersession) = halt {
            let successor = supersession.by;
            let is_later_generation =
                node.lineage().is_some_and(|lineage| successor != lineage && successor.continues(&lineage));
            assert!(is_later_generation, "only a later generation of its own cluster stops a node");
            self.marks.add(Mark::Superseded, 1);
        } else if *halt == Halt::Removed {
            assert!(self.removed_nodes.contains(&node.id()), "only a removed node halts as removed");
            self.marks.add(Mark::Removed, 1);
        } else {
            // The only other valid reason is a binary that is too old or has another state machine.
            assert!(matches!(halt, Halt::Outdated(_) | Halt::OtherRules(_)), "a node has halted: {halt}");
        }
    }

    /// Checks a node's invariants, the order of its commands, and its gossip address.
    pub(super) fn check_state(&mut self, node: &NodeMachine<Journal>) {
        node.assert_invariants();
        if let Some(membership) = node.membership() {
            self.removed_nodes.extend(membership.removed());
        }
        // Commands are unique, so each must follow the same command on every node that has applied it.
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
