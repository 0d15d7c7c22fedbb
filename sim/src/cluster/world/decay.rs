//! Decay of the segment log of a running node.

use rivven_cluster::driver::{Owner, SegmentStorage, Storage, StorageError};
use rivven_cluster::id::{Offset, PartitionId};
use rivven_cluster::partition::replica::io::Batch;
use rivven_cluster::partition::upkeep::{Upkeep, UpkeepResult};

use super::inventory::Inventory;
use crate::cluster::storage::folder::{CORRUPTED_BYTES, SimFolder};

/// Size of a log segment in bytes: small, so that a run fills many segments.
pub(super) const SEGMENT_BYTES: u64 = 32 * 1024;

/// Damage that a disk may suffer.
pub(super) struct Decay {
    /// Name of the segment file.
    segment: String,
    /// Offset of the damage in that file.
    at: usize,
    /// Whether it may hit the header of a write.
    is_hole: bool,
    /// The batches that are unreadable afterwards.
    pub(super) lost: Vec<(PartitionId, Offset)>,
}

impl Decay {
    /// Plans damage to the payload of a batch, or with `is_hole` to what precedes it.
    ///
    /// The last segment is spared, because damage to the last write looks like a crash.
    pub(super) fn plan(
        folder: &SimFolder,
        inventory: &Inventory,
        owner: &Owner,
        partition: PartitionId,
        batch: &Batch,
        is_hole: bool,
    ) -> Option<Decay> {
        let spared_segments = 1;
        let (segment, start) = folder.locate(&batch.records, spared_segments)?;
        if !is_hole {
            let at = start + batch.records.len() / 2;
            let lost = vec![(partition, batch.first)];
            return Some(Decay { segment, at, is_hole, lost });
        }
        // Only the store knows which batches it has moved into that write. So a copy of it is damaged first.
        let copy = folder.duplicate();
        let at = start - CORRUPTED_BYTES;
        let mut lost = Vec::new();
        let mut store = resume(&copy, owner).ok()?;
        copy.settle();
        copy.corrupt(&segment, at);
        while let Ok(UpkeepResult::Scrubbed(found)) = store.upkeep(&Upkeep::Scrub) {
            lost.extend(found.damaged.iter().flat_map(|(id, offsets)| inventory.batches_in(*id, offsets)));
            if found.ends_pass {
                return Some(Decay { segment, at, is_hole, lost });
            }
        }
        None
    }

    pub(super) fn apply(self, folder: &SimFolder, inventory: &mut Inventory) {
        folder.corrupt(&self.segment, self.at);
        inventory.decay(self.lost);
        if self.is_hole {
            inventory.holes.push((self.segment, self.at));
        }
    }
}

/// Undoes the damage that the node has not replaced yet, if it cannot start with it.
///
/// The damage may hide state of Raft, so a quarantine would be right. But no plan of faults expects a quarantine on
/// several nodes.
pub(super) fn undo_fatal_damage(folder: &SimFolder, inventory: &mut Inventory, owner: &Owner) {
    inventory.snapshots.undo(folder);
    if !inventory.holes.is_empty() && resume(&folder.duplicate(), owner).is_err() {
        for (segment, at) in inventory.holes.drain(..) {
            // Inverting the same bytes again restores them.
            folder.corrupt(&segment, at);
        }
    }
}

/// Opens a segment log from its checkpoint, as a node does when it starts.
fn resume(folder: &SimFolder, owner: &Owner) -> Result<SegmentStorage<SimFolder>, StorageError> {
    SegmentStorage::resume_sized(folder.attach(), owner, 0, SEGMENT_BYTES, |_| {})
}
