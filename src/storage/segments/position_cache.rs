//! Cache of the batch positions of recently read segments. Positions that were evicted are read again.
//!
//! Positions come from two sources. A *scan* reads a whole segment, and yields the positions of all its batches. A *section* is
//! the part of a segment's [trailer](super::trailer) that has the positions of one partition.
//!
//! A *record* is one write to a segment, and may contain several batches. `owner_hash` identifies this node and its cluster, and
//! each segment must have it in its header.

use std::collections::VecDeque;
use std::io;

use super::content::{LoadedSegment, SegmentError};
use super::current::SegmentInfo;
use super::folder::DynFolder;
use super::logs::PayloadLocation;
use super::positions::{BatchPositions, PLACEHOLDER_LENGTH};
use crate::base::id::PartitionId;
use crate::base::sorted_map::SortedMap;
use crate::partition::log::Entry;
use crate::storage::folder::is_bad_block;

/// Maximum number of cached sections.
const SECTIONS_MAX: usize = 64;
/// The cached sections may take `memory_bytes_max` divided by this, in addition to the cached segments.
const SECTIONS_MEMORY_DIVISOR: usize = 8;

/// Batch positions of recently read segments.
#[derive(Debug)]
pub(super) struct PositionCache {
    /// Positions of all batches, by segment number.
    segments: SortedMap<u64, CachedSegment>,
    /// Sections that were read from trailers, oldest first.
    sections: VecDeque<CachedSection>,
    /// Number of calls of `get_or_scan` so far. It is the clock for the LRU eviction.
    lookup_count: u64,
    /// Limit of the memory that `segments` takes.
    memory_bytes_max: usize,
}

#[derive(Debug, Default)]
struct CachedSegment {
    /// The cache's `lookup_count` at the last lookup of this segment.
    last_lookup: u64,
    positions: BatchPositions,
}

/// Positions of one partition's batches, from the [trailer](super::trailer) of a segment.
#[derive(Debug)]
struct CachedSection {
    segment_number: u64,
    partition: PartitionId,
    positions: BatchPositions,
}

impl PositionCache {
    pub(super) fn new(memory_bytes_max: usize) -> PositionCache {
        PositionCache {
            segments: SortedMap::new(),
            sections: VecDeque::new(),
            lookup_count: 0,
            memory_bytes_max,
        }
    }

    /// Adds the segment that receives records from now on. It is not evicted, because its trailer is yet to be written.
    pub(super) fn add_current(&mut self, segment_number: u64, positions: BatchPositions) {
        self.segments.insert(segment_number, CachedSegment { last_lookup: self.lookup_count, positions });
        self.evict(segment_number);
    }

    /// Adds a batch that was just written. `entry` is its header.
    pub(super) fn add_batch(
        &mut self,
        partition: PartitionId,
        entry: &Entry<PayloadLocation>,
        payload: &[u8],
    ) {
        let payload_location = &entry.records;
        if let Some(cached) = self.segments.get_mut(&payload_location.segment) {
            cached.positions.add_batch(partition, entry, payload);
        }
    }

    /// Removes the positions of a segment, including its sections.
    pub(super) fn remove(&mut self, segment_number: u64) {
        self.segments.remove(&segment_number);
        self.sections.retain(|section| section.segment_number != segment_number);
    }

    /// Returns the positions of all batches in a segment, if they are cached.
    pub(super) fn get(&self, segment_number: u64) -> Option<&BatchPositions> {
        self.segments.get(&segment_number).map(|cached| &cached.positions)
    }

    /// Returns the positions of a partition's batches from the trailer of a segment, if they are cached.
    pub(super) fn section(&self, segment_number: u64, partition: PartitionId) -> Option<&BatchPositions> {
        let section = self
            .sections
            .iter()
            .find(|section| section.segment_number == segment_number && section.partition == partition)?;
        Some(&section.positions)
    }

    /// Adds a section, after it has evicted the oldest ones that exceed the limits.
    pub(super) fn add_section(
        &mut self,
        segment_number: u64,
        partition: PartitionId,
        positions: BatchPositions,
    ) {
        let mut sections_bytes: usize =
            self.sections.iter().map(|section| section.positions.memory_bytes()).sum();
        let sections_bytes_max = self.memory_bytes_max / SECTIONS_MEMORY_DIVISOR;
        while self.sections.len() >= SECTIONS_MAX || sections_bytes > sections_bytes_max {
            let Some(oldest_section) = self.sections.pop_front() else { break };
            sections_bytes -= oldest_section.positions.memory_bytes();
        }
        self.sections.push_back(CachedSection { segment_number, partition, positions });
    }

    /// Returns whether the positions of all batches in a segment are cached. Sections do not count.
    pub(super) fn contains(&self, segment_number: u64) -> bool {
        self.segments.contains_key(&segment_number)
    }

    /// Returns whether the last scan of a segment has found invalid records.
    pub(super) fn has_damage(&self, segment_number: u64) -> bool {
        self.get(segment_number).is_some_and(|positions| positions.has_damage)
    }

