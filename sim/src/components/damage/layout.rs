//! The files of a segment log, as far as it takes to place damage and to imitate other releases.

use core::ops::Range;

use rivven_cluster::driver::{FileBytes as _, Folder as _};
use rivven_cluster::primitives::{to_u64, to_usize};
use rivven_cluster::wire::codec;

use crate::cluster::storage::folder::SimFolder;

pub(super) const SEGMENT_HEADER_BYTES: usize = 44;
pub(super) const RECORD_HEADER_BYTES: usize = 24;
const FIRST_RECORD_OFFSET: usize = 4096;
/// Each record starts at a multiple of this.
pub(super) const RECORD_ALIGNMENT: usize = 8;
/// The segment's number and salt in its header.
const NUMBER_AND_SALT: Range<usize> = 16..32;
/// The part of a record's header that its checksums cover.
const SERIAL_AND_PREVIOUS_CHECKSUM: Range<usize> = 8..20;
/// The reversed polynomial of CRC-32C.
const CASTAGNOLI: u32 = 0x82F6_3B78;

// The checksums in the header of a record: that of the record, that of the previous record, and that of the header.
const RECORD_CHECKSUM: Range<usize> = 4..8;
const PREVIOUS_CHECKSUM: Range<usize> = 16..20;
const HEADER_CHECKSUM: Range<usize> = 20..RECORD_HEADER_BYTES;

pub(super) fn names_with_prefix(disk: &SimFolder, prefix: &str) -> Vec<String> {
    let mut names = disk.attach().list().expect("the directory is readable");
    names.retain(|name| name.starts_with(prefix));
    names
}

pub(super) fn overwrite(disk: &SimFolder, name: &str, offset: usize, bytes: &[u8]) {
    let mut file = disk.attach().open(name).expect("the file exists");
    // Damage needs no free space, also where the file has a hole.
    let result = disk.without_limit(|| file.write(to_u64(offset), bytes));
    result.and_then(|()| file.sync()).expect("the disk is sound");
    disk.settle();
}

pub(super) fn remove(disk: &SimFolder, name: &str) {
    disk.attach().remove(name).and_then(|()| disk.attach().sync()).expect("the directory is writable");
    disk.settle();
}

/// Returns the byte ranges of the records of a segment, up to the first invalid header.
pub(super) fn record_ranges(segment: &[u8]) -> Vec<Range<usize>> {
    let mut records = Vec::new();
    let mut offset = FIRST_RECORD_OFFSET;
    let mut previous_checksum = None;
    while let Some(header) = segment.get(offset..offset + RECORD_HEADER_BYTES) {
        let body_length = to_usize(u32::from_le_bytes(*header.first_chunk().expect("a header has a length")));
        let end = offset + RECORD_HEADER_BYTES + body_length;
        let breaks_chain = previous_checksum.is_some_and(|checksum| checksum != &header[PREVIOUS_CHECKSUM]);
        if body_length == 0 || end > segment.len() || breaks_chain {
            break;
        }
        previous_checksum = Some(&header[RECORD_CHECKSUM]);
        records.push(offset..end);
        offset = end.next_multiple_of(RECORD_ALIGNMENT);
    }
    records
}

/// Rewrites an intact log as a release without seals would have written it.
pub(super) fn remove_seals(disk: &SimFolder) {
    // A seal is encoded as the high watermark of partition `u32::MAX` of topic 0, so its encoding begins with these bytes.
    let seal_prefix = codec::encode(&(0_u64, u32::MAX, 2_u32, 4_u32));
    let mut previous_checksum = [0; 4];
    for name in names_with_prefix(disk, "log-") {
        let mut bytes = disk.content(&name).expect("the file is listed").to_vec();
        let number_and_salt = bytes[NUMBER_AND_SALT].to_vec();
        for record in record_ranges(&bytes) {
            let offset = to_u64(record.start).to_le_bytes();
            let (header, body) = bytes[record].split_at_mut(RECORD_HEADER_BYTES);
            if let Some(seal_offset) =
                body.windows(seal_prefix.len()).position(|window| window == seal_prefix)
            {
                // With topic 1 instead of 0, the change is no seal and has no effect.
                body[seal_offset] = 1;
            }
            header[PREVIOUS_CHECKSUM].copy_from_slice(&previous_checksum);
            let checksum_prefix =
                [&number_and_salt[..], &offset, &header[SERIAL_AND_PREVIOUS_CHECKSUM], &[0; 4]].concat();
            previous_checksum = crc32c(&[&checksum_prefix[..], body].concat());
            header[RECORD_CHECKSUM].copy_from_slice(&previous_checksum);
            let header_checksum = crc32c(
                &[&checksum_prefix[..], &to_u64(body.len()).to_le_bytes(), &previous_checksum].concat(),
            );
            header[HEADER_CHECKSUM].copy_from_slice(&header_checksum);
        }
        overwrite(disk, &name, 0, &bytes);
    }
    remove(disk, "checkpoint");
}

pub(super) fn crc32c(bytes: &[u8]) -> [u8; 4] {
    let mut crc = u32::MAX;
    for byte in bytes {
        crc ^= u32::from(*byte);
        for _ in 0..8 {
            crc = (crc >> 1) ^ ((crc & 1) * CASTAGNOLI);
        }
    }
    (!crc).to_le_bytes()
}
