//! Space reclamation: releases old segments, and moves live batches out of them.
//!
//! ```text
//!   oldest                                    newest
//!   │ deleted │ partly live │ … │ … │ current │      released oldest first, once a snapshot covers them
//!        │            └── moved ─────────► ▲
//!        └─► spare ─► the next segment ────┘
//! ```
//!
//! This work piggybacks on write batches, and proceeds in small steps while the store is idle. If a write batch with partition
//! records needs a new segment and no file is free, it waits until one is reclaimed.
//!
//! A *batch* holds partition records, and is *live* until they are deleted. A *write batch* is one write of the node, which a
//! segment stores as one *segment record*. A damaged segment has [holes](super::holes), and a [gap] may replace its file.
//!
//! Two kinds of space are held back for a full disk:
//!
//! - The *reserve* consists of [spare files](super::spares) that partition records may not use.
//! - The *margin* is the end of the current segment. Raft entries may not use it, so that the node can still restart and
//!   delete data.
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
/// On a full disk, up to `live bytes / WASTE_DIVISOR` bytes of deleted data plus one segment stay unreclaimed.
///
/// The more data is deleted, the less has to be moved to free a segment.
const WASTE_DIVISOR: u64 = 16;
/// Maximum number of segments that are released at a time, because the next write batch has to wait.
const RELEASES_PER_STEP_MAX: usize = 8;
/// The margin is the size of a segment divided by this.
const MARGIN_DIVISOR: u64 = 16;
/// Replaces [`MARGIN_DIVISOR`] while [`SegmentLog::is_margin_reduced`] is set.
const REDUCED_MARGIN_DIVISOR: u64 = 1024;
/// Number of files beyond the reserve for which the log asks when it reports a full disk.
const HEADROOM_FILES: usize = 2;
/// Upper bound on the size of the empty segment record that confirms a write batch, in bytes.
const CONFIRMATION_BYTES: u64 = 64;
/// A snapshot index that covers the Raft entries of all segments.
const INDEX_COVERING_ALL_ENTRIES: u64 = u64::MAX;
/// Maximum encoded size of a Raft entry or of a change of a partition log, without its payload, in bytes.
const ITEM_OVERHEAD_BYTES_MAX: usize = 128;

