//! (Ours) A backup of a running cluster has everything that was committed before it began, unless the cluster has deleted it.

use rivven_cluster::id::LogIndex;
use rivven_cluster::partition::metadata::{Holding, Metadata};

use super::Records;
use super::restored::{CommittedAtStart, Restored};
use crate::cluster::checkers::{Rule, Verdict, broken};

impl Records {
    /// Records that a backup begins while the log is committed up to `index`.
    pub fn on_backup_start(&mut self, index: LogIndex) {
        self.committed_at_backup_start = CommittedAtStart {
            index,
            ends: self.committed.iter().map(|(id, committed)| (*id, committed.end)).collect(),
        };
    }

    /// Checks the last backup. `newest_metadata` is the latest metadata of the cluster.
    pub fn check_backup(&self, restored: &Restored, newest_metadata: Option<&Metadata>) -> Verdict {
        let violation =
            |description: String| broken(Rule::Survivor, format!("a backup of the cluster {description}"));
        if restored.last < self.committed_at_backup_start.index {
            return violation(format!(
                "ends at index {}, before {}",
                restored.last, self.committed_at_backup_start.index
            ));
        }
        for (id, end) in &self.committed_at_backup_start.ends {
            if restored.gaps.contains(id) || self.unclean_partitions.contains(id) {
                continue;
            }
            let Some(partition) = restored.metadata.partition(*id) else {
                if newest_metadata.is_some_and(|newest_metadata| newest_metadata.partition(*id).is_some()) {
                    return violation(format!("lacks partition {id}"));
                }
                continue;
            };
            let deleted_before = self.deleted_before(*id);
            let is_complete = partition.holding(restored.node) == Holding::Complete;
            let log = match restored.logs.get(*id) {
                Some(log) if is_complete && log.start() <= deleted_before && *end <= log.end() => log,
                Some(_) | None => {
                    return violation(format!(
                        "lacks some of the records of {id} from offset {deleted_before} to {end}"
                    ));
                }
            };
            let differing_batch = log.batches().find(|batch| {
                let was_written =
                    self.written_records.get(&(*id, batch.first, batch.epoch)) == Some(&batch.records);
                let committed =
                    self.committed.get(id).and_then(|committed| committed.batches.get(&batch.first));
                !was_written || committed.is_some_and(|(meta, _)| meta.epoch != batch.epoch)
            });
            if let Some(batch) = differing_batch {
                return violation(format!("has other records at offset {} of {id}", batch.first));
            }
        }
        Ok(())
    }
}
