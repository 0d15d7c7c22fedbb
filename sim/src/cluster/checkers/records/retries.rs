//! (Ours) Each leader can detect the retry of a committed batch, even if that batch was deleted.
//!
//! A client sees a duplicate only if an acknowledgment is lost, and a deletion and a restart follow within the retry window. This
//! check finds such a bug without the lost acknowledgment.

use rivven_cluster::id::{LeaderEpoch, PartitionId};
use rivven_cluster::partition::replica::io::Stamp;
use rivven_cluster::partition::replicas::Replicas;

use super::{Records, Verdict, violation};

impl Records {
    /// Checks that a new leader remembers the batches of earlier epochs that their producers may still retry.
    pub(super) fn check_remembers_retryable_batches(
        &self,
        node: u64,
        id: PartitionId,
        epoch: LeaderEpoch,
        replicas: &Replicas,
    ) -> Verdict {
        let is_new_leader = self.checked_leader_epochs.get(&(node, id)) != Some(&epoch);
        if !is_new_leader {
            return Ok(());
        }
        let Some(now) = self.now_for_age_checks else { return Ok(()) };
        let Some(committed) = self.committed.get(&id) else { return Ok(()) };
        let may_be_retried = |stamp: &Stamp| {
            let sent_at = self.arrived_at.get(&(id, stamp.producer, stamp.sequence));
            sent_at.is_some_and(|sent_at| now < *sent_at + self.retry_window)
        };
        for (first_offset, batch) in &committed.batches {
            // The *stamp* of a batch is its producer ID and sequence number.
            if batch.commit_epoch < epoch
                && let Some(stamp) = batch.meta.stamp
                && may_be_retried(&stamp)
                && !replicas.remembers(id, stamp)
            {
                return violation(format!(
                    "node {node} leads {id}, and would write the batch at {first_offset} again"
                ));
            }
        }
        Ok(())
    }
}
