//! Reads all partition logs in the order of the segments, with one segment in memory at a time.
//!
//! Each log must be read in the order of its offsets, but the [mover](super::mover) puts old batches into new segments. So the
//! segments are visited in rounds, each in ascending order: a log that continues in an earlier segment waits for the next round.
//! A store without moved batches needs one round.
//!
//! An *extent* is the part of a partition's log that is in one segment. A *placeholder* is a batch without a payload, which
//! stands for lost records.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::content::{LoadedSegment, SegmentError};
use super::current::SegmentInfo;
use super::index::LogExtent;
use super::logs::placeholder_batch;
use super::positions::BatchPositions;
use super::recovery::lost_records_error;
use super::segment_log::SegmentLog;
use super::spares::{FIRST_SEGMENT_NUMBER, segment_name};
use crate::base::id::{Offset, PartitionId};
use crate::base::primitives::to_u64;
use crate::base::sorted_map::SortedMap;
use crate::partition::records;
use crate::partition::replica::io::Batch;
use crate::storage::StorageError;

/// An offset that is not after the start of any partition log.
const LOWEST_OFFSET: Offset = Offset::new(0);

/// The result of reading a whole segment log: see [`SegmentStorage::survey`](super::SegmentStorage::survey).
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct Survey {
    /// The pair (number of batches, bytes of records) for each partition log that is not empty.
    pub sizes: BTreeMap<PartitionId, (u64, u64)>,
    /// Number of flipped bits that were corrected. They are not repaired on disk.
    pub corrected_bits: usize,
    /// Whether a segment has damaged bytes that no log needs any more, as after a repair. Releases before 0.1.3 reject them.
    pub has_dead_damage: bool,
}

/// A segment in memory, with the positions of its batches.
#[derive(Default)]
struct ScannedSegment {
    /// Content of the file.
    file_bytes: Bytes,
    positions: BatchPositions,
    /// The first damage outside of payloads, if there is any.
    structural_damage: Option<StorageError>,
}

/// Receives a batch, and returns whether to continue.
type Visitor<'a> = &'a mut dyn FnMut(PartitionId, Batch) -> bool;

/// Extents with their partitions, by the number of the segment that contains them.
type ExtentsBySegment = SortedMap<u64, Vec<(PartitionId, LogExtent)>>;

impl SegmentLog {
    /// Verifies every segment, and counts the batches and bytes of each partition log. Fails at the first damage.
    pub(super) fn survey(&self) -> Result<Survey, StorageError> {
        let mut survey = Survey::default();
        let mut extents_by_segment = ExtentsBySegment::new();
        for partition in self.index.partitions() {
            for extent in self.index.extents_from(partition, LOWEST_OFFSET) {
                extents_by_segment.entry(extent.segment).or_default().push((partition, extent));
            }
        }
        let full_segments =
            self.closed_segments.iter().copied().filter(|segment| !segment.is_replaced_by_gap());
        for segment in full_segments.chain([self.current.info()]) {
            let scanned_segment = self.load_and_scan(&segment)?;
            let mut first_lost_batch = None;
            for (partition, extent) in extents_by_segment.remove(&segment.number).unwrap_or_default() {
                scanned_segment.visit_extent(partition, &extent, &mut |partition, batch| {
                    if is_placeholder(&batch) {
                        first_lost_batch.get_or_insert((partition, batch.first..batch.end()));
                    }
                    let (batch_count, payload_bytes) = survey.sizes.entry(partition).or_default();
                    *batch_count += 1;
                    *payload_bytes += to_u64(batch.records.len());
                    // Continues with the next batch.
                    true
                });
            }
            if let Some(damage) = scanned_segment.structural_damage {
                return Err(damage);
            }
            if let Some((partition, offsets)) = first_lost_batch {
                return Err(lost_records_error(self.folder.place(), partition, offsets));
            }
            survey.corrected_bits += scanned_segment.positions.corrections.len();
            // No live batch is lost, so any damage is in payloads that are no longer needed.
            survey.has_dead_damage |= scanned_segment.positions.has_damage;
        }
        Ok(survey)
    }

