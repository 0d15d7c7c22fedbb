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
    offset: usize,
    /// Whether it may hit the header of a write.
    hits_header: bool,
    /// The batches that are unreadable afterwards.
    pub(super) lost_batches: Vec<(PartitionId, Offset)>,
}

impl Decay {
    /// Plans damage to the payload of a batch, or with `hits_header` to what precedes it.
    ///
    /// The last segment is spared, because damage to the last write looks like a crash.
    pub(super) fn plan(
        folder: &SimFolder,
        inventory: &Inventory,
        owner: &Owner,
        partition: PartitionId,
        batch: &Batch,
        hits_header: bool,
    ) -> Option<Decay> {
        let spared_segments = 1;
        let (segment, payload_offset) = folder.locate(&batch.records, spared_segments)?;
        if !hits_header {
            let offset = payload_offset + batch.records.len() / 2;
            let lost_batches = vec![(partition, batch.first)];
            return Some(Decay { segment, offset, hits_header, lost_batches });
        }
        // Only the store knows which batches it has moved into that write. So a copy of it is damaged first.
        let folder_copy = folder.duplicate();
        let offset = payload_offset - CORRUPTED_BYTES;
        let mut lost_batches = Vec::new();
        let mut store = open_from_checkpoint(&folder_copy, owner).ok()?;
        folder_copy.settle();
        folder_copy.corrupt(&segment, offset);
        while let Ok(UpkeepResult::Scrubbed(scrub)) = store.upkeep(&Upkeep::Scrub) {
            lost_batches.extend(
                scrub.damaged.iter().flat_map(|(id, offsets)| inventory.batches_overlapping(*id, offsets)),
            );
            if scrub.ends_pass {
                return Some(Decay { segment, offset, hits_header, lost_batches });
            }
        }
        None
    }

    pub(super) fn apply(self, folder: &SimFolder, inventory: &mut Inventory) {
        folder.corrupt(&self.segment, self.offset);
        inventory.record_decay(self.lost_batches);
        if self.hits_header {
            inventory.damaged_headers.push((self.segment, self.offset));
        }
    }
}

/// Undoes the damage that the node has not replaced yet, if it cannot start with it.
///
/// The damage may hide state of Raft, so a quarantine would be right. But no plan of faults expects a quarantine on
/// several nodes.
pub(super) fn undo_fatal_damage(folder: &SimFolder, inventory: &mut Inventory, owner: &Owner) {
    inventory.snapshots.undo(folder);
    if !inventory.damaged_headers.is_empty() && open_from_checkpoint(&folder.duplicate(), owner).is_err() {
        for (segment, offset) in inventory.damaged_headers.drain(..) {
            // Inverting the same bytes again restores them.
            folder.corrupt(&segment, offset);
        }
    }
}

/// Opens a segment log from its checkpoint, as a node does when it starts.
fn open_from_checkpoint(
    folder: &SimFolder,
    owner: &Owner,
) -> Result<SegmentStorage<SimFolder>, StorageError> {
    SegmentStorage::resume_sized(folder.attach(), owner, 0, SEGMENT_BYTES, |_| {})
}
