//! Nodes that return after the cluster was recovered or restored without them. Each must stop, and stay stopped.
//!
//! A recovery or a restore begins a new generation of the cluster. A *lineage* is the ID of a cluster with its generation.
//!
//! `node` is the number of a host. It differs from the node ID, which the roster has, once a new node has joined on that host.

use bytes::Bytes;
use rivven_cluster::id::LogIndex;
use rivven_cluster::ledger::ClusterState;
use rivven_cluster::node::Durable;
use rivven_cluster::raft::Content;

use super::World;
use super::process::Process;
use crate::cluster::app::Application;
use crate::cluster::checkers::{Exemption, Rule};
use crate::cluster::world::identities::store_owner;
use crate::kit::runtime::MILLISECOND;

/// Longest time before a lost node returns.
const RETURN_DELAY_MILLIS_MAX: u64 = 6000;
/// Time after the end of the workload by which a returned node must have stopped.
const STOP_DELAY_MILLIS_MAX: u64 = RETURN_DELAY_MILLIS_MAX + 4000;

impl<A: Application> World<A> {
    /// Restarts the members that a recovery or a restore has left behind, if they can detect the new generation.
    ///
    /// `survivor_state` is the state from which the host `survivor` was recovered or restored.
    pub(super) fn restart_lost_nodes(&mut self, survivor: u64, survivor_state: &Durable) {
        let end_of_log = LogIndex::new(u64::MAX);
        let survivor_has_lineage = has_lineage(survivor_state, end_of_log);
        for node in 1..=self.scenario.shape.nodes {
            let joins_survivor_later = self.scenario.shape.is_successor(node);
            if node == survivor || joins_survivor_later || !self.checkers.has_membership_on_disk(node) {
                continue;
            }
            let durable = self.host(node).disk.read_durable(&store_owner(node));
            // Both sides need a lineage to compare, and all nodes must run the present release.
            let can_detect_new_generation = survivor_has_lineage
                && self.old_release.is_none()
                && durable.is_ok_and(|durable| has_lineage(&durable, durable.hard_state.commit));
            if can_detect_new_generation {
                self.checkers.ignore_node(node);
                self.roster.mark_lost_node_returned(node);
                self.schedule_start(node, 0..RETURN_DELAY_MILLIS_MAX);
            } else {
                self.checkers.record_exemption(Exemption::LostNodesStayAway);
            }
        }
    }

    /// Checks that a node which has started was not stopped by a later generation before.
    pub(super) fn check_not_superseded(&mut self, node: u64) {
        if self.host(node).is_superseded {
            self.checkers.record_violation(
                Rule::OneCluster,
                format!("node {node} has forgotten that it was superseded"),
            );
        }
    }

    /// Returns whether all nodes that have returned have stopped for good. Records a violation if one is overdue.
    pub(super) fn check_lost_nodes_stopped(&mut self) -> bool {
        // A node no longer counts as returned once it has stopped for good.
        let Some(node) =
            (1..=self.scenario.shape.nodes).find(|node| self.roster.has_lost_node_returned(*node))
        else {
            return true;
        };
        if self.now / MILLISECOND > self.scenario.shape.work_until + STOP_DELAY_MILLIS_MAX {
            let soft_state = self.host(node).process.as_ref().and_then(Process::soft_state);
            let role = soft_state.map(|soft_state| soft_state.role);
            let description =
                format!("node {node} still runs, as {role:?}, beside a later generation of its cluster");
            self.checkers.record_violation(Rule::OneCluster, description);
        }
        false
    }
}

/// Checks whether the snapshot and the entries up to `last_index` have assigned a lineage.
fn has_lineage(durable: &Durable, last_index: LogIndex) -> bool {
    let Some(snapshot) = &durable.snapshot else { return false };
    let Ok((mut state, _)) = ClusterState::restore(&snapshot.state) else { return false };
    for entry in durable.entries.iter().filter(|entry| entry.at.index <= last_index) {
        if let Content::Change(change) = &entry.content {
            state.apply_change(change);
        } else if let Some(command) = entry.command() {
            // The closure stands in for the application's state machine, whose results do not matter here.
            state.apply(entry.at, command, |_| Bytes::new());
        }
    }
    state.lineage().is_some()
}