    /// Passes every batch to `visit`, as [`Storage::read_all`](crate::storage::Storage::read_all) describes it.
    pub(super) fn visit_all_batches(&self, visit: Visitor<'_>) -> Result<(), StorageError> {
        let next_extent = |partition, from| self.index.extents_from(partition, from).next();
        // The next extent of each log that is not finished.
        let mut extents_by_segment = ExtentsBySegment::new();
        for partition in self.index.partitions() {
            if let Some(first_extent) = next_extent(partition, LOWEST_OFFSET) {
                extents_by_segment.entry(first_extent.segment).or_default().push((partition, first_extent));
            }
        }
        let mut search_from = FIRST_SEGMENT_NUMBER;
        while let Some(segment_number) = next_segment_number(&extents_by_segment, search_from) {
            search_from = segment_number;
            let position = self.closed_segments.partition_point(|segment| segment.number < segment_number);
            // A number after those of all full segments is that of the current segment.
            let segment = self.closed_segments.get(position).copied().unwrap_or_else(|| self.current.info());
            let scanned_segment = self.load_and_scan(&segment)?;
            // The next extent of a log may be in this segment again.
            while let Some(extents) = extents_by_segment.remove(&segment_number) {
                for (partition, extent) in extents {
                    let wants_more = scanned_segment.visit_extent(partition, &extent, visit);
                    if !wants_more {
                        return Ok(());
                    }
                    if let Some(later_extent) = next_extent(partition, extent.end) {
                        extents_by_segment
                            .entry(later_extent.segment)
                            .or_default()
                            .push((partition, later_extent));
                    }
                }
            }
        }
        Ok(())
    }

    /// Reads a segment, and finds its batches. Only an I/O error fails; damage is reported in the result.
    fn load_and_scan(&self, segment: &SegmentInfo) -> Result<ScannedSegment, StorageError> {
        let name = segment_name(segment.number);
        let directory = self.folder.place();
        let mut loaded_segment = match LoadedSegment::load_with_bad_blocks_zeroed(
            &*self.folder,
            segment.number,
            self.owner_hash,
        ) {
            Ok(loaded_segment) => loaded_segment,
            Err(SegmentError::Io(error)) => return Err(self.storage_error(&error)),
            Err(error @ (SegmentError::OtherOwner | SegmentError::Header(_) | SegmentError::Damaged(_))) => {
                return Ok(ScannedSegment {
                    structural_damage: Some(error.into_storage_error(&directory, segment.number)),
                    ..ScannedSegment::default()
                });
            }
        };
        let mut positions = BatchPositions::default();
        let first_damage_offset =
            loaded_segment.visit_verified_records(segment.end, |decoded_record, file_bytes| {
                positions.has_damage |= !decoded_record.damaged_payload_offsets.is_empty();
                for change in decoded_record.changes() {
                    if let Some((partition, entry)) = change.batch() {
                        let payload = file_bytes.get(entry.records.byte_range()).unwrap_or_default();
                        positions.add_batch(partition, entry, payload);
                    }
                }
            });
        positions.corrections = loaded_segment.corrections;
        let damage = first_damage_offset.map(|offset| StorageError::Damaged {
            place: directory,
            record: format!("{name} at byte {offset}"),
            reason: "the record there is missing or damaged, but later records exist".to_owned(),
        });
        Ok(ScannedSegment { file_bytes: loaded_segment.bytes.into(), positions, structural_damage: damage })
    }
}

impl ScannedSegment {
    /// Passes the batches of an extent to `visit`, with placeholders for lost ones. Returns whether `visit` wants more.
    fn visit_extent(&self, partition: PartitionId, extent: &LogExtent, visit: Visitor<'_>) -> bool {
        let mut next_offset = extent.first;
        while next_offset < extent.end {
            let entries = self.positions.batches_from(partition, extent, next_offset);
            if entries.is_empty() {
                let lost_offsets =
                    next_offset..self.positions.end_of_missing_records(partition, extent, next_offset);
                let batch = placeholder_batch(lost_offsets, extent.epoch);
                next_offset = batch.end();
                if !visit(partition, batch) {
                    return false;
                }
            }
            for entry in entries {
                let payload = match self.file_bytes.get(entry.records.byte_range()) {
                    // A copy, so that a batch which the visitor keeps does not hold the whole segment.
                    Some(bytes) if records::is_sound(bytes) => Bytes::copy_from_slice(bytes),
                    // The payload is cut off or fails its checksum, so the batch becomes a placeholder.
                    Some(_) | None => Bytes::new(),
                };
                let mut batch = entry.batch(payload);
                // A placeholder must not cover records before `next_offset`. They may have been repaired, and visited in another segment.
                if is_placeholder(&batch) && batch.first < next_offset {
                    batch = placeholder_batch(next_offset..batch.end(), extent.epoch);
                }
                next_offset = batch.end();
                if !visit(partition, batch) {
                    return false;
                }
            }
        }
        true
    }
}

/// Returns the lowest number from `search_from` on whose segment has extents. If there is none, begins the next round.
fn next_segment_number(extents_by_segment: &ExtentsBySegment, search_from: u64) -> Option<u64> {
    let next_in_round = extents_by_segment.range(search_from..).next();
    let (segment_number, _) = next_in_round.or_else(|| extents_by_segment.first_key_value())?;
    Some(*segment_number)
}

fn is_placeholder(batch: &Batch) -> bool {
    batch.records.is_empty()
}
