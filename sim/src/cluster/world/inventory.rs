//! The simulator's own list of the record batches in a store. Once some have decayed, a full read can no longer list them.
//!
//! A batch is identified by its partition and its first offset.

use core::ops::Range;
use std::collections::BTreeSet;

use rivven_cluster::formation::FormationState;
use rivven_cluster::id::{BootId, Offset, PartitionId};
use rivven_cluster::node::{Durable, WriteBatch};
use rivven_cluster::partition::log::{Change, Logs, What};
use rivven_cluster::partition::replica::io::Batch;
use rivven_cluster::sorted_map::SortedMap;

use super::snapshot_damage::SnapshotDamage;
use crate::cluster::storage::resumed::{check_producers, has_extents, with_batches_from_logs};

/// The batches of one store, and the damage that the simulator has done to them.
#[derive(Default)]
pub(super) struct Inventory {
    /// The logs before the last write.
    earlier_logs: Logs<()>,
    /// The changes of the last write, which a crash may undo.
    last_write_changes: Vec<Change>,
    /// Batches that have decayed, and are not repaired.
    decayed_batches: BTreeSet<(PartitionId, Offset)>,
    /// Contents of batches before they decayed.
    pub(super) original_batches: SortedMap<(PartitionId, Offset), Batch>,
    /// Whether anything has decayed since the store was last found to be sound.
    has_decayed: bool,
    /// Damage outside of payloads, each as the name of a segment and an offset in it.
    pub(super) damaged_headers: Vec<(String, usize)>,
    pub(super) snapshots: SnapshotDamage,
    /// Logs that were ever truncated.
    truncated_partitions: BTreeSet<PartitionId>,
    /// Whether the store was written elsewhere, so that its truncations are unknown.
    is_from_image: bool,
}

impl Inventory {
    pub(super) fn new(is_from_image: bool) -> Inventory {
        Inventory { is_from_image, ..Inventory::default() }
    }

    /// Checks the durable state that a new process has read, and resets the inventory to it.
    pub(super) fn on_opened(&mut self, durable: &Durable) {
        let has_decayed_batch =
            |partition| self.decayed_batches.iter().any(|(partition_id, _)| *partition_id == partition);
        let may_lack_producers = |partition| {
            self.is_from_image
                || self.truncated_partitions.contains(&partition)
                || has_decayed_batch(partition)
        };
        check_producers(durable, may_lack_producers);
        if starts_after_quarantine(durable) {
            self.clear_damage();
        }
        // This copies the offsets of the batches, which have no payloads here.
        self.earlier_logs = durable.logs.map(|()| ());
        self.last_write_changes = Vec::new();
        self.snapshots.current_position =
            durable.snapshot.as_ref().map(|snapshot| snapshot.at).unwrap_or_default();
    }

    /// Records that the store begins to write a batch.
    pub(super) fn begin_write(&mut self, batch: &WriteBatch) {
        for change in self.last_write_changes.drain(..) {
            self.earlier_logs.note(&change);
        }
        self.last_write_changes.clone_from(&batch.logs);
        if let Some(snapshot) = batch.compact.as_ref().or(batch.snapshot.as_ref()) {
            self.snapshots.current_position = snapshot.at;
        }
        let truncations = batch.logs.iter().filter(|change| matches!(change.what, What::Truncate(_)));
        self.truncated_partitions.extend(truncations.map(|change| change.partition));
    }

    /// Returns the batches that have some of these offsets.
    pub(super) fn batches_overlapping(
        &self,
        partition: PartitionId,
        offsets: &Range<Offset>,
    ) -> Vec<(PartitionId, Offset)> {
        let logs = self.latest_logs();
        let Some(log) = logs.get(partition) else { return Vec::new() };
        let overlapping =
            log.batches().filter(|batch| batch.first < offsets.end && offsets.start < batch.end());
        overlapping.map(|batch| (partition, batch.first)).collect()
    }

    /// Returns the logs with the changes of the last write.
    fn latest_logs(&self) -> Logs<()> {
        let mut logs = self.earlier_logs.clone();
        for change in &self.last_write_changes {
            logs.note(change);
        }
        logs
    }

    pub(super) fn record_decay(&mut self, batches: impl IntoIterator<Item = (PartitionId, Offset)>) {
        self.decayed_batches.extend(batches);
        self.has_decayed = true;
    }

    pub(super) fn on_repaired(&mut self, batch: (PartitionId, Offset)) {
        self.decayed_batches.remove(&batch);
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
    pub(super) fn lost_batches(&self) -> impl Iterator<Item = (PartitionId, Offset)> {
        let is_in_log = |(partition_id, first): &(PartitionId, Offset)| {
            self.earlier_logs.get(*partition_id).is_some_and(|log| log.find(*first).is_some())
        };
        self.decayed_batches.iter().copied().filter(is_in_log)
    }

    /// Returns the committed batches that have not decayed.
    pub(super) fn intact_batches(&self) -> BTreeSet<(PartitionId, Offset)> {
        let committed_batches = self.earlier_logs.iter().flat_map(|(partition, log)| {
            let batches = log
                .batches()
                .filter(|batch| batch.first >= log.start() && batch.end() <= log.high_watermark());
            batches.map(move |batch| (partition, batch.first))
        });
        committed_batches.filter(|batch| !self.decayed_batches.contains(batch)).collect()
    }

    /// Adds the listed batches to the durable state of a new process. The offsets in that state show whether the last
    /// write survived.
    pub(super) fn add_batches(&self, resumed: Durable) -> Durable {
        if has_extents(&resumed, &self.earlier_logs) {
            return with_batches_from_logs(resumed, &self.earlier_logs);
        }
        with_batches_from_logs(resumed, &self.latest_logs())
    }
}

/// Checks whether a process has started on an empty store because its damaged store was quarantined.
pub(super) fn starts_after_quarantine(durable: &Durable) -> bool {
    durable.standing == FormationState::Damaged && durable.boot == BootId::default()
}
