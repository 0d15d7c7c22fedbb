//! The redb store on a simulated disk, for the test suite.

use rivven_cluster::driver::{RedbStorage, StorageError};
use rivven_cluster::rng::Stream;

use super::{Rig, owner};
use crate::cluster::storage::block_device::{Cut, Device, DiskFaults};

/// redb on a simulated block device. The device draws the point of a power loss.
pub struct RedbRig(Device);

impl Rig for RedbRig {
    type Store = RedbStorage;

    fn empty() -> RedbRig {
        RedbRig(Device::default())
    }

    fn open(&self) -> Result<RedbStorage, StorageError> {
        let device = self.0.attach();
        device.make("the suite", &owner())?;
        RedbStorage::open_backend(device, "the suite", &owner())
    }

    fn copy(&self) -> RedbRig {
        let device = Device::default();
        device.replace(self.0.image());
        RedbRig(device)
    }

    fn settle(&self) {
        self.0.settle();
    }

    fn cuts(&self) -> usize {
        // Each of the three kinds of power loss is tried twice.
        6
    }

    fn cut(&self, crash_point: usize, rng: &mut Stream) {
        let cut = [Cut::Torn, Cut::Reordered, Cut::Lost][crash_point % 3];
        self.0.cut(cut, rng);
    }

    fn kill(&self, _crash_point: usize, rng: &mut Stream) {
        self.0.cut(Cut::Killed, rng);
    }

    fn fail_next_sync(&self) {
        self.0.set_disk_faults(DiskFaults { fails_next_sync: true, ..self.0.disk_faults() });
    }

    fn drop_pages(&self) {
        self.0.set_disk_faults(DiskFaults { drops_pages: true, ..self.0.disk_faults() });
    }

    fn rot(&self, rng: &mut Stream) {
        self.0.rot(rng);
    }
}
