//! (Ours) Passes what operators see and do to the checkers of readiness and procedures.

use rivven_cluster::driver::backup::BackupError;
use rivven_cluster::id::NodeId;
use rivven_cluster::node::Node;
use rivven_cluster::state_machine::StateMachine;

use super::readiness::Readiness;
use super::{Checkers, Exemption, Rule};

impl Checkers {
    /// If `node` reports that it is ready, checks that it may do so. `process` is its running instance.
    pub fn check_readiness<S: StateMachine>(&mut self, node: u64, process: &Node<S>) {
        let Some(node_id) = NodeId::new(node) else { return };
        let Some(members) = process.membership() else { return };
        let Some(indexes) = process.indexes() else { return };
        // The checkers follow only the first cluster.
        if self.split_brain.is_foreign(node) {
            return;
        }
        let reports_ready = process.health().ready.is_ok();
        if !reports_ready {
            return;
        }
        let catch_up_verdict = self.readiness.check_caught_up(node_id, indexes.applied, self.now);
        let is_excused = self.readiness.may_have_stale_commit_index(node_id, self.now);
        self.record_unless_excused(is_excused, Exemption::DeposedLeader, catch_up_verdict);
        let predecessors = self.procedures.predecessors(node_id);
        self.record_check(
            Rule::Readiness,
            Readiness::check_role_and_replicas(node_id, members, process.metadata(), predecessors),
        );
    }

    /// Reports that a backup, a recovery or a restore has failed on a disk without a fault.
    pub(crate) fn on_operation_failure(&mut self, node: u64, error: &BackupError) {
        self.record_violation(
            Rule::Invariant,
            format!("an operator can do nothing with the sound disk of node {node}: {error}"),
        );
    }

    /// Records that an operator stops a node.
    pub fn on_operator_stop(&mut self, node: u64) {
        self.availability.set_stopped_node(Some(node), self.replayed_log.metadata(), self.now);
    }

    /// Records that an operator wipes the disk of a node. With `were_all_nodes_ready`, the operator has just seen all nodes ready, so
    /// all replicas were in sync.
    pub fn on_operator_wipe(&mut self, node: u64, were_all_nodes_ready: bool) {
        if were_all_nodes_ready && let Some(node_id) = NodeId::new(node) {
            self.procedures.on_ready_node_wiped(node_id, self.now);
            self.records.forget_disk_losses();
        }
        self.on_disk_wiped(node);
    }

    /// Records that `node` has joined at the address of `predecessor`, and so replaces it.
    pub fn on_replacement(&mut self, node: NodeId, predecessor: u64) {
        if let Some(predecessor) = NodeId::new(predecessor) {
            self.procedures.record_replacement(node, predecessor);
        }
    }
}
