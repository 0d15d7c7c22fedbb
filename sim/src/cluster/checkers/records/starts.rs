//! (Ours) The log start offset is replicated like the log end: an acknowledged deletion stays, and only a leader deletes.

use rivven_cluster::id::{Offset, PartitionId};
use rivven_cluster::partition::replica::Replica;
use rivven_cluster::partition::replicas::Replicas;

use super::{Records, StartBounds};

impl Records {
    /// Tracks the log starts of all replicas of `node` that have deleted records.
    pub fn track_log_starts(&mut self, node: u64, replicas: &Replicas) {
        for (id, replica) in replicas.iter() {
            let has_deleted_records = replica.log().start > Offset::default();
            if has_deleted_records {
                self.track_log_start(node, id, replica);
            }
        }
    }

    /// Tracks the log start of a replica that leads, or led at its last check.
    ///
    /// A leader announces a new start before it is durable, so followers may adopt a start that the leader later loses.
    pub(super) fn track_log_start(&mut self, node: u64, id: PartitionId, replica: &Replica) {
        let previous_epoch = self.checked_leader_epochs.get(&(node, id)).copied();
        let current_epoch = replica.leads();
        let Some(leader_epoch) = current_epoch.or(previous_epoch) else { return };
        let start = replica.log().start;
        let deleted_before = self.deleted_before.entry(id).or_default();
        *deleted_before = start.max(*deleted_before);
        let predates_unclean_election = self
            .unclean_election_epochs
            .get(&id)
            .is_some_and(|election_epoch| leader_epoch < *election_epoch);
        if !predates_unclean_election {
            let start_bounds = self.start_bounds.entry(id).or_default();
            start_bounds.highest_leader_start = start.max(start_bounds.highest_leader_start);
        }
    }

    /// Describes what is wrong with the log start of a replica that may be elected. Nothing is checked if a node of an earlier
    /// release takes part.
    pub(super) fn describe_wrong_start(&self, id: PartitionId, start: Offset) -> Option<String> {
        let StartBounds { acknowledged_start, highest_leader_start: leader_start } =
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
