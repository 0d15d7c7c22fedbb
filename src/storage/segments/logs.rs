//! Partition logs in the segments: how their batches are stored, and how they are moved out of old segments.
//!
//! A *record* of a segment is a unit of storage, unlike the records of a partition. It contains batches of any partitions, next to
//! the Raft entries. An in-memory [index](super::index) maps each part of a partition's log to its segment. The producers' data, the
//! *payloads*, come last in a record, so that each can be read on its own. The rest of the record's body is its *descriptor*,
//! which ends with the seal:
//!
//! ```text
//!   record:  header │ state of Raft, entries, headers of batches │ seal │ payload │ payload │ …
//! ```
//!
//! The checksum in the header covers the payloads too. The *seal* is a second checksum, of the descriptor alone, so that a
//! damaged payload costs only its own batch. It is encoded as the high watermark of a partition that cannot exist, which
//! versions without seals ignore.
//!
//! Segments are released in order, so a rarely written partition would pin an old segment and all newer ones. When
//! enough of the other data has been deleted, the live batches of the oldest segment are therefore *moved*: each
//! subsequent write batch copies a few of them, and so does an idle node, until the segment can be recycled. `reclamation`
//! defines the threshold.

use core::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::base::codec;
use crate::base::id::{LeaderEpoch, Offset, PartitionId, TopicId};
use crate::base::primitives::{saturating_u32, to_usize};
use crate::base::time::WallSeconds;
use crate::partition::log::{self, Entry, Logs, What};
use crate::partition::replica::io::{Batch, Stamp};

/// The partition that cannot exist, whose high watermark holds the seal.
const SEAL_PARTITION: PartitionId = PartitionId { topic: TopicId::new(0), number: u32::MAX };
/// Length of a seal in bytes, which is that of the longest variable-length encoding of a `u64`.
const SEAL_BYTES: usize = 9;
/// The bit that is set in every seal, so that its encoding always has [`SEAL_BYTES`].
const SEAL_HIGH_BIT: u64 = 1 << 63;

/// Location of a payload.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct PayloadLocation {
    pub(super) segment: u64,
    /// Offset of the payload in the segment.
    pub(super) offset: u64,
    pub(super) length: u32,
    /// Known only if the location comes from the [positions](super::positions) of a segment, and all zeros otherwise.
    pub(super) fingerprint: Fingerprint,
}

/// The first bytes of a payload, which are part of the checksum that its producer has computed.
///
/// If the disk loses a write to a recycled file, an intact stale payload may remain in its place. The fingerprint detects that.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct Fingerprint([u8; 4]);

impl Fingerprint {
    /// Returns the fingerprint of a payload, or zeros for the empty payload of a placeholder.
    pub(super) fn of(payload: &[u8]) -> Fingerprint {
        Fingerprint(payload.first_chunk().copied().unwrap_or_default())
    }
}

impl PayloadLocation {
    pub(super) fn new(segment: u64, offset: u64, length: u32) -> PayloadLocation {
        PayloadLocation { segment, offset, length, fingerprint: Fingerprint::default() }
    }

    /// Returns the byte range of the payload in its segment.
    pub(super) fn byte_range(&self) -> Range<usize> {
        to_usize(self.offset)..to_usize(self.offset + u64::from(self.length))
    }
}

/// Bounds of a partition's log. The state at the beginning of each segment contains them.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct LogBounds {
    pub(super) partition: PartitionId,
    pub(super) start: Offset,
    pub(super) end: Offset,
    pub(super) high_watermark: Offset,
}

/// A change of a partition's log, without the payload.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct StoredChange {
    partition: PartitionId,
    operation: LogOperation,
}

#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
enum LogOperation {
    /// Appends a batch.
    Append(BatchHeader),
    /// Moves a batch to this record from an earlier one.
    Moved(BatchHeader),
    /// Any other change, such as a truncation or a new high watermark ([`What::Committed`]). [`What`] is the kind of change.
    Change(What),
}

/// A batch without its payload.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
struct BatchHeader {
    /// Offset of its first record in the partition.
    first: Offset,
    epoch: LeaderEpoch,
    /// Number of its records.
    count: u32,
    /// Its producer and sequence number, if it has them.
    stamp: Option<Stamp>,
    /// Time at which the leader wrote it.
    time: WallSeconds,
    /// Length of its payload, in bytes.
    length: u32,
}

