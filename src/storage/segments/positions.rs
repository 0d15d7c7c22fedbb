//! Positions of the batches in one segment. They are read from its [trailer](super::trailer) or its records, and cached.
//!
//! The positions of a log are kept in the order in which they were written, encoded in *blocks* of consecutive batches. Where
//! blocks overlap, the log was truncated, and the later one counts. The [index](super::index) knows which part of the log
//! still exists.

use core::ops::Range;

use serde::{Deserialize, Serialize};

use super::content::Correction;
use super::index::LogExtent;
use super::logs::{Fingerprint, PayloadLocation};
use crate::base::codec;
use crate::base::id::{LeaderEpoch, Offset, PartitionId};
use crate::base::primitives::saturating_u32;
use crate::base::sorted_map::SortedMap;
use crate::base::time::WallSeconds;
use crate::partition::log::Entry;
use crate::partition::replica::io::Stamp;

/// Length at which a block is full, in bytes. A read decodes whole blocks.
const FULL_BLOCK_BYTES: usize = 4000;
/// Approximate memory for an empty block and its place in the map, in bytes.
const BLOCK_MEMORY_OVERHEAD_BYTES: usize = 250;
/// Maximum size of an empty block in a trailer, with a section of its own, in bytes.
const BLOCK_TRAILER_OVERHEAD_BYTES_MAX: usize = 80;
/// Maximum size of a [`PackedPosition`], in bytes.
const PACKED_POSITION_BYTES_MAX: usize = 52;

/// Positions of the batches in one segment.
#[derive(Debug, Default)]
pub(super) struct BatchPositions {
    /// The blocks of each partition, in the order in which they were written.
    blocks: SortedMap<PartitionId, Vec<Block>>,
    /// Approximate memory that the blocks take.
    memory_bytes: usize,
    /// Upper bound on their size in a trailer, in bytes.
    trailer_bytes_max: usize,
    /// The bytes that are wrong in the file.
    pub(super) corrections: Vec<Correction>,
    /// Whether some records of the segment are invalid.
    pub(super) has_damage: bool,
    /// Whether that damage is not confined to payloads, or the disk cannot read a part of the file.
    pub(super) has_holes: bool,
    /// Whether some batches have no payload, because it is lost.
    pub(super) has_placeholders: bool,
}

#[derive(Debug, Deserialize, Serialize)]
struct Block {
    first: Offset,
    end: Offset,
    epoch: LeaderEpoch,
    /// A [`PackedPosition`] for each batch.
    #[serde(serialize_with = "codec::bytes")]
    encoded: Vec<u8>,
}

/// A batch in a [`Block`], which supplies its first offset and its epoch.
#[derive(Deserialize, Serialize)]
struct PackedPosition {
    /// Number of records.
    count: u32,
    stamp: Option<Stamp>,
    time: WallSeconds,
    /// Length of the payload in bytes, or 0 if it is lost.
    length: u32,
    /// Offset of the payload in the segment.
    at: u64,
    fingerprint: Fingerprint,
}

impl BatchPositions {
    /// Returns some consecutive batches of an extent, from the one that contains `from`. Returns none if that one is missing.
    pub(super) fn batches_from(
        &self,
        partition: PartitionId,
        extent: &LogExtent,
        from: Offset,
    ) -> Vec<Entry<PayloadLocation>> {
        let mut valid_end = extent.end;
        for block in self.blocks_of(partition, extent).rev() {
            if from < block.first {
                // This block was written later, so it replaces the earlier blocks from its first offset on.
                valid_end = valid_end.min(block.first);
            } else if from < block.end {
                return block.unpack(extent.segment, from, valid_end);
            }
        }
        Vec::new()
    }

    /// Returns the offset after missing records that begin at `from`.
    pub(super) fn end_of_missing_records(
        &self,
        partition: PartitionId,
        extent: &LogExtent,
        from: Offset,
    ) -> Offset {
        let later_starts =
            self.blocks_of(partition, extent).map(|block| block.first).filter(|first| from < *first);
        later_starts.fold(extent.end, Offset::min)
    }

    /// Returns the offsets in an extent whose batches are missing or have no payload.
    pub(super) fn lost_ranges(&self, partition: PartitionId, extent: &LogExtent) -> Vec<Range<Offset>> {
        let mut lost_ranges = Vec::new();
        let mut from = extent.first;
        while from < extent.end {
            let batches = self.batches_from(partition, extent, from);
            let end = batches
                .last()
                .map_or_else(|| self.end_of_missing_records(partition, extent, from), Entry::end);
            if batches.is_empty() {
                lost_ranges.push(from..end);
            }
            let placeholders = batches.iter().filter(|entry| entry.length == 0);
            lost_ranges.extend(placeholders.map(|entry| entry.first.max(from)..entry.end()));
            from = end;
        }
        lost_ranges
    }

