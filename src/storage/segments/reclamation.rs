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
use super::record::record_bytes;
use super::segment_log::SegmentLog;
use super::spares::{Creation, DISK_FULL_ADVICE, RESERVED_FILES_MAX, is_full, segment_name};
use crate::base::primitives::{lock, to_u64};
use crate::node::WriteBatch;
use crate::partition::log::What;

/// Number of segments of deleted data that are allowed before anything is moved.
const SLACK_SEGMENTS: u64 = 2;
/// Fraction of the live data, as a divisor, that may be wasted on a full disk in addition to one segment.
///
/// The more data is deleted, the less has to be moved to free a segment.
const WASTE_SHARE: u64 = 16;
/// Maximum number of segments that are released at a time, because the next write batch waits for it.
const RELEASES_PER_STEP: usize = 8;
/// Fraction of the last segment on a full disk, as a divisor, that Raft entries leave for the next start and its deletions.
const MARGIN_SHARE: u64 = 16;

/// The fraction that they leave while the node rations that margin.
const RATIONED_MARGIN_SHARE: u64 = 1024;
/// Room for a record without any changes, in bytes. It takes less.
const CONFIRMATION_BYTES: u64 = 64;
/// Maximum size of an entry or a change in a record without its payload, in bytes.
const ITEM_OVERHEAD_BYTES_MAX: usize = 128;

impl SegmentLog {
    /// Releases old segments that a snapshot replaces and that contain no live batch of a partition.
    ///
    /// If only batches of partitions keep the first segment, they may have to be moved. Returns whether more
    /// segments can be released.
    pub(super) fn free_segments(&mut self) -> io::Result<bool> {
        let Some(snapshot_index) = self.state.snapshot.as_ref().map(|metadata| metadata.at.index.value())
        else {
            return Ok(false);
        };
        self.replace_holes()?;
        let mut released = 0;
        while let Some(first) =
            self.full.front().copied().filter(|first| first.highest_index <= snapshot_index)
        {
            if self.index.is_in_use(first.number) {
                if self.mover.is_idle() && self.usage(snapshot_index).is_wasteful(&self.index) {
                    self.start_moving(first.number);
                }
                break;
            }
            if released == RELEASES_PER_STEP {
                self.folder.sync()?;
                return Ok(true);
            }
            self.full.pop_front();
            let is_damaged = self.mover.has_found_damage(first.number) || self.scrub.has_holes(first.number);
            self.forget_segment(first.number);
            if first.is_gap() {
                self.folder.remove(&gap::name(first.number))?;
            } else if is_damaged {
                self.discard(first.number)?;
            } else if first.length > self.segment_bytes {
                self.folder.remove(&segment_name(first.number))?;
            } else {
                self.spares.recycle(&*self.folder, first.number, first.length)?;
            }
            released += 1;
        }
        if released > 0 {
            self.folder.sync()?;
        }
        Ok(false)
    }

    /// Drops what is kept in memory about a segment that is released.
    pub(super) fn forget_segment(&mut self, number: u64) {
        self.position_cache.remove(number);
        self.scrub.forget(number);
        self.last_read.take_if(|open| open.number == number);
    }

    /// Returns how the segments are used whose entries are all replaced by a snapshot at `snapshot_index`.
    fn usage(&self, snapshot_index: u64) -> Usage {
        let mut last = 0;
        let mut written_bytes = 0;
        for full in self.full.iter().take_while(|full| full.highest_index <= snapshot_index) {
            last = full.number;
            written_bytes += full.written_bytes;
        }
        let pressure = match self.spares.count() {
            0..RESERVED_FILES_MAX if self.is_out_of_space => Pressure::Severe,
            _ if self.is_out_of_space => Pressure::High,
            _ => Pressure::Low,
        };
        Usage { last, written_bytes, segment_bytes: self.segment_bytes, pressure }
    }

    /// Makes sure that the records of a batch leave the reserve of files untouched.
    ///
    /// If another program has taken the space since the node measured it, they may use one file of a complete reserve.
    pub(super) fn ensure_space_for_records(&mut self, batch: &WriteBatch) -> io::Result<()> {
        let records = batch.logs.iter().map(|change| match &change.what {
            What::Append(batch) => batch.records.len() + ITEM_OVERHEAD_BYTES_MAX,
            What::Truncate(_) | What::Trim(_) | What::Restart(_) | What::Committed(_) | What::Remove => {
                ITEM_OVERHEAD_BYTES_MAX
            }
        });
        let entries = batch.entries.iter().map(|entry| entry.length() + ITEM_OVERHEAD_BYTES_MAX);
        let needed = record_bytes(records.chain(entries).sum());
        if self.current.end + needed <= self.current.length {
            return Ok(());
        }
        let has_next_file = self.reclaim()?;
        if has_next_file || (self.is_measured && self.spares.count() >= RESERVED_FILES_MAX) {
            return Ok(());
        }
        let reason = "the disk is full: free some space, or restart the node and delete a topic";
        Err(io::Error::new(io::ErrorKind::StorageFull, reason))
    }

