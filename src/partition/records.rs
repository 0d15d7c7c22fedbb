//! The encoding of records.
//!
//! Producers encode records and consumers decode them. Replicas validate the bytes without decoding them.
//!
//! A batch has one of two layouts. The numbers in parentheses are sizes in bytes.
//!
//! ```text
//!   batch of records:  XXH3-64 of the rest (8) │ record │ record …
//!   record:            key length + 1, or 0 without a key (4) │ key │ value length (4) │ value
//!
//!   opaque batch:      XXH3-64 of the rest (8) │ marker FF FF FF FF │ format (1) │ record count (4) │ application bytes
//! ```
//!
//! No record begins with the marker of an [`OpaqueBatch`], because no key is that long.
//!
//! All numbers are little-endian. The producer computes the checksum, and it is stored and replicated with the records,
//! so every reader can verify their integrity end to end.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};

/// A record in a partition, which consists of a value and an optional key.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Record {
    /// Key of the record. Records with the same key go to the same partition.
    pub key: Option<Bytes>,
    /// Value of the record, as opaque bytes.
    pub value: Bytes,
}

/// A batch in a format of the application, such as the compressed batch of a Kafka client.
///
/// Replicas store and copy it unchanged. It occupies `count` offsets in the log.
///
/// | To | Call |
/// |---|---|
/// | write and read opaque batches | `Producer::send_batch`, `Consumer::next_batches` |
/// | read opaque batches as records, also in a group | `PartitionManager::register_format` |
/// | find an offset by the leader's clock | `Consumer::offset_at_time` |
/// | find an offset by your own timestamps | `Consumer::find_offset` |
/// | delete the batches before a position | `PartitionManager::delete_records` |
/// | delete the batches before an offset | `Consumer::delete_before`, or `topic trim` |
///
/// On the command line, `consume` fails at an opaque batch. `salvage` prints it as one line, which `produce --base64` accepts.
///
/// # Example
///
/// ```no_run
/// use std::sync::Arc;
/// use std::time::Duration;
///
/// use rivven_cluster::client::{PartitionSettings, ProducerSettings, StartAt};
/// use rivven_cluster::proto::partition::records::OpaqueBatch;
/// use rivven_cluster::{Consumer, PartitionManager, Producer, RaftNode};
///
/// async fn serve(node: &RaftNode, compressed: Vec<u8>) -> Result<(), Box<dyn std::error::Error>> {
///     let partitions = Arc::new(PartitionManager::open(node.client().clone(), PartitionSettings::default()).await?);
///     let producer = Producer::new(partitions.clone(), "orders", ProducerSettings::default());
///     producer.send_batch(0, OpaqueBatch::new(1, 100, compressed)).await?; // format 1, 100 records
///
///     let mut consumer = Consumer::new(partitions, "orders", 0, StartAt::Earliest);
///     for batch in consumer.next_batches(Duration::from_millis(500)).await? {
///         if let Some(opaque) = OpaqueBatch::decode(&batch.records)? {
///             println!("offset {}: {} bytes", batch.first, opaque.bytes.len());
///         }
///         consumer.delete_before(batch.end()).await?;
///     }
///     Ok(())
/// }
/// ```
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct OpaqueBatch {
    /// A number by which the application tells its formats apart.
    pub format: u8,
    /// Number of records, at least 1.
    pub count: u32,
    /// The records, encoded in `format`.
    pub bytes: Bytes,
}

/// Size of the checksum at the start of a batch.
const CHECKSUM_BYTES: usize = 8;

/// Size of the length field before each key and value.
const LENGTH_BYTES: usize = 4;

/// First bytes of an opaque batch after the checksum.
const OPAQUE_MARKER: [u8; 4] = [u8::MAX; 4];
/// Size of the header of an opaque batch: checksum, marker, format and record count.
const OPAQUE_HEADER_BYTES: usize = CHECKSUM_BYTES + OPAQUE_MARKER.len() + size_of::<u8>() + size_of::<u32>();

