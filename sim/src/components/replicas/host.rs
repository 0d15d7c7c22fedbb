//! A simulated node: its process, if it runs, and its disk.

use core::fmt;
use core::hash::{Hash, Hasher};

use bytes::Bytes;
use rivven_cluster::id::{LeaderEpoch, NodeEpoch, NodeId, Offset};
use rivven_cluster::partition::replica::epochs::Epochs;
use rivven_cluster::partition::replica::io::Batch;
use rivven_cluster::partition::replica::{Extent, Mark, Replica, Stats, Stored};
use rivven_cluster::primitives::{to_u64, to_usize};
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::time::WallSeconds;

/// A record in a log.
#[derive(Clone, Copy, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub(super) struct Record {
    /// The leader epoch in which it was written.
    pub(super) epoch: LeaderEpoch,
    /// The payload, which is unique in a run and thus identifies the record.
    pub(super) value: u64,
}

/// Prints a compact pair, because violations quote records.
impl fmt::Debug for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (self.epoch, self.value).fmt(f)
    }
}

/// Size of a record in a batch, in bytes.
const RECORD_BYTES: usize = 8;

/// The log of a replica, as its disk stores it.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Log {
    /// Offset of the first record.
    pub(super) start_offset: u64,
    pub(super) records: Vec<Record>,
}

impl Log {
    /// Returns the offset after the last record.
    pub(super) fn end_offset(&self) -> u64 {
        self.start_offset + to_u64(self.records.len())
    }

    pub(super) fn record_at(&self, offset: u64) -> Option<Record> {
        if offset < self.start_offset {
            return None;
        }
        self.records.get(to_usize(offset - self.start_offset)).copied()
    }

    pub(super) fn append(&mut self, batch: &Batch) {
        assert_eq!(batch.first.value(), self.end_offset(), "records come at the end of the log");
        let values = decode_values(&batch.records);
        self.records.extend(values.map(|value| Record { epoch: batch.epoch, value }));
        assert_eq!(batch.end().value(), self.end_offset(), "a batch has as many records as it says");
    }

    /// Removes the records from `new_end` on.
    pub(super) fn truncate(&mut self, new_end: u64) {
        let kept_count = new_end.saturating_sub(self.start_offset);
        self.records.truncate(to_usize(kept_count));
    }

    /// Removes the records before `new_start`.
    pub(super) fn delete_before(&mut self, new_start: u64) {
        let trimmed_count = new_start.saturating_sub(self.start_offset);
        self.records.drain(..to_usize(trimmed_count));
        self.start_offset = new_start;
    }

    /// Returns up to `records_max` records from `first_offset` on, in batches of one epoch each.
    pub(super) fn read_batches(&self, first_offset: u64, records_max: usize) -> Vec<Batch> {
        let mut batches: Vec<Batch> = Vec::new();
        let first_position = to_usize(first_offset - self.start_offset);
        let records = self.records.iter().skip(first_position).take(records_max);
        for (offset, record) in (first_offset..).zip(records) {
            let bytes = record.value.to_le_bytes();
            match batches.last_mut() {
                Some(batch) if batch.epoch == record.epoch => {
                    batch.count += 1;
                    batch.records = [&batch.records[..], &bytes].concat().into();
                }
                Some(_) | None => batches.push(Batch {
                    first: Offset::new(offset),
                    epoch: record.epoch,
                    count: 1,
                    stamp: None,
                    time: WallSeconds::default(),
                    records: Bytes::copy_from_slice(&bytes),
                }),
            }
        }
        batches
    }

    /// Returns the start offset of each leader epoch in the log.
    fn epochs(&self) -> Epochs {
        let mut epochs = Epochs::default();
        for (offset, record) in (self.start_offset..).zip(&self.records) {
            epochs.begin(record.epoch, Offset::new(offset));
        }
        epochs
    }
}

