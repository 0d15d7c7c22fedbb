//! A disk with pending commands, whose process can crash before they complete.
//!
//! A store sends all commands for one batch at once. They are *pending* until the simulator *settles* the disk, after
//! the time that a real disk would take. If the process crashes earlier (a [`CrashMode`]), only the commands up to a random
//! point were carried out, and a killed process may have finished a part of one write. The [`DiskState`] decides which
//! unsynced writes survive a power loss.

use rivven_cluster::rng::Stream;

use crate::kit::faults::{CrashMode, Fault};

/// The contents of a disk, and of the page cache above it. Copies are made often, so they share their bytes.
pub trait DiskState: Clone + Default {
    /// A command of a process to the disk.
    type Command;

    /// Carries out a command.
    fn apply(&mut self, command: &Self::Command);
    /// Carries out a part of a command: its process was killed in the middle of it.
    fn apply_partially(&mut self, command: &Self::Command, rng: &mut Stream);
    /// Returns how many sectors a command writes.
    fn sector_count(command: &Self::Command) -> u64;
    /// Evicts the pages that the kernel considers clean. This may happen after a process was killed.
    fn evict(&mut self);
    /// Drops unsynced data in a power loss, as `crash_mode` describes.
    fn lose_power(&mut self, crash_mode: CrashMode, rng: &mut Stream) -> Loss;
}

/// A disk with its pending commands.
pub struct BusyDisk<C: DiskState> {
    /// Number of processes that have ended. A process that has ended cannot reach the disk.
    pub ended_process_count: u64,
    /// Faults of the disk.
    pub disk_faults: DiskFaults,
    /// The state that a process sees: `settled` plus the pending commands.
    current: C,
    /// The state after the last completed command.
    settled: C,
    pending_commands: Vec<C::Command>,
}

impl<C: DiskState> Default for BusyDisk<C> {
    fn default() -> BusyDisk<C> {
        BusyDisk::new(C::default())
    }
}

impl<C: DiskState> BusyDisk<C> {
    /// Creates a disk with this state and no pending commands.
    pub fn new(state: C) -> BusyDisk<C> {
        let settled = state.clone();
        BusyDisk {
            ended_process_count: 0,
            disk_faults: DiskFaults::default(),
            current: state,
            settled,
            pending_commands: Vec::new(),
        }
    }

    /// Returns the state that a process sees, including the pending commands.
    pub fn current(&self) -> &C {
        &self.current
    }

    /// Returns the state without the pending commands.
    pub fn without_pending_commands(&self) -> &C {
        &self.settled
    }

    /// Adds a pending command. Its effect is visible to the process at once.
    pub fn push(&mut self, command: C::Command) {
        self.current.apply(&command);
        self.pending_commands.push(command);
    }

    /// Returns the commands since the last [`settle`](Self::settle).
    pub fn pending_commands(&self) -> &[C::Command] {
        &self.pending_commands
    }

    /// Completes all pending commands.
    pub fn settle(&mut self) {
        if !self.pending_commands.is_empty() {
            self.pending_commands.clear();
            self.settled = self.current.clone();
        }
    }

    /// Simulates a crash after the first `done_count` pending commands. Returns what was lost.
    pub fn crash_after(&mut self, done_count: usize, crash_mode: CrashMode, rng: &mut Stream) -> Loss {
        self.ended_process_count += 1;
        let pending_commands = core::mem::take(&mut self.pending_commands);
        let (done_commands, unsent_commands) =
            pending_commands.split_at(done_count.min(pending_commands.len()));
        for command in done_commands {
            self.settled.apply(command);
        }
        let mut loss = Loss::default();
        if crash_mode == CrashMode::Killed {
            if let Some(command) = unsent_commands.first() {
                self.settled.apply_partially(command, rng);
            }
            // The kernel may or may not evict pages before the next process starts.
            if rng.chance(1, 2) {
                self.settled.evict();
            }
        } else {
            loss = self.settled.lose_power(crash_mode, rng);
        }
        // A real process blocks in each call, so the disk never received the commands after the crash point.
        loss.unsent_sectors = unsent_commands.iter().map(C::sector_count).sum::<u64>();
        self.current = self.settled.clone();
        loss
    }