/// Stands in for the checksum until [`write_checksum`] computes it.
const CHECKSUM_PLACEHOLDER: u64 = 0;

impl OpaqueBatch {
    /// Creates a batch of `count` records.
    #[must_use]
    pub fn new(format: u8, count: u32, bytes: impl Into<Bytes>) -> OpaqueBatch {
        OpaqueBatch { format, count, bytes: bytes.into() }
    }

    /// Encodes the batch with its checksum.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut batch = BytesMut::with_capacity(OPAQUE_HEADER_BYTES + self.bytes.len());
        batch.put_u64_le(CHECKSUM_PLACEHOLDER);
        batch.put_slice(&OPAQUE_MARKER);
        batch.put_u8(self.format);
        batch.put_u32_le(self.count);
        batch.put_slice(&self.bytes);
        write_checksum(batch)
    }

    /// Decodes the bytes of a stored batch. Returns `None` if it consists of [`Record`]s instead.
    ///
    /// # Errors
    ///
    /// Returns [`RecordsError::Checksum`] if the bytes are corrupt.
    pub fn decode(bytes: &Bytes) -> Result<Option<OpaqueBatch>, RecordsError> {
        if !is_sound(bytes) {
            return Err(RecordsError::Checksum);
        }
        let Some(OpaqueHeader { format, count }) = opaque_header(bytes) else { return Ok(None) };
        Ok(Some(OpaqueBatch { format, count, bytes: bytes.slice(OPAQUE_HEADER_BYTES..) }))
    }
}

/// The fields of an [`OpaqueBatch`] that precede the application's bytes.
pub(crate) struct OpaqueHeader {
    format: u8,
    count: u32,
}

/// Parses the header of an opaque batch. Returns `None` for any other batch.
pub(crate) fn opaque_header(bytes: &[u8]) -> Option<OpaqueHeader> {
    let after_marker = bytes.get(CHECKSUM_BYTES..)?.strip_prefix(&OPAQUE_MARKER)?;
    let (format, after_format) = after_marker.split_first()?;
    let count = u32::from_le_bytes(*after_format.first_chunk()?);
    Some(OpaqueHeader { format: *format, count })
}

/// Error for bytes that are not valid records.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize, thiserror::Error)]
#[non_exhaustive]
pub enum RecordsError {
    /// The checksum does not match, so the bytes are corrupt.
    #[error("the records are damaged: their checksum does not match")]
    Checksum,
    /// The bytes do not contain the expected number of records.
    #[error("the bytes do not contain the stated number of records")]
    Count,
    /// The batch is an [`OpaqueBatch`] of this format, and the reader cannot decode it.
    #[error(
        "the batch has the application's format {0}; read it as a batch, or register a decoder that accepts it"
    )]
    Opaque(u8),
}

/// Returns the encoded size of a record in bytes.
#[must_use]
pub fn length(record: &Record) -> usize {
    let key_length = record.key.as_ref().map_or(0, Bytes::len);
    LENGTH_BYTES + key_length + LENGTH_BYTES + record.value.len()
}

/// Encodes records.
///
/// # Panics
///
/// Panics if a key or a value is 4 GiB or longer.
#[must_use]
pub fn encode(records: &[Record]) -> Bytes {
    let mut batch = BytesMut::with_capacity(CHECKSUM_BYTES + records.iter().map(length).sum::<usize>());
    batch.put_u64_le(CHECKSUM_PLACEHOLDER);
    let length_of = |bytes: &Bytes| u32::try_from(bytes.len()).expect("a record is shorter than 4 GiB");
    for record in records {
        match &record.key {
            Some(key) => {
                batch.put_u32_le(length_of(key) + 1);
                batch.put_slice(key);
            }
            // A length field of 0 means that there is no key.
            None => batch.put_u32_le(0),
        }
        batch.put_u32_le(length_of(&record.value));
        batch.put_slice(&record.value);
    }
    write_checksum(batch)
}

