//! The trait through which the suite opens a store and injects faults into its disk.

use rivven_cluster::driver::{Owner, Storage, StorageError};
use rivven_cluster::id::NodeId;
use rivven_cluster::rng::Stream;

/// A test fixture that opens a store on a simulated disk and injects faults into that disk.
pub trait Rig: Sized {
    /// Type of the store.
    type Store: Storage;

    /// Creates an empty disk.
    fn empty() -> Self;

    /// Opens the store in a new process.
    ///
    /// # Errors
    ///
    /// Returns the store's error if it cannot be opened.
    fn open(&self) -> Result<Self::Store, StorageError>;

    /// Returns a new disk with the durable contents of this one.
    fn copy(&self) -> Self;

    /// Completes all pending disk operations. Synced data becomes durable; unsynced data can still be lost.
    fn settle(&self);

    /// Returns the number of crash points: the places among the pending disk operations at which the power can fail or the
    /// process can be killed.
    fn cuts(&self) -> usize;

    /// Cuts the power at `crash_point`, which is less than [`cuts`](Rig::cuts). `rng` decides which unsynced data survives.
    fn cut(&self, crash_point: usize, rng: &mut Stream);

    /// Kills the process at `crash_point`. Its writes stay visible, but unsynced ones can still be lost.
    ///
    /// A disk without a page cache does not need this method.
    fn kill(&self, crash_point: usize, rng: &mut Stream) {
        self.cut(crash_point, rng);
    }

    /// Makes the next sync fail. Its data does not reach the disk, but may still be in memory.
    fn fail_next_sync(&self);

    /// Makes each later failed sync also evict its data from the page cache, as some file systems do.
    fn drop_pages(&self) {}

    /// Simulates bit rot: flips some stored bits.
    fn rot(&self, rng: &mut Stream);
}

/// Returns the cluster and the node to which the store belongs in all tests.
pub fn owner() -> Owner {
    Owner { cluster: "suite".parse().expect("a sound name"), node: node_id(1) }
}

pub(super) fn node_id(id: u64) -> NodeId {
    NodeId::new(id).expect("not 0")
}
