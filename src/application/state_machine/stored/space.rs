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
const DEFAULT_RESERVE_BYTES: u64 = 64 * 1024 * 1024;
/// Name of the ballast file.
pub(crate) const BALLAST_FILE: &str = "state.reserve";
/// Bytes by which the ballast grows in one round.
const BALLAST_STEP_BYTES: u64 = 4 * 1024 * 1024;
/// The ballast is written only while the free space is at most this many times the reserve.
const BALLAST_THRESHOLD_RESERVES: u64 = 256;
/// An engine is assumed to hold back at most this many times the reserve in memory until a sync.
const UNSYNCED_RESERVES_MAX: u64 = 16;
/// Below 7/16 of the reserve, a command may have at most `COMMAND_LIMIT_SCALE_BYTES * space_budget.left / reserve` bytes.
const COMMAND_LIMIT_SCALE_BYTES: u64 = 2048;

/// Returns the disk space that a command is assumed to take: its length in the log, the journal, the rows and the engine's
/// write-ahead log, and a share of the reserve, because even a short one can write many pages.
pub(crate) fn disk_cost(command_bytes: usize, reserve_bytes: u64) -> u64 {
    4 * to_u64(command_bytes) + reserve_bytes / 64
}

/// The directory of a database, and its free space when that was last measured.
pub(super) struct Space {
    pub(super) directory: Option<Box<dyn Directory>>,
    /// Whether the application has named the directory. Otherwise it is the node's data directory.
    pub(super) is_user_directory: bool,
    /// The free space below which the disk counts as full, in bytes. The module's table lists the fractions of it.
    pub(super) reserve_bytes: u64,
    /// `None` if it is unknown, for example without a directory. No limit applies then.
    free_bytes: Option<u64>,
    /// Unused bytes inside the database's files. They are measured only while space is short.
    pub(super) reusable_bytes: u64,
    /// Space that the commits since the last sync may yet take.
    pub(super) unsynced_cost_bytes: u64,
    pub(super) is_full: bool,
    /// The space above 1/8 of the reserve, which is rationed while the disk is full.
    space_budget: SpaceBudget,
    /// The [cost](disk_cost) of the commands on the full disk that has not been charged to the budget yet. A loss of space
    /// beyond it comes from another user of the disk.
    uncharged_cost_bytes: u64,
}

impl Space {
    pub(super) fn new() -> Space {
        Space {
            directory: None,
            is_user_directory: false,
            reserve_bytes: DEFAULT_RESERVE_BYTES,
            free_bytes: None,
            reusable_bytes: 0,
            unsynced_cost_bytes: 0,
            is_full: false,
            space_budget: SpaceBudget::default(),
            uncharged_cost_bytes: 0,
        }
    }

    pub(super) fn directory(&self) -> io::Result<&dyn Directory> {
        self.directory.as_deref().ok_or_else(|| io::Error::other("it needs `Stored::directory`"))
    }

    pub(super) fn measure(&mut self) {
        self.free_bytes = self.directory.as_ref().and_then(|directory| directory.free_bytes());
    }

    pub(super) fn free_bytes(&self) -> Option<u64> {
        self.free_bytes
    }

    /// Returns the space that the database can use: the free space, plus the unused space in its files.
    ///
    /// The latter counts only while a quarter of the reserve is free, because the log and the engine's other files cannot use it.
    pub(super) fn usable_bytes(&self) -> Option<u64> {
        let free_bytes = self.free_bytes?;
        let can_use_reusable_bytes = free_bytes >= self.reserve_bytes / 4;
        Some(if can_use_reusable_bytes { free_bytes.saturating_add(self.reusable_bytes) } else { free_bytes })
    }

    pub(super) fn record_write(&mut self, command_bytes: usize) {
        let unsynced_bytes_max = self.reserve_bytes.saturating_mul(UNSYNCED_RESERVES_MAX);
        self.unsynced_cost_bytes = self
            .unsynced_cost_bytes
            .saturating_add(disk_cost(command_bytes, self.reserve_bytes))
            .min(unsynced_bytes_max);
        if self.is_full {
            self.uncharged_cost_bytes = self
                .uncharged_cost_bytes
                .saturating_add(disk_cost(command_bytes, self.reserve_bytes))
                .min(self.reserve_bytes / 4);
        }
    }

    /// Returns whether the disk may fill unnoticed, because an engine can keep pages in memory until a sync.
    pub(super) fn needs_sync(&self) -> bool {
        self.unsynced_cost_bytes >= self.reserve_bytes / 8
            && self.is_low_after(self.unsynced_cost_bytes.saturating_mul(2))
    }

    /// Returns whether less than three reserves are left, so that the journal must shrink.
    pub(super) fn must_trim_journal(&self) -> bool {
        self.usable_bytes().is_some_and(|usable_bytes| usable_bytes / 3 < self.reserve_bytes)
    }

    /// Returns whether less than two reserves are left.
    pub(super) fn is_low(&self) -> bool {
        self.is_low_after(0)
    }

    /// Returns whether a transfer to this node lacks the space to store anything more.
    pub(super) fn is_exhausted(&self) -> bool {
        let additional_bytes = 0;
        self.shortfall(additional_bytes, self.reusable_bytes).is_some()
    }

    /// Returns whether less than two reserves are left, once the database has taken `additional_bytes` bytes.
    fn is_low_after(&self, additional_bytes: u64) -> bool {
        self.usable_bytes().is_some_and(|usable_bytes| {
            usable_bytes.saturating_sub(additional_bytes) / 2 < self.reserve_bytes
        })
    }

