//! Positions of the batches in one segment. They are read from its [trailer](super::trailer) or its records, and cached.
//!
//! The positions of a partition's log are kept in the order in which they were written, encoded in *blocks* of consecutive
//! batches. If the offsets of two blocks overlap, the log was truncated, and the later block is the valid one. The
//! [index](super::index) knows which parts of the log still exist. An *extent* is such a part in one segment.
//!
//! A batch is represented by an [`Entry`]: its header, with the location of its payload in the field `records`.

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

/// Payload length of a *placeholder*, which is a batch whose payload is lost.
pub(super) const PLACEHOLDER_LENGTH: u32 = 0;
/// Length at which a block is full, in bytes. A read decodes whole blocks.
const FULL_BLOCK_BYTES: usize = 4000;
/// Approximate memory for an empty block and its place in the map, in bytes.
const BLOCK_MEMORY_OVERHEAD_BYTES: usize = 250;
/// Maximum size of an empty block in a trailer, including the checksum and directory entry of its partition, in bytes.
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
    /// Upper bound on the size of the blocks in a trailer. Only `add_batch` raises it.
    trailer_bytes_max: usize,
    /// The correct values of the bytes that are wrong in the file.
    pub(super) corrections: Vec<Correction>,
    /// Whether the segment has damaged payloads or holes.
    pub(super) has_damage: bool,
    /// Whether the segment has *holes*: damage outside of payloads, or parts that the disk cannot read.
    pub(super) has_holes: bool,
    /// Whether some batches have no payload, because it is lost.
    pub(super) has_placeholders: bool,
}

/// Consecutive batches of one leader epoch, which have the partition offsets `first..end`.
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
    /// Producer ID and sequence number, if the batch has them.
    stamp: Option<Stamp>,
    /// Time at which the leader wrote the batch.
    time: WallSeconds,
    /// Length of the payload in bytes, or [`PLACEHOLDER_LENGTH`].
    length: u32,
    /// Byte offset of the payload in the segment.
    at: u64,
    fingerprint: Fingerprint,
}

impl BatchPositions {
    /// Returns the positions of a segment that is one large hole.
    pub(super) fn of_unreadable_segment() -> BatchPositions {
        BatchPositions { has_damage: true, has_holes: true, ..BatchPositions::default() }
    }

    /// Returns the batch that contains the offset `from`, and the rest of its block within `extent`.
    ///
    /// The result is empty if no batch contains `from`.
    pub(super) fn batches_from(
        &self,
        partition: PartitionId,
        extent: &LogExtent,
        from: Offset,
    ) -> Vec<Entry<PayloadLocation>> {
        let mut valid_end_offset = extent.end;
        for block in self.blocks_of(partition, extent).rev() {
            if from < block.first {
                // This block was written later, so it replaces the earlier blocks from its first offset on.
                valid_end_offset = valid_end_offset.min(block.first);
            } else if from < block.end {
                return block.decode_batches(extent.segment, from, valid_end_offset);
            }
        }
        Vec::new()
    }

    /// For an offset `from` that no batch contains, returns the start of the next block, or else the end of the extent.
    pub(super) fn end_of_missing_records(
        &self,
        partition: PartitionId,
        extent: &LogExtent,
        from: Offset,
    ) -> Offset {
        let mut missing_end = extent.end;
        for block in self.blocks_of(partition, extent) {
            if from < block.first {
                missing_end = missing_end.min(block.first);
            }
        }
        missing_end
    }

    /// Returns the offsets in an extent whose batches are missing or have no payload.
    pub(super) fn lost_ranges(&self, partition: PartitionId, extent: &LogExtent) -> Vec<Range<Offset>> {
        let mut lost_ranges = Vec::new();
        let mut from = extent.first;
        while from < extent.end {
            let batches = self.batches_from(partition, extent, from);
            let Some(last_batch) = batches.last() else {
                let missing_end = self.end_of_missing_records(partition, extent, from);
                lost_ranges.push(from..missing_end);
                from = missing_end;
                continue;
            };
            let placeholders = batches.iter().filter(|batch| batch.length == PLACEHOLDER_LENGTH);
            lost_ranges.extend(placeholders.map(|batch| batch.first.max(from)..batch.end()));
            from = last_batch.end();
        }
        lost_ranges
    }

    /// Returns the blocks that can belong to an extent, which are those of its leader epoch.
    ///
    /// The epoch rules out truncated blocks even if the disk has lost the write that replaced them.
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

    /// Returns whether a batch was [added](BatchPositions::add_batch), which is the only way in which the trailer grows.
    pub(super) fn has_batches(&self) -> bool {
        self.trailer_bytes_max > 0
    }

    /// Returns an upper bound on the size of the trailer after `batch_count` further batches, in bytes.
    pub(super) fn trailer_bytes_max_after(&self, batch_count: usize) -> usize {
        self.trailer_bytes_max + batch_count * (BLOCK_TRAILER_OVERHEAD_BYTES_MAX + PACKED_POSITION_BYTES_MAX)
    }

    /// Iterates over the partitions in ascending order, each with its *section* of the trailer: its encoded blocks.
    pub(super) fn encode_sections(&self) -> impl Iterator<Item = (PartitionId, Vec<u8>)> {
        self.blocks.iter().map(|(partition, blocks)| (*partition, codec::encode(blocks)))
    }

    /// Decodes the blocks of one partition, as `encode_sections` has returned them.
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
        self.has_placeholders |= length == PLACEHOLDER_LENGTH;
        let blocks = self.blocks.entry(partition).or_default();
        let can_extend = |last_block: &mut Block| {
            last_block.end == first
                && last_block.epoch == epoch
                && last_block.encoded.len() < FULL_BLOCK_BYTES
        };
        // Takes out the last block, or begins a new one. Either is pushed below.
        let mut block = blocks.pop_if(can_extend).unwrap_or_else(|| {
            self.memory_bytes += BLOCK_MEMORY_OVERHEAD_BYTES;
            self.trailer_bytes_max += BLOCK_TRAILER_OVERHEAD_BYTES_MAX;
            Block { first, end: first, epoch, encoded: Vec::new() }
        });
        let capacity_before = block.encoded.capacity();
        let encoded_bytes_before = block.encoded.len();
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
        self.trailer_bytes_max += block.encoded.len() - encoded_bytes_before;
        block.end = entry.end();
        blocks.push(block);
    }
}

impl Block {
    /// Returns the batches that have records at the offsets `from..end`. The last one is truncated at `end`.
    fn decode_batches(&self, segment: u64, from: Offset, end: Offset) -> Vec<Entry<PayloadLocation>> {
        let mut next_offset = self.first;
        let mut rest = &self.encoded[..];
        let mut batches = Vec::new();
        while next_offset < end.min(self.end) {
            let (packed, consumed_bytes) = codec::decode_prefix(rest).expect("it was encoded here");
            let PackedPosition { count, stamp, time, length, at: payload_offset, fingerprint } = packed;
            let count_until_end = saturating_u32(end.value() - next_offset.value());
            let entry = Entry {
                first: next_offset,
                epoch: self.epoch,
                count: count.min(count_until_end),
                stamp,
                time,
                length,
                records: PayloadLocation { segment, offset: payload_offset, length, fingerprint },
            };
            next_offset = entry.end();
            rest = &rest[consumed_bytes..];
            if from < entry.end() {
                batches.push(entry);
            }
        }
        batches
    }
}