    /// Frees space until there is a file for the next segment beyond the reserve. Returns whether there is one.
    pub(super) fn reclaim(&mut self) -> io::Result<bool> {
        while !self.ensure_spares(0)? {
            let previous_count = self.spares.count();
            while self.spares.count() <= previous_count {
                if !self.reclaim_step()? {
                    return Ok(self.spares.count() > self.reserved_files());
                }
            }
        }
        Ok(true)
    }

    /// Returns the number of spare files in the reserve. It grows with the log, up to [`RESERVED_FILES_MAX`].
    pub(super) fn reserved_files(&self) -> usize {
        self.full.len().min(RESERVED_FILES_MAX)
    }

    /// Makes sure that the record in the buffer leaves the margin of this segment, unless there is a file for the next one.
    pub(super) fn keep_margin(&mut self) -> io::Result<()> {
        let remaining_bytes = self.remaining_segment_bytes().checked_sub(to_u64(self.buffer.len()));
        if self.is_margin_rationed
            || remaining_bytes.is_none_or(|remaining_bytes| remaining_bytes >= self.margin())
        {
            return Ok(());
        }
        if self.spares.count() == 0 {
            self.ensure_spares(0)?;
        }
        match self.spares.count() {
            0 => Err(io::Error::new(io::ErrorKind::StorageFull, DISK_FULL_ADVICE)),
            _ => Ok(()),
        }
    }

    /// Returns whether a segment is being emptied, and there is space to finish that. Until then, it only takes space.
    pub(super) fn is_moving(&self) -> bool {
        if self.mover.is_idle() {
            return false;
        }
        if self.spares.count() > 0 {
            return true;
        }
        let remaining_bytes = self.remaining_segment_bytes();
        let margin = self.margin().min(remaining_bytes / 2);
        let fits_in_current = self.index.live_bytes_in(self.mover.segment) + margin <= remaining_bytes;
        fits_in_current || self.folder.free_bytes().is_none_or(|free| free >= self.segment_bytes)
    }

    pub(super) fn margin(&self) -> u64 {
        self.segment_bytes / MARGIN_SHARE
    }

    pub(super) fn remaining_segment_bytes(&self) -> u64 {
        self.current.length.saturating_sub(self.current.end)
    }

    /// Returns whether batches of these lengths can be written without the reserve.
    pub(super) fn has_space_for(&mut self, lengths: impl Iterator<Item = usize>) -> io::Result<bool> {
        let needed = record_bytes(lengths.map(|length| length + ITEM_OVERHEAD_BYTES_MAX).sum());
        Ok(self.current.end + needed <= self.current.length || self.ensure_spares(0)?)
    }

