//! The trailer of a full segment: the [positions](super::positions) of its batches, so that a read need not scan the segment.
//!
//! ```text
//!   segment:     header │ records │ unused │ section │ section │ … │ directory │ number of sections 4
//!   section:     XXH3-64 of the rest 8 │ the blocks of one partition
//!   directory:   for each partition, in ascending order:  topic 8 │ number 4 │ offset of its section 8 │ length 4
//! ```
//!
//! The numbers are sizes in bytes. A *block* encodes the positions of consecutive batches. A read finds its section by a binary
//! search in the directory, so it need not load the sections of other partitions.
//!
//! The trailer holds nothing that the records lack. If it is missing or damaged, the segment is scanned. The checksums are
//! seeded with the `owner_hash` of the node and its cluster, the segment's number and the end of its records, so a stale trailer
//! in a recycled file is invalid. Releases without trailers ignore one, as they ignore all stale bytes after the last record.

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

/// An encoded trailer.
pub(super) struct Trailer {
    /// The byte offset at which it must be written, so that it ends with the file.
    pub(super) offset: u64,
    pub(super) bytes: Vec<u8>,
}

/// Location of one partition's section.
struct DirectoryEntry {
    partition: PartitionId,
    /// Byte offset of the section in the file.
    offset: u64,
    /// Length of the section with its checksum, in bytes.
    length: u32,
}

/// Encodes the trailer of a segment. Returns `None` if it does not fit behind the records.
pub(super) fn encode(positions: &BatchPositions, owner_hash: u64, segment: &SegmentInfo) -> Option<Trailer> {
    let mut bytes = Vec::new();
    let mut directory = Vec::new();
    for (partition, encoded_blocks) in positions.encode_sections() {
        let length = saturating_u32(CHECKSUM_BYTES + encoded_blocks.len());
        // This offset is relative to the trailer, until the trailer's own offset is known.
        directory.push(DirectoryEntry { partition, offset: to_u64(bytes.len()), length });
        bytes.extend_from_slice(&section_checksum(&encoded_blocks, owner_hash, segment, partition));
        bytes.extend_from_slice(&encoded_blocks);
    }
    let trailer_length = to_u64(bytes.len() + directory.len() * DIRECTORY_ENTRY_BYTES + SECTION_COUNT_BYTES);
    let SegmentInfo { length: file_length, end: records_end, .. } = *segment;
    let unused_bytes = file_length.saturating_sub(records_end);
    if trailer_length > unused_bytes {
        return None;
    }
    let trailer_offset = file_length - trailer_length;
    for entry in &mut directory {
        entry.offset += trailer_offset;
        entry.encode_into(&mut bytes);
    }
    bytes.extend_from_slice(&saturating_u32(directory.len()).to_le_bytes());
    Some(Trailer { offset: trailer_offset, bytes })
}

/// Reads the positions of one partition's batches. Returns `None` if the trailer has no intact section for it.
pub(super) fn read(
    file: &dyn DynFile,
    owner_hash: u64,
    segment: &SegmentInfo,
    partition: PartitionId,
) -> Option<BatchPositions> {
    let DirectoryEntry { offset, length, .. } = find_directory_entry(file, segment, partition)?;
    // The directory has no checksum, so the entry may be garbage.
    let section_end = offset.checked_add(u64::from(length))?;
    if section_end > segment.length {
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

/// Searches the directory for a partition. Returns `None` if it has no entry, or if the directory is unreadable or impossible.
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
        let last_candidate = candidates.end - 1;
        let middle = candidates.start.midpoint(last_candidate);
        let entry_offset = directory_start + middle * to_u64(DIRECTORY_ENTRY_BYTES);
        let entry = DirectoryEntry::decode(&read_array(file, entry_offset)?)?;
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
        let (partition_number, rest) = rest.split_first_chunk()?;
        let (offset, rest) = rest.split_first_chunk()?;
        let length = rest.first_chunk()?;
        Some(DirectoryEntry {
            partition: PartitionId {
                topic: TopicId::new(u64::from_le_bytes(*topic)),
                number: u32::from_le_bytes(*partition_number),
            },
            offset: u64::from_le_bytes(*offset),
            length: u32::from_le_bytes(*length),
        })
    }
}
