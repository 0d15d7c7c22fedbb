//! Tells the node how many records the disk can take, so that it stops accepting them before a write fails.
//!
//! The *reserve* is the spare files that partition records may not use: see [reclamation](super::reclamation).

use std::io;

use super::segment_log::SegmentLog;
use super::spares::RESERVED_FILES_MAX;
use crate::base::id::PartitionId;
use crate::base::primitives::to_u64;
use crate::partition::upkeep::{Capacity, Shortage, Space};

/// Number of times that the node measures the space while it fills one segment. Other programs may take space meanwhile.
const MEASUREMENTS_PER_SEGMENT: u64 = 4;

impl SegmentLog {
    /// Measures the space for records, and the sizes of these `partitions`. Reclaims space first if it is short.
    ///
    /// Fails only if a write fails.
    pub(super) fn measure(&mut self, partitions: &[PartitionId]) -> io::Result<Space> {
        self.is_space_monitored = true;
        let shortage = self.reclaim_or_report_shortage()?;
        Ok(Space {
            writable_bytes: self.writable_bytes(),
            step_bytes: self.segment_bytes / MEASUREMENTS_PER_SEGMENT,
            capacity: self.capacity(),
            shortage,
            sizes: partitions
                .iter()
                .map(|partition| (*partition, self.index.estimated_bytes_of(*partition)))
                .collect(),
        })
    }

    /// Reclaims space if the next segment lacks a file. Returns the shortage if the disk is still full then.
    fn reclaim_or_report_shortage(&mut self) -> io::Result<Option<Shortage>> {
        let has_only_reserve = self.available_file_count() <= to_u64(self.reserved_file_count());
        // The file of the next segment is due when half of the current segment is used.
        let lacks_next_file = has_only_reserve && self.current.is_half_used();
        if !self.is_out_of_space && !lacks_next_file {
            return Ok(None);
        }
        let has_next_file = self.reclaim_until_next_file()?;
        if has_next_file {
            return Ok(None);
        }
        let Some(missing_bytes) = self.detect_full_disk()? else { return Ok(None) };
        Ok(Some(Shortage { missing_bytes, space_for_entries: self.space_for_entries() }))
    }

    /// Returns the bytes of records that the node may write without another measurement.
    fn writable_bytes(&self) -> u64 {
        let half_segment_bytes = self.segment_bytes / 2;
        let total_bytes = match self.bytes_beyond_reserve_and_next_file(self.reserved_file_count()) {
            // The other half of the next file is for the records that are in flight when the node learns of a full disk.
            Some(bytes) => bytes.saturating_add(half_segment_bytes),
            // Only the current segment is left. At least one byte is granted, so that the node can still make progress.
            None => self.remaining_segment_bytes().saturating_sub(self.nearly_full_threshold_bytes()).max(1),
        };
        // All these bytes may come in one write. Half a segment fits into a spare file, but a larger write may need a new file.
        let new_file_bytes_max = self.known_free_bytes().saturating_sub(self.segment_bytes);
        let single_write_bytes_max = new_file_bytes_max.max(half_segment_bytes);
        total_bytes.min(single_write_bytes_max)
    }

    /// Returns the free and the used space for records, or `None` if the file system does not report its free space.
    fn capacity(&self) -> Option<Capacity> {
        let reports_free_space = self.folder.free_bytes().is_some();
        if !reports_free_space {
            return None;
        }
        let unused_bytes = self.bytes_beyond_reserve_and_next_file(RESERVED_FILES_MAX).unwrap_or(0);
        let free_bytes = unused_bytes.saturating_add(self.reclaimable_bytes());
        Some(Capacity { free_bytes, used_bytes: self.index.total_live_bytes() })
    }

    /// Returns the bytes that can be written without using `reserved_file_count` files and one more for the next segment.
    ///
    /// Returns `None` if fewer files than that are available.
    fn bytes_beyond_reserve_and_next_file(&self, reserved_file_count: usize) -> Option<u64> {
        let withheld_file_count = to_u64(reserved_file_count) + 1;
        let usable_file_count = self.available_file_count().checked_sub(withheld_file_count)?;
        let usable_file_bytes = usable_file_count.saturating_mul(self.segment_bytes);
        Some(usable_file_bytes.saturating_add(self.remaining_segment_bytes()))
    }

    /// Returns the number of spare files, plus the number of new files for which the disk has space.
    fn available_file_count(&self) -> u64 {
        to_u64(self.spares.count()) + self.known_free_bytes() / self.segment_bytes
    }

    /// Returns the free space of the disk, or 0 if the file system does not report it.
    fn known_free_bytes(&self) -> u64 {
        self.folder.free_bytes().unwrap_or(0)
    }
}
