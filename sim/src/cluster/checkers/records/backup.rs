//! (Ours) A backup of a running cluster has everything that was committed before it began, unless the cluster has deleted it.

use bytes::Bytes;
use rivven_cluster::id::{LogIndex, PartitionId};
use rivven_cluster::partition::log::Entry;
use rivven_cluster::partition::metadata::{Holding, Metadata};

use super::Records;
use super::restored::{CommittedAtStart, Restored};
use crate::cluster::checkers::{Rule, Verdict, violated};

impl Records {
    /// Records that a backup begins while the Raft log is committed up to `index`.
    pub fn on_backup_start(&mut self, index: LogIndex) {
        self.committed_at_backup_start = CommittedAtStart {
            index,
            ends: self.committed.iter().map(|(id, committed)| (*id, committed.end)).collect(),
        };
    }

    /// Checks a node that was restored from the last backup. `newest_metadata` is that of the running cluster.
    pub fn check_backup(&self, restored: &Restored, newest_metadata: Option<&Metadata>) -> Verdict {
        let violation =
            |description: String| violated(Rule::Survivor, format!("a backup of the cluster {description}"));
        if restored.last_index < self.committed_at_backup_start.index {
            return violation(format!(
                "ends at index {}, before {}",
                restored.last_index, self.committed_at_backup_start.index
            ));
        }
        for (id, committed_end) in &self.committed_at_backup_start.ends {
            let may_lack_records =
                restored.incomplete_partitions.contains(id) || self.unclean_partitions.contains(id);
            if may_lack_records {
                continue;
            }
            let Some(partition) = restored.metadata.partition(*id) else {
                let still_exists = newest_metadata.is_some_and(|metadata| metadata.partition(*id).is_some());
                if still_exists {
                    return violation(format!("lacks partition {id}"));
                }
                continue;
            };
            let deleted_before = self.deleted_before(*id);
            let lacks_records = || {
                violation(format!(
                    "lacks some of the records of {id} from offset {deleted_before} to {committed_end}"
                ))
            };
            let is_complete_by_metadata = partition.holding(restored.node) == Holding::Complete;
            let Some(log) = restored.logs.get(*id) else { return lacks_records() };
            if !is_complete_by_metadata || log.start() > deleted_before || log.end() < *committed_end {
                return lacks_records();
            }
            if let Some(batch) = log.batches().find(|batch| self.contradicts_history(*id, batch)) {
                return violation(format!("has other records at offset {} of {id}", batch.first));
            }
        }
        Ok(())
    }

    /// Checks whether no node has written a batch, or a batch of another epoch is committed at its offset.
    fn contradicts_history(&self, id: PartitionId, batch: &Entry<Bytes>) -> bool {
        let was_written = self.records_by_batch.get(&(id, batch.first, batch.epoch)) == Some(&batch.records);
        let committed_batch =
            self.committed.get(&id).and_then(|committed| committed.batches.get(&batch.first));
        !was_written || committed_batch.is_some_and(|committed| committed.meta.epoch != batch.epoch)
    }
}
