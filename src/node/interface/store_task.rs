//! The operations that a driver runs on its store.

use std::sync::{Arc, OnceLock};

use super::input::{Content, NodeInput};
use super::storage::{Storage, StorageError};
use crate::application::state_machine::catch_panic;
use crate::base::id::ReadId;
use crate::node::WriteBatch;
use crate::node::protocol::{LocalInput, StoreResult};
use crate::partition::log::Read;
use crate::partition::upkeep::Upkeep;
use crate::raft::Snapshot;

/// An operation of the store: a write, a read of records, a snapshot, a scrub, a repair, or its own maintenance.
///
/// Run all tasks one at a time, in the order in which the node has returned them.
#[derive(Debug)]
#[must_use = "the node waits for the result of each task"]
pub struct StoreTask {
    pub(super) operation: StoreOperation,
    pub(super) failure: Failure,
}

/// The first final error of a store, which all tasks of its node share. Those that are queued by then must not use the store.
pub(super) type Failure = Arc<OnceLock<StorageError>>;

/// The content of a [`StoreTask`], for the drivers of this project, which schedule each kind separately.
#[derive(Debug)]
#[doc(hidden)]
pub enum StoreOperation {
    Write(WriteBatch),
    Read { id: ReadId, read: Read },
    Save(Snapshot),
    Upkeep(Upkeep),
    CheckRoom,
    Tidy,
    Finish,
}

impl StoreTask {
    /// Runs the task, which blocks, and returns the input to pass to the node.
    ///
    /// An error or a panic of the store becomes the result. After a panic, or an error in anything but a read or a snapshot, the
    /// node halts and later tasks leave the store alone.
    #[must_use]
    pub fn run<S: Storage + ?Sized>(self, storage: &mut S) -> NodeInput {
        self.run_guarded(&mut |operation| perform(operation, storage))
    }

    fn run_guarded(self, perform: Perform<'_>) -> NodeInput {
        guard(&self.failure, &self.operation, perform).unwrap_or_else(|error| {
            let reason = error.to_string();
            NodeInput::local(LocalInput::Store(if let StoreOperation::Write(batch) = &self.operation {
                StoreResult::WriteFailed { id: batch.id, reason }
            } else {
                StoreResult::Failed { reason }
            }))
        })
    }

    /// Opens the task. The driver reports its result with [`NodeInput::of_released`].
    #[must_use]
    #[doc(hidden)]
    pub fn into_operation(self) -> StoreOperation {
        self.operation
    }
}

type Perform<'a> = &'a mut dyn FnMut(&StoreOperation) -> Result<NodeInput, StorageError>;

/// Performs an operation, unless the store has failed before. An error or a panic is final.
fn guard(
    failure: &Failure,
    operation: &StoreOperation,
    perform: Perform<'_>,
) -> Result<NodeInput, StorageError> {
    if let Some(error) = failure.get() {
        return Err(error.clone());
    }
    let result = catch_panic(|| perform(operation)).unwrap_or_else(|panic| {
        Err(StorageError::Failed { place: "the store".to_owned(), reason: format!("it panicked: {panic}") })
    });
    result.map_err(|error| failure.get_or_init(|| error).clone())
}

/// Calls the store. An error that is not final becomes the input.
fn perform<S: Storage + ?Sized>(
    operation: &StoreOperation,
    storage: &mut S,
) -> Result<NodeInput, StorageError> {
    let result = match operation {
        StoreOperation::Write(batch) => {
            storage.write(batch)?;
            StoreResult::Written(batch.id)
        }
        StoreOperation::Read { id, read } => match storage.read(read) {
            Ok(batches) => StoreResult::Read { reader: (*id).into(), batches },
            Err(error) => StoreResult::ReadFailed { reader: (*id).into(), reason: error.to_string() },
        },
        // The node decides whether this error is final, because the disk may have been full at startup.
        StoreOperation::Save(snapshot) => match storage.save(snapshot) {
            Ok(()) => StoreResult::SnapshotSaved,
            Err(error) => StoreResult::SnapshotFailed { reason: error.to_string() },
        },
        StoreOperation::Upkeep(task) => StoreResult::Upkeep(storage.upkeep(task)?),
        StoreOperation::CheckRoom if storage.regains_room() => StoreResult::RoomIsBack,
        StoreOperation::CheckRoom => return Ok(NodeInput(Content::NoResult)),
        StoreOperation::Tidy => return Ok(NodeInput(Content::Tidied { has_more: storage.tidy()? })),
        StoreOperation::Finish => {
            storage.finish()?;
            return Ok(NodeInput(Content::NoResult));
        }
    };
    Ok(NodeInput::local(LocalInput::Store(result)))
}