/// Writes the checksum into the first 8 bytes, which are reserved for it.
fn write_checksum(mut bytes: BytesMut) -> Bytes {
    let checksum = checksum(&bytes[CHECKSUM_BYTES..]);
    bytes[..CHECKSUM_BYTES].copy_from_slice(&checksum.to_le_bytes());
    bytes.freeze()
}

/// Returns the checksum of encoded records. `checksummed_bytes` is everything after the checksum field.
#[must_use]
pub fn checksum(checksummed_bytes: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64(checksummed_bytes)
}

/// Returns the *parts* of a batch: the key and the value of each record, alternating.
///
/// A record without a key yields an empty key. The only part of an opaque batch is the application's bytes. Returns `None` if
/// the bytes are not valid records.
#[must_use]
pub fn parts(bytes: &[u8]) -> Option<Vec<&[u8]>> {
    if !is_sound(bytes) {
        return None;
    }
    if opaque_header(bytes).is_some() {
        return Some(vec![&bytes[OPAQUE_HEADER_BYTES..]]);
    }
    let mut rest = &bytes[CHECKSUM_BYTES..];
    let mut parts = Vec::new();
    while !rest.is_empty() {
        for is_key in [true, false] {
            parts.push(take_part(&mut rest, is_key)?);
        }
    }
    Some(parts)
}

/// Splits the next key or value off `rest`. Returns `None` if `rest` is too short.
fn take_part<'a>(rest: &mut &'a [u8], is_key: bool) -> Option<&'a [u8]> {
    let (length_field, after_length) = rest.split_first_chunk()?;
    let stored_length = usize::try_from(u32::from_le_bytes(*length_field)).ok()?;
    // The length of a key is stored plus one, because 0 means that there is no key.
    let length = if is_key { stored_length.saturating_sub(1) } else { stored_length };
    let (part, after_part) = after_length.split_at_checked(length)?;
    *rest = after_part;
    Some(part)
}

/// Replaces each key and value with the result of `replacement_for`, and updates the checksum.
///
/// Returns `None` if the bytes are not valid records.
///
/// # Panics
///
/// Panics if a replacement differs in length from the original.
#[must_use]
pub fn rewrite(bytes: &[u8], replacement_for: impl Fn(&[u8]) -> Bytes) -> Option<Bytes> {
    let mut rewritten = BytesMut::from(bytes);
    let mut part_start =
        if opaque_header(bytes).is_some() { OPAQUE_HEADER_BYTES } else { CHECKSUM_BYTES + LENGTH_BYTES };
    for old_part in parts(bytes)? {
        let part_end = part_start + old_part.len();
        rewritten[part_start..part_end].copy_from_slice(&replacement_for(old_part));
        // Skip the length field of the next part.
        part_start = part_end + LENGTH_BYTES;
    }
    Some(write_checksum(rewritten))
}

/// Returns whether a batch is intact: whether its stored checksum matches its contents.
#[must_use]
pub fn is_sound(bytes: &[u8]) -> bool {
    bytes.split_first_chunk().is_some_and(|(stored_checksum, checksummed_bytes)| {
        u64::from_le_bytes(*stored_checksum) == checksum(checksummed_bytes)
    })
}

/// Decodes the first `count` records.
///
/// The bytes may contain more, because a log can be truncated within a batch.
///
/// # Errors
///
/// Returns a [`RecordsError`] if the checksum does not match, if there are fewer than `count` records, or if the batch is
/// opaque.
pub fn decode(bytes: &Bytes, count: u32) -> Result<Vec<Record>, RecordsError> {
    if !is_sound(bytes) {
        return Err(RecordsError::Checksum);
    }
    if let Some(header) = opaque_header(bytes) {
        return Err(RecordsError::Opaque(header.format));
    }
    let mut rest = bytes.slice(CHECKSUM_BYTES..);
    let mut records = Vec::new();
    for _ in 0..count {
        let key = match take_length(&mut rest)? {
            0 => None,
            length_plus_one => Some(take_bytes(&mut rest, length_plus_one - 1)?),
        };
        let value_length = take_length(&mut rest)?;
        records.push(Record { key, value: take_bytes(&mut rest, value_length)? });
    }
    Ok(records)
}

