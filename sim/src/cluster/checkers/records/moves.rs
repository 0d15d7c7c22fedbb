//! KIP-455 and KIP-966: every replica that may be elected is complete, and a reassignment leaves enough of them.
//!
//! The copies are counted in the logs that the nodes have written, whatever the metadata says about them.

use rivven_cluster::id::{NodeId, PartitionId};
use rivven_cluster::partition::log::Log;
use rivven_cluster::partition::metadata::Metadata;

use super::{Records, Rule, Verdict, violated};

impl Records {
    /// Checks that each replica that is in sync or eligible has all committed records and deletions, unless its disk was lost.
    pub fn check_electable_replicas(&self, newest_metadata: &Metadata) -> Verdict {
        let is_checked =
            |id: &PartitionId| !self.has_unknown_baseline(*id) && !self.lost_in_forced_recovery.contains(id);
        for (id, committed) in self.committed.iter().filter(|(id, _)| is_checked(id)) {
            let Some(partition) = newest_metadata.partition(*id) else { continue };
            // The winner of an unclean election may move the baseline before that election is in `newest_metadata`.
            let predates_baseline =
                self.unclean_election_epochs.get(id).is_some_and(|epoch| partition.leader_epoch < *epoch);
            let is_unclean_election_in_progress = partition.is_recovering || predates_baseline;
            if is_unclean_election_in_progress {
                continue;
            }
            for node in partition.in_sync.iter().chain(&partition.eligible) {
                if self.wiped_replicas.contains(&(*id, node.value())) {
                    continue;
                }
                let Some(logs) = self.logs.get(&node.value()) else { continue };
                // A missing log counts as an empty one at offset zero.
                let log_start = logs.get(*id).map(Log::start).unwrap_or_default();
                let problem = if self.log_end(node.value(), *id) < committed.end {
                    Some(format!("lacks records before {}", committed.end))
                } else {
                    self.describe_wrong_start(*id, log_start)
                };
                if let Some(description) = problem {
                    return violated(
                        Rule::CompleteCopies,
                        format!("the log of {id} at node {node} {description}: {partition:?}"),
                    );
                }
            }
        }
        Ok(())
    }

    /// Checks the partitions that `node` leads and whose reassignments have ended since its last check.
    ///
    /// `metadata` is the node's own. A partition that has changed in `newest_metadata` is skipped, as its replicas may be gone.
    pub fn check_reassignments(
        &mut self,
        node: u64,
        metadata: &Metadata,
        newest_metadata: &Metadata,
    ) -> Verdict {
        let Some(node_id) = NodeId::new(node) else { return Ok(()) };
        for id in metadata.partitions_of(node_id) {
            let Some(partition) = metadata.partition(id) else { continue };
            let Some(topic) = metadata.topic(id.topic) else { continue };
            if let Some(reassignment) = &partition.reassignment {
                self.reassignment_targets.entry((node, id)).or_default().clone_from(&reassignment.target);
                continue;
            }
            let last_target = self.reassignment_targets.remove(&(node, id));
            let has_reached_target = last_target.is_some_and(|target| target == partition.replicas);
            let is_up_to_date =
                || newest_metadata.partition(id).is_some_and(|newest| newest.epoch <= partition.epoch);
            if !has_reached_target || !is_up_to_date() || partition.leader != Some(node_id) {
                continue;
            }
            let may_lack_copies = self.has_unknown_baseline(id)
                || self.lost_in_forced_recovery.contains(&id)
                || self.partitions_with_lost_disk.contains(&id);
            // While a partition recovers from an unclean election, its baseline may not have moved yet.
            if partition.is_recovering || may_lack_copies {
                continue;
            }
            let Some(committed) = self.committed.get(&id) else { continue };
            // Later leaders may have committed more, on replicas that this node does not know yet.
            let last_batch =
                committed.batches.values().rfind(|batch| batch.commit_epoch <= partition.leader_epoch);
            let is_complete = |replica: &&NodeId| {
                last_batch.is_none_or(|batch| self.log_end(replica.value(), id) > batch.first_offset)
            };
            let lowest_min_in_sync =
                self.lowest_min_in_sync.get(&id).copied().unwrap_or(topic.spec.min_in_sync.into());
            let complete_count = partition.replicas.iter().filter(is_complete).count();
            let required_count = lowest_min_in_sync.min(partition.replicas.len());
            if complete_count < required_count {
                let description = format!(
                    "the move of {id} has ended with {complete_count} complete copies: {partition:?}"
                );
                return violated(Rule::CompleteCopies, description);
            }
        }
        Ok(())
    }
}
