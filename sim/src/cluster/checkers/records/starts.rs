//! (Ours) The start of a log is replicated like its end: an acknowledged deletion stays, and only a leader deletes.

use rivven_cluster::id::{Offset, PartitionId};
use rivven_cluster::partition::replica::Replica;
use rivven_cluster::partition::replicas::Replicas;

use super::{Records, StartBounds};

impl Records {
    /// Records the starts of the replicas that lead, or have led until this step.
    ///
    /// They report a start before they have written it.
    pub fn record_starts(&mut self, node: u64, replicas: &Replicas) {
        for (id, replica) in replicas.iter().filter(|(_, replica)| replica.log().start > Offset::default()) {
            self.record_start(node, id, replica);
        }
    }

    pub(super) fn record_start(&mut self, node: u64, id: PartitionId, replica: &Replica) {
        let previous_epoch = self.leader_epochs.get(&(node, id)).copied();
        let Some(leader_epoch) = replica.leads().or(previous_epoch) else { return };
        let start = replica.log().start;
        let deleted_before = self.deleted_until.entry(id).or_default();
        *deleted_before = start.max(*deleted_before);
        if self.baseline_epochs.get(&id).is_none_or(|baseline| leader_epoch >= *baseline) {
            let start_bounds = self.start_bounds.entry(id).or_default();
            start_bounds.leader_start = start.max(start_bounds.leader_start);
        }
    }

    /// Describes what is wrong with the start of a replica that may be elected.
    pub(super) fn start_problem(&self, id: PartitionId, start: Offset) -> Option<String> {
        let StartBounds { acknowledged, leader_start } =
            self.start_bounds.get(&id).copied().unwrap_or_default();
        if self.has_old_release {
            None
        } else if start < acknowledged {
            Some(format!("starts at {start}, although the deletion before {acknowledged} is acknowledged"))
        } else if leader_start < start {
            Some(format!("starts at {start}, although no leader has deleted beyond {leader_start}"))
        } else {
            None
        }
    }
}
