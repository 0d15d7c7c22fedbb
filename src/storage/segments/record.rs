//! Binary format of a segment: a header, then one record for each write batch.
//!
//! A *record* here is the unit of this write-ahead log, not a record of a partition.
//!
//! ```text
//!   segment header                               record
//!   offset  bytes  field                         offset  bytes  field
//!        0      8  magic                              0      4  length of the body
//!        8      4  format                             4      4  checksum of the record
//!       12      4  reserved, zeros                    8      8  serial number
//!       16      8  segment number                    16      4  checksum of the previous record
//!       24      8  salt                              20      4  checksum of the header
//!       32      8  hash of the owner                 24      …  body, padded with zeros to a multiple of 8
//!       40      4  checksum of these fields
//!       44      …  padding up to 4096
//! ```
//!
//! All numbers are little-endian, and all checksums are CRC32C.
//!
//! The checksum of a record covers its location (the segment's number and salt, and the offset), its serial number, the
//! previous record's checksum, and its body. A record is therefore valid only where it was written, and only after the same
//! predecessor. Recycling a file invalidates its old records.
//!
//! The record header has its own checksum, so that a search for records need not read the bodies of invalid ones. The
//! salt is drawn at random at each start, so that no client can send bytes that look like a valid record.

use crc32c::{crc32c, crc32c_append};

use crate::base::codec;
use crate::base::primitives::{to_u64, to_usize};
use crate::storage::Owner;

/// First bytes of every segment.
const MAGIC: [u8; 8] = *b"rivvenlg";
/// Version of the format that this build writes and reads.
pub(super) const FORMAT_VERSION: u32 = 4;
/// Offset of the first record, in bytes.
pub(super) const SEGMENT_HEADER_BYTES: u64 = 4096;

// Offsets of the fields in a segment's header.
const FORMAT_OFFSET: usize = 8;
const SEGMENT_NUMBER_OFFSET: usize = 16;
const SALT_OFFSET: usize = 24;
const OWNER_HASH_OFFSET: usize = 32;
const SEGMENT_HEADER_CHECKSUM_OFFSET: usize = 40;
/// Value of the unused field after the format.
const RESERVED_FIELD: [u8; 4] = [0; 4];

// Offsets of the fields in a record's header.
const BODY_LENGTH_OFFSET: usize = 0;
const RECORD_CHECKSUM_OFFSET: usize = 4;
const SERIAL_OFFSET: usize = 8;
const PREVIOUS_CHECKSUM_OFFSET: usize = 16;
const RECORD_HEADER_CHECKSUM_OFFSET: usize = 20;

/// Length of a record's header, in bytes.
pub(super) const RECORD_HEADER_BYTES: usize = 24;
/// The bytes of a record's header that link it to its predecessor: the serial number and the previous checksum.
pub(super) const CHAIN_LINK_RANGE: core::ops::Range<usize> = SERIAL_OFFSET..RECORD_HEADER_CHECKSUM_OFFSET;
/// Alignment of records, in bytes.
pub(super) const ALIGNMENT: u64 = 8;

/// Header of a segment. The checksums of the segment's records depend on it.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct SegmentHeader {
    pub(super) number: u64,
    /// Random number that the process which created the segment drew at its start.
    pub(super) salt: u64,
    /// See [`hash_owner`].
    pub(super) owner_hash: u64,
}

/// Reason why the header of a segment is invalid.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum HeaderError {
    /// The header is incomplete or damaged: it is too short, or its magic or its checksum is wrong.
    Torn,
    /// Another release wrote the segment, in this unsupported format version.
    Format(u32),
}

/// Header of a record.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct RecordHeader {
    /// Length of the body, in bytes.
    pub(super) body_length: usize,
    /// Checksum of the record's location, its link to the previous record, and its body.
    pub(super) checksum: u32,
    /// Number of the record in the log. It counts from 1, across segments.
    pub(super) serial: u64,
    /// The `checksum` of the previous record.
    pub(super) previous_checksum: u32,
    /// Checksum of the other fields, and of the record's location.
    header_checksum: u32,
}

/// Returns the hash by which a segment names the node and the cluster that it belongs to.
pub(super) fn hash_owner(owner: &Owner) -> u64 {
    xxhash_rust::xxh3::xxh3_64(&codec::encode(owner))
}