impl BatchHeader {
    fn from_batch(batch: &Batch) -> BatchHeader {
        let Batch { first, epoch, count, stamp, time, .. } = *batch;
        let length = saturating_u32(batch.records.len());
        BatchHeader { first, epoch, count, stamp, time, length }
    }

    /// Returns the [`Entry`] of a partition's log that has this header, and the location in place of the batch's records.
    fn with_location(&self, location: PayloadLocation) -> Entry<PayloadLocation> {
        let BatchHeader { first, epoch, count, stamp, time, length } = *self;
        Entry { first, epoch, count, stamp, time, length, records: location }
    }
}

/// Changes of partition logs in a write batch, and the payloads that belong to them.
#[derive(Debug, Default)]
pub(super) struct LogWrites {
    pub(super) changes: Vec<StoredChange>,
    payloads: Vec<Bytes>,
}

impl LogWrites {
    pub(super) fn from_changes(changes: &[log::Change]) -> LogWrites {
        let mut log_writes = LogWrites::default();
        for change in changes {
            let operation = match &change.what {
                What::Append(batch) => {
                    log_writes.payloads.push(batch.records.clone());
                    LogOperation::Append(BatchHeader::from_batch(batch))
                }
                other @ (What::Truncate(_)
                | What::Trim(_)
                | What::Restart(_)
                | What::Committed(_)
                | What::Remove) => LogOperation::Change(other.clone()),
            };
            log_writes.changes.push(StoredChange { partition: change.partition, operation });
        }
        log_writes
    }

    /// Adds a batch that is copied from another segment.
    ///
    /// It must come before the changes of the write batch, because these may delete it.
    pub(super) fn push_moved(&mut self, partition: PartitionId, batch: Batch) {
        let operation = LogOperation::Moved(BatchHeader::from_batch(&batch));
        self.changes.push(StoredChange { partition, operation });
        self.payloads.push(batch.records);
    }

    /// Ends the changes with the space for a seal, unless they have no payloads. Returns whether it has added that space.
    pub(super) fn reserve_seal(&mut self) -> bool {
        if self.payloads.is_empty() {
            return false;
        }
        // `u64::MAX` is encoded in `SEAL_BYTES`, which `write_seal` overwrites.
        let operation = LogOperation::Change(What::Committed(Offset::new(u64::MAX)));
        self.changes.push(StoredChange { partition: SEAL_PARTITION, operation });
        true
    }

    /// Returns the payloads, in the order of their batches.
    pub(super) fn payloads(&self) -> &[Bytes] {
        &self.payloads
    }

    /// Appends the payloads to `buffer`.
    pub(super) fn copy_payloads_to(&self, buffer: &mut Vec<u8>) {
        for payload in &self.payloads {
            buffer.extend_from_slice(payload);
        }
    }

    /// Inserts `earlier` before these changes.
    pub(super) fn prepend(&mut self, mut earlier: LogWrites) {
        earlier.changes.append(&mut self.changes);
        earlier.payloads.append(&mut self.payloads);
        *self = earlier;
    }
}

/// Fills in the seal at the end of a record's `descriptor`. The seal also covers the record's serial number.
pub(super) fn write_seal(descriptor: &mut [u8], serial: u64) {
    let (covered_bytes, seal) = descriptor.split_at_mut(descriptor.len() - SEAL_BYTES);
    seal.copy_from_slice(&encode_seal(covered_bytes, serial));
}

/// Returns whether `descriptor` ends with a valid seal.
pub(super) fn has_valid_seal(descriptor: &[u8], serial: u64) -> bool {
    let Some((covered_bytes, seal)) = descriptor.split_last_chunk::<SEAL_BYTES>() else { return false };
    encode_seal(covered_bytes, serial).as_slice() == seal.as_slice()
}

/// Returns whether these changes end with a seal, valid or not.
pub(super) fn has_seal(changes: &[StoredChange]) -> bool {
    changes.last().is_some_and(|last| last.partition == SEAL_PARTITION)
}

/// Returns the seal for these bytes of the record with this serial number.
fn encode_seal(covered_bytes: &[u8], serial: u64) -> Vec<u8> {
    let seal = xxh3_64_with_seed(covered_bytes, serial) | SEAL_HIGH_BIT;
    codec::encode(&seal)
}

