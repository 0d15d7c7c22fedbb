//! The trailer of a full segment: the [positions](super::positions) of its batches, so that a read need not scan the segment.
//!
//! ```text
//!   segment:     header │ records │ unused │ section │ section │ … │ directory │ number of sections 4
//!   section:     XXH3-64 of the rest 8 │ the blocks of one partition
//!   directory:   for each partition, in ascending order:  topic 8 │ number 4 │ offset of its section 8 │ length 4
//! ```
//!
//! A read finds its section by a binary search in the file, so its cost does not depend on the other partitions.
//!
//! The trailer holds nothing that the records lack. If it is missing or damaged, the segment is scanned. The checksums are
//! seeded with the segment's number and end, which rules out the trailer of a recycled file. Earlier releases take a trailer
//! for such old bytes, too.

use core::cmp::Ordering;

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::current::SegmentInfo;
use super::folder::DynFile;
use super::positions::BatchPositions;
use crate::base::codec;
use crate::base::id::{PartitionId, TopicId};
use crate::base::primitives::{saturating_u32, to_u64, to_usize};

const CHECKSUM_BYTES: usize = 8;
const DIRECTORY_ENTRY_BYTES: usize = 24;
const SECTION_COUNT_BYTES: usize = 4;

/// An entry of the directory.
struct DirectoryEntry {
    partition: PartitionId,
    offset: u64,
    length: u32,
}

/// Returns the trailer of a segment and its offset, or `None` if it does not fit behind the records.
pub(super) fn encode(
    positions: &BatchPositions,
    owner_hash: u64,
    segment: &SegmentInfo,
) -> Option<(u64, Vec<u8>)> {
    let mut bytes = Vec::new();
    let mut directory = Vec::new();
    for (partition, encoded_blocks) in positions.encode_sections() {
        let length = saturating_u32(CHECKSUM_BYTES + encoded_blocks.len());
        directory.push(DirectoryEntry { partition, offset: to_u64(bytes.len()), length });
        bytes.extend_from_slice(&section_checksum(&encoded_blocks, owner_hash, segment, partition));
        bytes.extend_from_slice(&encoded_blocks);
    }
    let length = bytes.len() + directory.len() * DIRECTORY_ENTRY_BYTES + SECTION_COUNT_BYTES;
    let start = segment.length.checked_sub(to_u64(length))?;
    if start < segment.end {
        return None;
    }
    for entry in &directory {
        DirectoryEntry { offset: start + entry.offset, ..*entry }.encode_into(&mut bytes);
    }
    bytes.extend_from_slice(&saturating_u32(directory.len()).to_le_bytes());
    Some((start, bytes))
}

/// Reads the positions of one partition's batches. Returns `None` if the trailer has no intact section for it.
pub(super) fn read(
    file: &dyn DynFile,
    owner_hash: u64,
    segment: &SegmentInfo,
    partition: PartitionId,
) -> Option<BatchPositions> {
    let DirectoryEntry { offset, length, .. } = find_directory_entry(file, segment, partition)?;
    if offset.checked_add(length.into())? > segment.length {
        return None;
    }
    let mut bytes = vec![0; to_usize(length)];
    file.read(offset, &mut bytes).ok()?;
    let (stored_checksum, encoded_blocks) = bytes.split_first_chunk()?;
    if *stored_checksum != section_checksum(encoded_blocks, owner_hash, segment, partition) {
        return None;
    }
    BatchPositions::decode_section(partition, encoded_blocks)
}

fn find_directory_entry(
    file: &dyn DynFile,
    segment: &SegmentInfo,
    partition: PartitionId,
) -> Option<DirectoryEntry> {
    let directory_end = segment.length.checked_sub(to_u64(SECTION_COUNT_BYTES))?;
    let section_count = u64::from(u32::from_le_bytes(read_array(file, directory_end)?));
    let directory_start = directory_end.checked_sub(section_count * to_u64(DIRECTORY_ENTRY_BYTES))?;
    let mut candidates = 0..section_count;
    while !candidates.is_empty() {
        let middle = candidates.start.midpoint(candidates.end - 1);
        let entry = DirectoryEntry::decode(&read_array(
            file,
            directory_start + middle * to_u64(DIRECTORY_ENTRY_BYTES),
        )?)?;
        match entry.partition.cmp(&partition) {
            Ordering::Less => candidates.start = middle + 1,
            Ordering::Equal => return Some(entry),
            Ordering::Greater => candidates.end = middle,
        }
    }
    None
}

fn read_array<const LENGTH: usize>(file: &dyn DynFile, offset: u64) -> Option<[u8; LENGTH]> {
    let mut bytes = [0; LENGTH];
    file.read(offset, &mut bytes).ok()?;
    Some(bytes)
}

fn section_checksum(
    encoded_blocks: &[u8],
    owner_hash: u64,
    segment: &SegmentInfo,
    partition: PartitionId,
) -> [u8; CHECKSUM_BYTES] {
    let seed = xxh3_64(&codec::encode(&(owner_hash, segment.number, segment.end, partition)));
    xxh3_64_with_seed(encoded_blocks, seed).to_le_bytes()
}

impl DirectoryEntry {
    fn encode_into(&self, bytes: &mut Vec<u8>) {
        bytes.extend_from_slice(&self.partition.topic.value().to_le_bytes());
        bytes.extend_from_slice(&self.partition.number.to_le_bytes());
        bytes.extend_from_slice(&self.offset.to_le_bytes());
        bytes.extend_from_slice(&self.length.to_le_bytes());
    }

    fn decode(bytes: &[u8; DIRECTORY_ENTRY_BYTES]) -> Option<DirectoryEntry> {
        let (topic, rest) = bytes.split_first_chunk()?;
        let (number, rest) = rest.split_first_chunk()?;
        let (offset, rest) = rest.split_first_chunk()?;
        let topic = TopicId::new(u64::from_le_bytes(*topic));
        Some(DirectoryEntry {
            partition: PartitionId { topic, number: u32::from_le_bytes(*number) },
            offset: u64::from_le_bytes(*offset),
            length: u32::from_le_bytes(*rest.first_chunk()?),
        })
    }
}