impl SegmentHeader {
    /// Encodes the header, without its padding.
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut bytes = MAGIC.to_vec();
        bytes.extend_from_slice(&FORMAT_VERSION.to_le_bytes());
        bytes.extend_from_slice(&RESERVED_FIELD);
        bytes.extend_from_slice(&self.number.to_le_bytes());
        bytes.extend_from_slice(&self.salt.to_le_bytes());
        bytes.extend_from_slice(&self.owner_hash.to_le_bytes());
        bytes.extend_from_slice(&crc32c(&bytes).to_le_bytes());
        bytes
    }

    /// Decodes the header of a segment.
    pub(super) fn decode(bytes: &[u8]) -> Result<SegmentHeader, HeaderError> {
        let (fields, rest) =
            bytes.split_at_checked(SEGMENT_HEADER_CHECKSUM_OFFSET).ok_or(HeaderError::Torn)?;
        let checksum = rest.first_chunk::<4>().ok_or(HeaderError::Torn)?;
        let is_intact = fields.starts_with(&MAGIC) && u32::from_le_bytes(*checksum) == crc32c(fields);
        if !is_intact {
            return Err(HeaderError::Torn);
        }
        let format = u32_at(fields, FORMAT_OFFSET);
        if format != FORMAT_VERSION {
            return Err(HeaderError::Format(format));
        }
        Ok(SegmentHeader {
            number: u64_at(fields, SEGMENT_NUMBER_OFFSET),
            salt: u64_at(fields, SALT_OFFSET),
            owner_hash: u64_at(fields, OWNER_HASH_OFFSET),
        })
    }

    /// Rebuilds the damaged header of a segment from its first record, if that is intact.
    ///
    /// The salt that is stored in `segment` may be damaged, too. So this solves for a *mask*: the bits of the stored salt that must
    /// flip for the first record's header to be valid. The resulting salt may differ from the original one, but has the same
    /// effect on all checksums. The checksum of the record's body verifies the result.
    pub(super) fn rebuild(segment: &[u8], number: u64, owner_hash: u64) -> Option<SegmentHeader> {
        let record = segment.get(to_usize(SEGMENT_HEADER_BYTES)..)?;
        let first_record_header = RecordHeader::decode(record)?;
        let stored_salt = u64_at(segment, SALT_OFFSET);
        let header_with_mask =
            |salt_mask: u64| SegmentHeader { number, salt: stored_salt ^ salt_mask, owner_hash };
        let checksum_with_mask = |salt_mask| {
            header_with_mask(salt_mask).record_header_checksum(SEGMENT_HEADER_BYTES, &first_record_header)
        };
        let checksum_with_stored_salt = checksum_with_mask(0);
        let checksum_difference = first_record_header.header_checksum ^ checksum_with_stored_salt;
        let salt_mask = CrcSolver::new(checksum_with_mask).solve(checksum_difference);
        let rebuilt_header = header_with_mask(salt_mask);

        let body = &record[RECORD_HEADER_BYTES..][..first_record_header.body_length];
        let is_valid = rebuilt_header.is_valid_record_body(SEGMENT_HEADER_BYTES, first_record_header, body);
        is_valid.then_some(rebuilt_header)
    }

    /// Returns the checksum of a record at `offset`.
    fn record_checksum(&self, offset: u64, serial: u64, previous_checksum: u32, body: &[u8]) -> u32 {
        crc32c_append(self.location_and_link_checksum(offset, serial, previous_checksum), body)
    }

    /// Returns the CRC of a record's location and of its link to the previous record. Both checksums of the record extend it.
    fn location_and_link_checksum(&self, offset: u64, serial: u64, previous_checksum: u32) -> u32 {
        let covered_fields = [self.number, self.salt, offset, serial, u64::from(previous_checksum)];
        crc32c(covered_fields.map(u64::to_le_bytes).as_flattened())
    }

    /// Returns the checksum of a record's header at `offset`.
    fn record_header_checksum(&self, offset: u64, record_header: &RecordHeader) -> u32 {
        let mut crc =
            self.location_and_link_checksum(offset, record_header.serial, record_header.previous_checksum);
        crc = crc32c_append(crc, &to_u64(record_header.body_length).to_le_bytes());
        crc32c_append(crc, &record_header.checksum.to_le_bytes())
    }

    /// Returns whether a record's header is valid at `offset`.
    pub(super) fn is_valid_record_header(&self, offset: u64, record_header: RecordHeader) -> bool {
        record_header.header_checksum == self.record_header_checksum(offset, &record_header)
    }

    /// Completes a record whose body begins after [`RECORD_HEADER_BYTES`] in `record`.
    ///
    /// Fills in the header, adds the padding, and returns the checksum.
    pub(super) fn finish_record(
        &self,
        offset: u64,
        serial: u64,
        previous_checksum: u32,
        record: &mut Vec<u8>,
    ) -> u32 {
        let record_header =
            self.build_record_header(offset, serial, previous_checksum, &record[RECORD_HEADER_BYTES..]);
        record[..RECORD_HEADER_BYTES].copy_from_slice(&record_header.encode());
        let alignment = to_usize(ALIGNMENT);
        record.resize(record.len().next_multiple_of(alignment), 0);
        record_header.checksum
    }

    /// Returns the header of a record with this body at `offset`.
    pub(super) fn build_record_header(
        &self,
        offset: u64,
        serial: u64,
        previous_checksum: u32,
        body: &[u8],
    ) -> RecordHeader {
        let checksum = self.record_checksum(offset, serial, previous_checksum, body);
        // The header checksum does not cover itself, so it can be computed with a placeholder.
        let record_header =
            RecordHeader { body_length: body.len(), checksum, serial, previous_checksum, header_checksum: 0 };
        RecordHeader { header_checksum: self.record_header_checksum(offset, &record_header), ..record_header }
    }

    /// Returns the index of the single bit in `body` whose flip explains the checksum mismatch, if there is one.
    ///
    /// The difference that a bit makes to a CRC depends only on its distance from the end.
    pub(super) fn find_flipped_bit(
        &self,
        offset: u64,
        record_header: RecordHeader,
        body: &[u8],
    ) -> Option<usize> {
        /// The polynomial of CRC32C, in reversed bit order.
        const POLYNOMIAL: u32 = 0x82F6_3B78;
        let observed_difference = record_header.checksum
            ^ self.record_checksum(offset, record_header.serial, record_header.previous_checksum, body);
        // Runs the CRC's shift register on a single set bit. After each step, the register holds the difference that `bit` makes.
        let mut difference = 1_u32;
        for bit in (0..body.len() * 8).rev() {
            let feedback = if difference & 1 == 1 { POLYNOMIAL } else { 0 };
            difference = (difference >> 1) ^ feedback;
            if difference == observed_difference {
                return Some(bit);
            }
        }
        None
    }

    /// Returns whether the body of a record is valid at `offset`.
    pub(super) fn is_valid_record_body(&self, offset: u64, record_header: RecordHeader, body: &[u8]) -> bool {
        record_header.checksum
            == self.record_checksum(offset, record_header.serial, record_header.previous_checksum, body)
    }
}

