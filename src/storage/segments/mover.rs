//! Moves live batches out of the oldest segment, so that its file can be recycled.
//!
//! Records that the disk has lost cannot be moved, and would pin their segment and all newer ones. A *placeholder*, which is
//! a batch without a payload, is moved instead. Reading it fails until it is repaired. The file of such a segment is kept
//! as `damaged.0.*`.

use std::io;

use super::current::{MoveProgress, PendingPartition};
use super::logs::{LogWrites, placeholder_batch};
use super::reading::ReadOutcome;
use super::recovery::lost_records_error;
use super::segment_log::SegmentLog;
use crate::base::id::Offset;
use crate::base::primitives::to_usize;
use crate::partition::log::Read;

/// Budget for the payloads that one write moves, in bytes. The last batch may exceed it.
const MOVED_BYTES_PER_WRITE: usize = 256 * 1024;

impl SegmentLog {
    /// Starts to empty a segment. The following writes move its batches.
    pub(super) fn start_moving(&mut self, segment: u64) {
        // This forces a new scan of the segment, because blocks that were unreadable may be readable now.
        self.position_cache.remove(segment);
        let pending = self
            .index
            .partitions()
            .map(|partition| PendingPartition { partition, next_offset: Offset::new(0) })
            .collect();
        self.move_progress =
            MoveProgress { segment_number: segment, pending_partitions: pending, has_lost_records: false };
    }

    /// Prepends the next batches of the segment that is being emptied to `log_writes`. Returns whether this finishes the move.
    pub(super) fn move_next_batches(&mut self, log_writes: &mut LogWrites) -> io::Result<bool> {
        if !self.can_continue_moving() {
            return Ok(false);
        }
        let mut moved_writes = LogWrites::default();
        // Half a segment keeps the write within a spare file. A full disk has no space for a larger file.
        let mut remaining_bytes = MOVED_BYTES_PER_WRITE.min(to_usize(self.segment_bytes / 2));
        while remaining_bytes > 0
            && let Some(PendingPartition { partition, mut next_offset }) =
                self.move_progress.pending_partitions.pop_front()
        {
            let extent = self
                .index
                .extents_from(partition, next_offset)
                .find(|extent| extent.segment == self.move_progress.segment_number);
            let Some(extent) = extent else {
                // The partition has no more batches in the segment, so it is not queued again.
                continue;
            };
            let read = Read {
                partition,
                from: next_offset.max(extent.first),
                until: extent.end,
                bytes: remaining_bytes,
            };
            let batches = match self.read_batches(&read)? {
                ReadOutcome::Batches(batches) => batches,
                ReadOutcome::Lost(lost_offsets) => {
                    let error = lost_records_error(self.folder.place(), partition, lost_offsets.clone());
                    tracing::error!("{error}");
                    // A placeholder from an earlier move is unreadable too, but does not make this segment damaged.
                    if self.position_cache.has_damage(extent.segment) {
                        self.move_progress.has_lost_records = true;
                    }
                    vec![placeholder_batch(lost_offsets, extent.epoch)]
                }
            };
            for batch in batches {
                next_offset = batch.end();
                remaining_bytes = remaining_bytes.saturating_sub(batch.records.len());
                moved_writes.push_moved(partition, batch);
            }
            self.move_progress.pending_partitions.push_front(PendingPartition { partition, next_offset });
        }
        log_writes.prepend(moved_writes);
        Ok(self.move_progress.is_idle())
    }
}
