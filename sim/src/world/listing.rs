//! The batches of records that a store has, kept beside it. Once some have decayed, a full read can no longer list them.

use std::collections::{BTreeMap, BTreeSet};

use rivven_cluster::id::{Offset, PartitionId};
use rivven_cluster::node::{Durable, WriteBatch};
use rivven_cluster::partition::log::{Change, Logs, What};

use super::disk::has_forgotten;
use crate::storage::resumed::{check_producers, has_extents, with_listed};

#[derive(Default)]
pub(super) struct Listing {
    /// The logs before the last write.
    logs: Logs<()>,
    /// The changes of the last write, which a crash may undo.
    last: Vec<Change>,
    decayed: BTreeSet<(PartitionId, Offset)>,
    /// Number of the write that has stored each batch. One checksum covers all batches of a write.
    written_by: BTreeMap<(PartitionId, Offset), u64>,
    writes: u64,
    /// Writes that also have state of Raft, or that do not end with records.
    mixed: BTreeSet<u64>,
    /// Last write with records in each segment.
    segments: BTreeMap<String, u64>,
    /// Logs that were ever truncated.
    truncated: BTreeSet<PartitionId>,
    /// Whether the store was written elsewhere, so that its truncations are unknown.
    is_foreign: bool,
}

impl Listing {
    pub(super) fn new(is_foreign: bool) -> Listing {
        Listing { is_foreign, ..Listing::default() }
    }

    /// Checks what a new process has found, and starts over with it.
    pub(super) fn opened(&mut self, durable: &Durable) {
        check_producers(durable, |partition| self.is_foreign || self.truncated.contains(&partition));
        if has_forgotten(durable) {
            self.decayed.clear();
            self.segments.clear();
        }
        (self.logs, self.last) = (durable.logs.map(|()| ()), Vec::new());
    }

    /// Records that the store begins to write a batch.
    pub(super) fn begin(&mut self, batch: &WriteBatch) {
        self.last.drain(..).for_each(|change| self.logs.note(&change));
        self.last.clone_from(&batch.logs);
        self.writes += 1;
        let records_only = WriteBatch { id: batch.id, logs: batch.logs.clone(), ..WriteBatch::default() };
        let last = batch.logs.iter().rfind(|change| !matches!(change.what, What::Committed(_)));
        let is_mixed = |last: &Change| *batch != records_only || !matches!(last.what, What::Append(_));
        self.mixed.extend(last.is_some_and(is_mixed).then_some(self.writes));
        for change in &batch.logs {
            if let What::Append(appended) = &change.what {
                self.written_by.insert((change.partition, appended.first), self.writes);
            }
        }
        let truncations = batch.logs.iter().filter(|change| matches!(change.what, What::Truncate(_)));
        self.truncated.extend(truncations.map(|change| change.partition));
    }

    /// Returns the batches that are damaged together with this one, itself included.
    pub(super) fn companions(&self, batch: (PartitionId, Offset)) -> Vec<(PartitionId, Offset)> {
        let together =
            self.written_by.iter().filter(|(_, write)| Some(*write) == self.written_by.get(&batch));
        together.map(|(other, _)| *other).chain([batch]).collect()
    }

    /// Checks whether a batch may share its checksum with state of Raft, or with a deletion.
    pub(super) fn is_mixed(&self, batch: (PartitionId, Offset)) -> bool {
        self.written_by.get(&batch).is_none_or(|write| self.mixed.contains(write))
    }

    /// Records the segment of the last write, if it is known.
    pub(super) fn written_to(&mut self, segment: Option<String>) {
        if let Some(segment) = segment {
            self.segments.insert(segment, self.writes);
        }
    }

    /// Records that a batch has decayed in a segment. One that was moved there is part of an unknown write.
    pub(super) fn decay(&mut self, batch: (PartitionId, Offset), segment: &str) {
        let last_before =
            self.segments.iter().rfind(|(name, _)| name.as_str() < segment).map(|(_, write)| write);
        self.mixed.extend(self.written_by.get(&batch).filter(|write| Some(*write) <= last_before));
        self.decayed.extend(self.companions(batch));
    }

    pub(super) fn has_decayed(&self) -> bool {
        !self.decayed.is_empty()
    }

    /// Returns the committed batches that have not decayed.
    pub(super) fn intact(&self) -> BTreeSet<(PartitionId, Offset)> {
        let committed = self.logs.iter().flat_map(|(partition, log)| {
            let batches = log
                .batches()
                .filter(|batch| batch.first >= log.start() && batch.end() <= log.high_watermark());
            batches.map(move |batch| (partition, batch.first))
        });
        committed.filter(|batch| !self.decayed.contains(batch)).collect()
    }

    /// Adds the batches to what a start has found, with or without the last write.
    pub(super) fn complete(&self, resumed: Durable) -> Durable {
        let mut logs = self.logs.clone();
        if !has_extents(&resumed, &logs) {
            self.last.iter().for_each(|change| logs.note(change));
        }
        with_listed(resumed, &logs)
    }
}
