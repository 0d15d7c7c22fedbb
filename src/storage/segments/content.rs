//! A segment in memory, and the records that are valid in it.
//!
//! A record has a fixed-size *header* and a body. The body consists of the *descriptor*, which is an encoded [`Record`], and the
//! *payloads* of partition batches. The descriptor ends with the *seal*, which is a checksum of the descriptor alone (see
//! [`logs`]). Records of earlier versions have no seal.
//!
//! A single flipped bit in a payload is corrected. The CRC of the record locates it, and the payload's own checksum confirms
//! the result. A damaged header, of the segment or of a record, is rebuilt from the records around it, if a checksum confirms the
//! result. The descriptor is never corrected.

use std::io;

use super::folder::{DynFile, DynFolder};
use super::format::Record;
use super::logs::{self, LocatedChange, PayloadLocation};
use super::record::{
    ALIGNMENT, CHAIN_LINK_RANGE, HeaderError, OffsetFinder, RECORD_HEADER_BYTES, RecordHeader,
    SEGMENT_HEADER_BYTES, SegmentHeader, padded_record_bytes,
};
use super::spares::segment_name;
use crate::base::codec;
use crate::base::primitives::{to_u64, to_usize};
use crate::partition::log::{Entry, What};
use crate::partition::records;
use crate::storage::StorageError;
use crate::storage::folder::{Bytes as FileBytes, is_bad_block};

/// Size of a disk block. If the disk cannot read one byte, its whole block counts as lost.
const BLOCK_BYTES: usize = 4096;

/// A segment in memory.
pub(super) struct LoadedSegment {
    pub(super) segment_header: SegmentHeader,
    pub(super) bytes: Vec<u8>,
    /// The bytes that were corrected. The file still has the wrong ones.
    pub(super) corrections: Vec<Correction>,
    /// The last record that was verified, from which a damaged header after it can be rebuilt.
    previous_record: Option<PreviousRecord>,
}

/// The correct value of a byte that is wrong in the file of a segment.
#[derive(Clone, Copy, Debug)]
pub(super) struct Correction {
    pub(super) offset: u64,
    pub(super) byte: u8,
}

#[derive(Clone, Copy)]
struct PreviousRecord {
    /// Offset after the record.
    end_offset: u64,
    header: RecordHeader,
}

/// The fields of a header that tie a record to its predecessor.
struct ChainLink {
    /// The record's serial number, which is one more than its predecessor's.
    serial: u64,
    previous_checksum: u32,
}

impl ChainLink {
    fn of(header: RecordHeader) -> ChainLink {
        ChainLink { serial: header.serial, previous_checksum: header.previous_checksum }
    }
}

/// A decoded record.
pub(super) struct DecodedRecord {
    pub(super) header: RecordHeader,
    pub(super) descriptor: Record<'static>,
    /// Number of the segment that contains the record.
    segment_number: u64,
    /// Offset of the record's first payload in that segment.
    payloads_offset: u64,
    /// Total length of its payloads.
    pub(super) payload_bytes: u64,
    /// Offsets of the damaged payloads in the segment, in ascending order.
    pub(super) damaged_payload_offsets: Vec<u64>,
    /// Whether the descriptor is known to be intact, from the checksum of the whole record or from its seal.
    pub(super) is_descriptor_verified: bool,
}

impl DecodedRecord {
    /// Returns its changes of partition logs.
    pub(super) fn changes(&self) -> impl Iterator<Item = LocatedChange<'_>> {
        logs::locate_payloads(self.descriptor.log_changes(), self.segment_number, self.payloads_offset)
    }

    /// Returns whether a batch of this record has no usable payload: it is damaged, or the batch is an empty placeholder.
    pub(super) fn lacks_payload_of(&self, batch: &Entry<PayloadLocation>) -> bool {
        let payload: PayloadLocation = batch.records;
        let is_placeholder = batch.length == 0;
        is_placeholder || self.damaged_payload_offsets.binary_search(&payload.offset).is_ok()
    }

    /// Guesses whether the damage begins after the descriptor, in a record that has no seal to prove it.
    ///
    /// One sign is an intact first payload. Another is a descriptor that ends with the length of a batch, because that length
    /// still matches the body. High watermarks may follow the length and be damaged unnoticed, so callers must not use them.
    fn damage_seems_to_spare_descriptor(&self) -> bool {
        let Some(&first_damaged_offset) = self.damaged_payload_offsets.first() else {
            // All payloads are intact, so the damage is in the descriptor.
            return false;
        };
        let is_high_watermark =
            |change: &LocatedChange<'_>| matches!(change, LocatedChange::Changed(_, What::Committed(_)));
        let Some(last_change) = self.changes().filter(|change| !is_high_watermark(change)).last() else {
            return false;
        };
        let is_first_payload_intact = first_damaged_offset > self.payloads_offset;
        let ends_with_batch_length = last_change.batch().is_some();
        is_first_payload_intact || ends_with_batch_length
    }
}

