//! (Ours) Passes what operators see and do to the checkers of readiness and procedures.

use std::collections::BTreeSet;

use rivven_cluster::id::NodeId;
use rivven_cluster::node::Node;
use rivven_cluster::state_machine::StateMachine;

use super::readiness::Ready;
use super::{Checkers, newest_metadata, procedures};

impl Checkers {
    /// Checks the health that `node` reports.
    pub fn examine<S: StateMachine>(&mut self, node: u64, machine: &Node<S>) {
        let (Some(id), Some(members), Some(indexes)) =
            (NodeId::new(node), machine.membership(), machine.indexes())
        else {
            return;
        };
        if self.clusters.is_elsewhere(node) {
            return;
        }
        let metadata = machine.metadata();
        if machine.health().ready.is_ok() {
            let ready = Ready { applied: indexes.applied, members, metadata };
            self.note(self.readiness.judge(id, &ready, self.procedures.predecessors(id), self.now));
        }
    }

    /// Checks that the cluster can spare a node that an operator stops while no fault occurs. `running` are the nodes
    /// whose processes run.
    pub fn operator_stops(&mut self, node: u64, running: impl IntoIterator<Item = u64>) {
        let running: BTreeSet<NodeId> = running.into_iter().filter_map(NodeId::new).collect();
        if let Some(node) = NodeId::new(node) {
            self.note(procedures::judge_stop(
                node,
                &running,
                self.committed.members(),
                newest_metadata(&self.copies, &self.metadata),
            ));
        }
    }

    /// Records that an operator deletes the volume of a node. With `is_planned`, all nodes have just been ready.
    pub fn operator_wipes(&mut self, node: u64, is_planned: bool) {
        if let Some(id) = NodeId::new(node).filter(|_| is_planned) {
            self.procedures.wiped(id, self.now);
            self.records.note_whole();
        }
        self.disk_emptied(node);
    }

    /// Records that a node has joined at the address of another one.
    pub fn replaces(&mut self, node: NodeId, former: u64) {
        if let Some(former) = NodeId::new(former) {
            self.procedures.replaces(node, former);
        }
    }
}
