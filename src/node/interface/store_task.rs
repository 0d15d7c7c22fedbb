//! The operations that a driver runs on its store.

use super::erased_store::ErasedStore;
use super::input::NodeInput;
use super::receipt::Receipt;
use super::storage::{Storage, StorageError};
use crate::base::id::{ReadId, WriteId};
use crate::base::time::Instant;
use crate::node::{Input, WriteBatch, compat};
use crate::partition::log::Read;
use crate::partition::upkeep::Upkeep;
use crate::raft::Snapshot;

/// An operation of the store: a write, a read of records, a scrub, a repair, or its own maintenance.
///
/// Run all tasks one at a time, in the order in which the node has returned them. Only a [read](StoreTask::is_read) may wait.
#[derive(Debug)]
#[must_use = "the node waits for the result of each task"]
pub struct StoreTask {
    pub(super) operation: StoreOperation,
    /// Number of earlier tasks, apart from reads.
    pub(super) preceding_non_read_count: u64,
    pub(super) receipt: Receipt,
}

/// The content of a [`StoreTask`].
#[derive(Debug)]
pub(crate) enum StoreOperation {
    Write(WriteBatch),
    Read {
        id: ReadId,
        read: Read,
    },
    /// Saves a snapshot. Once the node knows that the store has a saver, it uses a job instead.
    Save(Snapshot),
    Upkeep(Upkeep),
    /// Checks whether a full disk has free space again.
    CheckFreeSpace,
    /// Does one step of maintenance.
    Tidy,
    Finish,
}

impl StoreTask {
    /// Returns whether the task only reads, so that later tasks may overtake it.
    ///
    /// Consumers can cause dozens of reads at once. Alternate between these and the other tasks, so that no write waits for all of them.
    #[must_use]
    pub fn is_read(&self) -> bool {
        matches!(self.operation, StoreOperation::Read { .. })
    }

    /// Runs the task, which blocks, and returns the input to pass to the node.
    ///
    /// An error or a panic of the store becomes the result. After a panic, or an error in anything but a read or a snapshot, the
    /// node halts and later tasks leave the store alone.
    #[must_use]
    pub fn run<S: Storage + ?Sized>(self, storage: &mut S) -> NodeInput {
        self.run_erased(&mut ErasedStore(storage))
    }

    fn run_erased(mut self, storage: &mut dyn Storage) -> NodeInput {
        let mut task_report = self.receipt.task_report;
        task_report.is_out_of_order =
            !self.receipt.issuer.begin_task(self.preceding_non_read_count, self.is_read());
        let store_guard = &self.receipt.issuer.store_guard;
        let result = self.receipt.while_running(|| {
            if matches!(self.operation, StoreOperation::Finish) {
                store_guard.finish(storage);
                return Ok(None);
            }
            store_guard.perform(|| {
                task_report.has_saver = store_guard.detach_saver(storage);
                self.perform(storage, task_report.has_saver, &mut task_report.is_tidy)
            })
        });
        let input = result.unwrap_or_else(|error| {
            let id = if let StoreOperation::Write(batch) = &self.operation {
                batch.id
            } else {
                // No batch has this ID.
                WriteId::default()
            };
            Some(Input::WriteFailed { id, reason: error.to_string() })
        });
        self.receipt.task_report = task_report;
        NodeInput::from_result(self.receipt, input)
    }

    /// Calls the store, and returns the input for the node, if there is one. Only an error that halts the node is returned as `Err`.
    ///
    /// Sets `is_tidy` if the operation shows whether the store needs maintenance.
    fn perform(
        &self,
        storage: &mut dyn Storage,
        has_saver: bool,
        is_tidy: &mut Option<bool>,
    ) -> Result<Option<Input>, StorageError> {
        let issuer = &self.receipt.issuer;
        Ok(match &self.operation {
            StoreOperation::Write(batch) => {
                storage.write(batch)?;
                *is_tidy = Some(false);
                Some(Input::Written(batch.id))
            }
            StoreOperation::Read { id, read } => Some(match storage.read(read) {
                Ok(batches) => Input::Read { id: *id, batches },
                Err(error) => Input::ReadFailed { id: *id, reason: error.to_string() },
            }),
            StoreOperation::Save(snapshot) if has_saver => {
                Some(save_result_to_input(issuer.store_guard.save_detached(snapshot)))
            }
            StoreOperation::Save(snapshot) => Some(save_result_to_input(storage.save(snapshot))),
            StoreOperation::Upkeep(task) => {
                let result = storage.upkeep(task)?;
                *is_tidy = Some(false);
                Some(Input::upkeep_done(issuer.node, result))
            }
            StoreOperation::CheckFreeSpace => {
                let has_free_space = storage.regains_room();
                // The time only goes into the request ID of the input, so any value will do.
                let any_time = Instant::ORIGIN;
                has_free_space.then(|| compat::input::room_is_back(issuer.node, any_time))
            }
            StoreOperation::Tidy => {
                let has_more_work = storage.tidy()?;
                *is_tidy = Some(!has_more_work);
                None
            }
            StoreOperation::Finish => None,
        })
    }

    /// Unpacks the task for a [`Disk`](crate::driver::Disk), which reports a result as an [`Input`] and does its own maintenance.
    ///
    /// The returned input is the receipt: it tells the node that the task itself will deliver no result.
    #[cfg(feature = "driver-core")]
    pub(crate) fn unpack_for_disk(mut self) -> (StoreOperation, NodeInput) {
        self.receipt.task_report.is_tidy = Some(true);
        (self.operation, NodeInput::from_result(self.receipt, None))
    }
}

/// Returns the input for the result of a save. The node decides whether an error is final, because the disk may have been full at
/// startup.
pub(super) fn save_result_to_input(result: Result<(), StorageError>) -> Input {
    match result {
        Ok(()) => Input::SnapshotSaved,
        Err(error) => Input::SnapshotFailed { reason: error.to_string() },
    }
}
