//! Write batches: one at a time, for all replicas of the node, and within the space of its disk.

use super::Replicas;
use super::hosted::{ClosedWrite, Hosted};
use super::marks::{Marks, ReplicaMark};
use super::usage::BATCH_DISK_OVERHEAD_BYTES;
use crate::base::effort;
use crate::base::id::{Offset, PartitionId};
use crate::partition::log::{Change, What};

impl Replicas {
    /// Sets whether the disk is full. A full disk takes no records.
    pub(crate) fn set_disk_full(&mut self, is_full: bool) {
        self.is_disk_full = is_full;
        if !is_full {
            self.touched.append(&mut self.postponed);
        }
    }

    /// Returns the space that the durable records of this process have taken, in bytes.
    pub(crate) fn written_total(&self) -> u64 {
        self.usage.written_bytes
    }

    /// Returns the space of the records that replicas outside of the ISR have copied in this process, in bytes.
    pub(crate) fn copied_total(&self) -> u64 {
        self.usage.copied_bytes
    }

    /// Accepts records only until [`written_total`](Replicas::written_total) will reach `written_bytes_max`.
    pub(crate) fn limit_written_total(&mut self, written_bytes_max: Option<u64>) {
        self.usage.limit = written_bytes_max;
        self.touched.append(&mut self.postponed);
    }

    /// Returns a high estimate of the bytes that a replica takes on disk, and the end of its log.
    pub(crate) fn footprint(&self, id: PartitionId) -> Option<(u64, Offset)> {
        let Hosted { replica, chunks, .. } = self.hosted.get(&id)?;
        // The number of batches is unknown. Each has a record, and most have more bytes than their overhead.
        let record_count = replica.log().end.value() - replica.log().start.value();
        let overhead = record_count.saturating_mul(BATCH_DISK_OVERHEAD_BYTES / 2).min(chunks.bytes());
        Some((chunks.bytes() + overhead, replica.log().end))
    }

    /// Returns the number of bytes of records deleted since the last call.
    pub(crate) fn take_deleted(&mut self) -> u64 {
        core::mem::take(&mut self.deleted_bytes)
    }

    /// Returns whether the disk is full, or would have too many bytes to write after adding `additional_bytes`.
    pub(super) fn is_disk_busy(&self, additional_bytes: usize) -> bool {
        let unwritten_bytes = self.open_bytes + self.in_flight_bytes + additional_bytes;
        unwritten_bytes > self.settings.unwritten_bytes_max || self.is_disk_full || self.usage.is_at_limit()
    }

    /// Closes the open write batch.
    ///
    /// The batch consists of all [`Change`]s that were output since the last call, followed by the returned ones. When
    /// it is durable, the caller passes the marks to [`written`](Replicas::written).
    #[must_use]
    pub fn close_batch(&mut self) -> (Vec<Change>, Marks) {
        let mut commit_changes = Vec::new();
        let bytes = core::mem::take(&mut self.open_bytes);
        let mut marks = Marks { marks: Vec::new(), bytes, accepted_bytes: self.usage.accepted_bytes };
        for id in core::mem::take(&mut self.unwritten) {
            let Some(hosted) = self.hosted.get_mut(&id) else { continue };
            effort::spend(2);
            let ClosedWrite { mark, new_high_watermark } = hosted.close_batch();
            marks.marks.push(ReplicaMark { partition: id, incarnation: hosted.incarnation, mark });
            if let Some(high_watermark) = new_high_watermark {
                commit_changes.push(Change { partition: id, what: What::Committed(high_watermark) });
            }
        }
        self.in_flight_bytes = marks.bytes;
        (commit_changes, marks)
    }

    /// Reports that a closed write batch is durable.
    pub fn written(&mut self, marks: Marks) {
        self.in_flight_bytes = self.in_flight_bytes.saturating_sub(marks.bytes);
        self.usage.written_bytes = self.usage.written_bytes.max(marks.accepted_bytes);
        self.touched.append(&mut self.postponed);
        for ReplicaMark { partition, incarnation, mark } in marks.marks {
            if let Some(hosted) = self.hosted.get_mut(&partition)
                && hosted.incarnation == incarnation
            {
                hosted.replica.written(mark);
                self.apply_effects(partition);
            }
        }
        self.evict_tails();
    }

    /// Removes the oldest batches from memory while there are too many bytes, as far as they are on the disk.
    fn evict_tails(&mut self) {
        while self.tails.memory_bytes() > self.settings.tail_bytes {
            let oldest_hosted = self.tails.oldest_partition().and_then(|id| self.hosted.get_mut(&id));
            let Hosted { tail, replica, .. } = oldest_hosted.expect("a tail is cleared with its replica");
            let is_evicted = tail.try_evict_first(&mut self.tails, replica.log().durable);
            if !is_evicted {
                return;
            }
        }
    }
}
