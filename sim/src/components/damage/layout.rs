//! The file format of a segment log, as far as it is needed to place damage and to imitate an earlier release.
//!
//! A *record* here is the unit in which a segment is written: a header and a body. It is not a record of a partition.

use core::ops::Range;

use rivven_cluster::driver::{FileBytes as _, Folder as _};
use rivven_cluster::primitives::{to_u64, to_usize};
use rivven_cluster::wire::codec;

use crate::cluster::storage::folder::SimFolder;

/// Prefix of the file names of segments, and of the small `.gap` files that replace damaged segments.
pub(super) const SEGMENT_PREFIX: &str = "log-";
pub(super) const SEGMENT_HEADER_BYTES: usize = 44;
pub(super) const RECORD_HEADER_BYTES: usize = 24;
/// Byte offset of the first record in a segment.
const FIRST_RECORD_OFFSET: usize = 4096;
/// Each record starts at a multiple of this.
pub(super) const RECORD_ALIGNMENT: usize = 8;
/// Byte range of the segment's number and salt in its header.
const NUMBER_AND_SALT: Range<usize> = 16..32;
/// The reversed polynomial of CRC-32C.
const CRC32C_POLYNOMIAL: u32 = 0x82F6_3B78;

// Byte ranges in the header of a record, which begins with the length of the body.
const RECORD_CHECKSUM: Range<usize> = 4..8;
const SERIAL_NUMBER: Range<usize> = 8..16;
const PREVIOUS_CHECKSUM: Range<usize> = 16..20;
const HEADER_CHECKSUM: Range<usize> = 20..RECORD_HEADER_BYTES;

/// Lists the folder. Like the other functions here, it attaches to the folder as a new process.
pub(super) fn file_names(folder: &SimFolder) -> Vec<String> {
    folder.attach().list().expect("the directory is readable")
}

/// Returns the names of the segments and gap files, oldest first.
pub(super) fn segment_names(folder: &SimFolder) -> Vec<String> {
    names_with_prefix(folder, SEGMENT_PREFIX)
}

pub(super) fn names_with_prefix(folder: &SimFolder, prefix: &str) -> Vec<String> {
    let mut names = file_names(folder);
    names.retain(|name| name.starts_with(prefix));
    names
}

/// Durably overwrites a part of a file, so that no crash undoes it.
pub(super) fn overwrite_durably(folder: &SimFolder, name: &str, offset: usize, bytes: &[u8]) {
    let mut file = folder.attach().open(name).expect("the file exists");
    // The limit on free space does not apply to damage, even if that fills a hole in the file.
    let result = folder.without_space_limit(|| file.write(to_u64(offset), bytes));
    result.and_then(|()| file.sync()).expect("the disk is sound");
    folder.settle();
}

/// Durably deletes a file.
pub(super) fn remove_durably(folder: &SimFolder, name: &str) {
    folder.attach().remove(name).and_then(|()| folder.attach().sync()).expect("the directory is writable");
    folder.settle();
}

/// Returns the byte ranges of the records of a segment, up to the first invalid header.
pub(super) fn record_ranges(segment: &[u8]) -> Vec<Range<usize>> {
    let mut ranges = Vec::new();
    let mut offset = FIRST_RECORD_OFFSET;
    let mut previous_checksum = None;
    while let Some(header) = segment.get(offset..offset + RECORD_HEADER_BYTES) {
        let body_length = to_usize(u32::from_le_bytes(*header.first_chunk().expect("a header has a length")));
        let end = offset + RECORD_HEADER_BYTES + body_length;
        let breaks_chain = previous_checksum.is_some_and(|checksum| checksum != &header[PREVIOUS_CHECKSUM]);
        let is_unwritten = body_length == 0;
        if is_unwritten || end > segment.len() || breaks_chain {
            break;
        }
        previous_checksum = Some(&header[RECORD_CHECKSUM]);
        ranges.push(offset..end);
        offset = end.next_multiple_of(RECORD_ALIGNMENT);
    }
    ranges
}

/// Rewrites an intact log as a release without seals would have written it.
///
/// A *seal* is a second checksum in a record, which covers everything but the payloads.
pub(super) fn remove_seals(folder: &SimFolder) {
    let seal_prefix = seal_prefix();
    let mut previous_checksum = [0; 4];
    for name in segment_names(folder) {
        let mut bytes = folder.durable_content(&name).expect("the file is listed").to_vec();
        let number_and_salt = bytes[NUMBER_AND_SALT].to_vec();
        for record_range in record_ranges(&bytes) {
            let record_offset = to_u64(record_range.start).to_le_bytes();
            let (header, body) = bytes[record_range].split_at_mut(RECORD_HEADER_BYTES);
            if let Some(seal_offset) =
                body.windows(seal_prefix.len()).position(|window| window == seal_prefix)
            {
                // A seal begins with topic 0. With another topic, it is an ordinary high watermark, which has no effect.
                let other_topic = 1;
                body[seal_offset] = other_topic;
            }
            header[PREVIOUS_CHECKSUM].copy_from_slice(&previous_checksum);
            // The input of both checksums begins with these fields. Each has 64 bits, so the previous checksum is padded.
            let padding = [0; 4];
            let common_fields =
                [&number_and_salt[..], &record_offset, &header[SERIAL_NUMBER], &previous_checksum, &padding]
                    .concat();
            let record_checksum = crc32c(&[&common_fields[..], body].concat());
            let body_length = to_u64(body.len()).to_le_bytes();
            let header_checksum = crc32c(&[&common_fields[..], &body_length, &record_checksum].concat());
            header[RECORD_CHECKSUM].copy_from_slice(&record_checksum);
            header[HEADER_CHECKSUM].copy_from_slice(&header_checksum);
            previous_checksum = record_checksum;
        }
        overwrite_durably(folder, &name, 0, &bytes);
    }
    // The checkpoint describes the log as it was before the rewrite.
    remove_durably(folder, "checkpoint");
}

/// Returns the first bytes of each seal, which is encoded as the high watermark of a partition that cannot exist.
fn seal_prefix() -> Vec<u8> {
    let topic = 0_u64;
    let partition = u32::MAX;
    // The variant indexes of the library's `LogOperation::Change` and `What::Committed`.
    let change_variant = 2_u32;
    let committed_variant = 4_u32;
    codec::encode(&(topic, partition, change_variant, committed_variant))
}

/// Returns the CRC-32C of the bytes, in little-endian order.
pub(super) fn crc32c(bytes: &[u8]) -> [u8; 4] {
    let mut crc = u32::MAX;
    for byte in bytes {
        crc ^= u32::from(*byte);
        for _ in 0..u8::BITS {
            crc = if crc & 1 == 1 { (crc >> 1) ^ CRC32C_POLYNOMIAL } else { crc >> 1 };
        }
    }
    (!crc).to_le_bytes()
}