/// Reason why one segment cannot be read.
pub(super) enum SegmentError {
    /// The file system has failed.
    Io(io::Error),
    /// The segment belongs to another node or cluster.
    OtherOwner,
    /// The segment's header is invalid, and cannot be rebuilt.
    Header(HeaderError),
    /// Its content is damaged, for this reason.
    Damaged(String),
}

impl SegmentError {
    pub(super) fn into_storage_error(self, directory: &str, segment_number: u64) -> StorageError {
        let place = directory.to_owned();
        // The `record` of a `StorageError` is any damaged item, here a file.
        let record = segment_name(segment_number);
        match self {
            SegmentError::Io(error) if is_bad_block(&error) => {
                StorageError::Damaged { place, record, reason: format!("the disk cannot read it: {error}") }
            }
            SegmentError::Io(error) => StorageError::Failed { place, reason: error.to_string() },
            SegmentError::OtherOwner => StorageError::Foreign { place },
            SegmentError::Header(HeaderError::Format(found_version)) => {
                StorageError::Format { place, found: found_version, supported: super::record::FORMAT_VERSION }
            }
            SegmentError::Header(HeaderError::Torn) => {
                let reason = "its header is invalid".to_owned();
                StorageError::Damaged { place, record, reason }
            }
            SegmentError::Damaged(reason) => StorageError::Damaged { place, record, reason },
        }
    }
}

impl LoadedSegment {
    /// Reads a whole segment.
    pub(super) fn load(
        folder: &dyn DynFolder,
        segment_number: u64,
        owner_hash: u64,
    ) -> Result<LoadedSegment, SegmentError> {
        let bytes =
            read_file(folder, &segment_name(segment_number), FileBytes::read).map_err(SegmentError::Io)?;
        LoadedSegment::from_bytes(bytes, segment_number, owner_hash)
    }

    /// Reads a segment, with zeros for the blocks that the disk cannot read.
    pub(super) fn load_with_bad_blocks_zeroed(
        folder: &dyn DynFolder,
        segment_number: u64,
        owner_hash: u64,
    ) -> Result<LoadedSegment, SegmentError> {
        LoadedSegment::load_file_with_bad_blocks_zeroed(
            folder,
            &segment_name(segment_number),
            segment_number,
            owner_hash,
        )
    }

    /// Like [`LoadedSegment::load_with_bad_blocks_zeroed`], from the file `file_name`.
    pub(super) fn load_file_with_bad_blocks_zeroed(
        folder: &dyn DynFolder,
        file_name: &str,
        segment_number: u64,
        owner_hash: u64,
    ) -> Result<LoadedSegment, SegmentError> {
        let bytes = read_file(folder, file_name, read_with_bad_blocks_zeroed).map_err(SegmentError::Io)?;
        LoadedSegment::from_bytes(bytes, segment_number, owner_hash)
    }

    fn from_bytes(
        bytes: Vec<u8>,
        segment_number: u64,
        owner_hash: u64,
    ) -> Result<LoadedSegment, SegmentError> {
        let header = match SegmentHeader::decode(&bytes) {
            Ok(header) => header,
            Err(HeaderError::Torn) => SegmentHeader::rebuild(&bytes, segment_number, owner_hash)
                .ok_or(SegmentError::Header(HeaderError::Torn))?,
            Err(error @ HeaderError::Format(_)) => return Err(SegmentError::Header(error)),
        };
        if header.owner_hash != owner_hash {
            return Err(SegmentError::OtherOwner);
        }
        if header.number != segment_number {
            return Err(SegmentError::Damaged(format!("its header belongs to segment {}", header.number)));
        }
        let mut segment =
            LoadedSegment { segment_header: header, bytes, corrections: Vec::new(), previous_record: None };
        // The segment's header is at offset 0. Its bytes change only if it was rebuilt.
        segment.correct_header(0, &header.encode());
        Ok(segment)
    }