    /// Creates spare files until there is one for the next segment, and `more`, beyond the reserve.
    ///
    /// Returns whether the disk had space for the files.
    pub(super) fn ensure_spares(&mut self, more: usize) -> io::Result<bool> {
        let reserved = self.reserved_files() + more;
        if self.spares.count() <= reserved {
            self.preallocator.wait();
        }
        while self.spares.count() <= reserved {
            let length = self.segment_bytes;
            let segment = self.current.segment.number;
            match self.spares.create(&*self.folder, Creation::Now, length, segment) {
                Ok(()) => {}
                Err(error) if is_full(&error) => {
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
        let segment = self.current.segment.number;
        if self.preallocator.is_due(segment) && self.current.end > self.current.length / 2 {
            let reserved = self.reserved_files();
            self.preallocator.start(&self.spares, self.segment_bytes, segment, reserved);
        }
    }

    /// Returns how many bytes have to be deleted before there is space for records, or `None` if there is space.
    ///
    /// A log with only one segment has space until that is nearly full.
    pub(super) fn missing_space(&mut self) -> io::Result<Option<u64>> {
        let is_near_margin = self.remaining_segment_bytes() <= 2 * self.margin();
        if self.full.is_empty() && !is_near_margin {
            return Ok(None);
        }
        let has_space = match self.ensure_spares(0) {
            // A reader on a read-only file system writes nothing.
            Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => true,
            result => result?,
        };
        if has_space {
            return Ok(None);
        }
        let place = self.folder.place();
        tracing::warn!("{place} is full: this node accepts no records until there is room");
        self.has_reported_full = true;
        self.is_margin_rationed = is_near_margin;
        let files = to_u64(RESERVED_FILES_MAX + 2 - self.spares.count().min(RESERVED_FILES_MAX));
        let usage = Usage { pressure: Pressure::High, ..self.usage(u64::MAX) };
        Ok(Some(usage.missing_bytes(&self.index) + files * self.segment_bytes))
    }

    /// Returns the bytes of deleted data that a full disk would reclaim without another snapshot.
    pub(super) fn reclaimable_bytes(&self) -> u64 {
        let usage = self.usage(self.state.snapshot_index());
        let live = self.index.live_bytes(usage.last);
        usage.written_bytes.saturating_sub(live.up_to_last + live.total / WASTE_SHARE + self.segment_bytes)
    }

    /// Returns the bytes that Raft entries may take, if they are to leave space for further starts and elections.
    pub(super) fn space_for_entries(&self) -> Option<u64> {
        let segments = to_u64(self.spares.count()) + self.folder.free_bytes()? / self.segment_bytes;
        let free_bytes =
            segments.saturating_mul(self.segment_bytes).saturating_add(self.remaining_segment_bytes());
        let reserved = if segments == 0 && self.is_margin_rationed {
            self.segment_bytes / RATIONED_MARGIN_SHARE
        } else {
            self.margin()
        };
        Some(free_bytes.saturating_sub(reserved))
    }

    /// Checks whether a disk that was full has space for several segments now, or else for the last snapshot that failed.
    ///
    /// If all earlier segments are released, nothing more can be freed, and space for the next one is enough.
    pub(super) fn recheck_space(&mut self) -> bool {
        let has_space = if self.has_reported_full {
            let more_files = if self.full.is_empty() { 0 } else { RESERVED_FILES_MAX };
            self.ensure_spares(more_files).unwrap_or(false)
        } else {
            let reserve = to_u64(RESERVED_FILES_MAX) * self.segment_bytes;
            let free = self.folder.free_bytes().and_then(|free| free.checked_sub(reserve));
            let mut snapshot_state = lock(&self.snapshot_state);
            let fits = snapshot_state
                .failed_snapshot_bytes
                .is_some_and(|bytes| free.is_some_and(|free| bytes <= free));
            if fits {
                snapshot_state.failed_snapshot_bytes = None;
            }
            fits
        };
        if has_space {
            self.has_reported_full = false;
            self.is_margin_rationed = false;
            tracing::warn!("{} has room again", self.folder.place());
        }
        has_space
    }

    /// Does a small part of the work that frees space. Returns whether there may be more to do.
    pub(super) fn reclaim_step(&mut self) -> io::Result<bool> {
        // The current segment gets its state before any earlier one is released.
        if self.current.lacks_state() || self.is_moving() {
            self.append(&WriteBatch::default())?;
            return Ok(true);
        }
        let has_more = self.free_segments()? || self.is_moving();
        if !has_more {
            self.confirm_last()?;
        }
        Ok(has_more)
    }

    /// Writes an empty record behind the last batch, if there is space for it.
    ///
    /// If the disk damages the last record, it looks like one whose write was not finished, and the next start would
    /// return to the batch before. With a valid record behind it, the damage is found.
    pub(super) fn confirm_last(&mut self) -> io::Result<()> {
        let has_space = self.current.end + CONFIRMATION_BYTES <= self.current.length;
        if self.is_confirmed || !has_space || self.is_moving() {
            return Ok(());
        }
        self.append(&WriteBatch::default())?;
        self.is_confirmed = true;
        Ok(())
    }
}

/// Use of the segments that could be released if they had no live batches.
#[derive(Clone, Copy, Debug)]
struct Usage {
    /// Number of the last of these segments, and the bytes that were written to all of them.
    last: u64,
    written_bytes: u64,
    segment_bytes: u64,
    pressure: Pressure,
}

/// Shortage of space on the disk.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Pressure {
    /// There is space for more segments.
    Low,
    /// There is no space for more segments.
    High,
    /// There is no space for more segments, and the reserve is being used up.
    Severe,
}

impl Usage {
    /// Returns whether these segments waste so much space that the live batches of the first one must be moved.
    ///
    /// Normally, the deleted data must exceed all live data by more than [`SLACK_SEGMENTS`] segments. On a full disk, a
    /// small fraction of the live data and one segment are enough. If the reserve is being used up, one segment
    /// is enough.
    fn is_wasteful(&self, index: &Index) -> bool {
        self.missing_bytes(index) == 0
    }

    /// Returns how many more bytes have to be deleted until that is the case.
    fn missing_bytes(&self, index: &Index) -> u64 {
        let live = index.live_bytes(self.last);
        let allowed_waste = match self.pressure {
            Pressure::Low => live.total + SLACK_SEGMENTS * self.segment_bytes,
            Pressure::High => live.total / WASTE_SHARE + self.segment_bytes,
            Pressure::Severe => self.segment_bytes,
        };
        let deleted = self.written_bytes.saturating_sub(live.up_to_last);
        (allowed_waste + 1).saturating_sub(deleted)
    }
}
