//! The free space on the disk of a database, and how a node reacts as it shrinks.
//!
//! A committed command must be applied, so a node has to stop growth *before* the disk is full. The *reserve* is a configured
//! amount of space, and the unit of these thresholds:
//!
//! | Free space below | Constant | The node |
//! |---|---|---|
//! | 3 | [`TRIM_JOURNAL_RESERVES`] | keeps only the part of the journal that a restart or a transfer needs |
//! | 2 | [`LOW_SPACE_RESERVES`] | revokes readers early, and stores no copy beside its database |
//! | 1 | | reports that the disk is full, so that the leader rejects commands that grow the state |
//! | 1/2 | [`BALLAST_SIZE`] | deletes its ballast, a padding file of that size |
//! | 7/16 | [`SHORT_COMMANDS_THRESHOLD`] | accepts only short commands, even after a restart |
//! | 1/4 | [`SAFETY_MARGIN`] | pauses a transfer to itself |
//! | 1/8 | [`NO_COMMANDS_THRESHOLD`] | accepts no command; the space down to here is [rationed](crate::base::space_budget) |
//!
//! The ballast is for a shortage that no leader can prevent, such as one that another user of the disk causes. Its space
//! lets a restarted node apply the commands in its log until it reaches one that deletes data.
//!
//! A *transfer* copies the state from one node to another. A *reader* holds an open view of the database, which keeps the storage
//! engine from reusing pages.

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
/// On a nearly exhausted disk, the longest command is the same fraction of this length as the remaining budget is of the reserve.
const COMMAND_LIMIT_SCALE_BYTES: u64 = 2048;

/// A command is written to the Raft log, the journal, the rows and the storage engine's write-ahead log.
const COPIES_PER_COMMAND: u64 = 4;

// The thresholds of the module's table.
const TRIM_JOURNAL_RESERVES: u64 = 3;
const LOW_SPACE_RESERVES: u64 = 2;
const BALLAST_SIZE: Fraction = Fraction::new(1, 2);
const SHORT_COMMANDS_THRESHOLD: Fraction = Fraction::new(7, 16);
/// The free space that neither a transfer nor a reader may take.
const SAFETY_MARGIN: Fraction = Fraction::new(1, 4);
const NO_COMMANDS_THRESHOLD: Fraction = Fraction::new(1, 8);

/// The cost of a command beyond its length. Even a short command can write many pages.
const FIXED_COMMAND_COST: Fraction = Fraction::new(1, 64);
const UNCHARGED_COST_MAX: Fraction = Fraction::new(1, 4);
/// The least unsynced cost that is worth a sync.
const SYNC_COST_MIN: Fraction = Fraction::new(1, 8);
const COST_LIMIT_MIN: Fraction = Fraction::new(1, 16);
/// The space that a reader may take even on a low disk.
const READER_ALLOWANCE_MIN: Fraction = Fraction::new(1, 4);
/// The space beyond the reserve that a full disk must regain, so that `is_full` does not flap.
const FULL_HYSTERESIS: Fraction = Fraction::new(1, 8);

/// An amount of space, as a fraction of the reserve.
#[derive(Clone, Copy)]
struct Fraction {
    numerator: u64,
    denominator: u64,
}

impl Fraction {
    const fn new(numerator: u64, denominator: u64) -> Fraction {
        Fraction { numerator, denominator }
    }

    fn of(self, reserve_bytes: u64) -> u64 {
        reserve_bytes / self.denominator * self.numerator
    }
}

