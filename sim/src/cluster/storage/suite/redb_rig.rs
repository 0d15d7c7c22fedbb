//! The redb store on a simulated disk, for the test suite.

use rivven_cluster::driver::{RedbStorage, StorageError};
use rivven_cluster::rng::Stream;

use super::{Rig, owner};
use crate::cluster::storage::block_device::{CrashMode, Device, DiskFaults};

/// The kinds of power loss that the crash points cycle through.
const POWER_LOSSES: [CrashMode; 3] = [CrashMode::Torn, CrashMode::Reordered, CrashMode::Lost];

/// redb on a simulated block device.
///
/// A crash point selects only the kind of power loss. The device draws the write at which it happens.
pub struct RedbRig {
    device: Device,
}

impl Rig for RedbRig {
    type Store = RedbStorage;

    fn empty() -> RedbRig {
        RedbRig { device: Device::default() }
    }

    fn open(&self) -> Result<RedbStorage, StorageError> {
        // `attach` returns the handle of a new process.
        let device = self.device.attach();
        device.make("the suite", &owner())?;
        RedbStorage::open_backend(device, "the suite", &owner())
    }

    fn copy(&self) -> RedbRig {
        let device = Device::default();
        device.replace(self.device.image());
        RedbRig { device }
    }

    fn settle(&self) {
        self.device.settle();
    }

    fn cuts(&self) -> usize {
        // Each kind of power loss is tried twice.
        2 * POWER_LOSSES.len()
    }

    fn cut(&self, crash_point: usize, rng: &mut Stream) {
        let power_loss = POWER_LOSSES[crash_point % POWER_LOSSES.len()];
        self.device.cut(power_loss, rng);
    }

    fn kill(&self, _crash_point: usize, rng: &mut Stream) {
        self.device.cut(CrashMode::Killed, rng);
    }

    fn fail_next_sync(&self) {
        self.device.set_disk_faults(DiskFaults { fails_next_sync: true, ..self.device.disk_faults() });
    }

    fn drop_pages(&self) {
        self.device.set_disk_faults(DiskFaults { drops_pages: true, ..self.device.disk_faults() });
    }

    fn rot(&self, rng: &mut Stream) {
        self.device.rot(rng);
    }
}