    /// Returns by how many bytes the usable space may have shrunk since a reader began, before that reader is dropped.
    ///
    /// An engine with a write-ahead log needs as much again for the checkpoint that the reader has held back.
    /// No reader may take the last quarter of the reserve, without which released pages do not count as space.
    pub(super) fn lost_space_allowance(&self) -> u64 {
        let Some(usable_bytes) = self.usable_bytes() else { return u64::MAX };
        let quarter_reserve = self.reserve_bytes / 4;
        usable_bytes
            .saturating_sub(self.reserve_bytes.saturating_mul(2))
            .max(quarter_reserve)
            .min(usable_bytes.saturating_sub(quarter_reserve))
    }

    /// Returns whether two reserves stay free if the node's own files take `bytes` more.
    pub(super) fn can_spare(&self, bytes: u64) -> bool {
        self.free_bytes.is_none_or(|free_bytes| free_bytes.saturating_sub(bytes) / 2 >= self.reserve_bytes)
    }

    /// Returns how many bytes a transfer lacks to store `bytes` more, if `freed_bytes` are released first.
    pub(super) fn shortfall(&self, bytes: u64, freed_bytes: u64) -> Option<u64> {
        let needed_bytes = bytes.saturating_add(self.reserve_bytes / 4);
        let available_bytes = self.free_bytes?.saturating_add(freed_bytes);
        (needed_bytes > available_bytes).then(|| needed_bytes - available_bytes)
    }

    /// Decides whether the disk is full. Leaving that state takes a little more space, so that it does not flap.
    pub(super) fn update_is_full(&mut self) -> bool {
        let hysteresis_bytes = if self.is_full { self.reserve_bytes / 8 } else { 0 };
        self.is_full = self.free_bytes.is_some() && self.headroom_bytes() <= hysteresis_bytes;
        if !self.is_full {
            self.space_budget.used = 0;
            self.uncharged_cost_bytes = 0;
        }
        self.update_budget();
        self.is_full
    }

    /// Charges the space that commands have taken since the last measurement to the budget, and credits what was freed.
    fn update_budget(&mut self) {
        let left_bytes = self.usable_bytes().unwrap_or_default().saturating_sub(self.reserve_bytes / 8);
        let charged_bytes = self.space_budget.left.saturating_sub(left_bytes).min(self.uncharged_cost_bytes);
        let freed_bytes = left_bytes.saturating_sub(self.space_budget.left);
        self.uncharged_cost_bytes -= charged_bytes;
        self.space_budget = SpaceBudget {
            left: left_bytes,
            used: (self.space_budget.used + charged_bytes).saturating_sub(freed_bytes),
        };
    }

    /// Returns the length of the longest command that the disk accepts, if it is full.
    ///
    /// A restart renews the budget. A nearly full disk therefore has a second limit that depends only on the free space, so
    /// that inserts leave space for shorter deletions however often the node restarts.
    pub(super) fn command_limit(&self) -> Option<u64> {
        let mut limit = self.space_budget.command_limit();
        if self.usable_bytes()? < self.reserve_bytes / 16 * 7 {
            limit = limit
                .min(self.space_budget.left.saturating_mul(COMMAND_LIMIT_SCALE_BYTES) / self.reserve_bytes);
        }
        self.is_full.then_some(limit)
    }

    /// Returns the limit on the total [cost](disk_cost) of the commands before the next measurement: half of the headroom, but
    /// at least 1/16 of the reserve. Returns `None` if the free space is unknown.
    pub(super) fn cost_limit(&self) -> Option<u64> {
        let half_of_headroom = self.headroom_bytes().saturating_sub(self.unsynced_cost_bytes) / 2;
        let cost_limit = half_of_headroom.max(self.reserve_bytes / 16).max(1);
        self.free_bytes.is_some().then_some(cost_limit)
    }

    /// Returns the usable bytes beyond the reserve.
    fn headroom_bytes(&self) -> u64 {
        self.usable_bytes().unwrap_or_default().saturating_sub(self.reserve_bytes)
    }

    /// Measures the free space, and deletes the ballast if less than half of the reserve is free. Returns whether that is so.
    pub(super) fn release_ballast_if_needed(&mut self) -> bool {
        self.measure();
        let is_needed = self.free_bytes.is_some_and(|free_bytes| free_bytes < self.reserve_bytes / 2);
        if is_needed {
            // A node works without the ballast, and the database notices a failing disk by itself.
            let _ = self.directory().and_then(|directory| directory.remove(BALLAST_FILE));
            self.measure();
        }
        is_needed
    }

    /// Writes the next part of the ballast, if the disk may fill but still has space.
    pub(super) fn grow_ballast(&self) -> io::Result<()> {
        let may_fill = self
            .free_bytes
            .is_some_and(|free_bytes| free_bytes / BALLAST_THRESHOLD_RESERVES <= self.reserve_bytes);
        let ballast_bytes = self.reserve_bytes / 2;
        if !may_fill || !self.can_spare(ballast_bytes) {
            return Ok(());
        }
        let directory = self.directory()?;
        let Some(length) = directory.length(BALLAST_FILE)? else { return directory.create(BALLAST_FILE) };
        match ballast_bytes.saturating_sub(length).min(BALLAST_STEP_BYTES) {
            0 => Ok(()),
            step_bytes => directory.write(BALLAST_FILE, length, &vec![0; to_usize(step_bytes)]),
        }
    }
}
