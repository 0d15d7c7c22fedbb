//! The parts of a host that outlive its processes.

use std::sync::{Arc, Mutex};

use rivven_cluster::primitives::lock;
use rivven_cluster::rng::Stream;

use super::clock::SkewedClock;
use super::pause::Turnstile;
use crate::cluster::scenario::shape::Store;
use crate::cluster::world::disk::NodeDisk;
use crate::kit::faults::{Cut, Fault};

/// The disk and the clock of a host.
#[derive(Clone)]
pub(crate) struct Hardware {
    pub(in crate::cluster::world) disk: Arc<Mutex<NodeDisk>>,
    pub(crate) clock: SkewedClock,
    pub(crate) turnstile: Turnstile,
    /// Number of nodes that have started.
    pub(crate) started: Arc<Mutex<u64>>,
}

impl Hardware {
    pub(crate) fn new(store: Store) -> Hardware {
        Hardware {
            disk: Arc::new(Mutex::new(NodeDisk::new(store))),
            clock: SkewedClock::start(),
            turnstile: Turnstile::default(),
            started: Arc::default(),
        }
    }

    /// Ends the access of a node to the disk, and decides which of its unsynced writes survive.
    pub(crate) fn cut(&self, cut: Cut, mut random: Stream) {
        lock(&self.disk).cut(cut, &mut random);
    }

    /// Begins or ends a fault that the disk reports as an error.
    pub(crate) fn switch_disk_fault(&self, fault: &Fault, begins: bool, seed: u64) {
        lock(&self.disk).change_faults(|disk| fault.switch(disk, begins, seed));
    }

    /// Checks whether the disk has such a fault.
    pub(crate) fn has_disk_fault(&self) -> bool {
        let faults = lock(&self.disk).disk_faults();
        faults.is_full || faults.is_unreadable || faults.fails_next_sync
    }
}