impl RecordHeader {
    /// Decodes a header without verifying its checksums. Returns `None` if the body would be empty, or extend beyond `bytes`.
    pub(super) fn decode(bytes: &[u8]) -> Option<RecordHeader> {
        let header = RecordHeader::decode_with_any_length(bytes)?;
        let body_bytes_max = bytes.len() - RECORD_HEADER_BYTES;
        let has_possible_length = (1..=body_bytes_max).contains(&header.body_length);
        has_possible_length.then_some(header)
    }

    /// Decodes the fields of a header without checking them. Returns `None` only if `bytes` is too short.
    pub(super) fn decode_with_any_length(bytes: &[u8]) -> Option<RecordHeader> {
        if bytes.len() < RECORD_HEADER_BYTES {
            return None;
        }
        Some(RecordHeader {
            body_length: usize::try_from(u32_at(bytes, BODY_LENGTH_OFFSET)).ok()?,
            checksum: u32_at(bytes, RECORD_CHECKSUM_OFFSET),
            serial: u64_at(bytes, SERIAL_OFFSET),
            previous_checksum: u32_at(bytes, PREVIOUS_CHECKSUM_OFFSET),
            header_checksum: u32_at(bytes, RECORD_HEADER_CHECKSUM_OFFSET),
        })
    }

