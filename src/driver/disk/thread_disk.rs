//! [`ThreadDisk`]: a [`Disk`] that runs a blocking [`Storage`] on a thread, and jobs on further threads.

use core::sync::atomic::{AtomicBool, Ordering};
use std::sync::Arc;

use tokio::sync::oneshot::error::TryRecvError;
use tokio::sync::{mpsc, oneshot};

use super::interface::{Completion, Disk, PendingInput, PendingUpkeep};
use crate::application::state_machine::{Frozen, catch_panic};
use crate::base::id::{ReadId, WriteId};
use crate::driver::storage_thread::{Operation, OperationKind};
use crate::driver::threads::Threads;
use crate::node::{BackgroundJob, StoreGuard, WriteBatch};
use crate::partition::log::Read;
use crate::partition::upkeep::{Upkeep, UpkeepResult};
use crate::raft::Snapshot;
use crate::storage::{Storage, StorageError};

/// A [`Disk`] that runs a [`Storage`] on a dedicated thread.
///
/// The thread alternates between writes and reads, so that a backlog of reads cannot starve writes, and calls
/// [`Storage::tidy`] while it is idle. It ends when the disk is closed or dropped. Snapshot jobs and background jobs
/// run in a thread pool, except for the jobs that call the state machine, which share one thread.
///
/// An error of a read or of a snapshot save fails only that operation. Any other error, and any panic of the store, is
/// fatal: all later operations fail, too. A fatal error is reported as a failed write, which halts the node. If another
/// operation has caused it, that completion has the default [`WriteId`].
///
/// Inside [`run_dedicated`](crate::driver::run_dedicated), the runtime's own thread performs some of the writes.
pub struct ThreadDisk {
    threads: Threads<StoreCall>,
    shared: Arc<Shared>,
    /// Whether the store has handed out a saver, which saves snapshots in the pool instead of on the storage thread.
    has_detached_saver: bool,
    completion_receiver: mpsc::UnboundedReceiver<Completion>,
    /// Receives whether the running check has found free space on a full disk.
    free_space_check: Option<oneshot::Receiver<bool>>,
}

/// An operation for the storage thread. It returns its completion, unless its result has a channel of its own.
struct StoreCall {
    call: StoreFn,
}

type StoreFn = Box<dyn FnOnce(&mut dyn Storage) -> Option<Completion> + Send>;

impl Operation for StoreCall {
    type Output = Completion;

    fn run(self, storage: &mut dyn Storage) -> Option<Completion> {
        (self.call)(storage)
    }
}

/// The state that the disk shares with its threads.
struct Shared {
    /// Catches panics of the store, and fails all operations after a fatal error.
    store_guard: StoreGuard,
    /// Whether a failed write was sent to the node.
    is_failure_reported: AtomicBool,
    completion_sender: mpsc::UnboundedSender<Completion>,
}

impl Shared {
    /// Performs an operation other than a write. Its error is fatal, and is reported once, as a failed write.
    fn perform_reporting_failure<T>(
        &self,
        operation: impl FnOnce() -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        self.store_guard.run_unless_failed(operation).inspect_err(|error| {
            let was_reported = self.is_failure_reported.swap(true, Ordering::Relaxed);
            if !was_reported {
                let placeholder_id = WriteId::default();
                let _ = self.completion_sender.send(Completion::Written(placeholder_id, Err(error.clone())));
            }
        })
    }

    /// Performs an operation whose error fails only the operation itself. A panic is still fatal.
    fn perform_recoverable<T>(
        &self,
        operation: impl FnOnce() -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        // The `Ok` hides the operation's own result from the guard.
        self.perform_reporting_failure(|| Ok(operation())).flatten()
    }
}

impl ThreadDisk {
    /// Moves `storage` to a new thread.
    ///
    /// # Errors
    ///
    /// If the operating system cannot start a thread.
    pub fn start(storage: impl Storage + 'static) -> std::io::Result<ThreadDisk> {
        ThreadDisk::start_boxed(Box::new(storage))
    }

    fn start_boxed(mut storage: Box<dyn Storage>) -> std::io::Result<ThreadDisk> {
        let (completion_sender, completion_receiver) = mpsc::unbounded_channel();
        let store_guard = StoreGuard::default();
        let has_detached_saver = store_guard.detach_saver(&mut *storage);
        let shared = Arc::new(Shared {
            store_guard,
            is_failure_reported: AtomicBool::new(false),
            completion_sender: completion_sender.clone(),
        });
        let maintenance = {
            let shared = Arc::clone(&shared);
            // `tidy` does a step of compaction, and returns whether more work remains. After a fatal error, none does.
            move |storage: &mut dyn Storage| {
                shared.perform_reporting_failure(|| storage.tidy()).unwrap_or(false)
            }
        };
        let threads = Threads::start(storage, completion_sender, Box::new(maintenance))?;
        Ok(ThreadDisk { threads, shared, has_detached_saver, completion_receiver, free_space_check: None })
    }

    fn run_on_storage_thread(
        &self,
        kind: OperationKind,
        operation: impl FnOnce(&Shared, &mut dyn Storage) -> Option<Completion> + Send + 'static,
    ) {
        let shared = Arc::clone(&self.shared);
        self.threads.submit(kind, StoreCall { call: Box::new(move |storage| operation(&shared, storage)) });
    }