/// Checks that the bytes contain exactly `count` records, without decoding them.
pub(super) fn check_count(bytes: &Bytes, count: u32) -> Result<(), RecordsError> {
    if !is_sound(bytes) {
        return Err(RecordsError::Checksum);
    }
    if let Some(header) = opaque_header(bytes) {
        return if header.count == count { Ok(()) } else { Err(RecordsError::Count) };
    }
    let mut rest = &bytes[CHECKSUM_BYTES..];
    for _ in 0..count {
        // Each record has two parts: its key, and then its value.
        for is_key in [true, false] {
            take_part(&mut rest, is_key).ok_or(RecordsError::Count)?;
        }
    }
    if rest.is_empty() { Ok(()) } else { Err(RecordsError::Count) }
}

fn take_length(rest: &mut Bytes) -> Result<usize, RecordsError> {
    let length = rest.try_get_u32_le().map_err(|_| RecordsError::Count)?;
    usize::try_from(length).map_err(|_| RecordsError::Count)
}

fn take_bytes(rest: &mut Bytes, length: usize) -> Result<Bytes, RecordsError> {
    if length > rest.len() {
        return Err(RecordsError::Count);
    }
    Ok(rest.split_to(length))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn records() -> Vec<Record> {
        let record = |key: Option<&'static str>, value: &'static str| Record {
            key: key.map(|key| Bytes::from_static(key.as_bytes())),
            value: Bytes::from_static(value.as_bytes()),
        };
        vec![record(None, "one"), record(Some(""), ""), record(Some("k"), "three")]
    }

    #[test]
    fn records_round_trip() {
        let bytes = encode(&records());
        assert_eq!(bytes.len(), 8 + records().iter().map(length).sum::<usize>());
        assert_eq!(decode(&bytes, 3), Ok(records()));
        assert_eq!(decode(&bytes, 2), Ok(records()[..2].to_vec()), "a log may end within a batch");
        assert_eq!(check_count(&bytes, 3), Ok(()));
        assert_eq!(decode(&encode(&[]), 0), Ok(Vec::new()));
    }

    #[test]
    fn corrupt_bytes_are_rejected() {
        let bytes = encode(&records());
        for count in [0, 2, 4, u32::MAX] {
            assert_eq!(check_count(&bytes, count), Err(RecordsError::Count));
        }
        assert_eq!(decode(&bytes, 4), Err(RecordsError::Count));
        for bit in 0..bytes.len() * 8 {
            let mut changed = bytes.to_vec();
            changed[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(decode(&changed.into(), 3), Err(RecordsError::Checksum));
        }
        for length in 0..bytes.len() {
            assert!(check_count(&bytes.slice(..length), 3).is_err());
        }
    }

    #[test]
    fn batch_that_ends_after_a_key_has_no_parts() {
        let batch = encode(&[Record { key: Some("key".into()), value: Bytes::new() }]);
        assert_eq!(parts(&batch), Some(vec![&b"key"[..], b""]));
        let without_value = write_checksum(BytesMut::from(&batch[..batch.len() - LENGTH_BYTES]));
        assert_eq!(parts(&without_value), None);
    }

    #[test]
    fn invalid_lengths_are_rejected_despite_valid_checksum() {
        let mut body = vec![0; 8];
        body.extend_from_slice(&(u32::MAX - 1).to_le_bytes());
        body.extend_from_slice(&[1; 20]);
        let checksum = xxhash_rust::xxh3::xxh3_64(&body[8..]);
        body[..8].copy_from_slice(&checksum.to_le_bytes());
        let bytes = Bytes::from(body);
        assert_eq!(decode(&bytes, 1), Err(RecordsError::Count));
        assert_eq!(check_count(&bytes, 1), Err(RecordsError::Count));
    }
}
