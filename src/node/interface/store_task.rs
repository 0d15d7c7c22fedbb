//! The operations that a driver runs on its store.

use super::erased_store::ErasedStore;
use super::input::NodeInput;
use super::receipt::{MaintenanceNeed, Receipt, TaskReport};
use super::storage::{Storage, StorageError};
use crate::base::id::{ReadId, WriteId};
use crate::base::time::Instant;
use crate::node::{Input, WriteBatch, compat};
use crate::partition::log::Read;
use crate::partition::upkeep::Upkeep;
use crate::raft::Snapshot;

/// An operation of the store: a write, a read of records, a scrub, a repair, or its own maintenance.
///
/// Run all tasks one at a time, in the order in which the node has returned them. Only a [read](StoreTask::is_read) may be postponed.
#[derive(Debug)]
#[must_use = "the node waits for the result of each task"]
pub struct StoreTask {
    pub(super) operation: StoreOperation,
    /// Number of tasks other than reads that the node has issued before this one. It shows whether the task runs in order.
    pub(super) preceding_non_read_count: u64,
    /// Identifies the task, and returns to the node with the result. Its `issuer` is the state that the node shares with its tasks.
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
    /// Saves a snapshot. Once the node knows that the store has a [saver](super::storage::SnapshotSaver), which works
    /// concurrently with writes, the node saves in a background job instead.
    Save(Snapshot),
    /// Scrubs or repairs records, or measures the space for them.
    Upkeep(Upkeep),
    /// Checks whether a full disk has free space again.
    CheckFreeSpace,
    /// Does one step of the store's own maintenance, such as reclaiming space.
    Tidy,
    /// Closes the store.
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

    /// The non-generic body of [`run`](StoreTask::run).
    fn run_erased(mut self, storage: &mut dyn Storage) -> NodeInput {
        let is_in_order = self.receipt.issuer.begin_task(self.preceding_non_read_count, self.is_read());
        let mut task_report = TaskReport { is_out_of_order: !is_in_order, ..self.receipt.task_report };
        // The guard turns a panic into an error, and rejects all operations once the store has failed.
        let store_guard = &self.receipt.issuer.store_guard;
        let result = self.receipt.while_running(|| {
            if matches!(self.operation, StoreOperation::Finish) {
                store_guard.close_store(storage);
                return Ok(None);
            }
            store_guard.run_unless_failed(|| {
                // Only the first task takes the snapshot saver from the store. Later ones learn whether there is one.
                task_report.has_saver = store_guard.detach_saver(storage);
                self.call_store(storage, &mut task_report)
            })
        });
        let input = match result {
            Ok(input) => input,
            Err(error) => Some(self.fatal_error_to_input(&error)),
        };
        self.receipt.task_report = task_report;
        NodeInput::from_result(self.receipt, input)
    }

    /// Calls the store, and returns the input for the node, if there is one. Only an error that halts the node is returned as `Err`.
    ///
    /// Records in `task_report` whether the store needs maintenance now.
    fn call_store(
        &self,
        storage: &mut dyn Storage,
        task_report: &mut TaskReport,
    ) -> Result<Option<Input>, StorageError> {
        let issuer = &self.receipt.issuer;
        let input = match &self.operation {
            StoreOperation::Write(batch) => {
                storage.write(batch)?;
                task_report.maintenance_need = MaintenanceNeed::Needed;
                Some(Input::Written(batch.id))
            }
            StoreOperation::Read { id, read } => Some(match storage.read(read) {
                Ok(batches) => Input::Read { id: *id, batches },
                Err(error) => Input::ReadFailed { id: *id, reason: error.to_string() },
            }),
            StoreOperation::Save(snapshot) if task_report.has_saver => {
                Some(save_result_to_input(issuer.store_guard.save_with_detached_saver(snapshot)))
            }
            StoreOperation::Save(snapshot) => Some(save_result_to_input(storage.save(snapshot))),
            StoreOperation::Upkeep(upkeep) => {
                let result = storage.upkeep(upkeep)?;
                task_report.maintenance_need = MaintenanceNeed::Needed;
                Some(Input::upkeep_done(issuer.node, result))
            }
            StoreOperation::CheckFreeSpace => {
                let has_free_space = storage.regains_room();
                // The time only goes into an ID that the node ignores, so any value will do.
                let any_time = Instant::ORIGIN;
                has_free_space.then(|| compat::input::space_freed(issuer.node, any_time))
            }
            StoreOperation::Tidy => {
                let has_more_work = storage.tidy()?;
                task_report.maintenance_need =
                    if has_more_work { MaintenanceNeed::Needed } else { MaintenanceNeed::NotNeeded };
                None
            }
            // `run_erased` closes the store itself.
            StoreOperation::Finish => None,
        };
        Ok(input)
    }

    /// Returns the input that halts the node. `WriteFailed` serves for all operations, with the default ID if there is no batch.
    fn fatal_error_to_input(&self, error: &StorageError) -> Input {
        let id =
            if let StoreOperation::Write(batch) = &self.operation { batch.id } else { WriteId::default() };
        Input::WriteFailed { id, reason: error.to_string() }
    }

    /// Unpacks the task for a driver's [`Disk`](crate::driver::Disk), which runs the operation itself, reports the result as an
    /// [`Input`], and does its own maintenance.
    ///
    /// The returned input has only the receipt: it tells the node that the task itself will deliver no result.
    #[cfg(feature = "driver-core")]
    pub(crate) fn unpack_for_disk(mut self) -> (StoreOperation, NodeInput) {
        self.receipt.task_report.maintenance_need = MaintenanceNeed::NotNeeded;
        (self.operation, NodeInput::from_result(self.receipt, None))
    }
}

/// Returns the input for the result of saving a snapshot.
///
/// The node decides whether an error is fatal: for example, it tolerates one while its disk is full.
pub(super) fn save_result_to_input(result: Result<(), StorageError>) -> Input {
    match result {
        Ok(()) => Input::SnapshotSaved,
        Err(error) => Input::SnapshotFailed { reason: error.to_string() },
    }
}
