//! The parts of a host that outlive its processes.

use std::sync::{Arc, Mutex};

use rivven_cluster::primitives::lock;
use rivven_cluster::rng::Stream;

use super::clock::SkewedClock;
use super::pause::PauseGate;
use crate::cluster::scenario::shape::Store;
use crate::cluster::storage::block_device::Device;
use crate::cluster::world::decay::SEGMENT_BYTES;
use crate::cluster::world::disk::NodeDisk;
use crate::kit::faults::{CrashMode, Fault};

/// The disk and the clock of a host, and the switch that pauses its process.
#[derive(Clone)]
pub(crate) struct Hardware {
    pub(in crate::cluster::world) disk: Arc<Mutex<NodeDisk>>,
    pub(crate) clock: SkewedClock,
    pub(crate) pause_gate: PauseGate,
    /// Number of processes that have started on the host.
    pub(crate) start_count: Arc<Mutex<u64>>,
}

impl Hardware {
    pub(crate) fn new(store: Store) -> Hardware {
        Hardware {
            disk: Arc::new(Mutex::new(NodeDisk::new(store))),
            clock: SkewedClock::start(),
            pause_gate: PauseGate::default(),
            start_count: Arc::default(),
        }
    }

    /// Simulates a crash of the kind `cut`: the process loses the disk, and `rng` decides which unsynced writes survive.
    pub(crate) fn crash(&self, cut: CrashMode, mut rng: Stream) {
        lock(&self.disk).crash(cut, &mut rng);
    }

    /// Like [`cut`](Self::cut), for the log only, so that the process keeps the database.
    pub(crate) fn crash_log(&self, cut: CrashMode, mut rng: Stream) {
        lock(&self.disk).crash_log(cut, &mut rng);
    }

    /// Returns the device of the database, and marks it as in use, so that later crashes affect it.
    pub(crate) fn database_device(&self) -> Device {
        let database = &mut lock(&self.disk).database;
        database.has_database = true;
        database.device.clone()
    }

    /// Checks whether a fault explains an error of the database, since [`forget_ended_faults`](Self::forget_ended_faults).
    pub(crate) fn database_may_fail(&self) -> bool {
        let database = &lock(&self.disk).database;
        database.has_database && database.has_excusing_fault
    }

    /// Forgets the faults of the database that have ended.
    pub(crate) fn forget_ended_faults(&self) {
        lock(&self.disk).database.forget_ended_faults();
    }

    /// Limits the free space for the files of the log to a random part of one segment.
    pub(crate) fn limit_log_space(&self, mut rng: Stream) {
        lock(&self.disk).limit_free_space(Some(rng.below(SEGMENT_BYTES)));
    }

    /// Lifts the limit of [`limit_log_space`](Self::limit_log_space). Returns whether a write has failed for lack of space.
    pub(crate) fn lift_log_space_limit(&self) -> bool {
        let mut disk = lock(&self.disk);
        disk.limit_free_space(None);
        disk.has_run_out_of_space()
    }

    /// Begins or ends a fault of the disk. Other faults are ignored.
    pub(crate) fn toggle_disk_fault(&self, fault: &Fault, begins: bool, scenario_seed: u64) {
        lock(&self.disk)
            .change_faults(|disk_faults| fault.set_disk_fault(disk_faults, begins, scenario_seed));
    }

    /// Checks whether the disk has a fault that it reports as an error.
    pub(crate) fn has_disk_fault(&self) -> bool {
        lock(&self.disk).disk_faults().causes_errors()
    }
}