impl SegmentLog {
    /// Releases the oldest segments, as long as the snapshot covers their Raft entries and they have no live batches.
    ///
    /// If only live batches keep the oldest segment in use, this may start to move them. Returns whether it has stopped at
    /// [`RELEASES_PER_STEP_MAX`], with more segments to release.
    pub(super) fn release_obsolete_segments(&mut self) -> io::Result<bool> {
        let Some(snapshot) = &self.state.snapshot else { return Ok(false) };
        let snapshot_index = snapshot.at.index.value();
        self.replace_segments_with_holes()?;
        let mut released_count = 0;
        while let Some(oldest_segment) = self.closed_segments.front().copied()
            && oldest_segment.highest_index <= snapshot_index
        {
            if self.index.has_live_data(oldest_segment.number) {
                if self.move_progress.is_idle() && self.prefix_usage(snapshot_index).is_wasteful(&self.index)
                {
                    self.start_moving(oldest_segment.number);
                }
                break;
            }
            if released_count == RELEASES_PER_STEP_MAX {
                self.folder.sync()?;
                return Ok(true);
            }
            self.closed_segments.pop_front();
            let is_damaged = self.move_progress.has_lost_records_in(oldest_segment.number)
                || self.scrub.has_holes(oldest_segment.number);
            self.forget_segment(oldest_segment.number);
            if oldest_segment.is_replaced_by_gap() {
                self.folder.remove(&gap::file_name(oldest_segment.number))?;
            } else if is_damaged {
                self.discard_damaged_segment(oldest_segment.number)?;
            } else if oldest_segment.length > self.segment_bytes {
                // An oversized file was created for one large write, and is not reused.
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

    /// Returns the usage of the oldest segments whose Raft entries a snapshot at `snapshot_index` covers.
    fn prefix_usage(&self, snapshot_index: u64) -> PrefixUsage {
        let mut last_segment_number = 0;
        let mut written_bytes = 0;
        for segment in
            self.closed_segments.iter().take_while(|segment| segment.highest_index <= snapshot_index)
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

    /// Returns an error unless a write batch with partition records fits without the reserve. Reclaims space if necessary.
    pub(super) fn ensure_space_for_records(&mut self, batch: &WriteBatch) -> io::Result<()> {
        let change_sizes = batch.logs.iter().map(|change| match &change.what {
            What::Append(appended) => appended.records.len() + ITEM_OVERHEAD_BYTES_MAX,
            What::Truncate(_) | What::Trim(_) | What::Restart(_) | What::Committed(_) | What::Remove => {
                ITEM_OVERHEAD_BYTES_MAX
            }
        });
        let entry_sizes = batch.entries.iter().map(|entry| entry.length() + ITEM_OVERHEAD_BYTES_MAX);
        let needed_bytes = padded_record_bytes(change_sizes.chain(entry_sizes).sum());
        if self.current.has_space_for(needed_bytes) || self.reclaim_until_next_file()? {
            return Ok(());
        }
        // If the node monitors the space, another program has taken it since the last measurement. The records that the node has
        // accepted meanwhile may use one file of a complete reserve.
        if self.is_space_monitored && self.spares.count() >= RESERVED_FILES_MAX {
            return Ok(());
        }
        let reason = "the disk is full: free some space, or restart the node and delete a topic";
        Err(io::Error::new(io::ErrorKind::StorageFull, reason))
    }

    /// Frees space until there is a file for the next segment beyond the reserve. Returns whether there is one.
    pub(super) fn reclaim_until_next_file(&mut self) -> io::Result<bool> {
        while !self.try_ensure_next_segment_file()? {
            // Creating files is tried again only after a released segment has become a spare.
            let spare_count_before = self.spares.count();
            while self.spares.count() <= spare_count_before {
                let has_more_work = self.reclaim_step()?;
                if !has_more_work {
                    return Ok(self.spares.count() >= self.spare_count_with_next_file());
                }
            }
        }
        Ok(true)
    }

    /// Returns the number of spare files in the reserve. It grows with the log, up to [`RESERVED_FILES_MAX`].
    pub(super) fn reserved_file_count(&self) -> usize {
        self.closed_segments.len().min(RESERVED_FILES_MAX)
    }

    /// Returns the number of spare files that the reserve and the next segment need together.
    fn spare_count_with_next_file(&self) -> usize {
        self.reserved_file_count() + 1
    }

    /// Returns an error if the buffered segment record would use the margin, and there is no file for the next segment.
    pub(super) fn ensure_margin(&mut self) -> io::Result<()> {
        let record_bytes = to_u64(self.record_buffer.len());
        let remaining_bytes = self.remaining_segment_bytes();
        let goes_to_next_segment = record_bytes > remaining_bytes;
        let keeps_margin_free = goes_to_next_segment || record_bytes + self.margin_bytes() <= remaining_bytes;
        if self.is_margin_reduced || keeps_margin_free {
            return Ok(());
        }
        if self.spares.count() == 0 {
            self.try_ensure_next_segment_file()?;
        }
        // Even a file of the reserve will do for Raft entries.
        if self.spares.count() == 0 {
            return Err(io::Error::new(io::ErrorKind::StorageFull, DISK_FULL_ADVICE));
        }
        Ok(())
    }

    /// Returns whether a segment is being emptied, and there is space to finish that.
    ///
    /// A move that cannot be finished would only take space, because the old segment is released only when it is empty.
    pub(super) fn can_continue_moving(&self) -> bool {
        if self.move_progress.is_idle() {
            return false;
        }
        if self.spares.count() > 0 {
            return true;
        }
        let remaining_bytes = self.remaining_segment_bytes();
        // A move frees space, so it may use a part of the margin, but leaves at least half of what remains.
        let kept_free_bytes = self.margin_bytes().min(remaining_bytes / 2);
        let bytes_to_move = self.index.live_bytes_in(self.move_progress.segment_number);
        let fits_in_current = bytes_to_move + kept_free_bytes <= remaining_bytes;
        // A disk that does not report its free space is assumed to have space for a new file.
        fits_in_current || self.folder.free_bytes().is_none_or(|free_bytes| free_bytes >= self.segment_bytes)
    }

    /// Returns the size of the margin.
    fn margin_bytes(&self) -> u64 {
        self.segment_bytes / MARGIN_DIVISOR
    }

    /// Returns the number of remaining bytes at which the current segment counts as nearly full.
    pub(super) fn nearly_full_threshold_bytes(&self) -> u64 {
        2 * self.margin_bytes()
    }

    /// Returns the unused bytes of the current segment.
    pub(super) fn remaining_segment_bytes(&self) -> u64 {
        self.current.length.saturating_sub(self.current.end)
    }

    /// Returns whether these payloads can be written without the reserve. Creates the file of the next segment if necessary.
    pub(super) fn try_ensure_space_for(
        &mut self,
        payload_lengths: impl Iterator<Item = usize>,
    ) -> io::Result<bool> {
        let needed_bytes =
            padded_record_bytes(payload_lengths.map(|length| length + ITEM_OVERHEAD_BYTES_MAX).sum());
        Ok(self.current.has_space_for(needed_bytes) || self.try_ensure_next_segment_file()?)
    }

    /// Creates spare files until there is one for the next segment beyond the reserve. Returns whether the disk had space.
    pub(super) fn try_ensure_next_segment_file(&mut self) -> io::Result<bool> {
        self.try_ensure_spares(self.spare_count_with_next_file())
    }

    /// Creates spare files until there are `wanted_count`. Returns whether the disk had space for them.
    fn try_ensure_spares(&mut self, wanted_count: usize) -> io::Result<bool> {
        if self.spares.count() < wanted_count {
            self.preallocator.wait();
        }
        while self.spares.count() < wanted_count {
            let current_segment = self.current.header.number;
            match self.spares.create(
                &*self.folder,
                CreationMode::Blocking,
                self.segment_bytes,
                current_segment,
            ) {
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

    /// Starts to create the file of the next segment in the background, once half of the current segment is used.
    pub(super) fn preallocate_if_due(&mut self) {
        let current_segment = self.current.header.number;
        if self.preallocator.is_due(current_segment) && self.current.is_half_used() {
            let reserved_file_count = self.reserved_file_count();
            self.preallocator.start(&self.spares, self.segment_bytes, current_segment, reserved_file_count);
        }
    }

    /// Checks whether the disk is full for partition records. If so, marks it as full and returns how many bytes must be deleted.
    ///
    /// A log with only one segment has space until that segment is nearly full.
    pub(super) fn detect_full_disk(&mut self) -> io::Result<Option<u64>> {
        let is_nearly_full = self.remaining_segment_bytes() <= self.nearly_full_threshold_bytes();
        if self.closed_segments.is_empty() && !is_nearly_full {
            return Ok(None);
        }
        let has_space = match self.try_ensure_next_segment_file() {
            // A process that opens the log on a read-only file system writes nothing, and so needs no space.
            Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => true,
            result => result?,
        };
        if has_space {
            return Ok(None);
        }
        let place = self.folder.place();
        tracing::warn!("{place} is full: this node accepts no records until there is room");
        self.has_reported_full_disk = true;
        self.is_margin_reduced = is_nearly_full;
        let present_reserve_count = self.spares.count().min(RESERVED_FILES_MAX);
        let missing_file_count = to_u64(RESERVED_FILES_MAX + HEADROOM_FILES - present_reserve_count);
        // Deletions free no files until the full segments have enough deleted data to be reclaimed.
        let usage =
            PrefixUsage { pressure: DiskPressure::High, ..self.prefix_usage(INDEX_COVERING_ALL_ENTRIES) };
        Ok(Some(usage.bytes_until_wasteful(&self.index) + missing_file_count * self.segment_bytes))
    }

    /// Returns the bytes of deleted data that a full disk would reclaim without another snapshot.
    pub(super) fn reclaimable_bytes(&self) -> u64 {
        let usage = self.prefix_usage(self.state.snapshot_index());
        let live_bytes = self.index.live_bytes(usage.last_segment_number);
        let allowed_waste_bytes = live_bytes.total / WASTE_DIVISOR + self.segment_bytes;
        usage.written_bytes.saturating_sub(live_bytes.up_to_last_segment + allowed_waste_bytes)
    }

    /// Returns the bytes that Raft entries may take. This excludes the margin, which restarts and elections need.
    ///
    /// Returns `None` if the file system does not report its free space.
    pub(super) fn space_for_entries(&self) -> Option<u64> {
        let spare_count = to_u64(self.spares.count());
        let free_bytes = self.folder.free_bytes()?;
        let free_segment_count = spare_count + free_bytes / self.segment_bytes;
        let usable_bytes = free_segment_count
            .saturating_mul(self.segment_bytes)
            .saturating_add(self.remaining_segment_bytes());
        let margin_bytes = if free_segment_count == 0 && self.is_margin_reduced {
            self.segment_bytes / REDUCED_MARGIN_DIVISOR
        } else {
            self.margin_bytes()
        };
        Some(usable_bytes.saturating_sub(margin_bytes))
    }

    /// Checks whether there is space again: for several segments if the log has reported a full disk, and otherwise for the
    /// last snapshot that failed.
    pub(super) fn recheck_space(&mut self) -> bool {
        let has_space = if self.has_reported_full_disk {
            // If all earlier segments are released, nothing more can be freed, and space for the next one is enough.
            let extra_file_count = if self.closed_segments.is_empty() { 0 } else { RESERVED_FILES_MAX };
            let wanted_count = self.spare_count_with_next_file() + extra_file_count;
            // An error counts as no space.
            self.try_ensure_spares(wanted_count).unwrap_or(false)
        } else {
            self.clear_snapshot_failure_if_it_fits()
        };
        if has_space {
            self.has_reported_full_disk = false;
            self.is_margin_reduced = false;
            tracing::warn!("{} has room again", self.folder.place());
        }
        has_space
    }

    /// Returns whether a snapshot has failed, and would now fit on the disk besides the reserve. If so, forgets the failure.
    fn clear_snapshot_failure_if_it_fits(&self) -> bool {
        let reserve_bytes = to_u64(RESERVED_FILES_MAX) * self.segment_bytes;
        let Some(free_bytes) = self.folder.free_bytes() else { return false };
        let mut snapshot_status = lock(&self.snapshot_status);
        let Some(snapshot_bytes) = snapshot_status.failed_snapshot_bytes else { return false };
        let fits = snapshot_bytes.saturating_add(reserve_bytes) <= free_bytes;
        if fits {
            snapshot_status.failed_snapshot_bytes = None;
        }
        fits
    }

    /// Does a small part of the work that frees space. Returns whether there may be more to do.
    pub(super) fn reclaim_step(&mut self) -> io::Result<bool> {
        // A segment begins with a *state record*, which has the state of Raft and the bounds of each partition log.
        // The current segment must have one before any earlier segment is released.
        if self.current.lacks_state_record() || self.can_continue_moving() {
            // Even an empty write adds a missing state record, and moves some batches.
            self.append(&WriteBatch::default())?;
            return Ok(true);
        }
        let has_more_work = self.release_obsolete_segments()? || self.can_continue_moving();
        if !has_more_work {
            self.confirm_last_write()?;
        }
        Ok(has_more_work)
    }

    /// Writes an empty segment record after the last write batch, if there is space for it.
    ///
    /// A damaged last segment record looks like a torn write, so the next start would silently drop it. If a valid one
    /// follows it, recovery detects the damage.
    pub(super) fn confirm_last_write(&mut self) -> io::Result<()> {
        let has_space = self.current.has_space_for(CONFIRMATION_BYTES);
        if self.is_last_write_confirmed || !has_space || self.can_continue_moving() {
            return Ok(());
        }
        self.append(&WriteBatch::default())?;
        self.is_last_write_confirmed = true;
        Ok(())
    }
}

/// Usage of the *prefix* of the log: the oldest segments, which could be released if they had no live batches.
#[derive(Clone, Copy, Debug)]
struct PrefixUsage {
    /// Number of the last of these segments, or 0 if there is none. Segments count from 1.
    last_segment_number: u64,
    /// Bytes that were written to all of them.
    written_bytes: u64,
    /// Configured length of one segment.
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
        let allowed_waste_bytes = match self.pressure {
            DiskPressure::Low => live_bytes.total + SLACK_SEGMENTS * self.segment_bytes,
            DiskPressure::High => live_bytes.total / WASTE_DIVISOR + self.segment_bytes,
            DiskPressure::Severe => self.segment_bytes,
        };
        let deleted_bytes = self.written_bytes.saturating_sub(live_bytes.up_to_last_segment);
        let wasteful_threshold_bytes = allowed_waste_bytes + 1;
        wasteful_threshold_bytes.saturating_sub(deleted_bytes)
    }
}
