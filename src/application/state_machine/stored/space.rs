//! The free space on the disk of a database, and what a node gives up as it shrinks.
//!
//! A committed command must be applied, so a node has to stop growth *before* the disk is full. In units of the reserve:
//!
//! | Free space below | The node |
//! |---|---|
//! | 3 | keeps only the part of the journal that a restart or a transfer needs |
//! | 2 | drops readers early, and stores no copy beside its database |
//! | 1 | reports that the disk is full, so that the leader rejects commands that grow the state |
//! | 1/2 | deletes its ballast, a file of that size |
//! | 7/16 | accepts only short commands, even after a restart |
//! | 1/4 | pauses a transfer to itself |
//! | 1/8 | accepts no command; the space down to here is [rationed](crate::base::space_budget) |
//!
//! The ballast is for what no leader can prevent, such as another user of the disk. It lets a restart apply the commands that
//! precede the first deletion.

use std::io;

use super::directory::Directory;
use crate::base::primitives::{to_u64, to_usize};
use crate::base::space_budget::SpaceBudget;

/// Default reserve, in bytes.
const RESERVE_BYTES: u64 = 64 * 1024 * 1024;
/// Name of the ballast, and the bytes by which it grows in one round.
pub(crate) const BALLAST_FILE: &str = "state.reserve";
const BALLAST_STEP_BYTES: u64 = 4 * 1024 * 1024;
/// Free space below which there is a ballast, in reserves.
const BALLAST_THRESHOLD: u64 = 256;
/// Most data that an engine is assumed to hold back in memory until a sync, in reserves.
const HELD_BACK_MAX: u64 = 16;
/// Below 7/16 of a reserve, the maximum length of a command is this many bytes times the remaining ration, in reserves.
const LENGTH_PER_RESERVE: u64 = 2048;

/// Returns the disk space that a command is assumed to take: its length in the log, the journal, the rows and the engine's
/// write-ahead log, and a share of the reserve, because even a short one can write many pages.
pub(crate) fn disk_cost(length: usize, reserve: u64) -> u64 {
    4 * to_u64(length) + reserve / 64
}

/// The directory of a database, and its free space when that was last measured.
pub(super) struct Space {
    pub(super) directory: Option<Box<dyn Directory>>,
    /// Whether the application has named the directory. Otherwise it is the node's data directory.
    pub(super) is_named: bool,
    pub(super) reserve: u64,
    free: Option<u64>,
    /// Unused bytes inside the database's files. They are measured only while space is short.
    pub(super) reusable: u64,
    /// Space that the commits since the last sync may yet take.
    pub(super) unsynced_bytes: u64,
    pub(super) is_full: bool,
    space_budget: SpaceBudget,
    /// Space that the commands on the full disk may yet take. A greater loss comes from another user of the disk.
    uncharged: u64,
}

impl Space {
    pub(super) fn new() -> Space {
        Space {
            directory: None,
            is_named: false,
            reserve: RESERVE_BYTES,
            free: None,
            reusable: 0,
            unsynced_bytes: 0,
            is_full: false,
            space_budget: SpaceBudget::default(),
            uncharged: 0,
        }
    }

    pub(super) fn directory(&self) -> io::Result<&dyn Directory> {
        self.directory.as_deref().ok_or_else(|| io::Error::other("it needs `Stored::directory`"))
    }

    pub(super) fn measure(&mut self) {
        self.free = self.directory.as_ref().and_then(|directory| directory.free_bytes());
    }

    pub(super) fn free(&self) -> Option<u64> {
        self.free
    }

    /// Returns the space that the database can use. The log and the engine's other files need some of it outside.
    pub(super) fn usable_bytes(&self) -> Option<u64> {
        self.free.map(|free| if free < self.reserve / 4 { free } else { free.saturating_add(self.reusable) })
    }

    pub(super) fn record_write(&mut self, length: usize) {
        let unsynced_bytes_max = self.reserve.saturating_mul(HELD_BACK_MAX);
        self.unsynced_bytes =
            self.unsynced_bytes.saturating_add(disk_cost(length, self.reserve)).min(unsynced_bytes_max);
        if self.is_full {
            self.uncharged =
                self.uncharged.saturating_add(disk_cost(length, self.reserve)).min(self.reserve / 4);
        }
    }

    /// Returns whether the disk may fill unnoticed, because an engine can keep pages in memory until a sync.
    pub(super) fn needs_sync(&self) -> bool {
        self.unsynced_bytes >= self.reserve / 8 && self.is_low_after(self.unsynced_bytes.saturating_mul(2))
    }

    /// Returns whether the journal must shrink.
    pub(super) fn must_trim_journal(&self) -> bool {
        self.usable_bytes().is_some_and(|usable_bytes| usable_bytes / 3 < self.reserve)
    }

