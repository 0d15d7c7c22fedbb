//! The segment log on a simulated disk, for the test suite.

use rivven_cluster::driver::{SegmentStorage, StorageError};
use rivven_cluster::rng::Stream;

use super::{Rig, owner};
use crate::cluster::storage::block_device::{CrashMode, DiskFaults};
use crate::cluster::storage::folder::SimFolder;

/// The segment log on a simulated folder, with segments of a few batches.
pub struct SegmentRig {
    folder: SimFolder,
}

/// Size of a segment in the suite. A few batches fill it.
pub(crate) const SEGMENT_BYTES: u64 = 12 * 1024;

/// Salt of the checksums. Any value will do.
const SALT: u64 = 77;

impl Rig for SegmentRig {
    type Store = SegmentStorage<SimFolder>;

    fn empty() -> SegmentRig {
        SegmentRig { folder: SimFolder::default() }
    }

    fn open(&self) -> Result<Self::Store, StorageError> {
        // `attach` returns the handle of a new process.
        let store = SegmentStorage::open_sized(self.folder.attach(), &owner(), SALT, SEGMENT_BYTES)?;
        // Without an index in memory, each read searches its segment.
        Ok(store.with_index_bytes(0))
    }

    fn copy(&self) -> SegmentRig {
        SegmentRig { folder: SimFolder::of(self.folder.image()) }
    }

    fn settle(&self) {
        self.folder.settle();
    }

    fn cuts(&self) -> usize {
        // A crash can happen before each pending change, and after the last one.
        self.folder.pending() + 1
    }

    fn cut(&self, crash_point: usize, rng: &mut Stream) {
        self.folder.cut_after(crash_point, CrashMode::Torn, rng);
    }

    fn kill(&self, crash_point: usize, rng: &mut Stream) {
        self.folder.cut_after(crash_point, CrashMode::Killed, rng);
    }

    fn fail_next_sync(&self) {
        self.folder.set_disk_faults(DiskFaults { fails_next_sync: true, ..self.folder.disk_faults() });
    }

    fn drop_pages(&self) {
        self.folder.set_disk_faults(DiskFaults { drops_pages: true, ..self.folder.disk_faults() });
    }

    fn rot(&self, rng: &mut Stream) {
        self.folder.rot(rng);
    }
}
