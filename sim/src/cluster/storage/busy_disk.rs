//! A disk that takes time, and whose process may end before the disk is done.
//!
//! A store sends all commands for one batch at once. The disk reports them as done after the time that a real disk
//! would take. If the process ends earlier, only the commands up to a random point were carried out, and a killed
//! process may have finished a part of one write. What a power loss leaves of unsynced writes is decided by the
//! [`DiskState`].

use rivven_cluster::rng::Stream;

use crate::kit::faults::{Cut, Fault};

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
    /// Drops cached data that the system takes for clean. This may happen after a process was killed.
    fn evict(&mut self);
    /// Drops unsynced data in a power loss, as `cut` describes.
    fn lose_power(&mut self, cut: Cut, rng: &mut Stream) -> Loss;
}

/// A disk, with the commands that it has not yet reported as done.
pub struct BusyDisk<C: DiskState> {
    /// Number of processes that have ended. A process that has ended cannot reach the disk.
    pub ended_process_count: u64,
    /// Faults of the disk.
    pub disk_faults: DiskFaults,
    /// Contents as a process sees them, with all its commands.
    current: C,
    /// Contents when the disk last reported that it was done.
    settled: C,
    /// Commands since then.
    pending_commands: Vec<C::Command>,
}

impl<C: DiskState> Default for BusyDisk<C> {
    fn default() -> BusyDisk<C> {
        BusyDisk::new(C::default())
    }
}

impl<C: DiskState> BusyDisk<C> {
    /// Creates a disk with these contents and no pending commands.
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

    /// Returns the contents as a process sees them.
    pub fn current(&self) -> &C {
        &self.current
    }

    /// Returns the contents as of the last time that the disk reported that it was done.
    pub fn settled(&self) -> &C {
        &self.settled
    }

    /// Carries out a command of a process.
    pub fn push(&mut self, command: C::Command) {
        self.current.apply(&command);
        self.pending_commands.push(command);
    }

    /// Returns the commands since the disk last reported that it was done.
    pub fn pending_commands(&self) -> &[C::Command] {
        &self.pending_commands
    }

    /// Reports all commands as done.
    pub fn settle(&mut self) {
        if !self.pending_commands.is_empty() {
            self.pending_commands.clear();
            self.settled = self.current.clone();
        }
    }

    /// Ends the process after the first `done_count` of the recent commands. Returns what was lost.
    pub fn cut_after(&mut self, done_count: usize, cut: Cut, rng: &mut Stream) -> Loss {
        self.ended_process_count += 1;
        let pending_commands = core::mem::take(&mut self.pending_commands);
        let (done_commands, unsent_commands) =
            pending_commands.split_at(done_count.min(pending_commands.len()));
        for command in done_commands.iter() {
            self.settled.apply(command);
        }
        let mut loss = Loss::default();
        if cut == Cut::Killed {
            if let Some(command) = unsent_commands.first() {
                self.settled.apply_partially(command, rng);
            }
            if rng.chance(1, 2) {
                self.settled.evict();
            }
        } else {
            loss = self.settled.lose_power(cut, rng);
        }
        // The process waits for each sync, so the disk never received the rest.
        loss.unsent_sectors = unsent_commands.iter().map(C::sector_count).sum::<u64>();
        self.current = self.settled.clone();
        loss
    }

    /// Replaces the contents of the disk.
    pub fn replace(&mut self, state: C) {
        self.pending_commands.clear();
        self.settled = state.clone();
        self.current = state;
    }

    /// Changes the contents directly, unseen by any process.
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
    /// Number of blocks by which the next write misses its place, modulo the size of the device.
    pub misdirects_by: Option<u64>,
}

impl DiskFaults {
    /// Checks for a fault that the disk reports as an error.
    pub(crate) fn causes_errors(self) -> bool {
        self.is_full || self.is_unreadable || self.fails_next_sync
    }

    /// Combines the faults of both.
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
    /// Number of the `written` sectors that are lost.
    pub lost_sectors: u64,
}

impl Loss {
    /// Checks whether the loss has the effect that distinguishes this kind of crash.
    ///
    /// Torn and reordered writes show only if some of the unsynced sectors are lost and others are not.
    #[must_use]
    pub fn is_typical_of(self, cut: Cut) -> bool {
        match cut {
            Cut::Killed | Cut::Lost => self.has_lost_data(),
            Cut::Torn | Cut::Reordered => 0 < self.lost_sectors && self.lost_sectors < self.unsynced_sectors,
        }
    }

    /// Checks that anything was lost.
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
    /// Turns this fault on or off, if it is one of a disk. `seed` is that of the scenario.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the others are no faults of a disk")]
    pub(crate) fn set_disk_fault(&self, disk_faults: &mut DiskFaults, is_on: bool, seed: u64) {
        match self {
            Fault::FailedSync { .. } => {
                disk_faults.fails_next_sync = is_on;
                // This depends on the file system, which is the same on all nodes. So the seed of the scenario decides.
                disk_faults.drops_pages = seed.is_multiple_of(2);
            }
            Fault::FullDisk { .. } => disk_faults.is_full = is_on,
            Fault::ReadErrors { .. } => disk_faults.is_unreadable = is_on,
            _ => {}
        }
    }
}
