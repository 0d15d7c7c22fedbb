//! A disk that takes time, and whose process may end before the disk is done.
//!
//! A store sends all commands for one batch at once. The disk reports them as done after the time that a real disk
//! would take. If the process ends earlier, only the commands up to a random point were carried out, and a killed
//! process may have finished a part of one write. What a power loss leaves of unsynced writes is decided by the
//! [`Contents`].

use rivven_cluster::rng::Stream;

use crate::kit::faults::{Cut, Fault};

/// The contents of a disk, and of the page cache above it. Copies are made often, so they share their bytes.
pub trait Contents: Clone + Default {
    /// A command of a process to the disk.
    type Command;

    /// Carries out a command.
    fn apply(&mut self, command: &Self::Command);
    /// Carries out a part of a command: its process was killed in the middle of it.
    fn apply_some(&mut self, command: &Self::Command, rng: &mut Stream);
    /// Returns how many sectors a command writes.
    fn sectors(command: &Self::Command) -> u64;
    /// Drops cached data that the system takes for clean. This may happen after a process was killed.
    fn evict(&mut self);
    /// Drops unsynced data in a power loss, as `cut` describes.
    fn lose_power(&mut self, cut: Cut, rng: &mut Stream) -> Loss;
}

/// A disk, with the commands that it has not yet reported as done.
pub struct BusyDisk<C: Contents> {
    /// Number of processes that have ended. A process that has ended cannot reach the disk.
    pub ended: u64,
    /// Faults of the disk.
    pub disk_faults: DiskFaults,
    /// Contents as a process sees them, with all its commands.
    now: C,
    /// Contents when the disk last reported that it was done.
    settled: C,
    /// Commands since then.
    recent: Vec<C::Command>,
}

impl<C: Contents> Default for BusyDisk<C> {
    fn default() -> BusyDisk<C> {
        BusyDisk::of(C::default())
    }
}

impl<C: Contents> BusyDisk<C> {
    /// Creates a disk with these contents and no pending commands.
    pub fn of(contents: C) -> BusyDisk<C> {
        let settled = contents.clone();
        BusyDisk { ended: 0, disk_faults: DiskFaults::default(), now: contents, settled, recent: Vec::new() }
    }

    /// Returns the contents as a process sees them.
    pub fn now(&self) -> &C {
        &self.now
    }

    /// Returns the contents as of the last time that the disk reported that it was done.
    pub fn settled(&self) -> &C {
        &self.settled
    }

    /// Carries out a command of a process.
    pub fn push(&mut self, command: C::Command) {
        self.now.apply(&command);
        self.recent.push(command);
    }

    /// Returns the commands since the disk last reported that it was done.
    pub fn recent(&self) -> &[C::Command] {
        &self.recent
    }

    /// Reports all commands as done.
    pub fn settle(&mut self) {
        if !self.recent.is_empty() {
            self.recent.clear();
            self.settled = self.now.clone();
        }
    }

    /// Ends the process after the first `done_count` of the recent commands. Returns what was lost.
    pub fn cut_after(&mut self, done_count: usize, cut: Cut, rng: &mut Stream) -> Loss {
        self.ended += 1;
        let recent = core::mem::take(&mut self.recent);
        let (done_commands, undone_commands) = recent.split_at(done_count.min(recent.len()));
        for command in done_commands.iter() {
            self.settled.apply(command);
        }
        let mut loss = Loss::default();
        if cut == Cut::Killed {
            if let Some(command) = undone_commands.first() {
                self.settled.apply_some(command, rng);
            }
            if rng.chance(1, 2) {
                self.settled.evict();
            }
        } else {
            loss = self.settled.lose_power(cut, rng);
        }
        // The process waits for each sync, so the disk never received the rest.
        loss.undone = undone_commands.iter().map(C::sectors).sum::<u64>();
        self.now = self.settled.clone();
        loss
    }

    /// Replaces the contents of the disk.
    pub fn replace(&mut self, contents: C) {
        self.recent.clear();
        self.settled = contents.clone();
        self.now = contents;
    }

    /// Changes the contents directly, unseen by any process.
    pub fn change(&mut self, mut change: impl FnMut(&mut C)) {
        change(&mut self.settled);
        change(&mut self.now);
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
    pub undone: u64,
    /// Number of sectors that were written and not synced.
    pub written: u64,
    /// Number of the `written` sectors that are lost.
    pub lost: u64,
}

impl Loss {
    /// Checks whether the loss has the effect that distinguishes this kind of crash.
    ///
    /// Torn and reordered writes show only if some of the unsynced sectors are lost and others are not.
    #[must_use]
    pub fn shows(self, cut: Cut) -> bool {
        match cut {
            Cut::Killed | Cut::Lost => self.is_any(),
            Cut::Torn | Cut::Reordered => 0 < self.lost && self.lost < self.written,
        }
    }

    /// Checks that anything was lost.
    #[must_use]
    pub fn is_any(self) -> bool {
        self.undone + self.lost > 0
    }
}

impl core::ops::AddAssign for Loss {
    fn add_assign(&mut self, other: Loss) {
        self.undone += other.undone;
        self.written += other.written;
        self.lost += other.lost;
    }
}

impl Fault {
    /// Turns this fault on or off, if it is one of a disk. `seed` is that of the scenario.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the others are no faults of a disk")]
    pub(crate) fn switch(&self, disk_faults: &mut DiskFaults, is_on: bool, seed: u64) {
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
