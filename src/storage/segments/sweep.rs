//! Reads all partition logs in the order of the segments, with one segment in memory at a time.
//!
//! Each log must be read in the order of its offsets, but the [mover](super::mover) puts old batches into new segments. So the
//! segments are visited like the floors of an elevator: a log that continues in an earlier segment waits for the next round. A
//! store without moved batches needs one round.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::content::{LoadedSegment, SegmentError};
use super::current::FullSegment;
use super::index::LogExtent;
use super::logs::placeholder;
use super::positions::BatchPositions;
use super::recovery::lost_records_error;
use super::segment_log::SegmentLog;
use super::spares::segment_name;
use crate::base::id::{Offset, PartitionId};
use crate::base::primitives::to_u64;
use crate::base::sorted_map::SortedMap;

use crate::partition::records;
use crate::partition::replica::io::Batch;
use crate::storage::StorageError;

/// The result of reading a whole segment log: see [`SegmentStorage::survey`](super::SegmentStorage::survey).
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct Survey {
    /// Number of batches and bytes of records in each partition log that has any.
    pub sizes: BTreeMap<PartitionId, (u64, u64)>,
    /// Number of flipped bits that were corrected. They are not repaired on disk.
    pub corrected_bits: usize,
    /// Whether a segment has damaged bytes that no log needs any more, as after a repair. Releases before 0.1.3 reject them.
    pub has_dead_damage: bool,
}

/// A segment in memory, with the positions of its batches.
#[derive(Default)]
struct ScannedSegment {
    bytes: Bytes,
    positions: BatchPositions,
    damage: Option<StorageError>,
}

type Visit<'a> = &'a mut dyn FnMut(PartitionId, Batch) -> bool;

impl SegmentLog {
    pub(super) fn survey(&self) -> Result<Survey, StorageError> {
        let mut survey = Survey::default();
        let mut waiting = SortedMap::<u64, Vec<_>>::new();
        for partition in self.index.partitions() {
            for extent in self.index.extents(partition, Offset::default()) {
                waiting.entry(extent.segment).or_default().push((partition, extent));
            }
        }
        for full in self.full.iter().copied().filter(|full| !full.is_gap()).chain([self.current.as_full()]) {
            let loaded = self.load(&full)?;
            let mut lost = None;
            for (partition, extent) in waiting.remove(&full.number).unwrap_or_default() {
                loaded.read(partition, &extent, &mut |partition, batch| {
                    if batch.records.is_empty() {
                        lost.get_or_insert((partition, batch.first..batch.end()));
                    }
                    let (batches, bytes) = survey.sizes.entry(partition).or_default();
                    *batches += 1;
                    *bytes += to_u64(batch.records.len());
                    true
                });
            }
            if let Some(damage) = loaded.damage {
                return Err(damage);
            }
            if let Some((partition, offsets)) = lost {
                return Err(lost_records_error(self.folder.place(), partition, offsets));
            }
            survey.corrected_bits += loaded.positions.corrections.len();
            survey.has_dead_damage |= loaded.positions.has_damage;
        }
        Ok(survey)
    }

    /// Passes every batch to `visit`, as [`Storage::read_all`](crate::storage::Storage::read_all) describes it.
    pub(super) fn sweep(&self, visit: Visit<'_>) -> Result<(), StorageError> {
        let next = |partition, from| self.index.extents(partition, from).next();
        let mut waiting = SortedMap::<u64, Vec<(PartitionId, LogExtent)>>::new();
        for partition in self.index.partitions() {
            if let Some(first) = next(partition, Offset::default()) {
                waiting.entry(first.segment).or_default().push((partition, first));
            }
        }
        let mut segment = 0;
        while let Some((number, _)) = waiting.range(segment..).next().or_else(|| waiting.first_key_value()) {
            segment = *number;
            let position = self.full.partition_point(|full| full.number < segment);
            let loaded =
                self.load(&self.full.get(position).copied().unwrap_or_else(|| self.current.as_full()))?;
            while let Some(extents) = waiting.remove(&segment) {
                for (partition, extent) in extents {
                    if !loaded.read(partition, &extent, visit) {
                        return Ok(());
                    }
                    if let Some(later) = next(partition, extent.end) {
                        waiting.entry(later.segment).or_default().push((partition, later));
                    }
                }
            }
        }
        Ok(())
    }

    fn load(&self, full: &FullSegment) -> Result<ScannedSegment, StorageError> {
        let name = segment_name(full.number);
        let place = self.folder.place();
        let mut content =
            match LoadedSegment::load_zeroing_lost(&*self.folder, &name, full.number, self.owner) {
                Ok(content) => content,
                Err(SegmentError::System(error)) => return Err(self.storage_error(&error)),
                Err(fault @ (SegmentError::Owner | SegmentError::Header(_) | SegmentError::Body(_))) => {
                    return Ok(ScannedSegment {
                        damage: Some(fault.into_storage_error(&place, full.number)),
                        ..ScannedSegment::default()
                    });
                }
            };
        let mut positions = BatchPositions::default();
        let first_hole = content.scan(full.end, |decoded, bytes| {
            positions.has_damage |= !decoded.damaged.is_empty();
            for change in decoded.changes() {
                if let Some((partition, entry)) = change.batch() {
                    positions.add_batch(
                        partition,
                        entry,
                        bytes.get(entry.records.range()).unwrap_or_default(),
                    );
                }
            }
        });
        positions.corrections = content.corrections;
        let damage = first_hole.map(|offset| StorageError::Damaged {
            place,
            record: format!("{name} at byte {offset}"),
            reason: "the record there is missing or damaged, but later records exist".to_owned(),
        });
        Ok(ScannedSegment { bytes: content.bytes.into(), positions, damage })
    }
}

impl ScannedSegment {
    /// Passes the batches of an extent to `visit`. Returns whether it wants more.
    fn read(&self, partition: PartitionId, extent: &LogExtent, visit: Visit<'_>) -> bool {
        let mut from = extent.first;
        while from < extent.end {
            let entries = self.positions.find(partition, extent, from);
            if entries.is_empty() {
                let lost = from..self.positions.end_of_gap(partition, extent, from);
                let batch = placeholder(lost, extent.epoch);
                from = batch.end();
                if !visit(partition, batch) {
                    return false;
                }
            }
            for entry in entries {
                let payload = self.bytes.get(entry.records.range()).filter(|bytes| records::is_sound(bytes));
                // A copy, so that a batch which the visitor keeps does not hold the whole segment.
                let mut batch = entry.batch(payload.map(Bytes::copy_from_slice).unwrap_or_default());
                // The first of the lost records may have been repaired, and visited at their new place.
                if batch.records.is_empty() && batch.first < from {
                    batch = placeholder(from..batch.end(), extent.epoch);
                }
                from = batch.end();
                if !visit(partition, batch) {
                    return false;
                }
            }
        }
        true
    }
}