    /// Overwrites the header at `offset` with `expected`, and records each byte that differs as a correction.
    fn correct_header(&mut self, offset: u64, expected: &[u8]) {
        let actual = &mut self.bytes[to_usize(offset)..][..expected.len()];
        if actual == expected {
            return;
        }
        for (position, (actual_byte, expected_byte)) in actual.iter().zip(expected).enumerate() {
            if actual_byte != expected_byte {
                self.corrections.push(Correction { offset: offset + to_u64(position), byte: *expected_byte });
            }
        }
        actual.copy_from_slice(expected);
        let name = segment_name(self.segment_header.number);
        tracing::warn!(
            "the header at byte {offset} of {name} is damaged; it is corrected, but check the disk"
        );
        metrics::counter!("rivven_damage_found_total").increment(1);
    }

    /// Rebuilds the invalid header at `offset`, if it is the first one or follows the previous record, and its body is intact.
    fn rebuild_record_header(&mut self, offset: u64) -> Option<RecordHeader> {
        let bytes = self.bytes.get(to_usize(offset)..)?;
        let damaged_header = RecordHeader::decode_with_any_length(bytes)?;
        let after_header = &bytes[RECORD_HEADER_BYTES..];
        let links = self.possible_links(offset, damaged_header)?;

        // The stored length may be damaged, so the length of the body is computed from its descriptor.
        let (descriptor, descriptor_bytes): (Record<'_>, usize) = codec::decode_prefix(after_header).ok()?;
        let payload_bytes = to_usize(logs::payload_bytes(descriptor.log_changes()));
        let body_bytes = descriptor_bytes.checked_add(payload_bytes)?;
        let body = after_header.get(..body_bytes)?;

        // Each possible link yields a candidate header, which the next header or the damaged one must confirm.
        let next_header = self.intact_record_header(offset + padded_record_bytes(body.len()));
        let has_predecessor = offset > SEGMENT_HEADER_BYTES;
        let is_confirmed = |candidate: &RecordHeader| {
            let is_confirmed_by_next =
                next_header.is_some_and(|next_header| next_header.previous_checksum == candidate.checksum);
            // If only the checksum differs, the damaged header links to the known predecessor. So it is not stale data in a
            // recycled file.
            let is_confirmed_by_link = has_predecessor && candidate.differs_only_in_checksum(&damaged_header);
            candidate.shares_checksum_with(&damaged_header) || is_confirmed_by_link || is_confirmed_by_next
        };
        let header = links
            .into_iter()
            .map(|link| {
                self.segment_header.build_record_header(offset, link.serial, link.previous_checksum, body)
            })
            .find(is_confirmed)?;
        self.correct_header(offset, &header.encode());
        Some(header)
    }

    /// Returns the links that the damaged header at `offset` may have had, or `None` if no record is known to begin there.
    fn possible_links(&self, offset: u64, damaged_header: RecordHeader) -> Option<Vec<ChainLink>> {
        if let Some(PreviousRecord { end_offset, header }) = self.previous_record
            && end_offset == offset
        {
            return Some(vec![ChainLink { serial: header.serial + 1, previous_checksum: header.checksum }]);
        }
        if offset != SEGMENT_HEADER_BYTES {
            return None;
        }
        // The predecessor is in another segment, and so unknown. This tries all other values of each single byte of the link,
        // and keeps those that make the header valid.
        let mut links = Vec::new();
        for position in CHAIN_LINK_RANGE {
            for mask in 1..=u8::MAX {
                let mut bytes = damaged_header.encode();
                bytes[position] ^= mask;
                if let Some(header) = RecordHeader::decode_with_any_length(&bytes)
                    && self.segment_header.is_valid_record_header(offset, header)
                {
                    links.push(ChainLink::of(header));
                }
            }
        }
        // The damage may also be outside of the link.
        links.push(ChainLink::of(damaged_header));
        Some(links)
    }

    pub(super) fn length(&self) -> u64 {
        to_u64(self.bytes.len())
    }

    /// Returns the header of the record at `offset`, if the whole record is valid or can be corrected.
    pub(super) fn verify_or_correct_record(&mut self, offset: u64) -> Option<RecordHeader> {
        let header = self.intact_record_header(offset).or_else(|| self.rebuild_record_header(offset))?;
        self.previous_record =
            Some(PreviousRecord { end_offset: offset + padded_record_bytes(header.body_length), header });
        if self.segment_header.is_valid_record_body(offset, header, self.body(offset, header)) {
            return Some(header);
        }
        let is_corrected = self.correct_flipped_bit(offset, header);
        is_corrected.then_some(header)
    }

    /// Returns the header at `offset` if it is valid, whatever the state of its body.
    pub(super) fn intact_record_header(&self, offset: u64) -> Option<RecordHeader> {
        let header = RecordHeader::decode(self.bytes.get(to_usize(offset)..)?)?;
        self.segment_header.is_valid_record_header(offset, header).then_some(header)
    }

    /// Decodes the invalid record at `offset`, if its seal confirms the descriptor.
    ///
    /// A record without a seal is returned unverified, if the damage seems to spare the descriptor.
    pub(super) fn decode_invalid_record(&self, offset: u64) -> Option<DecodedRecord> {
        let header = self.intact_record_header(offset)?;
        let decoded = self.decode_record(offset, header).ok()?;
        let mut damaged_payload_offsets = Vec::new();
        for payload in decoded.changes().filter_map(|change| change.payload_location()) {
            // `is_sound` verifies the payload's own checksum. The empty payload of a placeholder has none.
            if payload.length > 0 && !records::is_sound(&self.bytes[payload.byte_range()]) {
                damaged_payload_offsets.push(payload.offset);
            }
        }
        let decoded = DecodedRecord { damaged_payload_offsets, ..decoded };
        if !logs::has_seal(decoded.descriptor.log_changes()) {
            let is_plausible = decoded.damage_seems_to_spare_descriptor();
            return is_plausible.then_some(DecodedRecord { is_descriptor_verified: false, ..decoded });
        }
        let encoded_descriptor =
            &self.bytes[to_usize(offset) + RECORD_HEADER_BYTES..to_usize(decoded.payloads_offset)];
        logs::has_valid_seal(encoded_descriptor, header.serial).then_some(decoded)
    }

    /// Decodes the record at `offset` if it is valid, or if only its payloads may be damaged.
    pub(super) fn decode_allowing_damaged_payloads(&mut self, offset: u64) -> Option<DecodedRecord> {
        match self.verify_or_correct_record(offset) {
            Some(header) => self.decode_record(offset, header).ok(),
            None => self.decode_invalid_record(offset),
        }
    }

    fn body(&self, offset: u64, header: RecordHeader) -> &[u8] {
        &self.bytes[to_usize(offset) + RECORD_HEADER_BYTES..][..header.body_length]
    }

    pub(super) fn decode_record(
        &self,
        offset: u64,
        header: RecordHeader,
    ) -> Result<DecodedRecord, SegmentError> {
        let (descriptor, descriptor_bytes): (Record<'_>, usize) =
            codec::decode_prefix(self.body(offset, header))
                .map_err(|error| SegmentError::Damaged(error.to_string()))?;
        let payload_bytes = to_u64(header.body_length - descriptor_bytes);
        if payload_bytes != logs::payload_bytes(descriptor.log_changes()) {
            let reason =
                format!("a record has {payload_bytes} bytes of payload, which is not the expected length");
            return Err(SegmentError::Damaged(reason));
        }
        let segment_number = self.segment_header.number;
        let payloads_offset = offset + to_u64(RECORD_HEADER_BYTES + descriptor_bytes);
        Ok(DecodedRecord {
            header,
            descriptor,
            segment_number,
            payloads_offset,
            payload_bytes,
            damaged_payload_offsets: Vec::new(),
            is_descriptor_verified: true,
        })
    }

    /// Corrects a record in which one bit of a payload has flipped. Returns whether it was such a record.
    fn correct_flipped_bit(&mut self, offset: u64, header: RecordHeader) -> bool {
        let body = self.body(offset, header);
        let Some(bit_in_body) = self.segment_header.find_flipped_bit(offset, header, body) else {
            return false;
        };
        let byte_offset = to_usize(offset) + RECORD_HEADER_BYTES + bit_in_body / 8;
        let mask = 1 << (bit_in_body % 8);
        self.bytes[byte_offset] ^= mask;
        let confirms_correction = |change: LocatedChange<'_>| {
            let Some(payload) = change.payload_location() else { return false };
            payload.byte_range().contains(&byte_offset)
                && records::is_sound(&self.bytes[payload.byte_range()])
        };
        let is_confirmed = self
            .decode_record(offset, header)
            .is_ok_and(|decoded| decoded.changes().any(confirms_correction));
        if !is_confirmed {
            // No payload confirms the correction, so it is undone.
            self.bytes[byte_offset] ^= mask;
            return false;
        }
        let name = segment_name(self.segment_header.number);
        tracing::warn!(
            "a bit has flipped at byte {byte_offset} of {name}; it is corrected, but check the disk"
        );
        metrics::counter!("rivven_damage_found_total").increment(1);
        self.corrections.push(Correction { offset: to_u64(byte_offset), byte: self.bytes[byte_offset] });
        true
    }

    /// Passes each record before `end_offset` whose descriptor is verified to `visit`, with the bytes of the segment.
    ///
    /// Returns the first offset before `end_offset` that no such record covers, if there is one.
    pub(super) fn visit_verified_records(
        &mut self,
        end_offset: u64,
        mut visit: impl FnMut(DecodedRecord, &[u8]),
    ) -> Option<u64> {
        let mut offset = SEGMENT_HEADER_BYTES;
        let mut first_hole_offset = None;
        while offset < end_offset {
            if let Some(decoded) = self.decode_allowing_damaged_payloads(offset)
                && decoded.is_descriptor_verified
            {
                offset += padded_record_bytes(decoded.header.body_length);
                visit(decoded, &self.bytes);
            } else {
                if first_hole_offset.is_none() {
                    first_hole_offset = Some(offset);
                }
                offset += ALIGNMENT;
            }
        }
        first_hole_offset
    }
}

/// Reads the first record of a segment, if it is valid.
pub(super) fn read_first_record(
    folder: &dyn DynFolder,
    segment_number: u64,
    owner_hash: u64,
) -> Option<DecodedRecord> {
    let mut segment = LoadedSegment::load_with_bad_blocks_zeroed(folder, segment_number, owner_hash).ok()?;
    let header = segment.verify_or_correct_record(SEGMENT_HEADER_BYTES)?;
    segment.decode_record(SEGMENT_HEADER_BYTES, header).ok()
}

/// Returns whether a valid record with a serial number above `last_serial` lies at `start_offset` or later, even at a wrong place.
///
/// If the disk misdirects a write onto the last records, the misplaced record is the only sign that they are lost.
pub(super) fn has_later_record(segment: &LoadedSegment, start_offset: u64, last_serial: u64) -> bool {
    let segment_length = segment.length();
    let offset_finder = OffsetFinder::new(&segment.segment_header);
    let has_later_record_at = |actual_offset: u64| {
        let bytes = &segment.bytes[to_usize(actual_offset)..];
        let Some(header) = RecordHeader::decode(bytes) else { return false };
        if header.serial <= last_serial {
            return false;
        }
        // The header's checksum covers the offset for which the record was written, and so reveals that offset.
        let original_offset = offset_finder.find(&header);
        // Random bytes rarely yield a possible offset, so this check saves most checksums of bodies.
        let is_possible_offset =
            original_offset < segment_length && original_offset.is_multiple_of(ALIGNMENT);
        let body = &bytes[RECORD_HEADER_BYTES..][..header.body_length];
        is_possible_offset && segment.segment_header.is_valid_record_body(original_offset, header, body)
    };
    // A misdirected write over the first record can begin in the padding of the segment's header, so that is searched too.
    let is_at_first_record = start_offset == SEGMENT_HEADER_BYTES;
    let search_start = if is_at_first_record { 0 } else { start_offset };
    (search_start..segment_length).step_by(to_usize(ALIGNMENT)).any(has_later_record_at)
}

/// Reads a whole file with `read`, which is [`FileBytes::read`] or [`read_with_bad_blocks_zeroed`].
pub(super) fn read_file(
    folder: &dyn DynFolder,
    file_name: &str,
    read: fn(&dyn DynFile, u64, &mut [u8]) -> io::Result<()>,
) -> io::Result<Vec<u8>> {
    let file = folder.open(file_name)?;
    let mut bytes = vec![0; to_usize(file.length()?)];
    read(&*file, 0, &mut bytes)?;
    Ok(bytes)
}

/// Fills `buffer` from a file, with zeros for the blocks that the disk has lost.
pub(super) fn read_with_bad_blocks_zeroed(
    file: &dyn DynFile,
    mut offset: u64,
    mut buffer: &mut [u8],
) -> io::Result<()> {
    // Only if one large read meets a bad block is the range read again, block by block.
    match file.read(offset, buffer) {
        Err(error) if is_bad_block(&error) => {}
        result => return result,
    }
    while !buffer.is_empty() {
        // Each read ends at the next block boundary.
        let read_bytes = (BLOCK_BYTES - to_usize(offset) % BLOCK_BYTES).min(buffer.len());
        let (block, rest) = buffer.split_at_mut(read_bytes);
        match file.read(offset, block) {
            Err(error) if is_bad_block(&error) => block.fill(0),
            result => result?,
        }
        offset += to_u64(read_bytes);
        buffer = rest;
    }
    Ok(())
}
