//! [`Kernel`]: the part of a host that its supervisor shares with its sockets and files.

use core::time::Duration;
use std::sync::Mutex;

use rivven_cluster::primitives::lock;
use rivven_cluster::rng::Stream;

use crate::cluster::storage::block_device::Device;
use crate::cluster::storage::folder::SimFolder;
use crate::cluster::world::hosts::hardware::Hardware;
use crate::cluster::world::hosts::site::Site;
use crate::kit::faults::Cut;

/// Time in milliseconds for which a host counts as busy after it has sent or stored something.
const BUSY_TIME_MS: u64 = 2000;

/// Longest time of a sync, and of any other operation, on a disk without a fault.
const SYNC_LATENCY_MAX_MS: u64 = 4;
const OTHER_LATENCY_MAX_MS: u64 = 1;

/// An asynchronous operation on a file, as far as its latency depends on it.
#[derive(Clone, Copy)]
pub(super) enum DiskOperation {
    Sync,
    Other,
}

pub(super) struct Kernel {
    pub(super) id: u64,
    pub(super) name: String,
    pub(super) hardware: Hardware,
    state: Mutex<State>,
}

struct State {
    /// Time at which its program has last sent or stored something, in milliseconds.
    last_active_at: Option<u64>,
    /// Time at which it has last called a resource.
    last_resource_call_at: Option<u64>,
    /// The disk of the program, once the program has used it.
    device: Option<Device>,
    /// A copy of its files for the destructors of a process that has crashed.
    scratch_folder: Option<SimFolder>,
    has_changed_files: bool,
    crash_trigger: Option<CrashTrigger>,
    latency_rng: Stream,
}

/// A crash that waits for a change of a file.
#[derive(Clone, Copy)]
pub(super) struct CrashTrigger {
    pub(super) cut: Cut,
    /// Whether it begins to count when a file is created, truncated, renamed or removed. Appends would hide these rare changes.
    pub(super) awaits_structural_change: bool,
    /// Number of changes that pass first.
    pub(super) changes_to_skip: u64,
}

impl Kernel {
    pub(super) fn new(id: u64, name: String, site: &Site) -> Kernel {
        let state = State {
            last_active_at: None,
            last_resource_call_at: None,
            device: None,
            scratch_folder: None,
            has_changed_files: false,
            crash_trigger: None,
            latency_rng: site.seed.stream("file latency", id),
        };
        Kernel { id, name, hardware: Hardware::new(site.shape.store), state: Mutex::new(state) }
    }

    /// Records that the program sends or stores something.
    pub(super) fn record_activity(&self, now: u64) {
        lock(&self.state).last_active_at = Some(now);
    }

    pub(super) fn record_resource_call(&self, now: u64) {
        self.record_activity(now);
        lock(&self.state).last_resource_call_at = Some(now);
    }

    pub(super) fn has_recently_called_resource(&self, now: u64) -> bool {
        lock(&self.state).last_resource_call_at.is_some_and(|at| now < at + BUSY_TIME_MS)
    }

    pub(super) fn is_busy(&self, now: u64) -> bool {
        lock(&self.state).last_active_at.is_some_and(|at| now < at + BUSY_TIME_MS)
    }

    /// Returns the time at which a program that is no longer busy has last sent or stored something.
    pub(super) fn idle_since(&self, now: u64) -> Option<u64> {
        let last_active_at = lock(&self.state).last_active_at?;
        (now >= last_active_at + BUSY_TIME_MS).then_some(last_active_at)
    }

    /// Attaches the current process to the disk of the program.
    pub(super) fn device(&self) -> Device {
        lock(&self.state).device.get_or_insert_with(|| self.hardware.database_device()).attach()
    }

    /// Returns a copy of the files, which is discarded when the next process has run.
    pub(super) fn scratch_folder(&self) -> SimFolder {
        let files = self.device().files();
        lock(&self.state).scratch_folder.get_or_insert_with(|| files.duplicate()).clone()
    }

    /// Completes all operations on the disk of the program, so that a crash no longer interrupts them. A crash can still lose unsynced data.
    pub(super) fn settle(&self) {
        let mut state = lock(&self.state);
        state.scratch_folder = None;
        if let Some(device) = &state.device {
            device.settle();
        }
    }

    /// Returns the time that an asynchronous operation on a file takes.
    pub(super) fn random_latency(&self, site: &Site, operation: DiskOperation) -> Duration {
        let latency_max_ms = match operation {
            DiskOperation::Sync => {
                let slow_sync_max_ms = lock(&site.node_faults).extra_sync_time_max(self.id);
                slow_sync_max_ms.unwrap_or(SYNC_LATENCY_MAX_MS)
            }
            DiskOperation::Other => OTHER_LATENCY_MAX_MS,
        };
        Duration::from_millis(lock(&self.state).latency_rng.between(1, latency_max_ms + 1))
    }

    pub(super) fn has_changed_files(&self) -> bool {
        lock(&self.state).has_changed_files
    }

    pub(super) fn set_crash_trigger(&self, crash_trigger: Option<CrashTrigger>) {
        lock(&self.state).crash_trigger = crash_trigger;
    }

    /// Counts a change of a file. Returns how the process ends, if it crashes during this change.
    pub(super) fn record_file_change(&self, is_structural: bool) -> Option<Cut> {
        let mut state = lock(&self.state);
        state.has_changed_files = true;
        let crash_trigger = state.crash_trigger.as_mut()?;
        if is_structural {
            crash_trigger.awaits_structural_change = false;
        }
        if crash_trigger.awaits_structural_change {
            return None;
        }
        if crash_trigger.changes_to_skip > 0 {
            crash_trigger.changes_to_skip -= 1;
            return None;
        }
        state.crash_trigger.take().map(|crash_trigger| crash_trigger.cut)
    }
}