/// Returns the disk space that a command is assumed to take.
pub(crate) fn disk_cost(command_bytes: usize, reserve_bytes: u64) -> u64 {
    COPIES_PER_COMMAND * to_u64(command_bytes) + FIXED_COMMAND_COST.of(reserve_bytes)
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
    /// The space above [`NO_COMMANDS_THRESHOLD`], which is rationed while the disk is full.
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
    /// The unused space counts only while the safety margin is free, because the Raft log and other files cannot use it.
    pub(super) fn usable_bytes(&self) -> Option<u64> {
        let free_bytes = self.free_bytes?;
        let can_use_reusable_bytes = free_bytes >= SAFETY_MARGIN.of(self.reserve_bytes);
        Some(if can_use_reusable_bytes { free_bytes.saturating_add(self.reusable_bytes) } else { free_bytes })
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
            let uncharged_cost_bytes_max = UNCHARGED_COST_MAX.of(self.reserve_bytes);
            self.uncharged_cost_bytes =
                self.uncharged_cost_bytes.saturating_add(cost_bytes).min(uncharged_cost_bytes_max);
        }
    }

    /// Returns whether the disk may fill unnoticed, because a storage engine can keep pages in memory until a sync.
    pub(super) fn needs_sync(&self) -> bool {
        let is_worth_a_sync = self.unsynced_cost_bytes >= SYNC_COST_MIN.of(self.reserve_bytes);
        // The cost is only an estimate, so allow for twice as much.
        let worst_case_bytes = self.unsynced_cost_bytes.saturating_mul(2);
        is_worth_a_sync && self.is_low_after(worst_case_bytes)
    }

    /// Returns whether less than three reserves are left, so that the journal must shrink.
    pub(super) fn must_trim_journal(&self) -> bool {
        self.usable_bytes()
            .is_some_and(|usable_bytes| self.is_below_reserves(usable_bytes, TRIM_JOURNAL_RESERVES))
    }

    /// Returns whether less than two reserves are left.
    pub(super) fn is_low(&self) -> bool {
        self.usable_bytes()
            .is_some_and(|usable_bytes| self.is_below_reserves(usable_bytes, LOW_SPACE_RESERVES))
    }

    /// Returns whether a transfer to this node lacks the space to store anything more.
    pub(super) fn must_pause_transfer(&self) -> bool {
        let additional_bytes = 0;
        self.transfer_shortfall(additional_bytes, self.reusable_bytes).is_some()
    }

    /// Returns whether less than two reserves are left, once the database has taken `additional_bytes` bytes.
    fn is_low_after(&self, additional_bytes: u64) -> bool {
        self.usable_bytes().is_some_and(|usable_bytes| {
            self.is_below_reserves(usable_bytes.saturating_sub(additional_bytes), LOW_SPACE_RESERVES)
        })
    }

    /// Returns by how many bytes the usable space may have shrunk since a reader began, before that reader is revoked.
    ///
    /// A reader may take as much as is still left beyond two reserves, because a storage engine with a write-ahead log needs
    /// the same amount again for the checkpoint that the reader has delayed.
    ///
    /// Returns `u64::MAX`, which is no limit, if the space is unknown.
    pub(super) fn space_decrease_bytes_max(&self) -> u64 {
        let Some(usable_bytes) = self.usable_bytes() else { return u64::MAX };
        let low_space_bytes = self.reserve_bytes.saturating_mul(LOW_SPACE_RESERVES);
        let bytes_above_low_space = usable_bytes.saturating_sub(low_space_bytes);
        let bytes_above_margin = usable_bytes.saturating_sub(SAFETY_MARGIN.of(self.reserve_bytes));
        let allowance_bytes = bytes_above_low_space.max(READER_ALLOWANCE_MIN.of(self.reserve_bytes));
        allowance_bytes.min(bytes_above_margin)
    }

    /// Returns whether two reserves stay free if the node's own files take `additional_bytes`.
    pub(super) fn can_spare_bytes(&self, additional_bytes: u64) -> bool {
        self.free_bytes.is_none_or(|free_bytes| {
            !self.is_below_reserves(free_bytes.saturating_sub(additional_bytes), LOW_SPACE_RESERVES)
        })
    }

    /// Returns how many bytes a transfer lacks to store `additional_bytes`, if `freed_bytes` are released first.
    ///
    /// Returns `None` if they fit, or if the free space is unknown.
    pub(super) fn transfer_shortfall(&self, additional_bytes: u64, freed_bytes: u64) -> Option<u64> {
        let needed_bytes = additional_bytes.saturating_add(SAFETY_MARGIN.of(self.reserve_bytes));
        let available_bytes = self.free_bytes?.saturating_add(freed_bytes);
        (needed_bytes > available_bytes).then(|| needed_bytes - available_bytes)
    }

    /// Updates and returns `is_full`.
    pub(super) fn update_is_full(&mut self) -> bool {
        let hysteresis_bytes = if self.is_full { FULL_HYSTERESIS.of(self.reserve_bytes) } else { 0 };
        self.is_full = self.free_bytes.is_some() && self.bytes_above_reserve() <= hysteresis_bytes;
        if !self.is_full {
            self.space_budget.used = 0;
            self.uncharged_cost_bytes = 0;
        }
        self.update_budget();
        self.is_full
    }

    /// Charges the space that commands have taken since the last measurement to the budget, and credits what was freed.
    fn update_budget(&mut self) {
        let no_commands_bytes = NO_COMMANDS_THRESHOLD.of(self.reserve_bytes);
        let previous_left_bytes = self.space_budget.left;
        let left_bytes = self.usable_bytes().unwrap_or_default().saturating_sub(no_commands_bytes);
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
    /// A restart forgets the used part of the budget. A nearly exhausted disk therefore has a second limit that depends only
    /// on the free space, so that inserts leave space for shorter deletions however often the node restarts.
    pub(super) fn command_limit(&self) -> Option<u64> {
        if !self.is_full {
            return None;
        }
        let is_nearly_exhausted = self.usable_bytes()? < SHORT_COMMANDS_THRESHOLD.of(self.reserve_bytes);
        let mut length_max = self.space_budget.command_bytes_max();
        if is_nearly_exhausted {
            let short_length_max =
                self.space_budget.left.saturating_mul(COMMAND_LIMIT_SCALE_BYTES) / self.reserve_bytes;
            length_max = length_max.min(short_length_max);
        }
        Some(length_max)
    }

    /// Returns the limit on the total [cost](disk_cost) of the commands before the next measurement: half of the
    /// space above the reserve, but at least [`COST_LIMIT_MIN`]. Returns `None` if the free space is unknown.
    pub(super) fn cost_limit(&self) -> Option<u64> {
        let is_space_unknown = self.free_bytes.is_none();
        if is_space_unknown {
            return None;
        }
        let spare_bytes = self.bytes_above_reserve().saturating_sub(self.unsynced_cost_bytes);
        // The limit is never zero, even without a reserve.
        let cost_limit_min = COST_LIMIT_MIN.of(self.reserve_bytes).max(1);
        Some((spare_bytes / 2).max(cost_limit_min))
    }

    /// Returns the usable bytes beyond the reserve.
    fn bytes_above_reserve(&self) -> u64 {
        self.usable_bytes().unwrap_or_default().saturating_sub(self.reserve_bytes)
    }

    /// Measures the free space, and deletes the ballast if less than its size is free.
    ///
    /// Returns whether the space was that low.
    pub(super) fn release_ballast_if_needed(&mut self) -> bool {
        self.measure();
        let ballast_bytes = BALLAST_SIZE.of(self.reserve_bytes);
        let is_space_critical = self.free_bytes.is_some_and(|free_bytes| free_bytes < ballast_bytes);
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
        let ballast_bytes = BALLAST_SIZE.of(self.reserve_bytes);
        if !disk_may_fill || !self.can_spare_bytes(ballast_bytes) {
            return Ok(());
        }
        let directory = self.directory()?;
        let Some(written_bytes) = directory.file_length(BALLAST_FILE)? else {
            return directory.create(BALLAST_FILE);
        };
        if written_bytes >= ballast_bytes {
            return Ok(());
        }
        let step_bytes = (ballast_bytes - written_bytes).min(BALLAST_STEP_BYTES);
        directory.write(BALLAST_FILE, written_bytes, &vec![0; to_usize(step_bytes)])
    }
}
