//! [`Kernel`]: the part of a host that its supervisor shares with its sockets and files.
//!
//! The *program* is the application's code on the host. The [`Site`] holds what all hosts share: the seed, the network and
//! the faults.

use core::time::Duration;
use std::sync::Mutex;

use rivven_cluster::primitives::lock;
use rivven_cluster::rng::Stream;

use crate::cluster::storage::block_device::Device;
use crate::cluster::storage::folder::SimFolder;
use crate::cluster::world::hosts::hardware::Hardware;
use crate::cluster::world::hosts::site::Site;
use crate::kit::faults::CrashMode;

/// Time in milliseconds for which a host counts as busy after it has sent or stored something.
const BUSY_TIME_MS: u64 = 2000;

/// Longest time of a sync on a disk without a fault.
const SYNC_LATENCY_MAX_MS: u64 = 4;
/// Longest time of any other operation on a file.
const OTHER_LATENCY_MAX_MS: u64 = 1;

/// An asynchronous operation on a file, as far as its latency depends on it.
#[derive(Clone, Copy)]
pub(super) enum DiskOperation {
    Sync,
    Other,
}

/// The state of a host that outlives its processes. Times are in milliseconds.
pub(super) struct Kernel {
    /// ID of the host.
    pub(super) host_id: u64,
    pub(super) name: String,
    pub(super) hardware: Hardware,
    state: Mutex<State>,
}

struct State {
    /// Time at which the host's program last sent or stored something.
    last_active_at: Option<u64>,
    /// Time at which the program last called a [`Resource`](super::Resource).
    last_resource_call_at: Option<u64>,
    /// The device with the program's files and database, or `None` until the program uses it. The node's log is not on it.
    device: Option<Device>,
    /// A throwaway copy of the files, for the destructors of a process that has crashed.
    scratch_folder: Option<SimFolder>,
    /// Whether the program has ever changed a file.
    has_changed_files: bool,
    crash_trigger: Option<CrashTrigger>,
    latency_rng: Stream,
}

/// A scheduled crash, which happens in the middle of a later change of a file.
#[derive(Clone, Copy)]
pub(super) struct CrashTrigger {
    /// Decides which unsynced writes survive.
    pub(super) crash_mode: CrashMode,
    /// Whether the countdown starts only when a file is created, truncated, renamed or removed. Otherwise, frequent appends would
    /// attract almost all crashes.
    pub(super) awaits_structural_change: bool,
    /// The countdown: the number of changes that complete before the one that the crash interrupts.
    pub(super) changes_to_skip: u64,
}

impl Kernel {
    pub(super) fn new(host_id: u64, name: String, site: &Site) -> Kernel {
        let state = State {
            last_active_at: None,
            last_resource_call_at: None,
            device: None,
            scratch_folder: None,
            has_changed_files: false,
            crash_trigger: None,
            latency_rng: site.seed.stream("file latency", host_id),
        };
        Kernel { host_id, name, hardware: Hardware::new(site.shape.store), state: Mutex::new(state) }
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

    /// Checks whether the program has sent or stored something within [`BUSY_TIME_MS`].
    pub(super) fn is_busy(&self, now: u64) -> bool {
        lock(&self.state).last_active_at.is_some_and(|at| now < at + BUSY_TIME_MS)
    }

    /// Returns the time of the program's last activity, or `None` if it is still busy or has never been active.
    pub(super) fn idle_since(&self, now: u64) -> Option<u64> {
        let last_active_at = lock(&self.state).last_active_at?;
        (now >= last_active_at + BUSY_TIME_MS).then_some(last_active_at)
    }

    /// Returns a handle to the program's device, which is valid until the current process ends.
    pub(super) fn device(&self) -> Device {
        let mut state = lock(&self.state);
        let device = state.device.get_or_insert_with(|| self.hardware.database_device());
        device.attach()
    }

    /// Returns a copy of the files, which lasts until the next [`complete_disk_operations`](Self::complete_disk_operations).
    pub(super) fn scratch_folder(&self) -> SimFolder {
        let files = self.device().files();
        lock(&self.state).scratch_folder.get_or_insert_with(|| files.duplicate()).clone()
    }

    /// Completes all operations on the program's device, so that a crash no longer interrupts them.
    ///
    /// This is no sync: a crash can still lose unsynced data. It also discards the scratch folder.
    pub(super) fn complete_disk_operations(&self) {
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
                let slow_sync_max_ms = lock(&site.node_faults).slow_sync_millis_max(self.host_id);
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

    /// Counts a change of a file. Returns the crash mode if the process crashes during this change.
    ///
    /// A change `is_structural` if it creates, truncates, renames or removes a file.
    pub(super) fn record_file_change(&self, is_structural: bool) -> Option<CrashMode> {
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
        state.crash_trigger.take().map(|crash_trigger| crash_trigger.crash_mode)
    }
}
