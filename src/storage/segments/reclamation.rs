//! Space reclamation: releases old segments, and moves live batches out of them.
//!
//! ```text
//!   oldest                                    newest
//!   │ deleted │ a little alive │ … │ … │ current │      released in this order only, behind a snapshot
//!        │            └── moved to the end ──► ▲
//!        └─► spare ─► the next segment ────────┘
//! ```
//!
//! This work piggybacks on write batches, and proceeds in small steps while the store is idle. A batch with partition
//! records that needs a new file waits for it if no file is free.
//!
//! Two kinds of space are held back for a full disk. The *reserve* consists of [spare files](super::spares) that partition
//! records may not use. The *margin* is the end of the last segment, which Raft entries leave for the next start and its deletions.
//!
//! # The size of a data directory
//!
//! Besides the records that its topics retain, with about 64 bytes for each batch, a node's data directory holds at
//! most:
//!
//! | Content | Size |
//! |---|---|
//! | deleted records that are not reclaimed yet | as much as the retained records, plus 3 segments of 16 MiB |
//! | log entries since the last snapshot | `raft.snapshot_bytes` (rounded up to a segment), or twice the state if that is larger |
//! | the active segment and preallocated segments | 9 segments, or 5 more than the log has used between two snapshots, records included, if that is larger |
//! | snapshots | two |
//! | the trailer of each segment | about 30 bytes for each batch |
//! | the unused end of each segment | the size of one write, and on average at most half of the segment |
//!
//! When the disk fills up, space is reclaimed more aggressively, until at most 1/16 of the retained data plus one
//! segment is left.

use std::io;

use super::gap;
use super::index::Index;
use super::record::padded_record_bytes;
use super::segment_log::SegmentLog;
use super::spares::{CreationMode, DISK_FULL_ADVICE, RESERVED_FILES_MAX, is_disk_full, segment_name};
use crate::base::primitives::{lock, to_u64};
use crate::node::WriteBatch;
use crate::partition::log::What;

/// Number of segments of deleted data that are allowed before anything is moved.
const SLACK_SEGMENTS: u64 = 2;
/// On a full disk, the deleted data may take the size of the live data divided by this, plus one segment.
///
/// The more data is deleted, the less has to be moved to free a segment.
const WASTE_DIVISOR: u64 = 16;
/// Maximum number of segments that are released at a time, because the next write batch waits for it.
const RELEASES_PER_STEP_MAX: usize = 8;
/// The margin is the size of a segment divided by this.
const MARGIN_DIVISOR: u64 = 16;

/// Like [`MARGIN_DIVISOR`], after the log has reported a full disk near its margin. The node then limits the entries itself.
const REDUCED_MARGIN_DIVISOR: u64 = 1024;
/// Upper bound on the size of the empty record that confirms a batch, in bytes.
const CONFIRMATION_BYTES: u64 = 64;
/// The index of a snapshot that would replace the entries of all segments.
const INDEX_COVERING_ALL_ENTRIES: u64 = u64::MAX;
/// Maximum size of an entry or a change in a record without its payload, in bytes.
const ITEM_OVERHEAD_BYTES_MAX: usize = 128;

impl SegmentLog {
    /// Releases old segments that a snapshot replaces and that contain no live batch of a partition.
    ///
    /// If only batches of partitions keep the oldest segment in use, this may start to move them. Returns whether more
    /// segments can be released.
    pub(super) fn release_segments(&mut self) -> io::Result<bool> {
        let Some(snapshot) = &self.state.snapshot else { return Ok(false) };
        let snapshot_index = snapshot.at.index.value();
        self.replace_segments_with_holes()?;
        let mut released_count = 0;
        while let Some(oldest_segment) = self.full_segments.front().copied()
            && oldest_segment.highest_index <= snapshot_index
        {
            if self.index.is_in_use(oldest_segment.number) {
                if self.mover.is_idle() && self.prefix_usage(snapshot_index).is_wasteful(&self.index) {
                    self.start_moving(oldest_segment.number);
                }
                break;
            }
            if released_count == RELEASES_PER_STEP_MAX {
                self.folder.sync()?;
                return Ok(true);
            }
            self.full_segments.pop_front();
            let is_damaged = self.mover.has_found_damage(oldest_segment.number)
                || self.scrub.has_holes(oldest_segment.number);
            self.forget_segment(oldest_segment.number);
            if oldest_segment.is_gap() {
                self.folder.remove(&gap::file_name(oldest_segment.number))?;
            } else if is_damaged {
                self.discard_damaged_segment(oldest_segment.number)?;
            } else if oldest_segment.length > self.segment_bytes {
                self.folder.remove(&segment_name(oldest_segment.number))?;
            } else {
                self.spares.recycle(&*self.folder, oldest_segment.number, oldest_segment.length)?;
            }
            released_count += 1;
        }
        if released_count > 0 {
            self.folder.sync()?;
        }
        Ok(false)
    }