    pub(super) fn encode(&self) -> [u8; RECORD_HEADER_BYTES] {
        let mut bytes = [0; RECORD_HEADER_BYTES];
        let body_length = u32::try_from(self.body_length).expect("a batch is smaller than 4 GiB");
        bytes[BODY_LENGTH_OFFSET..RECORD_CHECKSUM_OFFSET].copy_from_slice(&body_length.to_le_bytes());
        bytes[RECORD_CHECKSUM_OFFSET..SERIAL_OFFSET].copy_from_slice(&self.checksum.to_le_bytes());
        bytes[SERIAL_OFFSET..PREVIOUS_CHECKSUM_OFFSET].copy_from_slice(&self.serial.to_le_bytes());
        bytes[PREVIOUS_CHECKSUM_OFFSET..RECORD_HEADER_CHECKSUM_OFFSET]
            .copy_from_slice(&self.previous_checksum.to_le_bytes());
        bytes[RECORD_HEADER_CHECKSUM_OFFSET..].copy_from_slice(&self.header_checksum.to_le_bytes());
        bytes
    }

    /// Returns whether `self`, a rebuilt header, agrees with `damaged_header` in one of the two checksums, which proves it correct.
    pub(super) fn shares_checksum_with(&self, damaged_header: &RecordHeader) -> bool {
        // Both checksums extend the same CRC of the location: `checksum` by the body, and `header_checksum` by the 8-byte length
        // and then `checksum`. If the body has 8 bytes too, the location enters `header_checksum` twice and cancels out. The header
        // of a stale record in a recycled file would then match.
        let header_checksum_covers_location = self.body_length != size_of::<u64>();
        self.checksum == damaged_header.checksum
            || (self.header_checksum == damaged_header.header_checksum && header_checksum_covers_location)
    }

    /// Returns whether a damaged header differs from this one only in the checksum of the record.
    pub(super) fn differs_only_in_checksum(&self, damaged_header: &RecordHeader) -> bool {
        *self == RecordHeader { checksum: self.checksum, ..*damaged_header }
    }
}

/// Finds out which of the low 32 bits of a number have flipped, from the change of a checksum that covers the number.
///
/// A CRC is linear: each bit of its input always makes the same difference.
struct CrcSolver {
    /// A basis in row echelon form: no two of these differences have the same highest bit in `checksum_bits`.
    basis: Vec<Difference>,
}

/// Flipping `input_bits` in the input of a CRC flips `checksum_bits` in its result.
#[derive(Clone, Copy)]
struct Difference {
    checksum_bits: u32,
    input_bits: u64,
}

impl Difference {
    /// Returns the position of the highest set bit in `checksum_bits`, counted from the top.
    fn pivot(&self) -> u32 {
        self.checksum_bits.leading_zeros()
    }
}

impl CrcSolver {
    /// Creates a solver for the low 32 bits of the argument of `checksum_of`.
    fn new(checksum_of: impl Fn(u64) -> u32) -> CrcSolver {
        let mut solver = CrcSolver { basis: Vec::new() };
        for bit in 0..u32::BITS {
            let input_bits: u64 = 1 << bit;
            let difference =
                Difference { checksum_bits: checksum_of(input_bits) ^ checksum_of(0), input_bits };
            let basis_vector = solver.reduce(difference);
            solver.basis.push(basis_vector);
        }
        solver
    }

    /// Cancels the highest bit of `checksum_bits` for as long as a basis vector has the same one (Gaussian elimination).
    fn reduce(&self, mut difference: Difference) -> Difference {
        while let Some(basis_vector) = self.basis.iter().find(|vector| vector.pivot() == difference.pivot()) {
            difference.checksum_bits ^= basis_vector.checksum_bits;
            difference.input_bits ^= basis_vector.input_bits;
        }
        difference
    }

    /// Returns the bits of the input that make this difference to the checksum.
    fn solve(&self, checksum_difference: u32) -> u64 {
        // While the reduction cancels the checksum bits, it accumulates the input bits that cause them.
        self.reduce(Difference { checksum_bits: checksum_difference, input_bits: 0 }).input_bits
    }
}

