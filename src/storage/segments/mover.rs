//! Moves live batches out of the oldest segment, so that its file can be recycled.
//!
//! Records that the disk has lost would pin their segment and all newer ones. A batch without a payload therefore
//! replaces them until they are repaired, and reading it fails in the same way. The file of such a segment is kept as `damaged.0.*`.

use std::io;

use super::current::MoveProgress;
use super::logs::{LogWrites, placeholder_batch};
use super::recovery::lost_records_error;
use super::segment_log::SegmentLog;
use crate::base::id::Offset;
use crate::base::primitives::to_usize;
use crate::partition::log::Read;

/// Number of bytes after which a write batch moves no further batches of records.
const MOVED_BYTES_PER_WRITE: usize = 256 * 1024;

impl SegmentLog {
    pub(super) fn start_moving(&mut self, segment: u64) {
        // What an earlier scan could not read may be readable now.
        self.position_cache.remove(segment);
        let pending = self.index.partitions().map(|partition| (partition, Offset::default())).collect();
        self.mover = MoveProgress { segment, pending, is_damaged: false };
    }

    /// Adds some of the batches before the changes of a write batch. Returns whether these were the last.
    pub(super) fn move_next_batches(&mut self, log_writes: &mut LogWrites) -> io::Result<bool> {
        if !self.can_continue_moving() {
            return Ok(false);
        }
        let mut moved_writes = LogWrites::default();
        // A write that exceeds a segment needs a new file, for which a full disk has no space.
        let mut remaining_bytes = MOVED_BYTES_PER_WRITE.min(to_usize(self.segment_bytes / 2));
        while remaining_bytes > 0
            && let Some((partition, mut from)) = self.mover.pending.pop_front()
        {
            let extent =
                self.index.extents(partition, from).find(|extent| extent.segment == self.mover.segment);
            let Some(extent) = extent else { continue };
            let read =
                Read { partition, from: from.max(extent.first), until: extent.end, bytes: remaining_bytes };
            let batches = match self.read_batches(&read)? {
                Ok(batches) => batches,
                Err(lost_offsets) => {
                    tracing::error!(
                        "{}",
                        lost_records_error(self.folder.place(), partition, lost_offsets.clone())
                    );
                    self.mover.is_damaged |= self.position_cache.has_damage(extent.segment);
                    vec![placeholder_batch(lost_offsets, extent.epoch)]
                }
            };
            for batch in batches {
                from = batch.end();
                remaining_bytes = remaining_bytes.saturating_sub(batch.records.len());
                moved_writes.push_moved(partition, batch);
            }
            self.mover.pending.push_front((partition, from));
        }
        moved_writes.append(core::mem::take(log_writes));
        *log_writes = moved_writes;
        Ok(self.mover.is_idle())
    }
}
