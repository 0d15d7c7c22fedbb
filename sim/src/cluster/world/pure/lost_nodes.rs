//! Nodes that return after the cluster was recovered or restored without them. Each must stop, and stay stopped.

use bytes::Bytes;
use rivven_cluster::id::LogIndex;
use rivven_cluster::ledger::ClusterState;
use rivven_cluster::node::Durable;

use super::process::Process;
use super::{World, index_of};
use crate::cluster::app::Application;
use crate::cluster::checkers::{Exemption, Rule};
use crate::cluster::world::identities::store_owner;
use crate::kit::runtime::MILLISECOND;

/// Longest time before a lost node returns, in milliseconds.
const RETURN_DELAY_MILLIS_MAX: u64 = 6000;
/// Time after the end of the work in which it must have stopped, in milliseconds.
const STOP_DELAY_MILLIS_MAX: u64 = RETURN_DELAY_MILLIS_MAX + 4000;

impl<A: Application> World<A> {
    /// Lets the members return that a survivor has left behind. Its disk had `survivor_state` before.
    pub(super) fn restart_lost_nodes(&mut self, survivor: u64, survivor_state: &Durable) {
        let end_of_log = LogIndex::new(u64::MAX);
        let has_lineage = has_lineage_in(survivor_state, end_of_log);
        for node in 1..=self.scenario.shape.nodes {
            if node == survivor || self.scenario.shape.is_successor(node) || !self.checkers.is_member(node) {
                continue;
            }
            let durable = self.host(node).disk.read_durable(&store_owner(node));
            if has_lineage
                && self.old_release.is_none()
                && durable.is_ok_and(|durable| has_lineage_in(&durable, durable.hard_state.commit))
            {
                self.checkers.ignore_node(node);
                self.roster.mark_returned(node);
                self.schedule_start(node, 0..RETURN_DELAY_MILLIS_MAX);
            } else {
                self.checkers.exempt(Exemption::LostNodesStayAway);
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

    /// Returns whether all nodes that have returned have stopped for good. Checks that this does not take too long.
    pub(super) fn check_lost_nodes_stopped(&mut self) -> bool {
        let Some(node) = (1..=self.scenario.shape.nodes).find(|node| self.roster.has_returned(*node)) else {
            return true;
        };
        if self.now / MILLISECOND > self.scenario.shape.work_until + STOP_DELAY_MILLIS_MAX {
            let role = self.hosts[index_of(node)]
                .process
                .as_ref()
                .and_then(Process::soft_state)
                .map(|state| state.role);
            let description =
                format!("node {node} still runs, as {role:?}, beside a later generation of its cluster");
            self.checkers.record_violation(Rule::OneCluster, description);
        }
        false
    }
}

/// Checks whether the snapshot and the entries up to `last_index` have assigned a lineage (cluster ID).
fn has_lineage_in(durable: &Durable, last_index: LogIndex) -> bool {
    let restored = durable.snapshot.as_ref().and_then(|snapshot| ClusterState::restore(&snapshot.state).ok());
    let Some((mut state, _)) = restored else { return false };
    for entry in durable.entries.iter().filter(|entry| entry.at.index <= last_index) {
        if let Some(command) = entry.command()
            && !command.is_empty()
        {
            state.apply(entry.at, command, |_| Bytes::new());
        }
    }
    state.lineage().is_some()
}