/// Recovers the offset for which a record was written from its header checksum, which detects a misdirected write.
pub(super) struct OffsetFinder<'a> {
    segment_header: &'a SegmentHeader,
    solver: CrcSolver,
}

impl OffsetFinder<'_> {
    pub(super) fn new(segment_header: &SegmentHeader) -> OffsetFinder<'_> {
        // The effect of the offset on the checksum is the same for every header.
        let zero_header =
            RecordHeader { body_length: 0, checksum: 0, serial: 0, previous_checksum: 0, header_checksum: 0 };
        OffsetFinder {
            segment_header,
            solver: CrcSolver::new(|offset| segment_header.record_header_checksum(offset, &zero_header)),
        }
    }

    /// Returns the offset for which this header was written. For bytes that are no header, the result is arbitrary.
    pub(super) fn find(&self, record_header: &RecordHeader) -> u64 {
        let checksum_at_offset_zero = self.segment_header.record_header_checksum(0, record_header);
        self.solver.solve(record_header.header_checksum ^ checksum_at_offset_zero)
    }
}

/// Returns the size of a record with its header and its padding, in bytes.
pub(super) fn padded_record_bytes(body_bytes: usize) -> u64 {
    let bytes = to_u64(body_bytes + RECORD_HEADER_BYTES);
    bytes.next_multiple_of(ALIGNMENT)
}

fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    let chunk = bytes[offset..].first_chunk::<4>().expect("the caller has looked at the length");
    u32::from_le_bytes(*chunk)
}

fn u64_at(bytes: &[u8], offset: usize) -> u64 {
    let chunk = bytes[offset..].first_chunk::<8>().expect("the caller has looked at the length");
    u64::from_le_bytes(*chunk)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEGMENT: SegmentHeader = SegmentHeader { number: 7, salt: 9, owner_hash: 11 };

    fn record(offset: u64, serial: u64, previous_checksum: u32, body: &[u8]) -> Vec<u8> {
        let mut record = vec![0; RECORD_HEADER_BYTES];
        record.extend_from_slice(body);
        SEGMENT.finish_record(offset, serial, previous_checksum, &mut record);
        record
    }

    fn holds(segment: SegmentHeader, offset: u64, record: &[u8]) -> bool {
        let Some(header) = RecordHeader::decode(record) else { return false };
        let body = &record[RECORD_HEADER_BYTES..][..header.body_length];
        segment.is_valid_record_header(offset, header) && segment.is_valid_record_body(offset, header, body)
    }

    #[test]
    fn a_record_is_valid_only_where_it_was_written() {
        let record = record(4096, 3, 5, b"body");
        assert!(holds(SEGMENT, 4096, &record));
        assert!(!holds(SEGMENT, 4104, &record));
        assert!(!holds(SegmentHeader { number: 8, ..SEGMENT }, 4096, &record));
        assert!(!holds(SegmentHeader { salt: 8, ..SEGMENT }, 4096, &record), "the segment is used again");
    }

    #[test]
    fn misplaced_record_reveals_its_original_offset() {
        let offsets = OffsetFinder::new(&SEGMENT);
        for offset in [4096, 4104, 70_000, 16 * 1024 * 1024 - 64, u64::from(u32::MAX) - 7] {
            let header = RecordHeader::decode(&record(offset, 3, 5, b"body")).unwrap();
            assert_eq!(offsets.find(&header), offset);
        }
    }

    #[test]
    fn any_bit_flip_in_a_record_is_detected() {
        let sound = record(4096, 3, 5, b"some body");
        for bit in 0..(RECORD_HEADER_BYTES + 9) * 8 {
            let mut record = sound.clone();
            record[bit / 8] ^= 1 << (bit % 8);
            assert!(!holds(SEGMENT, 4096, &record), "bit {bit}");
        }
    }

    #[test]
    fn segment_header_round_trips_and_detects_corruption() {
        let bytes = SEGMENT.encode();
        assert_eq!(SegmentHeader::decode(&bytes), Ok(SEGMENT));
        for byte in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[byte] ^= 1;
            assert!(SegmentHeader::decode(&damaged).is_err(), "byte {byte}");
        }
        assert_eq!(SegmentHeader::decode(&bytes[..20]), Err(HeaderError::Torn));
    }
}
