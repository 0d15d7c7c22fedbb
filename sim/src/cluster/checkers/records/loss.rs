//! KIP-966, "unclean recovery": the records that may be missing after an unclean election or a forced recovery.
//!
//! Both move the *baseline* of a partition: the committed records with which replicas and responses are compared. A
//! `Logs<()>` holds the partition logs of one node, with batch headers only.

use rivven_cluster::id::{Offset, PartitionId};
use rivven_cluster::partition::log::Logs;
use rivven_cluster::partition::replica::Replica;
use rivven_cluster::sorted_map::SortedMap;

use super::{CommittedRecords, Records, StartBounds, SupersededBaseline, batches_by_offset};

impl Records {
    /// Moves the baseline if this is the first check of a replica since it has won an unclean election.
    pub(super) fn detect_unclean_election(&mut self, node: u64, id: PartitionId, replica: &Replica) {
        let is_uncleanly_elected = replica.view().partition.is_recovering;
        if let Some(leader_epoch) = replica.leads()
            && is_uncleanly_elected
            && self
                .unclean_election_epochs
                .get(&id)
                .is_none_or(|election_epoch| *election_epoch < leader_epoch)
        {
            self.unclean_election_epochs.insert(id, leader_epoch);
            self.move_baseline(node, id, replica);
        }
    }

    /// Returns whether a replica must agree with the baseline. After an unclean election, a replica is exempt until it knows
    /// of the election and is in sync again.
    pub(super) fn must_match_baseline(&self, node: u64, id: PartitionId, replica: &Replica) -> bool {
        let Some(election_epoch) = self.unclean_election_epochs.get(&id) else { return true };
        let partition = &replica.view().partition;
        let is_in_sync = partition.in_sync.iter().any(|member| member.value() == node);
        *election_epoch <= partition.leader_epoch && is_in_sync
    }

    /// Discards the committed records that the winner of an unclean election lacks.
    fn move_baseline(&mut self, winner_node: u64, id: PartitionId, winner: &Replica) {
        let winner_offsets = winner.log();
        let winner_batches = self.written_log(winner_node, id).map(batches_by_offset).unwrap_or_default();
        let committed = self.committed.entry(id).or_default();
        let start_bounds = self.start_bounds.get(&id).copied().unwrap_or_default();
        self.superseded_baselines.push(SupersededBaseline {
            partition: id,
            committed: committed.clone(),
            highest_leader_start: start_bounds.highest_leader_start,
        });
        // Keeps the gapless run of committed batches that the winner has on its disk, from the start of its log.
        let durable_end = winner_offsets.durable;
        let mut kept_end = winner_offsets.start;
        committed.batches.retain(|_, batch| {
            let is_contiguous = batch.first_offset <= kept_end;
            let is_kept = is_contiguous && batch.end() <= durable_end && batch.is_in(&winner_batches);
            if is_kept {
                kept_end = batch.end();
            }
            is_kept
        });
        let kept_offsets = winner_offsets.start..kept_end;
        committed.offsets_by_sequence.retain(|_, first_offset| kept_offsets.contains(first_offset));
        committed.offsets_by_value.retain(|_, offset| kept_offsets.contains(offset));
        committed.last_record_numbers.clear();
        committed.end = kept_end;
        // Other replicas may have deleted records that the winner keeps, so their logs may start anywhere in the kept range.
        let deleted_end = self.deleted_before(id).min(kept_end);
        let highest_start = deleted_end.max(winner_offsets.start);
        self.start_bounds
            .insert(id, StartBounds { highest_leader_start: highest_start, ..StartBounds::default() });
        // A backup in progress may lack the discarded records.
        self.committed_at_backup_start.ends.remove(&id);
        let nodes: Vec<u64> = self.logs.keys().copied().collect();
        for node in nodes {
            self.forget_checks(node, id);
        }
    }

    /// Forgets what was checked of a replica, so that its next check starts from the beginning.
    pub(super) fn forget_checks(&mut self, node: u64, id: PartitionId) {
        self.checked_ends.remove(&(node, id));
        self.checked_states.remove(&(node, id));
        self.dropped_batches.remove(&(node, id));
        self.checked_leader_epochs.remove(&(node, id));
    }

    /// Records a forced recovery or a restore, after which the cluster continues with `survivor` alone. The committed records that
    /// are in `survivor_logs` must stay; the others are lost.
    pub fn on_recovery(&mut self, survivor: u64, survivor_logs: &Logs<()>) {
        for (id, committed) in &mut self.committed {
            let Some(log) = survivor_logs.get(*id) else {
                self.lost_in_forced_recovery.insert(*id);
                *committed = CommittedRecords::default();
                continue;
            };
            let log_has_all_batches = committed.truncate_to_match(log);
            if !log_has_all_batches {
                self.lost_in_forced_recovery.insert(*id);
            }
        }
        // A partition that the survivor lacks can be created again, and then reuses offsets and leader epochs.
        self.records_by_batch.retain(|(id, _, _), _| survivor_logs.get(*id).is_some());
        self.appended_at.retain(|(id, _, _), _| survivor_logs.get(*id).is_some());
        self.logs = SortedMap::from([(survivor, survivor_logs.clone().without_tombstones())]);
        self.sent_watermarks.clear();
        self.undo_unclean_elections(survivor_logs);
        self.unclean_election_epochs.clear();
        // The survivor may have missed acknowledged deletions, so its logs may start as early as offset 0.
        for start_bounds in self.start_bounds.values_mut() {
            start_bounds.acknowledged_start = Offset::default();
        }
        self.checked_ends.clear();
        self.checked_states.clear();
        self.dropped_batches.clear();
        self.checked_leader_epochs.clear();
        self.queued_responses.clear();
    }

    /// Restores the committed records and the deletions that unclean elections discarded, if `survivor_logs` have them.
    fn undo_unclean_elections(&mut self, survivor_logs: &Logs<()>) {
        for mut superseded in core::mem::take(&mut self.superseded_baselines) {
            let id = superseded.partition;
            let Some(log) = survivor_logs.get(id) else { continue };
            // The survivor's log may start as late as that of a leader before the election.
            let restored_start = log.start().min(superseded.highest_leader_start);
            let start_bounds = self.start_bounds.entry(id).or_default();
            start_bounds.highest_leader_start = restored_start.max(start_bounds.highest_leader_start);
            let log_has_all_batches = superseded.committed.truncate_to_match(log);
            let restored = superseded.committed;
            let committed = self.committed.entry(id).or_default();
            if committed.end < restored.end {
                let replaces_committed_batch = committed
                    .batches
                    .iter()
                    .any(|(first_offset, batch)| restored.batches.get(first_offset) != Some(batch));
                if replaces_committed_batch || !log_has_all_batches {
                    self.lost_in_forced_recovery.insert(id);
                }
                *committed = restored;
            }
        }
    }

    /// Records that all replicas are in sync, so that the earlier losses of disks no longer count.
    pub fn forget_disk_losses(&mut self) {
        self.partitions_with_lost_disk.clear();
    }

    /// Records that the disk of `node` was emptied.
    pub fn on_disk_wiped(&mut self, node: u64) {
        let Some(wiped_logs) = self.logs.remove(&node) else { return };
        for (id, _) in wiped_logs.iter() {
            self.wiped_replicas.insert((id, node));
            self.partitions_with_lost_disk.insert(id);
        }
    }
}