/// Returns the batch without a payload that stands for lost records.
pub(super) fn placeholder_batch(offsets: Range<Offset>, epoch: LeaderEpoch) -> Batch {
    let count = saturating_u32(offsets.end.value() - offsets.start.value());
    Batch {
        first: offsets.start,
        epoch,
        count,
        stamp: None,
        time: WallSeconds::UNKNOWN,
        records: Bytes::new(),
    }
}

/// Returns the length of the payloads that belong to these changes, in bytes.
pub(super) fn payload_bytes(changes: &[StoredChange]) -> u64 {
    let payload_length = |change: &StoredChange| match change.operation {
        LogOperation::Append(header) | LogOperation::Moved(header) => u64::from(header.length),
        LogOperation::Change(_) => 0,
    };
    changes.iter().map(payload_length).sum()
}

/// A change of a partition's log, with the location of its payload.
#[derive(Debug)]
pub(super) enum LocatedChange<'a> {
    /// Appends a batch.
    Appended(PartitionId, Entry<PayloadLocation>),
    /// Moves a batch to this location from an earlier one.
    Moved(PartitionId, Entry<PayloadLocation>),
    /// Any other change.
    Changed(PartitionId, &'a What),
}

impl LocatedChange<'_> {
    /// Returns the batch that is appended or moved.
    pub(super) fn batch(&self) -> Option<(PartitionId, &Entry<PayloadLocation>)> {
        match self {
            LocatedChange::Appended(partition, entry) | LocatedChange::Moved(partition, entry) => {
                Some((*partition, entry))
            }
            LocatedChange::Changed(..) => None,
        }
    }

    /// Returns the location of the payload that is appended or moved.
    pub(super) fn payload_location(&self) -> Option<PayloadLocation> {
        self.batch().map(|(_, entry)| entry.records)
    }
}

/// Returns these changes, without the seal, with the locations of their payloads. These begin at `payloads_offset` in `segment`.
pub(super) fn locate_payloads(
    changes: &[StoredChange],
    segment: u64,
    payloads_offset: u64,
) -> impl Iterator<Item = LocatedChange<'_>> {
    let mut next_offset = payloads_offset;
    let mut locate_next_batch = move |header: &BatchHeader| {
        let location = PayloadLocation::new(segment, next_offset, header.length);
        next_offset += u64::from(header.length);
        header.with_location(location)
    };
    let changes_without_seal = changes.iter().filter(|change| change.partition != SEAL_PARTITION);
    changes_without_seal.map(move |StoredChange { partition, operation }| match operation {
        LogOperation::Append(header) => LocatedChange::Appended(*partition, locate_next_batch(header)),
        LogOperation::Moved(header) => LocatedChange::Moved(*partition, locate_next_batch(header)),
        LogOperation::Change(what) => LocatedChange::Changed(*partition, what),
    })
}

/// Applies a change to logs that keep only the headers of their batches, with `()` in place of the payloads.
pub(super) fn apply_change(logs: &mut Logs<()>, change: &LocatedChange<'_>) {
    match change {
        LocatedChange::Appended(partition, entry) => logs.append(*partition, entry.with(())),
        LocatedChange::Moved(partition, entry) => {
            if let Some(log) = logs.get_mut(*partition) {
                // The batch is inserted at its offset. A repaired copy replaces the placeholder for its lost records.
                log.place_over_placeholder(entry.with(()));
            }
        }
        LocatedChange::Changed(partition, what) => logs.change(*partition, what),
    }
}

/// Creates logs with these bounds. Their batches are added later.
pub(super) fn empty_logs_with_bounds(bounds: &[LogBounds]) -> Logs<()> {
    let mut logs = Logs::default();
    for LogBounds { partition, start, end, high_watermark } in bounds {
        // `begin` inserts a log without batches.
        logs.begin(*partition, *start, *end, *high_watermark);
    }
    logs
}

/// Returns whether one of these changes may delete batches.
pub(super) fn may_delete_batches(changes: &[StoredChange]) -> bool {
    let may_delete = |change: &StoredChange| match &change.operation {
        LogOperation::Append(_)
        | LogOperation::Moved(_)
        | LogOperation::Change(What::Append(_) | What::Committed(_)) => false,
        LogOperation::Change(What::Truncate(_) | What::Trim(_) | What::Restart(_) | What::Remove) => true,
    };
    changes.iter().any(may_delete)
}