    /// Queues an operation whose result has a channel of its own. The channel closes if the store has failed.
    fn submit_with_own_channel<T: Send + 'static>(
        &self,
        operation: impl FnOnce(&mut dyn Storage) -> Result<T, StorageError> + Send + 'static,
    ) -> oneshot::Receiver<T> {
        let (result_sender, result_receiver) = oneshot::channel();
        self.run_on_storage_thread(OperationKind::Other, move |shared, storage| {
            if let Ok(value) = shared.perform_reporting_failure(|| operation(storage)) {
                let _ = result_sender.send(value);
            }
            None
        });
        result_receiver
    }

    fn submit_write(&self, kind: OperationKind, batch: WriteBatch) {
        self.run_on_storage_thread(kind, move |shared, storage| {
            let result = shared.store_guard.run_unless_failed(|| storage.write(&batch));
            if result.is_err() {
                shared.is_failure_reported.store(true, Ordering::Relaxed);
            }
            Some(Completion::Written(batch.id, result))
        });
    }

    fn run_in_pool(&mut self, job: impl FnOnce(&Shared) -> Completion + Send + 'static) {
        let shared = Arc::clone(&self.shared);
        let uses_state_machine = false;
        self.threads.start_job(uses_state_machine, move |_should_continue| {
            let _ = shared.completion_sender.send(job(&shared));
        });
    }

    /// Queues the last operation, which closes the store.
    fn submit_close(&self) {
        self.run_on_storage_thread(OperationKind::Close, |shared, storage| {
            shared.store_guard.close_store(storage);
            None
        });
    }
}

impl Drop for ThreadDisk {
    fn drop(&mut self) {
        self.submit_close();
    }
}

impl Disk for ThreadDisk {
    fn submit(&mut self, batch: WriteBatch) {
        self.submit_write(OperationKind::Write, batch);
    }

    fn submit_while_idle(&mut self, batch: WriteBatch) {
        self.submit_write(OperationKind::WriteWhileIdle, batch);
    }

    fn read(&mut self, id: ReadId, read: Read) {
        self.run_on_storage_thread(OperationKind::Read, move |shared, storage| {
            Some(Completion::Read(id, shared.perform_recoverable(|| storage.read(&read))))
        });
    }

    fn save(&mut self, snapshot: Snapshot) {
        if self.has_detached_saver {
            self.run_in_pool(move |shared| {
                Completion::Saved(
                    shared.perform_recoverable(|| shared.store_guard.save_with_detached_saver(&snapshot)),
                )
            });
        } else {
            self.run_on_storage_thread(OperationKind::Other, move |shared, storage| {
                Some(Completion::Saved(shared.perform_recoverable(|| storage.save(&snapshot))))
            });
        }
    }

    fn build(&mut self, frozen_state: Frozen) {
        self.run_in_pool(|_| match catch_panic(|| frozen_state.write()) {
            Ok(encoded_state) => Completion::Built(encoded_state),
            // `Built` cannot carry an error, so a failed build is reported as a failed save.
            Err(panic) => {
                let place = "the job that builds a snapshot".to_owned();
                Completion::Saved(Err(StorageError::Failed {
                    place,
                    reason: format!("it panicked: {panic}"),
                }))
            }
        });
    }

    fn run(&mut self, job: BackgroundJob) -> PendingInput {
        let (input_sender, input_receiver) = oneshot::channel();
        let input_if_not_run = job.failed();
        self.threads.start_job(job.uses_state_machine(), move |should_continue| {
            let _ = input_sender.send(job.run_catching_panic(should_continue));
        });
        Box::pin(async move { input_receiver.await.unwrap_or(input_if_not_run) })
    }

    fn upkeep(&mut self, task: Upkeep) -> PendingUpkeep {
        let result_receiver = self.submit_with_own_channel(move |storage| storage.upkeep(&task));
        Box::pin(async move { result_receiver.await.unwrap_or(UpkeepResult::Declined) })
    }

    fn regains_room(&mut self) -> bool {
        // Polls whether a full disk has free space again. This must not block, so it returns the result of the previous check, and
        // starts the next one.
        let mut has_free_space = false;
        if let Some(previous_check) = &mut self.free_space_check {
            has_free_space = match previous_check.try_recv() {
                Ok(was_space_found) => was_space_found,
                // The check is still running.
                Err(TryRecvError::Empty) => return false,
                // The store has failed.
                Err(TryRecvError::Closed) => false,
            };
        }
        self.free_space_check = Some(self.submit_with_own_channel(|storage| Ok(storage.regains_room())));
        has_free_space
    }

    fn verify_at_next_start(&mut self) {
        // The operation runs even though nothing waits for its result.
        let _result_receiver = self.submit_with_own_channel(|storage| {
            storage.verify_at_next_start();
            Ok(())
        });
    }

    async fn completed(&mut self) -> Completion {
        self.completion_receiver.recv().await.expect("the disk has a sender")
    }

    async fn close(&mut self) {
        self.submit_close();
        self.threads.close().await;
    }
}
