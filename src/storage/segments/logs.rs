//! Partition logs in the segments: how their batches are stored, and how they are moved out of old segments.
//!
//! Log records contain the batches of all partitions, next to the Raft entries. An in-memory [index](super::index) maps
//! each part of a partition's log to its segment. The producers' data, the *payloads*, come last in a log record, so
//! that each can be read on its own:
//!
//! ```text
//!   record:  header │ state of Raft, entries, headers of batches │ seal │ payload │ payload │ …
//! ```
//!
//! The checksum in the header covers the payloads too. The *seal* is a second checksum of what precedes it, so that a damaged
//! payload costs only its own batch. It is encoded as the high watermark of a partition that cannot exist, which versions
//! without seals ignore.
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
use crate::base::primitives::saturating_u32;
use crate::base::time::WallSeconds;
use crate::partition::log::{self, Entry, Logs, What};
use crate::partition::replica::io::{Batch, Stamp};

/// Partition of the change that holds a seal.
const SEAL_PARTITION: PartitionId = PartitionId { topic: TopicId::new(0), number: u32::MAX };
/// Length of a seal in bytes. It is that of an encoded `u64` whose highest bit is set.
const SEAL_BYTES: usize = 9;

/// Location of a payload.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct PayloadLocation {
    pub(super) segment: u64,
    /// Offset of the payload in the segment.
    pub(super) offset: u64,
    pub(super) length: u32,
    /// All zeros, unless the location comes from the [positions](super::positions) of a segment.
    pub(super) fingerprint: Fingerprint,
}

/// The first bytes of a payload's checksum. After a lost write, they tell it from an intact old payload in a recycled file.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct Fingerprint([u8; 4]);

impl Fingerprint {
    pub(super) fn of(payload: &[u8]) -> Fingerprint {
        Fingerprint(payload.first_chunk().copied().unwrap_or_default())
    }
}

impl PayloadLocation {
    pub(super) fn new(segment: u64, offset: u64, length: u32) -> PayloadLocation {
        PayloadLocation { segment, offset, length, fingerprint: Fingerprint::default() }
    }

    /// Returns the bytes that the payload takes in its segment.
    pub(super) fn range(&self) -> Range<usize> {
        let start = usize::try_from(self.offset).unwrap_or(usize::MAX);
        let end = usize::try_from(self.offset + u64::from(self.length)).unwrap_or(usize::MAX);
        start..end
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
    /// Any other change.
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
    time: WallSeconds,
    /// Length of its payload, in bytes.
    length: u32,
}

impl BatchHeader {
    fn of<T>(entry: &Entry<T>) -> BatchHeader {
        let Entry { first, epoch, count, stamp, time, length, .. } = *entry;
        BatchHeader { first, epoch, count, stamp, time, length }
    }

    fn entry(&self, location: PayloadLocation) -> Entry<PayloadLocation> {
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
                    LogOperation::Append(BatchHeader::of(&Entry::of(batch, ())))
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
        let operation = LogOperation::Moved(BatchHeader::of(&Entry::of(&batch, ())));
        self.changes.push(StoredChange { partition, operation });
        self.payloads.push(batch.records);
    }

    /// Ends the changes with the space for a seal, unless they have no payloads. Returns whether it has added that space.
    pub(super) fn reserve_seal(&mut self) -> bool {
        if self.payloads.is_empty() {
            return false;
        }
        // The placeholder has the length of a seal in the encoding, and `write_seal` overwrites it.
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

    pub(super) fn append(&mut self, other: LogWrites) {
        self.changes.extend(other.changes);
        self.payloads.extend(other.payloads);
    }
}

/// Fills in the seal at the end of `head`, which is the body of the record `serial` without its payloads.
pub(super) fn write_seal(head: &mut [u8], serial: u64) {
    let (covered_bytes, seal) = head.split_at_mut(head.len() - SEAL_BYTES);
    seal.copy_from_slice(&encode_seal(covered_bytes, serial));
}

/// Returns whether `head` ends with a valid seal.
pub(super) fn has_valid_seal(head: &[u8], serial: u64) -> bool {
    head.split_last_chunk::<SEAL_BYTES>()
        .is_some_and(|(covered_bytes, seal)| *encode_seal(covered_bytes, serial) == *seal)
}

/// Returns whether these changes end with a seal, valid or not.
pub(super) fn has_seal(changes: &[StoredChange]) -> bool {
    changes.last().is_some_and(|last| last.partition == SEAL_PARTITION)
}

/// Returns the seal for these bytes. Its highest bit is set, so that its encoding always has [`SEAL_BYTES`].
fn encode_seal(covered_bytes: &[u8], serial: u64) -> Vec<u8> {
    codec::encode(&(xxh3_64_with_seed(covered_bytes, serial) | 1 << 63))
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
}

/// Returns these changes with the locations of their payloads, which begin at `offset` in `segment`.
pub(super) fn locate(
    records: &[StoredChange],
    segment: u64,
    mut offset: u64,
) -> impl Iterator<Item = LocatedChange<'_>> {
    let mut location = move |length: u32| {
        let location = PayloadLocation::new(segment, offset, length);
        offset += u64::from(length);
        location
    };
    let changes = records.iter().filter(|change| change.partition != SEAL_PARTITION);
    changes.map(move |StoredChange { partition, operation }| match operation {
        LogOperation::Append(header) => {
            LocatedChange::Appended(*partition, header.entry(location(header.length)))
        }
        LogOperation::Moved(header) => {
            LocatedChange::Moved(*partition, header.entry(location(header.length)))
        }
        LogOperation::Change(what) => LocatedChange::Changed(*partition, what),
    })
}

/// Applies a change to the logs.
pub(super) fn apply_change(logs: &mut Logs<()>, change: &LocatedChange<'_>) {
    match change {
        LocatedChange::Appended(partition, entry) => logs.append(*partition, entry.with(())),
        LocatedChange::Moved(partition, entry) => {
            if let Some(log) = logs.get_mut(*partition) {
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
