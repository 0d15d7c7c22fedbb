//! One replica of this node, with the followers and consumers that wait for it.
//!
//! Fetches are long polls: a fetch is *parked* until the leader has records for it. The changes of all replicas go to the disk
//! in *write batches*, and a write batch is *closed* when it is submitted.

use core::ops::{Bound, Range};

use serde::{Deserialize, Serialize};

use super::io::Consume;
use super::mailboxes::QuestionOrigin;
use super::tail::{Tail, Tails};
use super::tombstones::Tombstones;
use crate::base::id::{NodeId, Offset, PartitionId, ReadId, RequestId};
use crate::base::primitives::to_usize;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::partition::log::Stored;
use crate::partition::replica::io::{Batch, Fetch};
use crate::partition::replica::producers::Producers;
use crate::partition::replica::{Mark, Replica};
use crate::partition::retention::Chunks;

/// A replica and its state on this node.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct HostedReplica {
    pub(super) replica: Replica,
    /// Distinguishes this replica from earlier and later ones of the same partition.
    pub(super) incarnation: u64,
    /// The most recent batches, cached in memory.
    pub(super) tail: Tail,
    /// The recent batches of each producer, for deduplication.
    pub(super) producers: Producers,
    /// The producer IDs and sequence numbers of deleted batches, for deduplication.
    pub(super) tombstones: Tombstones,
    /// Index of the log's size and age, for retention.
    pub(super) chunks: Chunks,
    /// High watermark when the last write batch was closed.
    closed_high_watermark: Offset,
    /// Start and end of the log (its *mark*) when the last write batch was closed.
    closed_mark: Mark,
    /// Followers that have sent a fetch and wait for new records.
    pub(super) parked: SortedMap<NodeId, ParkedFetch>,
    /// Consumers that wait for new records, in the order of their requests.
    pub(super) consumers: SortedMap<RequestId, WaitingConsumer>,
    /// Fetch that the leader has not answered yet.
    pub(super) sent_fetch: Option<SentFetch>,
    /// Deadline under which the replica is registered in the node's timers.
    pub(super) timer: Option<Instant>,
}

/// A fetch that was sent to a leader.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(super) struct SentFetch {
    pub(super) leader: NodeId,
    pub(super) fetch: Fetch,
    pub(super) sent_at: Instant,
}

impl HostedReplica {
    pub(super) fn new(
        replica: Replica,
        incarnation: u64,
        stored: Stored,
        tombstones: Tombstones,
    ) -> HostedReplica {
        HostedReplica {
            closed_high_watermark: replica.high_watermark(),
            closed_mark: replica.mark(),
            replica,
            incarnation,
            tail: Tail::default(),
            producers: stored.producers,
            tombstones,
            chunks: stored.chunks,
            parked: SortedMap::new(),
            consumers: SortedMap::new(),
            sent_fetch: None,
            timer: None,
        }
    }

    /// Looks up a replica that is known to exist, because the caller has found it since the last metadata change.
    ///
    /// It takes the map instead of `Replicas`, so that the caller can still borrow its other fields.
    pub(super) fn expect_in(
        hosted_by_partition: &mut SortedMap<PartitionId, HostedReplica>,
        id: PartitionId,
    ) -> &mut HostedReplica {
        hosted_by_partition.get_mut(&id).expect("the partition has a replica on this node")
    }

    /// Parks a fetch until there are records for it.
    ///
    /// It replaces the follower's previous fetch, and inherits its place in the flow control queue. If both ask for the same
    /// records, it also inherits the disk read.
    pub(super) fn park(&mut self, follower: NodeId, fetch: Fetch) {
        let mut parked = ParkedFetch::new(fetch);
        let has_stale_log_start = fetch.log_start() < self.replica.log().start;
        parked.needs_update = has_stale_log_start;
        if let Some(previous) = self.parked.remove(&follower) {
            parked.is_queued = previous.is_queued;
            let is_retry = previous.fetch == fetch;
            if is_retry {
                parked.needs_update = true;
            }
            // Compare all fields but `knows`, which holds the follower's high watermark and log start.
            let asks_for_same_records = Fetch { knows: fetch.knows, ..previous.fetch } == fetch;
            if asks_for_same_records {
                parked.pending_read = previous.pending_read;
                parked.gathered_batches = previous.gathered_batches;
            }
        }
        self.parked.insert(follower, parked);
    }

    /// Returns the next follower with a parked fetch, in the order of node IDs. With `None`, returns the first one.
    pub(super) fn next_parked_follower(&self, previous_follower: Option<NodeId>) -> Option<NodeId> {
        let start_bound = previous_follower.map_or(Bound::Unbounded, Bound::Excluded);
        self.parked.range((start_bound, Bound::Unbounded)).next().map(|(node, _)| *node)
    }

    /// Estimates the bytes of the records at `offsets` from the log's average record size, up to `bytes_max`.
    pub(super) fn estimate_bytes(&self, offsets: Range<Offset>, bytes_max: usize) -> usize {
        let log = self.replica.log();
        let log_record_count = log.end.value() - log.start.value();
        let bytes_per_record = self.chunks.bytes().div_ceil(log_record_count.max(1));
        let record_count = offsets.end.value().saturating_sub(offsets.start.value());
        to_usize(bytes_per_record.saturating_mul(record_count)).min(bytes_max)
    }

    /// Removes the cached batches, producer state and retention index from `new_log_end` on, after the log was truncated.
    pub(super) fn truncate_log_state(&mut self, tails: &mut Tails, new_log_end: Offset) {
        self.tail.truncate(tails, new_log_end);
        self.producers.truncate(new_log_end);
        self.chunks.truncate(new_log_end);
    }

