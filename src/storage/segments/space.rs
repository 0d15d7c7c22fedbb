//! Tells the node how many records the disk can take, so that it stops accepting them before a write fails.

use std::io;

use super::segment_log::SegmentLog;
use super::spares::RESERVED_FILES_MAX;
use crate::base::id::PartitionId;
use crate::base::primitives::to_u64;
use crate::partition::upkeep::{Capacity, Shortage, Space};

/// Number of times that the node measures the space while it fills one segment. Other programs may take space meanwhile.
const MEASUREMENTS_PER_SEGMENT: u64 = 4;

impl SegmentLog {
    /// Measures the space for records, and the sizes of these `partitions`. Fails only if a write fails.
    pub(super) fn measure(&mut self, partitions: &[PartitionId]) -> io::Result<Space> {
        self.is_space_monitored = true;
        // The file of the next segment is created when half of this one is used.
        let has_only_reserve = self.available_file_count() <= to_u64(self.reserved_file_count());
        let is_half_used = self.current.end > self.current.length / 2;
        let lacks_next_file = has_only_reserve && is_half_used;
        let mut missing_space = None;
        if self.is_out_of_space || lacks_next_file {
            let has_next_file = self.reclaim_until_next_file()?;
            if !has_next_file {
                missing_space = self.detect_full_disk()?;
            }
        }
        let shortage = missing_space
            .map(|missing_bytes| Shortage { missing_bytes, space_for_entries: self.space_for_entries() });
        // The rest of the next segment is for the records that the node has accepted when it learns of a full disk.
        let writable_bytes = match self.bytes_beyond_reserve(self.reserved_file_count()) {
            Some(bytes) => bytes.saturating_add(self.segment_bytes / 2),
            None => self.remaining_segment_bytes().saturating_sub(2 * self.margin_bytes()).max(1),
        };
        // All these bytes may come in one write, and a write that exceeds a segment cannot use the spare files.
        let largest_file_bytes = self.folder.free_bytes().unwrap_or(0).saturating_sub(self.segment_bytes);
        Ok(Space {
            writable_bytes: writable_bytes.min(largest_file_bytes.max(self.segment_bytes / 2)),
            step_bytes: self.segment_bytes / MEASUREMENTS_PER_SEGMENT,
            capacity: self.capacity(),
            shortage,
            sizes: partitions
                .iter()
                .map(|partition| (*partition, self.index.estimated_bytes_of(*partition)))
                .collect(),
        })
    }

    fn capacity(&self) -> Option<Capacity> {
        // The capacity is unknown unless the file system reports its free space.
        self.folder.free_bytes()?;
        let free_bytes = self
            .bytes_beyond_reserve(RESERVED_FILES_MAX)
            .unwrap_or(0)
            .saturating_add(self.reclaimable_bytes());
        Some(Capacity { free_bytes, used_bytes: self.index.total_live_bytes() })
    }

    /// Returns the bytes that can be written while `reserved_file_count` files and one for the next segment are left, if there are that many.
    fn bytes_beyond_reserve(&self, reserved_file_count: usize) -> Option<u64> {
        let file_count = self.available_file_count().checked_sub(to_u64(reserved_file_count) + 1)?;
        Some(file_count.saturating_mul(self.segment_bytes).saturating_add(self.remaining_segment_bytes()))
    }

    /// Returns the number of spare files, and of those for which the disk is known to have space.
    fn available_file_count(&self) -> u64 {
        to_u64(self.spares.count()) + self.folder.free_bytes().unwrap_or(0) / self.segment_bytes
    }
}