    /// Replaces the state of the disk, and discards the pending commands.
    pub fn replace(&mut self, state: C) {
        self.pending_commands.clear();
        self.settled = state.clone();
        self.current = state;
    }

    /// Modifies both the settled and the current state, without a command that a crash could undo.
    pub fn modify(&mut self, mut modify: impl FnMut(&mut C)) {
        modify(&mut self.settled);
        modify(&mut self.current);
    }
}

/// Current faults of a device.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct DiskFaults {
    /// The next sync fails, and the writes that it covers do not reach the disk.
    pub fails_next_sync: bool,
    /// A failed sync also drops these writes from memory, as on some file systems.
    pub drops_pages: bool,
    /// Writes fail, because the disk is full.
    pub is_full: bool,
    /// Reads fail.
    pub is_unreadable: bool,
    /// If set, the next write is misdirected by this distance: in pages on a block device, and in sectors in a folder.
    /// The offset wraps around at the end of the file.
    pub misdirects_by: Option<u64>,
}

impl DiskFaults {
    /// Returns `true` if a fault is set that the disk reports as an error.
    pub(crate) fn causes_errors(self) -> bool {
        self.is_full || self.is_unreadable || self.fails_next_sync
    }

    /// Returns the faults that are set in `self` or in `other`.
    #[must_use]
    pub fn or(self, other: DiskFaults) -> DiskFaults {
        DiskFaults {
            fails_next_sync: self.fails_next_sync || other.fails_next_sync,
            drops_pages: self.drops_pages || other.drops_pages,
            is_full: self.is_full || other.is_full,
            is_unreadable: self.is_unreadable || other.is_unreadable,
            misdirects_by: self.misdirects_by.or(other.misdirects_by),
        }
    }
}

/// What was lost when a process ended.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Loss {
    /// Number of sectors that the process was about to write.
    pub unsent_sectors: u64,
    /// Number of sectors that were written and not synced.
    pub unsynced_sectors: u64,
    /// Number of the unsynced sectors that were lost.
    pub lost_sectors: u64,
}

impl Loss {
    /// Returns `true` if the loss has the effect that distinguishes this crash mode from the others.
    ///
    /// Torn and reordered writes are observable only if some of the unsynced sectors are lost and others are not.
    #[must_use]
    pub fn is_typical_of(self, crash_mode: CrashMode) -> bool {
        match crash_mode {
            CrashMode::Killed | CrashMode::Lost => self.has_lost_data(),
            CrashMode::Torn | CrashMode::Reordered => {
                0 < self.lost_sectors && self.lost_sectors < self.unsynced_sectors
            }
        }
    }

    /// Returns `true` if any sector was lost or never sent.
    #[must_use]
    pub fn has_lost_data(self) -> bool {
        self.unsent_sectors + self.lost_sectors > 0
    }
}

impl core::ops::AddAssign for Loss {
    fn add_assign(&mut self, other: Loss) {
        self.unsent_sectors += other.unsent_sectors;
        self.unsynced_sectors += other.unsynced_sectors;
        self.lost_sectors += other.lost_sectors;
    }
}

impl Fault {
    /// Turns this fault on or off in `disk_faults`. Does nothing unless it is a disk fault.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the others are no faults of a disk")]
    pub(crate) fn set_disk_fault(&self, disk_faults: &mut DiskFaults, is_on: bool, scenario_seed: u64) {
        match self {
            Fault::FailedSync { .. } => {
                disk_faults.fails_next_sync = is_on;
                // Dropping pages is a property of the file system, which all nodes share. Half of the scenarios have it.
                disk_faults.drops_pages = scenario_seed.is_multiple_of(2);
            }
            Fault::FullDisk { .. } => disk_faults.is_full = is_on,
            Fault::ReadErrors { .. } => disk_faults.is_unreadable = is_on,
            _ => {}
        }
    }
}
