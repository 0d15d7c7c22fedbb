//! The free space on the disk of a database, and how a node reacts as it shrinks.
//!
//! A committed command must be applied, so a node has to stop growth *before* the disk is full. The *reserve* is a configured
//! amount of space, and the unit of these thresholds:
//!
//! | Free space below | The node |
//! |---|---|
//! | 3 | keeps only the part of the journal that a restart or a transfer needs |
//! | 2 | revokes readers early, and stores no copy beside its database |
//! | 1 | reports that the disk is full, so that the leader rejects commands that grow the state |
//! | 1/2 | deletes its ballast, a padding file of half a reserve |
//! | 7/16 | accepts only short commands, even after a restart |
//! | 1/4 | pauses a transfer to itself |
//! | 1/8 | accepts no command; the space down to here is [rationed](crate::base::space_budget) |
//!
//! The ballast is for a shortage that no leader can prevent, such as one that another user of the disk causes. Its space
//! lets a restarted node apply the commands in its log until it reaches one that deletes data.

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
/// A storage engine is assumed to buffer at most this many times the reserve in memory until a sync.
const UNSYNCED_RESERVES_MAX: u64 = 16;
/// On a nearly full disk, the longest command is the same fraction of this length as the remaining budget is of the reserve.
const COMMAND_LIMIT_SCALE_BYTES: u64 = 2048;

/// A command is written to the Raft log, the journal, the rows and the storage engine's write-ahead log.
const COPIES_PER_COMMAND: u64 = 4;

