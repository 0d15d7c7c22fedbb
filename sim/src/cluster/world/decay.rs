//! Decay: bit rot in the segment log of a running node.

use rivven_cluster::driver::{Owner, SegmentStorage, Storage, StorageError};
use rivven_cluster::id::PartitionId;
use rivven_cluster::partition::replica::io::Batch;
use rivven_cluster::partition::upkeep::{Upkeep, UpkeepResult};

use super::inventory::{BatchId, Inventory, SegmentOffset};
use crate::cluster::storage::folder::{CORRUPTED_BYTES, SimFolder};

/// Size of a log segment in bytes: small, so that a run fills many segments.
pub(super) const SEGMENT_BYTES: u64 = 32 * 1024;

/// Salt of the checksums in new segments. Any value will do.
pub(super) const SALT: u64 = 0;

/// Planned damage to one place in a segment.
pub(super) struct Decay {
    location: SegmentOffset,
    /// Whether the damage is in the bytes before the payload of a batch, which may be the header of a write.
    hits_header: bool,
    /// The batches that are unreadable afterwards.
    pub(super) lost_batches: Vec<BatchId>,
}

impl Decay {
    /// Plans damage to the payload of a batch or, with `hits_header`, to the bytes before the payload.
    ///
    /// Returns `None` if the store fails, or if the batch is in the last segment: damage to the last write looks like a
    /// crash.
    pub(super) fn plan(
        folder: &SimFolder,
        inventory: &Inventory,
        owner: &Owner,
        partition: PartitionId,
        batch: &Batch,
        hits_header: bool,
    ) -> Option<Decay> {
        let spared_segment_count = 1;
        let (segment, payload_offset) = folder.locate_in_log(&batch.records, spared_segment_count)?;
        if !hits_header {
            let location =
                SegmentOffset { file_name: segment, byte_offset: payload_offset + batch.records.len() / 2 };
            let lost_batches = vec![BatchId { partition, first_offset: batch.first }];
            return Some(Decay { location, hits_header, lost_batches });
        }
        // A damaged header loses all batches of its write, and only the store knows which those are. So damage a copy of
        // the store, and scrub the copy.
        let location = SegmentOffset { file_name: segment, byte_offset: payload_offset - CORRUPTED_BYTES };
        let folder_copy = folder.duplicate();
        let mut store = open_from_checkpoint(&folder_copy, owner).ok()?;
        folder_copy.settle();
        folder_copy.corrupt(&location.file_name, location.byte_offset);
        let mut lost_batches = Vec::new();
        while let Ok(UpkeepResult::Scrubbed(scrub)) = store.upkeep(&Upkeep::Scrub) {
            for (damaged_partition, offsets) in &scrub.damaged {
                lost_batches.extend(inventory.batches_overlapping(*damaged_partition, offsets));
            }
            if scrub.ends_pass {
                return Some(Decay { location, hits_header, lost_batches });
            }
        }
        None
    }

    /// Does the damage, and records it in the inventory.
    pub(super) fn apply(self, folder: &SimFolder, inventory: &mut Inventory) {
        folder.corrupt(&self.location.file_name, self.location.byte_offset);
        inventory.record_decay(self.lost_batches);
        if self.hits_header {
            inventory.damaged_headers.push(self.location);
        }
    }
}

/// Undoes the unrepaired damage that would keep a node from starting: any to snapshots, and that to headers if the store
/// cannot be opened.
///
/// Such damage may hide Raft state, so the node would rightly quarantine its store. But decay hits several nodes, and
/// no fault plan expects more than one of them to lose its store.
pub(super) fn undo_fatal_damage(folder: &SimFolder, inventory: &mut Inventory, owner: &Owner) {
    inventory.snapshots.undo(folder);
    if !inventory.damaged_headers.is_empty() && open_from_checkpoint(&folder.duplicate(), owner).is_err() {
        for SegmentOffset { file_name: segment, byte_offset: offset } in inventory.damaged_headers.drain(..) {
            // Inverting the same bytes again restores them.
            folder.corrupt(&segment, offset);
        }
    }
}

/// Opens a segment log from its checkpoint, as a node does when it starts.
pub(super) fn open_from_checkpoint(
    folder: &SimFolder,
    owner: &Owner,
) -> Result<SegmentStorage<SimFolder>, StorageError> {
    SegmentStorage::resume_sized(folder.attach(), owner, SALT, SEGMENT_BYTES, |_progress| {})
}