    /// Drops what is kept in memory about a segment that is released.
    pub(super) fn forget_segment(&mut self, number: u64) {
        self.position_cache.remove(number);
        self.scrub.forget(number);
        self.last_read_segment.take_if(|open_segment| open_segment.number == number);
    }

    /// Returns the usage of the oldest segments, up to the first one with an entry after `snapshot_index`.
    fn prefix_usage(&self, snapshot_index: u64) -> PrefixUsage {
        let mut last_segment_number = 0;
        let mut written_bytes = 0;
        for segment in self.full_segments.iter().take_while(|segment| segment.highest_index <= snapshot_index)
        {
            last_segment_number = segment.number;
            written_bytes += segment.written_bytes;
        }
        let is_reserve_in_use = self.spares.count() < RESERVED_FILES_MAX;
        let pressure = if !self.is_out_of_space {
            DiskPressure::Low
        } else if is_reserve_in_use {
            DiskPressure::Severe
        } else {
            DiskPressure::High
        };
        PrefixUsage { last_segment_number, written_bytes, segment_bytes: self.segment_bytes, pressure }
    }

    /// Makes sure that the records of a batch leave the reserve of files untouched.
    ///
    /// If another program has taken the space since the node measured it, the records may use one file of a complete reserve.
    pub(super) fn ensure_space_for_records(&mut self, batch: &WriteBatch) -> io::Result<()> {
        let change_sizes = batch.logs.iter().map(|change| match &change.what {
            What::Append(batch) => batch.records.len() + ITEM_OVERHEAD_BYTES_MAX,
            What::Truncate(_) | What::Trim(_) | What::Restart(_) | What::Committed(_) | What::Remove => {
                ITEM_OVERHEAD_BYTES_MAX
            }
        });
        let entry_sizes = batch.entries.iter().map(|entry| entry.length() + ITEM_OVERHEAD_BYTES_MAX);
        let needed_bytes = padded_record_bytes(change_sizes.chain(entry_sizes).sum());
        if self.current.end + needed_bytes <= self.current.length {
            return Ok(());
        }
        let has_next_file = self.reclaim_until_next_file()?;
        if has_next_file || (self.is_space_monitored && self.spares.count() >= RESERVED_FILES_MAX) {
            return Ok(());
        }
        let reason = "the disk is full: free some space, or restart the node and delete a topic";
        Err(io::Error::new(io::ErrorKind::StorageFull, reason))
    }

    /// Frees space until there is a file for the next segment beyond the reserve. Returns whether there is one.
    pub(super) fn reclaim_until_next_file(&mut self) -> io::Result<bool> {
        while !self.try_ensure_next_file()? {
            let spare_count_before = self.spares.count();
            while self.spares.count() <= spare_count_before {
                if !self.reclaim_step()? {
                    return Ok(self.spares.count() > self.reserved_file_count());
                }
            }
        }
        Ok(true)
    }

    /// Returns the number of spare files in the reserve. It grows with the log, up to [`RESERVED_FILES_MAX`].
    pub(super) fn reserved_file_count(&self) -> usize {
        self.full_segments.len().min(RESERVED_FILES_MAX)
    }

    /// Makes sure that the record in the buffer leaves the margin of this segment, unless there is a file for the next one.
    pub(super) fn ensure_margin(&mut self) -> io::Result<()> {
        let leaves_margin = match self.remaining_segment_bytes().checked_sub(to_u64(self.buffer.len())) {
            Some(remaining_bytes) => remaining_bytes >= self.margin_bytes(),
            // The record goes to the next segment.
            None => true,
        };
        if self.is_margin_reduced || leaves_margin {
            return Ok(());
        }
        if self.spares.count() == 0 {
            self.try_ensure_next_file()?;
        }
        // Even a file of the reserve will do for Raft entries.
        if self.spares.count() == 0 {
            return Err(io::Error::new(io::ErrorKind::StorageFull, DISK_FULL_ADVICE));
        }
        Ok(())
    }

    /// Returns whether a segment is being emptied, and there is space to finish that.
    ///
    /// A move that cannot be finished would only take space, because the old segment is released at its end.
    pub(super) fn can_continue_moving(&self) -> bool {
        if self.mover.is_idle() {
            return false;
        }
        if self.spares.count() > 0 {
            return true;
        }
        let remaining_bytes = self.remaining_segment_bytes();
        let margin = self.margin_bytes().min(remaining_bytes / 2);
        let fits_in_current = self.index.live_bytes_in(self.mover.segment) + margin <= remaining_bytes;
        fits_in_current || self.folder.free_bytes().is_none_or(|free_bytes| free_bytes >= self.segment_bytes)
    }

