//! (Ours) The start of a log is replicated like its end: an acknowledged deletion stays, and only a leader deletes.

use rivven_cluster::id::{Offset, PartitionId};
use rivven_cluster::partition::replica::Replica;
use rivven_cluster::partition::replicas::Replicas;

use super::{Records, StartBounds};

impl Records {
    /// Records the starts of the replicas that lead, or have led until this step.
    ///
    /// They report a start before they have written it.
    pub fn track_log_starts(&mut self, node: u64, replicas: &Replicas) {
        for (id, replica) in replicas.iter().filter(|(_, replica)| replica.log().start > Offset::default()) {
            self.track_log_start(node, id, replica);
        }
    }

    pub(super) fn track_log_start(&mut self, node: u64, id: PartitionId, replica: &Replica) {
        let previous_epoch = self.leader_epochs.get(&(node, id)).copied();
        let Some(leader_epoch) = replica.leads().or(previous_epoch) else { return };
        let start = replica.log().start;
        let deleted_before = self.deleted_before.entry(id).or_default();
        *deleted_before = start.max(*deleted_before);
        if self.baseline_epochs.get(&id).is_none_or(|baseline_epoch| leader_epoch >= *baseline_epoch) {
            let start_bounds = self.start_bounds.entry(id).or_default();
            start_bounds.leader_start = start.max(start_bounds.leader_start);
        }
    }

    /// Describes what is wrong with the start of a replica that may be elected.
    pub(super) fn describe_wrong_start(&self, id: PartitionId, start: Offset) -> Option<String> {
        let StartBounds { acknowledged_start, leader_start } =
            self.start_bounds.get(&id).copied().unwrap_or_default();
        if self.has_old_release {
            None
        } else if start < acknowledged_start {
            Some(format!(
                "starts at {start}, although the deletion before {acknowledged_start} is acknowledged"
            ))
        } else if leader_start < start {
            Some(format!("starts at {start}, although no leader has deleted beyond {leader_start}"))
        } else {
            None
        }
    }
}