    /// Returns the blocks that can belong to an extent. A block of another epoch was truncated, even if the record with that
    /// truncation is lost.
    fn blocks_of(
        &self,
        partition: PartitionId,
        extent: &LogExtent,
    ) -> impl DoubleEndedIterator<Item = &Block> {
        self.blocks.get(&partition).into_iter().flatten().filter(|block| block.epoch == extent.epoch)
    }

    /// Returns the approximate memory that the positions take, in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// Returns whether a batch was [added](BatchPositions::add_batch).
    pub(super) fn has_batches(&self) -> bool {
        self.trailer_bytes_max > 0
    }

    /// Returns an upper bound on the size of the trailer after `batch_count` further batches, in bytes.
    pub(super) fn trailer_bytes_max_after(&self, batch_count: usize) -> usize {
        self.trailer_bytes_max + batch_count * (BLOCK_TRAILER_OVERHEAD_BYTES_MAX + PACKED_POSITION_BYTES_MAX)
    }

    /// Iterates over the partitions in ascending order, each with its encoded blocks.
    pub(super) fn encode_sections(&self) -> impl Iterator<Item = (PartitionId, Vec<u8>)> {
        self.blocks.iter().map(|(partition, blocks)| (*partition, codec::encode(blocks)))
    }

    /// Decodes the positions of one partition.
    pub(super) fn decode_section(partition: PartitionId, encoded: &[u8]) -> Option<BatchPositions> {
        let blocks: Vec<Block> = codec::decode_state(encoded).ok()?;
        let memory_bytes = encoded.len() + blocks.len() * BLOCK_MEMORY_OVERHEAD_BYTES;
        Some(BatchPositions {
            blocks: SortedMap::from([(partition, blocks)]),
            memory_bytes,
            ..BatchPositions::default()
        })
    }

    /// Adds the next batch of a log.
    pub(super) fn add_batch(
        &mut self,
        partition: PartitionId,
        entry: &Entry<PayloadLocation>,
        payload: &[u8],
    ) {
        let Entry { first, epoch, count, stamp, time, length, records } = *entry;
        self.has_placeholders |= length == 0;
        let blocks = self.blocks.entry(partition).or_default();
        let can_extend = |last_block: &mut Block| {
            last_block.end == first
                && last_block.epoch == epoch
                && last_block.encoded.len() < FULL_BLOCK_BYTES
        };
        let mut block = blocks.pop_if(can_extend).unwrap_or_else(|| {
            self.memory_bytes += BLOCK_MEMORY_OVERHEAD_BYTES;
            self.trailer_bytes_max += BLOCK_TRAILER_OVERHEAD_BYTES_MAX;
            Block { first, end: first, epoch, encoded: Vec::new() }
        });
        let capacity_before = block.encoded.capacity();
        let length_before = block.encoded.len();
        let packed = PackedPosition {
            count,
            stamp,
            time,
            length,
            at: records.offset,
            fingerprint: Fingerprint::of(payload),
        };
        codec::encode_into(&packed, &mut block.encoded);
        self.memory_bytes += block.encoded.capacity() - capacity_before;
        self.trailer_bytes_max += block.encoded.len() - length_before;
        block.end = entry.end();
        blocks.push(block);
    }
}

impl Block {
    /// Returns the batches that have records from `from` up to `end`. The last one is cut at `end`.
    fn unpack(&self, segment: u64, from: Offset, end: Offset) -> Vec<Entry<PayloadLocation>> {
        let mut first = self.first;
        let mut rest = &self.encoded[..];
        let mut batches = Vec::new();
        while first < end.min(self.end) {
            let (packed, consumed_bytes) = codec::decode_prefix(rest).expect("it was encoded here");
            let PackedPosition { count, stamp, time, length, at, fingerprint } = packed;
            let count = count.min(saturating_u32(end.value() - first.value()));
            let records = PayloadLocation { segment, offset: at, length, fingerprint };
            let entry = Entry { first, epoch: self.epoch, count, stamp, time, length, records };
            first = entry.end();
            rest = &rest[consumed_bytes..];
            if from < first {
                batches.push(entry);
            }
        }
        batches
    }
}