    /// Returns the bytes at the end of the last segment on a full disk that Raft entries leave for the next start.
    pub(super) fn margin_bytes(&self) -> u64 {
        self.segment_bytes / MARGIN_DIVISOR
    }

    pub(super) fn remaining_segment_bytes(&self) -> u64 {
        self.current.length.saturating_sub(self.current.end)
    }

    /// Returns whether batches of these lengths can be written without the reserve.
    pub(super) fn try_ensure_space_for(
        &mut self,
        payload_lengths: impl Iterator<Item = usize>,
    ) -> io::Result<bool> {
        let needed_bytes =
            padded_record_bytes(payload_lengths.map(|length| length + ITEM_OVERHEAD_BYTES_MAX).sum());
        Ok(self.current.end + needed_bytes <= self.current.length || self.try_ensure_next_file()?)
    }

    /// Creates spare files until there is one for the next segment beyond the reserve. Returns whether the disk had space.
    pub(super) fn try_ensure_next_file(&mut self) -> io::Result<bool> {
        self.try_ensure_spares(0)
    }

    /// Creates spare files until there is one for the next segment, and `extra_file_count`, beyond the reserve.
    ///
    /// Returns whether the disk had space for the files.
    pub(super) fn try_ensure_spares(&mut self, extra_file_count: usize) -> io::Result<bool> {
        let reserved_file_count = self.reserved_file_count() + extra_file_count;
        if self.spares.count() <= reserved_file_count {
            self.preallocator.wait();
        }
        while self.spares.count() <= reserved_file_count {
            let length = self.segment_bytes;
            let current_segment = self.current.header.number;
            match self.spares.create(&*self.folder, CreationMode::Now, length, current_segment) {
                Ok(()) => {}
                Err(error) if is_disk_full(&error) => {
                    self.is_out_of_space = true;
                    return Ok(false);
                }
                Err(error) => return Err(error),
            }
        }
        self.is_out_of_space = false;
        Ok(true)
    }

    /// Has the file of the next segment created as soon as half of this one is used.
    pub(super) fn preallocate_if_due(&mut self) {
        let current_segment = self.current.header.number;
        if self.preallocator.is_due(current_segment) && self.current.end > self.current.length / 2 {
            let reserved_file_count = self.reserved_file_count();
            self.preallocator.start(&self.spares, self.segment_bytes, current_segment, reserved_file_count);
        }
    }

    /// Returns how many bytes have to be deleted before there is space for records, or `None` if there is space.
    ///
    /// A log with only one segment has space until that is nearly full.
    pub(super) fn detect_full_disk(&mut self) -> io::Result<Option<u64>> {
        let is_near_margin = self.remaining_segment_bytes() <= 2 * self.margin_bytes();
        if self.full_segments.is_empty() && !is_near_margin {
            return Ok(None);
        }
        let has_space = match self.try_ensure_next_file() {
            // A reader on a read-only file system writes nothing.
            Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => true,
            result => result?,
        };
        if has_space {
            return Ok(None);
        }
        let place = self.folder.place();
        tracing::warn!("{place} is full: this node accepts no records until there is room");
        self.has_reported_full_disk = true;
        self.is_margin_reduced = is_near_margin;
        // `recheck_space` needs the reserve and further files before it reports space again.
        let missing_file_count = to_u64(RESERVED_FILES_MAX + 2 - self.spares.count().min(RESERVED_FILES_MAX));
        let usage =
            PrefixUsage { pressure: DiskPressure::High, ..self.prefix_usage(INDEX_COVERING_ALL_ENTRIES) };
        Ok(Some(usage.bytes_until_wasteful(&self.index) + missing_file_count * self.segment_bytes))
    }

    /// Returns the bytes of deleted data that a full disk would reclaim without another snapshot.
    pub(super) fn reclaimable_bytes(&self) -> u64 {
        let usage = self.prefix_usage(self.state.snapshot_index());
        let live_bytes = self.index.live_bytes(usage.last_segment_number);
        let allowed_waste = live_bytes.total / WASTE_DIVISOR + self.segment_bytes;
        usage.written_bytes.saturating_sub(live_bytes.in_prefix + allowed_waste)
    }

    /// Returns the bytes that Raft entries may take, if they are to leave space for further starts and elections.
    ///
    /// Returns `None` if the file system does not report its free space.
    pub(super) fn space_for_entries(&self) -> Option<u64> {
        let free_segment_count = to_u64(self.spares.count()) + self.folder.free_bytes()? / self.segment_bytes;
        let free_bytes = free_segment_count
            .saturating_mul(self.segment_bytes)
            .saturating_add(self.remaining_segment_bytes());
        let reserved_bytes = if free_segment_count == 0 && self.is_margin_reduced {
            self.segment_bytes / REDUCED_MARGIN_DIVISOR
        } else {
            self.margin_bytes()
        };
        Some(free_bytes.saturating_sub(reserved_bytes))
    }

