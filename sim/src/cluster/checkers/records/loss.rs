//! KIP-966, "unclean recovery": the records that may be missing after an unclean election or a recovery.

use rivven_cluster::id::PartitionId;
use rivven_cluster::partition::log::Logs;
use rivven_cluster::partition::replica::Replica;
use rivven_cluster::sorted_map::SortedMap;

use super::{CommittedRecords, Records, StartBounds, SupersededBaseline, batches_by_offset};

impl Records {
    /// Returns whether a replica is compared with the baseline. After an unclean election, the replica must know of the election
    /// and be in sync again; until then, its earlier checks are forgotten.
    ///
    /// The first check of the winner moves the baseline.
    pub(super) fn follows_baseline(&mut self, node: u64, id: PartitionId, replica: &Replica) -> bool {
        let partition = &replica.view().partition;
        if let Some(epoch) = replica.leads()
            && partition.is_recovering
            && self.baseline_epochs.get(&id).is_none_or(|baseline_epoch| *baseline_epoch < epoch)
        {
            self.baseline_epochs.insert(id, epoch);
            self.move_baseline(node, id, replica);
        }
        let is_in_sync = partition.in_sync.iter().any(|member| member.value() == node);
        let is_checked =
            self.baseline_epochs.get(&id).is_none_or(|epoch| *epoch <= partition.leader_epoch && is_in_sync);
        if !is_checked {
            self.forget_checks(node, id);
        }
        is_checked
    }

    /// Discards the committed records that the winner of an unclean election lacks.
    fn move_baseline(&mut self, node: u64, id: PartitionId, winner: &Replica) {
        let log = winner.log();
        let batches_in_log = self.log(node, id).map(batches_by_offset);
        let committed = self.committed.entry(id).or_default();
        let start_bounds = self.start_bounds.get(&id).copied().unwrap_or_default();
        self.superseded_baselines.push(SupersededBaseline {
            id,
            committed: committed.clone(),
            leader_start: start_bounds.leader_start,
        });
        // Keeps the gapless run of committed batches that the winner has on its disk, from the start of its log.
        let mut kept_end = log.start;
        committed.batches.retain(|first_offset, (meta, _)| {
            let batch_end = first_offset.plus(meta.count.into());
            let is_in_log =
                batches_in_log.as_ref().is_some_and(|batches| batches.get(first_offset) == Some(meta));
            let is_kept = *first_offset <= kept_end && batch_end <= log.durable && is_in_log;
            if is_kept {
                kept_end = batch_end;
            }
            is_kept
        });
        committed.offsets_by_sequence.retain(|_, first_offset| (log.start..kept_end).contains(first_offset));
        committed.offsets_by_value.retain(|_, offset| (log.start..kept_end).contains(offset));
        committed.last_record_numbers.clear();
        committed.end = kept_end;
        // Other replicas may have deleted the records that they share with the winner.
        let leader_start = self
            .deleted_before
            .get(&id)
            .map_or(log.start, |deleted_before| kept_end.min(*deleted_before).max(log.start));
        self.start_bounds.insert(id, StartBounds { leader_start, ..StartBounds::default() });
        self.committed_at_backup_start.ends.remove(&id);
        for node in Vec::from_iter(self.logs.keys().copied()) {
            self.forget_checks(node, id);
        }
    }

    /// Forgets what was checked of a replica, so that its next check starts from the beginning.
    fn forget_checks(&mut self, node: u64, id: PartitionId) {
        self.checked_ends.remove(&(node, id));
        self.checked_states.remove(&(node, id));
        self.dropped_batches.remove(&(node, id));
        self.leader_epochs.remove(&(node, id));
    }

    /// Records that the cluster continues with `node` alone. The committed records that it has must stay; the others
    /// are lost.
    pub fn on_recovery(&mut self, node: u64, logs: &Logs<()>) {
        for (id, committed) in &mut self.committed {
            let log = logs.get(*id);
            let is_complete = match log {
                Some(log) => committed.truncate_to_match(log),
                None => false,
            };
            if !is_complete {
                self.lost_in_recovery.insert(*id);
            }
            if log.is_none() {
                *committed = CommittedRecords::default();
            }
        }
        // A partition that was added after the backup can be added again. It then starts at the first epoch again.
        self.written_records.retain(|(id, _, _), _| logs.get(*id).is_some());
        self.appended_at.retain(|(id, _, _), _| logs.get(*id).is_some());
        self.logs = SortedMap::from([(node, logs.clone().without_tombstones())]);
        self.sent_watermarks.clear();
        self.undo_unclean_elections(logs);
        self.baseline_epochs.clear();
        for start_bounds in self.start_bounds.values_mut() {
            start_bounds.acknowledged_start = Default::default();
        }
        self.checked_ends.clear();
        self.checked_states.clear();
        self.dropped_batches.clear();
        self.leader_epochs.clear();
        self.queued_responses.clear();
    }

    /// Brings back the committed records and the deletions that unclean elections gave up, if the survivor has them.
    fn undo_unclean_elections(&mut self, logs: &Logs<()>) {
        for SupersededBaseline { id, committed: mut superseded, leader_start } in
            core::mem::take(&mut self.superseded_baselines)
        {
            let Some(log) = logs.get(id) else { continue };
            let start_bounds = self.start_bounds.entry(id).or_default();
            start_bounds.leader_start = log.start().min(leader_start).max(start_bounds.leader_start);
            let is_complete = superseded.truncate_to_match(log);
            let committed = self.committed.entry(id).or_default();
            if committed.end < superseded.end {
                let replaces_committed_batch = committed
                    .batches
                    .iter()
                    .any(|(first_offset, batch)| superseded.batches.get(first_offset) != Some(batch));
                if replaces_committed_batch || !is_complete {
                    self.lost_in_recovery.insert(id);
                }
                *committed = superseded;
            }
        }
    }

    /// Records that all replicas are in sync, so that the earlier losses of disks no longer count.
    pub fn forget_disk_losses(&mut self) {
        self.partitions_with_lost_disk.clear();
    }

    /// Records that the disk of `node` was emptied.
    pub fn on_disk_wiped(&mut self, node: u64) {
        for (partition, _) in self.logs.remove(&node).unwrap_or_default().iter() {
            self.wiped_replicas.insert((partition, node));
            self.partitions_with_lost_disk.insert(partition);
        }
    }
}