/// Returns the disk space that a command is assumed to take.
pub(crate) fn disk_cost(command_bytes: usize, reserve_bytes: u64) -> u64 {
    // Even a short command can write many pages.
    let fixed_cost_bytes = reserve_bytes / 64;
    COPIES_PER_COMMAND * to_u64(command_bytes) + fixed_cost_bytes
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
    /// The [cost](disk_cost) of the writes since the last sync, which `free_bytes` may not reflect yet.
    pub(super) unsynced_cost_bytes: u64,
    pub(super) is_full: bool,
    /// The space above 1/8 of the reserve, which is rationed while the disk is full.
    space_budget: SpaceBudget,
    /// The [cost](disk_cost) of the commands on the full disk, as far as it has not been charged to the budget. If the disk
    /// loses more space than this, another user of the disk has taken it.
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
    /// The unused space counts only while the margin is free, because the Raft log and other files cannot use it.
    pub(super) fn usable_bytes(&self) -> Option<u64> {
        let free_bytes = self.free_bytes?;
        let can_use_reusable_bytes = free_bytes >= self.margin_bytes();
        Some(if can_use_reusable_bytes { free_bytes.saturating_add(self.reusable_bytes) } else { free_bytes })
    }

    /// Returns the free space that neither a transfer nor a reader may take: the last quarter of the reserve.
    fn margin_bytes(&self) -> u64 {
        self.reserve_bytes / 4
    }

    /// Returns whether `bytes` are less than `reserve_count` times the reserve.
    fn is_below_reserves(&self, bytes: u64, reserve_count: u64) -> bool {
        // Dividing cannot overflow.
        bytes / reserve_count < self.reserve_bytes
    }

    pub(super) fn record_write(&mut self, command_bytes: usize) {
        let cost_bytes = disk_cost(command_bytes, self.reserve_bytes);
        let unsynced_cost_bytes_max = self.reserve_bytes.saturating_mul(UNSYNCED_RESERVES_MAX);
        self.unsynced_cost_bytes =
            self.unsynced_cost_bytes.saturating_add(cost_bytes).min(unsynced_cost_bytes_max);
        if self.is_full {
            let uncharged_cost_bytes_max = self.reserve_bytes / 4;
            self.uncharged_cost_bytes =
                self.uncharged_cost_bytes.saturating_add(cost_bytes).min(uncharged_cost_bytes_max);
        }
    }

    /// Returns whether the disk may fill unnoticed, because a storage engine can keep pages in memory until a sync.
    pub(super) fn needs_sync(&self) -> bool {
        let is_worth_a_sync = self.unsynced_cost_bytes >= self.reserve_bytes / 8;
        // The cost is only an estimate, so allow for twice as much.
        let worst_case_bytes = self.unsynced_cost_bytes.saturating_mul(2);
        is_worth_a_sync && self.is_low_after(worst_case_bytes)
    }

    /// Returns whether less than three reserves are left, so that the journal must shrink.
    pub(super) fn must_trim_journal(&self) -> bool {
        self.usable_bytes().is_some_and(|usable_bytes| self.is_below_reserves(usable_bytes, 3))
    }

    /// Returns whether less than two reserves are left.
    pub(super) fn is_low(&self) -> bool {
        self.usable_bytes().is_some_and(|usable_bytes| self.is_below_reserves(usable_bytes, 2))
    }

    /// Returns whether a transfer to this node lacks the space to store anything more.
    pub(super) fn is_exhausted(&self) -> bool {
        let additional_bytes = 0;
        self.shortfall(additional_bytes, self.reusable_bytes).is_some()
    }

    /// Returns whether less than two reserves are left, once the database has taken `additional_bytes` bytes.
    fn is_low_after(&self, additional_bytes: u64) -> bool {
        self.usable_bytes().is_some_and(|usable_bytes| {
            self.is_below_reserves(usable_bytes.saturating_sub(additional_bytes), 2)
        })
    }

    /// Returns by how many bytes the usable space may have shrunk since a reader began, before that reader is revoked.
    ///
    /// A reader may take as much as is still left beyond two reserves, because a storage engine with a write-ahead log needs
    /// the same amount again for the checkpoint that the reader has delayed. There is no limit if the space is unknown.
    pub(super) fn lost_space_allowance(&self) -> u64 {
        let Some(usable_bytes) = self.usable_bytes() else { return u64::MAX };
        let beyond_two_reserves = usable_bytes.saturating_sub(self.reserve_bytes.saturating_mul(2));
        let beyond_margin = usable_bytes.saturating_sub(self.margin_bytes());
        let allowance_bytes_min = self.reserve_bytes / 4;
        // Even on a low disk a reader gets the minimum, but it never gets the margin.
        beyond_two_reserves.max(allowance_bytes_min).min(beyond_margin)
    }

    /// Returns whether two reserves stay free if the node's own files take `additional_bytes`.
    pub(super) fn can_spare(&self, additional_bytes: u64) -> bool {
        self.free_bytes
            .is_none_or(|free_bytes| !self.is_below_reserves(free_bytes.saturating_sub(additional_bytes), 2))
    }

    /// Returns how many bytes a transfer lacks to store `additional_bytes`, if `freed_bytes` are released first.
    ///
    /// Returns `None` if they fit, or if the free space is unknown.
    pub(super) fn shortfall(&self, additional_bytes: u64, freed_bytes: u64) -> Option<u64> {
        let needed_bytes = additional_bytes.saturating_add(self.margin_bytes());
        let available_bytes = self.free_bytes?.saturating_add(freed_bytes);
        (needed_bytes > available_bytes).then(|| needed_bytes - available_bytes)
    }

    /// Updates and returns `is_full`. A full disk must regain a little more than the reserve, so that the flag does not flap.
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
        let floor_bytes = self.reserve_bytes / 8;
        let previous_left_bytes = self.space_budget.left;
        let left_bytes = self.usable_bytes().unwrap_or_default().saturating_sub(floor_bytes);
        let lost_bytes = previous_left_bytes.saturating_sub(left_bytes);
        let freed_bytes = left_bytes.saturating_sub(previous_left_bytes);
        let charged_bytes = lost_bytes.min(self.uncharged_cost_bytes);
        self.uncharged_cost_bytes -= charged_bytes;
        self.space_budget = SpaceBudget {
            left: left_bytes,
            used: (self.space_budget.used + charged_bytes).saturating_sub(freed_bytes),
        };
    }

    /// Returns the length of the longest command that the disk accepts, if it is full.
    ///
    /// A restart forgets the used part of the budget. A nearly full disk therefore has a second limit that depends only
    /// on the free space, so that inserts leave space for shorter deletions however often the node restarts.
    pub(super) fn command_limit(&self) -> Option<u64> {
        let usable_bytes = self.usable_bytes()?;
        let nearly_full_bytes = self.reserve_bytes / 16 * 7;
        let mut length_max = self.space_budget.command_limit();
        if usable_bytes < nearly_full_bytes {
            let nearly_full_length_max =
                self.space_budget.left.saturating_mul(COMMAND_LIMIT_SCALE_BYTES) / self.reserve_bytes;
            length_max = length_max.min(nearly_full_length_max);
        }
        self.is_full.then_some(length_max)
    }

    /// Returns the limit on the total [cost](disk_cost) of the commands before the next measurement: half of the
    /// headroom, but at least 1/16 of the reserve. Returns `None` if the free space is unknown.
    pub(super) fn cost_limit(&self) -> Option<u64> {
        let half_of_headroom = self.headroom_bytes().saturating_sub(self.unsynced_cost_bytes) / 2;
        // The limit is never zero, even without a reserve.
        let cost_limit_min = (self.reserve_bytes / 16).max(1);
        let cost_limit = half_of_headroom.max(cost_limit_min);
        self.free_bytes.is_some().then_some(cost_limit)
    }

    /// Returns the usable bytes beyond the reserve.
    fn headroom_bytes(&self) -> u64 {
        self.usable_bytes().unwrap_or_default().saturating_sub(self.reserve_bytes)
    }

    /// Measures the free space, and deletes the ballast if less than half of the reserve is free.
    ///
    /// Returns whether the space was that low.
    pub(super) fn release_ballast_if_needed(&mut self) -> bool {
        self.measure();
        let is_space_critical = self.free_bytes.is_some_and(|free_bytes| free_bytes < self.reserve_bytes / 2);
        if is_space_critical {
            // A node works without the ballast, and the database notices a failing disk by itself.
            let _ = self.directory().and_then(|directory| directory.remove(BALLAST_FILE));
            self.measure();
        }
        is_space_critical
    }

    /// Writes the next part of the ballast, if the disk may fill but still has space.
    pub(super) fn grow_ballast(&self) -> io::Result<()> {
        let disk_may_fill = self
            .free_bytes
            .is_some_and(|free_bytes| free_bytes / BALLAST_THRESHOLD_RESERVES <= self.reserve_bytes);
        let ballast_bytes = self.reserve_bytes / 2;
        if !disk_may_fill || !self.can_spare(ballast_bytes) {
            return Ok(());
        }
        let directory = self.directory()?;
        let Some(written_bytes) = directory.length(BALLAST_FILE)? else {
            return directory.create(BALLAST_FILE);
        };
        if written_bytes >= ballast_bytes {
            return Ok(());
        }
        let step_bytes = (ballast_bytes - written_bytes).min(BALLAST_STEP_BYTES);
        directory.write(BALLAST_FILE, written_bytes, &vec![0; to_usize(step_bytes)])
    }
}