    /// Checks whether there is space again: for several segments if the log has reported a full disk, and otherwise for the
    /// last snapshot that failed.
    pub(super) fn recheck_space(&mut self) -> bool {
        let has_space = if self.has_reported_full_disk {
            // If all earlier segments are released, nothing more can be freed, and space for the next one is enough.
            let extra_file_count = if self.full_segments.is_empty() { 0 } else { RESERVED_FILES_MAX };
            // An error counts as no space.
            self.try_ensure_spares(extra_file_count).unwrap_or(false)
        } else {
            let reserved_bytes = to_u64(RESERVED_FILES_MAX) * self.segment_bytes;
            let free_bytes =
                self.folder.free_bytes().and_then(|free_bytes| free_bytes.checked_sub(reserved_bytes));
            let mut snapshot_status = lock(&self.snapshot_status);
            let snapshot_fits = match (snapshot_status.failed_snapshot_bytes, free_bytes) {
                (Some(snapshot_bytes), Some(free_bytes)) => snapshot_bytes <= free_bytes,
                (None, _) | (_, None) => false,
            };
            if snapshot_fits {
                snapshot_status.failed_snapshot_bytes = None;
            }
            snapshot_fits
        };
        if has_space {
            self.has_reported_full_disk = false;
            self.is_margin_reduced = false;
            tracing::warn!("{} has room again", self.folder.place());
        }
        has_space
    }

    /// Does a small part of the work that frees space. Returns whether there may be more to do.
    pub(super) fn reclaim_step(&mut self) -> io::Result<bool> {
        // The current segment gets its state before any earlier one is released.
        if self.current.lacks_state() || self.can_continue_moving() {
            // Any write adds a missing state and moves some batches, even an empty one.
            self.append(&WriteBatch::default())?;
            return Ok(true);
        }
        let has_more = self.release_segments()? || self.can_continue_moving();
        if !has_more {
            self.confirm_last_batch()?;
        }
        Ok(has_more)
    }

    /// Writes an empty record after the last batch, if there is space for it.
    ///
    /// If the disk damages the last record, it looks like one whose write was not finished, and the next start would
    /// return to the batch before. With a valid record after it, the damage is found.
    pub(super) fn confirm_last_batch(&mut self) -> io::Result<()> {
        let has_space = self.current.end + CONFIRMATION_BYTES <= self.current.length;
        if self.is_last_batch_confirmed || !has_space || self.can_continue_moving() {
            return Ok(());
        }
        self.append(&WriteBatch::default())?;
        self.is_last_batch_confirmed = true;
        Ok(())
    }
}

/// Use of the segments that could be released if they had no live batches.
#[derive(Clone, Copy, Debug)]
struct PrefixUsage {
    /// Number of the last of these segments.
    last_segment_number: u64,
    /// Bytes that were written to all of them.
    written_bytes: u64,
    segment_bytes: u64,
    pressure: DiskPressure,
}

/// Shortage of space on the disk.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum DiskPressure {
    /// There is space for more segments.
    Low,
    /// There is no space for more segments.
    High,
    /// There is no space for more segments, and the reserve is being used up.
    Severe,
}

impl PrefixUsage {
    /// Returns whether these segments waste so much space that the live batches of the first one must be moved.
    ///
    /// Normally, the deleted data must exceed all live data by more than [`SLACK_SEGMENTS`] segments. On a full disk, a
    /// small fraction of the live data and one segment are enough. If the reserve is being used up, one segment
    /// is enough.
    fn is_wasteful(&self, index: &Index) -> bool {
        self.bytes_until_wasteful(index) == 0
    }

    /// Returns how many more bytes have to be deleted until these segments are [wasteful](PrefixUsage::is_wasteful).
    fn bytes_until_wasteful(&self, index: &Index) -> u64 {
        let live_bytes = index.live_bytes(self.last_segment_number);
        let allowed_waste = match self.pressure {
            DiskPressure::Low => live_bytes.total + SLACK_SEGMENTS * self.segment_bytes,
            DiskPressure::High => live_bytes.total / WASTE_DIVISOR + self.segment_bytes,
            DiskPressure::Severe => self.segment_bytes,
        };
        let deleted_bytes = self.written_bytes.saturating_sub(live_bytes.in_prefix);
        (allowed_waste + 1).saturating_sub(deleted_bytes)
    }
}