    /// Returns whether less than two reserves are left, once the database has taken `more` bytes.
    pub(super) fn is_low_after(&self, more: u64) -> bool {
        self.usable_bytes().is_some_and(|usable_bytes| usable_bytes.saturating_sub(more) / 2 < self.reserve)
    }

    /// Returns the space that the disk may have lost since a reader began.
    ///
    /// An engine with a write-ahead log needs as much again for the checkpoint that the reader has held back.
    /// No reader may take the last quarter of the reserve, without which released pages do not count as space.
    pub(super) fn reader_allowance(&self) -> u64 {
        let Some(usable_bytes) = self.usable_bytes() else { return u64::MAX };
        let quarter = self.reserve / 4;
        usable_bytes
            .saturating_sub(self.reserve.saturating_mul(2))
            .max(quarter)
            .min(usable_bytes.saturating_sub(quarter))
    }

    /// Returns whether the node's own files may take `bytes` more.
    pub(super) fn can_spare(&self, bytes: u64) -> bool {
        self.free.is_none_or(|free| free.saturating_sub(bytes) / 2 >= self.reserve)
    }

    /// Returns how many bytes a transfer lacks to store `bytes` more, if `freed` are released first.
    pub(super) fn shortfall(&self, bytes: u64, freed: u64) -> Option<u64> {
        let needed = bytes.saturating_add(self.reserve / 4);
        let available = self.free?.saturating_add(freed);
        (needed > available).then(|| needed - available)
    }

    /// Decides whether the disk is full. Leaving that state takes a little more space, so that it does not flap.
    pub(super) fn update_is_full(&mut self) -> bool {
        let threshold = if self.is_full { self.reserve / 8 } else { 0 };
        self.is_full = self.free.is_some() && self.headroom() <= threshold;
        if !self.is_full {
            self.space_budget.used = 0;
            self.uncharged = 0;
        }
        self.update_ration();
        self.is_full
    }

    fn update_ration(&mut self) {
        let left = self.usable_bytes().unwrap_or_default().saturating_sub(self.reserve / 8);
        let taken = self.space_budget.left.saturating_sub(left).min(self.uncharged);
        let freed = left.saturating_sub(self.space_budget.left);
        self.uncharged -= taken;
        self.space_budget =
            SpaceBudget { left, used: (self.space_budget.used + taken).saturating_sub(freed) };
    }

    /// Returns the length of the longest command that the disk accepts, if it is full.
    ///
    /// A restart renews the ration. A nearly full disk therefore has a second limit that depends only on the free space, so
    /// that inserts leave space for shorter deletions however often the node restarts.
    pub(super) fn command_limit(&self) -> Option<u64> {
        let mut limit = self.space_budget.command_limit();
        if self.usable_bytes()? < self.reserve / 16 * 7 {
            limit = limit.min(self.space_budget.left.saturating_mul(LENGTH_PER_RESERVE) / self.reserve);
        }
        self.is_full.then_some(limit)
    }

    /// Returns the [cost](disk_cost) of the commands that may follow before the next measurement.
    pub(super) fn window(&self) -> Option<u64> {
        let half_of_headroom = self.headroom().saturating_sub(self.unsynced_bytes) / 2;
        let window = half_of_headroom.max(self.reserve / 16).max(1);
        self.free.is_some().then_some(window)
    }

    fn headroom(&self) -> u64 {
        self.usable_bytes().unwrap_or_default().saturating_sub(self.reserve)
    }

    /// Deletes the ballast if the space is needed. Returns whether it is.
    pub(super) fn release_ballast(&mut self) -> bool {
        self.measure();
        let is_needed = self.free.is_some_and(|free| free < self.reserve / 2);
        if is_needed {
            // A node works without the ballast, and the database notices a failing disk by itself.
            let _ = self.directory().and_then(|directory| directory.remove(BALLAST_FILE));
            self.measure();
        }
        is_needed
    }

    /// Writes the next part of the ballast, if the disk may fill but still has space.
    pub(super) fn grow_ballast(&self) -> io::Result<()> {
        if self.free.is_none_or(|free| free / BALLAST_THRESHOLD > self.reserve)
            || !self.can_spare(self.reserve / 2)
        {
            return Ok(());
        }
        let directory = self.directory()?;
        let Some(length) = directory.length(BALLAST_FILE)? else { return directory.create(BALLAST_FILE) };
        match (self.reserve / 2).saturating_sub(length).min(BALLAST_STEP_BYTES) {
            0 => Ok(()),
            step => directory.write(BALLAST_FILE, length, &vec![0; to_usize(step)]),
        }
    }
}