    /// Clears the cached batches, producer state and retention index, after the log was replaced by an empty one.
    pub(super) fn clear_log_state(&mut self, tails: &mut Tails) {
        self.tail.clear(tails);
        self.producers.clear();
        self.chunks.clear();
    }

    /// Returns whether the log or the high watermark has changed since the last write batch was closed.
    pub(super) fn has_unwritten_changes(&self) -> bool {
        self.replica.mark() != self.closed_mark || self.replica.high_watermark() != self.closed_high_watermark
    }

    /// Records that a write batch is closed, and returns what it makes durable for this replica.
    pub(super) fn close_write_batch(&mut self) -> ClosedWrite {
        let high_watermark = self.replica.high_watermark();
        let has_high_watermark_changed = self.closed_high_watermark != high_watermark;
        self.closed_high_watermark = high_watermark;
        self.closed_mark = self.replica.mark();
        ClosedWrite {
            mark: self.closed_mark,
            new_high_watermark: has_high_watermark_changed.then_some(high_watermark),
        }
    }

    pub(super) fn assert_invariants(&self) {
        self.replica.assert_invariants();
        let log = self.replica.log();
        let durable_end = log.durable;
        let is_non_durable_part_cached = durable_end == log.end
            || self.tail.start_offset().is_some_and(|tail_start| tail_start <= durable_end);
        assert!(is_non_durable_part_cached, "what is not on the disk is in memory");
        assert!(self.tail.end_offset().is_none_or(|end| end == log.end), "the tail is the end of the log");
        assert!(self.producers.end_offset() <= log.end, "the producers' batches are in the log");
    }
}

/// The state of one replica that a closed write batch makes durable.
pub(super) struct ClosedWrite {
    /// Start and end of the log.
    pub(super) mark: Mark,
    /// The high watermark, if it has changed and must be written, too.
    pub(super) new_high_watermark: Option<Offset>,
}

/// A follower's fetch that waits for new records.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct ParkedFetch {
    pub(super) fetch: Fetch,
    /// Whether the follower gets a newer high watermark or log start even without records. It is set when the follower repeats
    /// this fetch, or when its log start is behind the leader's.
    pub(super) needs_update: bool,
    /// Whether it is queued until the follower's [flow control window](super::window) has room.
    pub(super) is_queued: bool,
    /// Disk read in progress for it.
    pub(super) pending_read: Option<ReadId>,
    /// Batches from earlier disk reads, which are sent in one response with those of the next read.
    pub(super) gathered_batches: Vec<Batch>,
}

impl ParkedFetch {
    pub(super) fn new(fetch: Fetch) -> ParkedFetch {
        ParkedFetch {
            fetch,
            needs_update: false,
            is_queued: false,
            pending_read: None,
            gathered_batches: Vec::new(),
        }
    }
}

/// A consumer's request that waits at its partition.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(super) struct WaitingConsumer {
    /// The request.
    pub(super) consume: Consume,
    pub(super) condition: WaitCondition,
    /// Time at which the wait times out.
    pub(super) deadline: Instant,
    /// Disk read in progress for it.
    pub(super) pending_read: Option<ReadId>,
    /// Whether it is queued in its [mailbox](super::mailboxes) until the client grants more bytes.
    pub(super) is_queued: bool,
    /// High watermark at the last disk read for this consumer.
    pub(super) high_watermark_at_read: Option<Offset>,
}

impl WaitingConsumer {
    /// Returns whether there are committed records that no disk read has looked for yet.
    pub(super) fn has_new_records(&self, high_watermark: Offset) -> bool {
        self.consume.from < high_watermark && self.high_watermark_at_read != Some(high_watermark)
    }
}

/// Whether flow control has already given a follower or a consumer its turn to get records.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum Turn {
    /// The reader has not been in the queue. It is queued if others wait or the link has no capacity.
    NotGranted,
    /// The reader was just taken from the queue, and gets records now.
    Granted,
}

/// What a consumer waits for.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) enum WaitCondition {
    /// Committed batches.
    Records {
        /// If set, only batches that end at or before this offset are returned.
        range_end: Option<Offset>,
    },
    /// The leader epoch of a record.
    Epoch,
    /// The start of the batch with the record at an offset, so that the batches before it can be deleted.
    BatchBoundary(Offset),
    /// The commit of the deletion of the records before an offset.
    DeletionCommit(Offset),
}

/// A disk read in progress: its reader, and the state of the log when it began.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(super) struct PendingRead {
    pub(super) partition: PartitionId,
    /// Offset of the first record to read.
    pub(super) from: Offset,
    /// Durable end of the log. Beyond it, the disk may still have records that were truncated.
    pub(super) disk_end: Offset,
    /// [`HostedReplica::incarnation`] of the replica. If it has changed, the result is discarded.
    pub(super) incarnation: u64,
    /// Number of truncations of the log. If it has changed, the result is discarded.
    pub(super) truncations: u64,
    pub(super) reader: Reader,
    /// Bytes that the read has reserved in the flow control window of its follower, or in the mailbox of its consumer.
    pub(super) reserved_bytes: usize,
    /// Where the answer goes, if the consumer's request came in an *exchange*, which bundles the requests for one node.
    pub(super) origin: Option<QuestionOrigin>,
}

/// The recipient of a disk read.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) enum Reader {
    Follower(NodeId),
    Consumer(RequestId),
}
