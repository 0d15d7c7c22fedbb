//! The operations that a driver runs on its store.

use super::io::NodeInput;
use super::storage::Storage;
use crate::base::id::ReadId;
use crate::node::WriteBatch;
use crate::node::protocol::{LocalInput, StoreResult};
use crate::partition::log::Read;
use crate::partition::upkeep::Upkeep;
use crate::raft::Snapshot;

/// An operation of the store: a write, a read of records, a snapshot, a scrub, a repair, or a check for free space.
///
/// Run all tasks one at a time, in the order in which the node has returned them.
#[derive(Debug)]
#[must_use = "the node waits for the result of each task"]
pub struct StoreTask(pub(super) StoreOperation);

/// The content of a [`StoreTask`], for the drivers of this project, which schedule each kind separately.
#[derive(Debug)]
#[doc(hidden)]
pub enum StoreOperation {
    Write(WriteBatch),
    Read { id: ReadId, read: Read },
    Save(Snapshot),
    Upkeep(Upkeep),
    CheckRoom,
}

impl StoreTask {
    /// Runs the task, which blocks, and returns the input to pass to the node. An error of the store becomes its result.
    #[must_use]
    pub fn run<S: Storage + ?Sized>(self, storage: &mut S) -> NodeInput {
        let result = match self.0 {
            StoreOperation::Write(batch) => match storage.write(&batch) {
                Ok(()) => StoreResult::Written(batch.id),
                Err(error) => StoreResult::WriteFailed { id: batch.id, reason: error.to_string() },
            },
            StoreOperation::Read { id, read } => match storage.read(&read) {
                Ok(batches) => StoreResult::Read { reader: id.into(), batches },
                Err(error) => StoreResult::ReadFailed { reader: id.into(), reason: error.to_string() },
            },
            StoreOperation::Save(snapshot) => match storage.save(&snapshot) {
                Ok(()) => StoreResult::SnapshotSaved,
                Err(error) => StoreResult::SnapshotFailed { reason: error.to_string() },
            },
            StoreOperation::Upkeep(task) => match storage.upkeep(&task) {
                Ok(result) => StoreResult::Upkeep(result),
                Err(error) => StoreResult::UpkeepFailed { reason: error.to_string() },
            },
            StoreOperation::CheckRoom if storage.regains_room() => StoreResult::RoomIsBack,
            StoreOperation::CheckRoom => StoreResult::StillFull,
        };
        NodeInput::local(LocalInput::Store(result))
    }

    /// Opens the task. The driver reports its result with [`NodeInput::of_released`].
    #[must_use]
    #[doc(hidden)]
    pub fn into_operation(self) -> StoreOperation {
        self.0
    }
}