/// Decodes the values of the records in a batch.
fn decode_values(encoded_records: &[u8]) -> impl Iterator<Item = u64> {
    let (chunks, _remainder) = encoded_records.as_chunks::<RECORD_BYTES>();
    chunks.iter().copied().map(u64::from_le_bytes)
}

/// A sync in progress, with the state at its start.
#[derive(Clone, Hash)]
pub(super) struct PendingSync {
    /// The replica's checkpoint of the offsets that the sync covers. The replica gets it back when they are durable.
    pub(super) mark: Mark,
    pub(super) log: Log,
    pub(super) high_watermark: u64,
}

/// A simulated node.
#[derive(Clone)]
pub(super) struct Host {
    pub(super) node: NodeId,
    /// ID of the disk. It changes when the disk is replaced.
    pub(super) disk_token: u64,
    /// Number of the process. It grows with each restart.
    pub(super) boot_number: u64,
    pub(super) is_up: bool,
    /// Node epoch of the running process; `None` if no process runs, or it has not registered yet.
    pub(super) node_epoch: Option<NodeEpoch>,
    /// The version of the metadata that the node has applied, as an index into `World::views`.
    pub(super) applied_view_index: usize,
    /// `None` unless a registered process runs, and the applied metadata assigns a replica to the node.
    pub(super) replica: Option<Replica>,
    /// Log as the process sees it.
    pub(super) log: Log,
    /// Log that remains after a crash.
    pub(super) synced_log: Log,
    pub(super) pending_sync: Option<PendingSync>,
    /// Whether the log has changes that are not being synced yet.
    pub(super) needs_sync: bool,
    /// High watermark that was stored with the last sync.
    pub(super) stored_high_watermark: u64,
    /// For each follower, the leader epoch of the last fetch that this node has answered.
    pub(super) answered_fetch_epochs: SortedMap<NodeId, LeaderEpoch>,
}

/// Hashes everything that decides what the node does next, except the metadata that it has applied.
impl Hash for Host {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        (self.disk_token, self.is_up, self.node_epoch, &self.replica).hash(hasher);
        (&self.log, &self.synced_log, &self.pending_sync, self.needs_sync, self.stored_high_watermark)
            .hash(hasher);
    }
}

impl Host {
    pub(super) fn new(node: NodeId) -> Host {
        Host {
            node,
            disk_token: 1,
            boot_number: 1,
            is_up: true,
            node_epoch: None,
            applied_view_index: 0,
            replica: None,
            log: Log::default(),
            synced_log: Log::default(),
            pending_sync: None,
            needs_sync: false,
            stored_high_watermark: 0,
            answered_fetch_epochs: SortedMap::new(),
        }
    }

    /// Returns the leader epoch if the node considers itself the leader.
    pub(super) fn leader_epoch(&self) -> Option<LeaderEpoch> {
        self.replica.as_ref().and_then(Replica::leads)
    }

    /// Returns what a replica reads from the disk when it starts. All records of that log count as durable.
    pub(super) fn stored_state(&self) -> Stored {
        let start = Offset::new(self.log.start_offset);
        let end = Offset::new(self.log.end_offset());
        Stored {
            log: Extent::stored(start, end),
            epochs: self.log.epochs(),
            high_watermark: Offset::new(self.stored_high_watermark),
        }
    }

    /// Deletes the log, in memory and on the disk.
    pub(super) fn delete_log(&mut self) {
        self.log = Log::default();
        self.synced_log = Log::default();
        self.pending_sync = None;
        self.needs_sync = false;
        self.stored_high_watermark = 0;
    }

    /// Returns the counters of the replica, or zeros if the node has none.
    pub(super) fn stats(&self) -> Stats {
        self.replica.as_ref().map(|replica| *replica.stats()).unwrap_or_default()
    }
}

/// Returns the position of a node in `World::hosts`.
pub(super) fn host_index_of(node: NodeId) -> usize {
    to_usize(node.value() - 1)
}
