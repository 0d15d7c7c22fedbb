//! The segment log on a simulated disk, for the test suite.

use rivven_cluster::driver::{SegmentStorage, StorageError};
use rivven_cluster::rng::Stream;

use super::{Rig, owner};
use crate::cluster::storage::block_device::{Cut, DiskFaults};
use crate::cluster::storage::folder::SimFolder;

/// The segment log on a simulated folder, with segments of a few batches.
pub struct SegmentRig(SimFolder);

/// Size of a segment in the suite. A few batches fill it.
pub(crate) const SEGMENT_BYTES: u64 = 12 * 1024;

/// Salt of the checksums. Any value will do.
const SALT: u64 = 77;

impl Rig for SegmentRig {
    type Store = SegmentStorage<SimFolder>;

    fn empty() -> SegmentRig {
        SegmentRig(SimFolder::default())
    }

    fn open(&self) -> Result<Self::Store, StorageError> {
        // Without an index in memory, each read searches its segment.
        SegmentStorage::open_sized(self.0.attach(), &owner(), SALT, SEGMENT_BYTES)
            .map(|store| store.with_index_bytes(0))
    }

    fn copy(&self) -> SegmentRig {
        SegmentRig(SimFolder::of(self.0.image()))
    }

    fn settle(&self) {
        self.0.settle();
    }

    fn cuts(&self) -> usize {
        self.0.pending() + 1
    }

    fn cut(&self, crash_point: usize, rng: &mut Stream) {
        self.0.cut_after(crash_point, Cut::Torn, rng);
    }

    fn kill(&self, crash_point: usize, rng: &mut Stream) {
        self.0.cut_after(crash_point, Cut::Killed, rng);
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
