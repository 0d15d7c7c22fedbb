//! Group commit and disk space accounting for all replicas of the node.
//!
//! The changes of all logs are collected in one *write batch*. It is *open* until the node *closes* it to submit it to the disk,
//! and only one closed batch is in flight at a time. Its [`Marks`] record how far it makes each log durable.

use super::Replicas;
use super::hosted::{ClosedWrite, HostedReplica};
use super::marks::{Marks, ReplicaMark};
use super::usage::BATCH_DISK_OVERHEAD_BYTES;
use crate::base::effort;
use crate::base::id::{Offset, PartitionId};
use crate::partition::log::{Change, What};

/// Simulated [`effort`] of adding one replica to the marks of a write batch.
const MARK_EFFORT: u64 = 2;

impl Replicas {
    /// Sets whether the disk is full. A full disk takes no records.
    pub(crate) fn set_disk_full(&mut self, is_full: bool) {
        self.is_disk_full = is_full;
        if !is_full {
            self.resume_postponed_fetches();
        }
    }

    /// Retries the fetches that wait for the disk, by adding their partitions to those that are processed next (`touched`).
    fn resume_postponed_fetches(&mut self) {
        self.touched.append(&mut self.postponed);
    }

    /// Returns the total bytes that this process has durably written for records, including their overhead.
    pub(crate) fn total_written_bytes(&self) -> u64 {
        self.usage.written_bytes
    }

    /// Returns the total bytes that replicas have fetched to catch up with their ISRs, since this process started.
    pub(crate) fn total_catch_up_bytes(&self) -> u64 {
        self.usage.catch_up_bytes
    }

    /// Limits [`total_written_bytes`](Replicas::total_written_bytes): records are rejected once those already accepted reach the limit.
    /// `None` removes the limit.
    pub(crate) fn limit_total_written_bytes(&mut self, written_bytes_max: Option<u64>) {
        self.usage.accepted_bytes_max = written_bytes_max;
        self.resume_postponed_fetches();
    }

    /// Returns `(disk_bytes, log_end)`: a high estimate of the disk space of a replica, and the end offset of its log.
    pub(crate) fn disk_bytes_and_log_end(&self, id: PartitionId) -> Option<(u64, Offset)> {
        let HostedReplica { replica, chunks: size_index, .. } = self.hosted.get(&id)?;
        // The number of batches is unknown, so their overhead is estimated for each record. It is capped at the size of the
        // records, because most batches are larger than their overhead.
        let overhead_bytes_per_record = BATCH_DISK_OVERHEAD_BYTES / 2;
        let record_count = replica.log().end.value() - replica.log().start.value();
        let record_bytes = size_index.bytes();
        let overhead_bytes = record_count.saturating_mul(overhead_bytes_per_record).min(record_bytes);
        Some((record_bytes + overhead_bytes, replica.log().end))
    }

    /// Returns the number of bytes of records deleted since the last call.
    pub(crate) fn take_deleted_bytes(&mut self) -> u64 {
        core::mem::take(&mut self.deleted_bytes)
    }

    /// Returns whether followers must wait before they fetch. The size of a response is unknown, so it does not count.
    pub(super) fn is_disk_busy_for_fetch(&self) -> bool {
        self.is_disk_busy(self.open_bytes + self.in_flight_bytes)
    }

    /// Returns whether a producer's batch of this size must be rejected.
    ///
    /// Followers that catch up refill the write buffer as soon as a write completes, which would starve the producers. So
    /// fetched records count for at most half of the space that the batch leaves.
    pub(super) fn is_disk_busy_for_batch(&self, batch_bytes: usize) -> bool {
        let produced_bytes = self.open_produced_bytes + self.in_flight_produced_bytes;
        let fetched_bytes = (self.open_bytes + self.in_flight_bytes).saturating_sub(produced_bytes);
        let fetched_bytes_max = self.settings.unwritten_bytes_max.saturating_sub(batch_bytes) / 2;
        self.is_disk_busy(produced_bytes + fetched_bytes.min(fetched_bytes_max) + batch_bytes)
    }

    /// Returns whether the disk is full, or `unwritten_bytes` are too many to wait for it.
    fn is_disk_busy(&self, unwritten_bytes: usize) -> bool {
        unwritten_bytes > self.settings.unwritten_bytes_max
            || self.is_disk_full
            || self.usage.is_at_byte_limit()
    }

    /// Closes the open write batch.
    ///
    /// The batch consists of all [`Change`]s that were output since the last call, followed by the returned ones. When
    /// it is durable, the caller passes the marks to [`written`](Replicas::written).
    #[must_use]
    pub fn close_batch(&mut self) -> (Vec<Change>, Marks) {
        let mut high_watermark_changes = Vec::new();
        let record_bytes = core::mem::take(&mut self.open_bytes);
        let mut replica_marks = Vec::new();
        for id in core::mem::take(&mut self.unwritten) {
            let Some(hosted) = self.hosted.get_mut(&id) else { continue };
            effort::spend(MARK_EFFORT);
            let ClosedWrite { mark, new_high_watermark } = hosted.close_write_batch();
            replica_marks.push(ReplicaMark { partition: id, incarnation: hosted.incarnation, mark });
            if let Some(high_watermark) = new_high_watermark {
                high_watermark_changes.push(Change { partition: id, what: What::Committed(high_watermark) });
            }
        }
        self.in_flight_bytes = record_bytes;
        self.in_flight_produced_bytes = core::mem::take(&mut self.open_produced_bytes);
        let marks =
            Marks { marks: replica_marks, bytes: record_bytes, accepted_bytes: self.usage.accepted_bytes };
        (high_watermark_changes, marks)
    }

    /// Reports that a closed write batch is durable.
    pub fn written(&mut self, marks: Marks) {
        let Marks { marks: replica_marks, bytes: record_bytes, accepted_bytes } = marks;
        self.in_flight_bytes = self.in_flight_bytes.saturating_sub(record_bytes);
        self.in_flight_produced_bytes = self.in_flight_produced_bytes.min(self.in_flight_bytes);
        // All records that had been accepted when the batch was closed are durable now.
        self.usage.written_bytes = self.usage.written_bytes.max(accepted_bytes);
        self.resume_postponed_fetches();
        for ReplicaMark { partition, incarnation, mark } in replica_marks {
            if let Some(hosted) = self.hosted.get_mut(&partition)
                && hosted.incarnation == incarnation
            {
                hosted.replica.written(mark);
                self.apply_effects(partition);
            }
        }
        self.evict_cached_batches();
    }

    /// Evicts the oldest record batches until the cache is within its limit, or the oldest batch is not durable yet.
    ///
    /// A *tail* is the cached end of one log. `tails` tracks the size and the age of all of them.
    fn evict_cached_batches(&mut self) {
        while self.tails.memory_bytes() > self.settings.tail_bytes {
            let hosted = self.tails.oldest_partition().and_then(|id| self.hosted.get_mut(&id));
            let HostedReplica { tail, replica, .. } = hosted.expect("a tail is cleared with its replica");
            let is_evicted = tail.try_evict_first(&mut self.tails, replica.log().durable);
            if !is_evicted {
                return;
            }
        }
    }
}
