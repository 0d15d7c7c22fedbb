//! The simulator's own list of the record batches in a store. Once some have decayed (bit rot), a full read of the
//! store can no longer list them.

use core::ops::Range;
use std::collections::BTreeSet;

use rivven_cluster::formation::FormationState;
use rivven_cluster::id::{BootId, Offset, PartitionId};
use rivven_cluster::node::{Durable, WriteBatch};
use rivven_cluster::partition::log::{Change, Logs, What};
use rivven_cluster::partition::replica::io::Batch;
use rivven_cluster::sorted_map::SortedMap;

use super::snapshot_damage::SnapshotDamage;
use crate::cluster::storage::resumed::{check_producers, has_same_log_summaries, with_batches_from_logs};

/// Identifies a record batch.
#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct BatchId {
    pub(super) partition: PartitionId,
    pub(super) first_offset: Offset,
}

/// A place in a segment file.
pub(super) struct SegmentOffset {
    /// Name of the file.
    pub(super) file_name: String,
    /// Byte offset in the file.
    pub(super) byte_offset: usize,
}

/// The batches of one store, and the damage that the simulator has done to them.
#[derive(Default)]
pub(super) struct Inventory {
    /// The partition logs before the last write, without their records.
    logs_before_last_write: Logs<()>,
    /// The changes of the last write, which a crash may undo.
    last_write_changes: Vec<Change>,
    /// Batches that have decayed, and are not repaired.
    decayed_batches: BTreeSet<BatchId>,
    /// Contents of batches before they decayed.
    pub(super) original_batches: SortedMap<BatchId, Batch>,
    /// Whether anything has decayed since the store was last found to be sound.
    has_decayed: bool,
    /// Locations of the damage that has hit headers, which here means any bytes outside of payloads.
    pub(super) damaged_headers: Vec<SegmentOffset>,
    /// The current snapshot, and the damage to snapshot files.
    pub(super) snapshots: SnapshotDamage,
    /// Partitions whose logs were ever truncated.
    truncated_partitions: BTreeSet<PartitionId>,
    /// Whether the store was copied from a disk image, so that its truncations are unknown.
    is_from_image: bool,
}

impl Inventory {
    pub(super) fn new(is_from_image: bool) -> Inventory {
        Inventory { is_from_image, ..Inventory::default() }
    }

    /// Checks the producer state in the durable state that a new process has read, and resets the inventory to its logs.
    pub(super) fn on_opened(&mut self, durable: &Durable) {
        let has_decayed_batch = |partition| self.decayed_batches.iter().any(|id| id.partition == partition);
        let may_lack_producers = |partition| {
            self.is_from_image
                || self.truncated_partitions.contains(&partition)
                || has_decayed_batch(partition)
        };
        check_producers(durable, may_lack_producers);
        if starts_after_quarantine(durable) {
            self.clear_damage();
        }
        // `map` copies the logs. Their batches have `()` in place of records.
        self.logs_before_last_write = durable.logs.map(|()| ());
        self.last_write_changes = Vec::new();
        // Without a snapshot, the position is index 0.
        self.snapshots.current_position =
            durable.snapshot.as_ref().map(|snapshot| snapshot.at).unwrap_or_default();
    }

    /// Records that the store begins a write. The previous write is durable by then.
    pub(super) fn begin_write(&mut self, write: &WriteBatch) {
        for change in self.last_write_changes.drain(..) {
            // `note` applies a change without storing its records.
            self.logs_before_last_write.note(&change);
        }
        self.last_write_changes.clone_from(&write.logs);
        // `compact` is a snapshot that the node took, and `snapshot` one that replaces its log.
        if let Some(snapshot) = write.compact.as_ref().or(write.snapshot.as_ref()) {
            self.snapshots.current_position = snapshot.at;
        }
        let truncations = write.logs.iter().filter(|change| matches!(change.what, What::Truncate(_)));
        self.truncated_partitions.extend(truncations.map(|change| change.partition));
    }

    /// Returns the batches of a partition that contain any of `offsets`.
    pub(super) fn batches_overlapping(
        &self,
        partition: PartitionId,
        offsets: &Range<Offset>,
    ) -> Vec<BatchId> {
        let logs = self.latest_logs();
        let Some(log) = logs.get(partition) else { return Vec::new() };
        let overlapping =
            log.batches().filter(|batch| batch.first < offsets.end && offsets.start < batch.end());
        overlapping.map(|batch| BatchId { partition, first_offset: batch.first }).collect()
    }

    /// Returns the logs with the changes of the last write.
    fn latest_logs(&self) -> Logs<()> {
        let mut logs = self.logs_before_last_write.clone();
        for change in &self.last_write_changes {
            logs.note(change);
        }
        logs
    }

    pub(super) fn record_decay(&mut self, batches: impl IntoIterator<Item = BatchId>) {
        self.decayed_batches.extend(batches);
        self.has_decayed = true;
    }

    pub(super) fn on_repaired(&mut self, id: BatchId) {
        self.decayed_batches.remove(&id);
    }

    /// Records that a full read has found no damage, and checks that it has returned all batches.
    pub(super) fn on_verified(&mut self, durable: &Durable) {
        assert!(
            durable.logs == self.latest_logs(),
            "a repaired store has {:?}, not {:?}",
            durable.logs,
            self.latest_logs()
        );
        self.clear_damage();
    }

    fn clear_damage(&mut self) {
        self.decayed_batches.clear();
        self.damaged_headers.clear();
        self.has_decayed = false;
    }

    pub(super) fn has_decayed(&self) -> bool {
        self.has_decayed
    }

    /// Returns the batches that have decayed, and are still in their logs.
    pub(super) fn unrepaired_batches(&self) -> impl Iterator<Item = BatchId> {
        let is_in_log = |id: &BatchId| {
            self.logs_before_last_write
                .get(id.partition)
                .is_some_and(|log| log.find(id.first_offset).is_some())
        };
        self.decayed_batches.iter().copied().filter(is_in_log)
    }

    /// Returns the committed batches that have not decayed.
    pub(super) fn intact_batches(&self) -> BTreeSet<BatchId> {
        let mut intact_batches = BTreeSet::new();
        for (partition, log) in self.logs_before_last_write.iter() {
            for batch in log.batches() {
                let id = BatchId { partition, first_offset: batch.first };
                let is_untrimmed = batch.first >= log.start();
                let is_committed = batch.end() <= log.high_watermark();
                if is_untrimmed && is_committed && !self.decayed_batches.contains(&id) {
                    intact_batches.insert(id);
                }
            }
        }
        intact_batches
    }

    /// Adds the batches of the inventory to the state that a new process has read from its checkpoint, which lists none.
    pub(super) fn fill_in_batches(&self, checkpoint_state: Durable) -> Durable {
        let lacks_last_write = has_same_log_summaries(&checkpoint_state, &self.logs_before_last_write);
        if lacks_last_write {
            with_batches_from_logs(checkpoint_state, &self.logs_before_last_write)
        } else {
            with_batches_from_logs(checkpoint_state, &self.latest_logs())
        }
    }
}

/// Checks whether a process has started on an empty store because its damaged store was quarantined.
pub(super) fn starts_after_quarantine(durable: &Durable) -> bool {
    let is_first_boot = durable.boot == BootId::default();
    let formation_state = &durable.standing;
    is_first_boot && *formation_state == FormationState::Damaged
}
