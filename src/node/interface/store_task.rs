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
        let StoreTask { operation, failure } = self;
        let result = match operation {
            StoreOperation::Write(batch) => match change(&failure, || storage.write(&batch)) {
                Ok(()) => StoreResult::Written(batch.id),
                Err(error) => StoreResult::WriteFailed { id: batch.id, reason: error.to_string() },
            },
            StoreOperation::Read { id, read } => match call(&failure, || storage.read(&read)) {
                Ok(Ok(batches)) => StoreResult::Read { reader: id.into(), batches },
                Ok(Err(error)) => StoreResult::ReadFailed { reader: id.into(), reason: error.to_string() },
                Err(error) => failed(&error),
            },
            // The node decides whether this error is final, because the disk may have been full at startup.
            StoreOperation::Save(snapshot) => match call(&failure, || storage.save(&snapshot)) {
                Ok(Ok(())) => StoreResult::SnapshotSaved,
                Ok(Err(error)) => StoreResult::SnapshotFailed { reason: error.to_string() },
                Err(error) => failed(&error),
            },
            StoreOperation::Upkeep(task) => match change(&failure, || storage.upkeep(&task)) {
                Ok(result) => StoreResult::Upkeep(result),
                Err(error) => failed(&error),
            },
            StoreOperation::CheckRoom => match call(&failure, || storage.regains_room()) {
                Ok(true) => StoreResult::RoomIsBack,
                Ok(false) => return NodeInput(Content::NoResult),
                Err(error) => failed(&error),
            },
            StoreOperation::Tidy => match change(&failure, || storage.tidy()) {
                Ok(has_more) => return NodeInput(Content::Tidied { has_more }),
                Err(error) => failed(&error),
            },
            StoreOperation::Finish => match change(&failure, || storage.finish()) {
                Ok(()) => return NodeInput(Content::NoResult),
                Err(error) => failed(&error),
            },
        };
        NodeInput::local(LocalInput::Store(result))
    }

    /// Opens the task. The driver reports its result with [`NodeInput::of_released`].
    #[must_use]
    #[doc(hidden)]
    pub fn into_operation(self) -> StoreOperation {
        self.operation
    }
}

/// Calls the store, unless it has failed before. A panic is final.
fn call<T>(failure: &Failure, method: impl FnOnce() -> T) -> Result<T, StorageError> {
    if let Some(error) = failure.get() {
        return Err(error.clone());
    }
    catch_panic(method).map_err(|panic| {
        let error =
            StorageError::Failed { place: "the store".to_owned(), reason: format!("it panicked: {panic}") };
        failure.get_or_init(|| error).clone()
    })
}

/// Calls a method whose error is final, too.
fn change<T>(failure: &Failure, method: impl FnOnce() -> Result<T, StorageError>) -> Result<T, StorageError> {
    call(failure, method)?.map_err(|error| failure.get_or_init(|| error).clone())
}

fn failed(error: &StorageError) -> StoreResult {
    StoreResult::Failed { reason: error.to_string() }
}