    /// Returns the batch positions of a segment, and scans its file if necessary.
    pub(super) fn get_or_scan(
        &mut self,
        folder: &dyn DynFolder,
        owner_hash: u64,
        segment: &SegmentInfo,
    ) -> io::Result<&BatchPositions> {
        let segment_number = segment.number;
        self.lookup_count += 1;
        if !self.contains(segment_number) {
            let positions = scan_segment(folder, owner_hash, segment)?;
            self.segments.insert(segment_number, CachedSegment { last_lookup: self.lookup_count, positions });
            self.evict(segment_number);
        }
        // The entry exists, because `evict` has kept it.
        let cached = self.segments.entry(segment_number).or_default();
        cached.last_lookup = self.lookup_count;
        Ok(&cached.positions)
    }

    /// Evicts the least recently read segments until the cache fits, but never the one that was just added or the current one.
    fn evict(&mut self, added_segment_number: u64) {
        let mut cached_bytes: usize =
            self.segments.values().map(|cached| cached.positions.memory_bytes()).sum();
        // The current segment has the highest number.
        let current_number = self.segments.keys().next_back().copied();
        let is_evictable = |number: u64| number != added_segment_number && Some(number) != current_number;
        while cached_bytes > self.memory_bytes_max {
            let candidates = self.segments.iter().filter(|(number, _)| is_evictable(**number));
            let Some((&least_recent_number, cached)) =
                candidates.min_by_key(|(_, cached)| cached.last_lookup)
            else {
                break;
            };
            cached_bytes -= cached.positions.memory_bytes();
            self.segments.remove(&least_recent_number);
        }
        // There is no lossless conversion from `usize` to `f64`, so a size of 4 GiB or more saturates.
        let gauge_value = u32::try_from(cached_bytes).map_or(f64::MAX, f64::from);
        metrics::gauge!("rivven_record_index_bytes").set(gauge_value);
    }
}

/// Reads a segment, and finds its batches. Damage is not an error, but is reported in the result.
pub(super) fn scan_segment(
    folder: &dyn DynFolder,
    owner_hash: u64,
    segment: &SegmentInfo,
) -> io::Result<BatchPositions> {
    let mut load_result = LoadedSegment::load(folder, segment.number, owner_hash);
    let has_bad_blocks = matches!(&load_result, Err(SegmentError::Io(error)) if is_bad_block(error));
    if has_bad_blocks {
        load_result = LoadedSegment::load_with_bad_blocks_zeroed(folder, segment.number, owner_hash);
    }
    let mut positions = match load_result {
        Ok(loaded_segment) => scan_batch_positions(loaded_segment, segment.end),
        Err(SegmentError::Io(error)) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        // The file is missing or has an invalid header, so none of its batches can be found.
        Err(
            SegmentError::Io(_)
            | SegmentError::OtherOwner
            | SegmentError::Header(_)
            | SegmentError::Damaged(_),
        ) => BatchPositions::of_unreadable_segment(),
    };
    positions.has_holes |= has_bad_blocks;
    positions.has_damage |= positions.has_holes;
    Ok(positions)
}

/// Finds the batches in the records before the byte offset `records_end`.
///
/// A batch with a damaged payload becomes a *placeholder*, which keeps only its header. A record that is damaged elsewhere is a
/// *hole*, and yields no batches.
pub(super) fn scan_batch_positions(mut loaded_segment: LoadedSegment, records_end: u64) -> BatchPositions {
    let mut positions = BatchPositions::default();
    let first_hole = loaded_segment.visit_verified_records(records_end, |decoded, file_bytes| {
        positions.has_damage |= !decoded.damaged_payload_offsets.is_empty();
        for change in decoded.changes() {
            let Some((partition, entry)) = change.batch() else { continue };
            let length = if decoded.lacks_payload_of(entry) { PLACEHOLDER_LENGTH } else { entry.length };
            let payload_range = entry.records.byte_range();
            let payload = file_bytes.get(payload_range).unwrap_or_default();
            positions.add_batch(partition, &Entry { length, ..entry.clone() }, payload);
        }
    });
    positions.has_holes = first_hole.is_some();
    positions.has_damage |= positions.has_holes;
    // The scan may have corrected bytes in memory that are still wrong in the file.
    positions.corrections = loaded_segment.corrections;
    positions
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::id::{LeaderEpoch, Offset, TopicId};
    use crate::base::time::WallSeconds;

    #[test]
    fn cache_stays_within_its_memory_limit() {
        // The positions of a segment take 1274 bytes.
        let mut position_cache = PositionCache::new(3000);
        for segment in 1..=5 {
            position_cache.add_current(segment, BatchPositions::default());
            for first in 0..90 {
                let first = Offset::new(segment * 90 + first);
                let epoch = LeaderEpoch::new(1);
                let records = PayloadLocation::new(segment, 0, 100);
                let entry =
                    Entry { first, epoch, count: 1, stamp: None, time: WallSeconds(1), length: 100, records };
                let partition = PartitionId { topic: TopicId::new(1), number: 0 };
                position_cache.add_batch(partition, &entry, &[]);
            }
        }
        position_cache.add_current(6, BatchPositions::default());
        let kept: Vec<u64> = position_cache.segments.keys().copied().collect();
        assert_eq!(kept, [4, 5, 6]);
    }
}
