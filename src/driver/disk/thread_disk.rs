//! A [`Disk`] on the threads that the library's own nodes use.

use core::sync::atomic::{AtomicBool, Ordering};
use std::sync::Arc;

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
/// run on their own threads, and those of the state machine share one.
///
/// A panic of the store, or an error in anything but a read or a snapshot, fails all later operations. It is first reported as
/// a failed write, which halts the node. If no write has caused it, that completion has the default ID.
///
/// Inside [`run_dedicated`](crate::driver::run_dedicated), the runtime's own thread performs some of the writes.
pub struct ThreadDisk {
    threads: Threads<StoreCall>,
    shared: Arc<Shared>,
    /// Whether the store can save snapshots on another thread than its own.
    has_detached_saver: bool,
    completion_receiver: mpsc::UnboundedReceiver<Completion>,
    /// Result of the check for free space that is in progress.
    free_space_check: Option<oneshot::Receiver<bool>>,
}

/// An operation for the storage thread. It returns its completion, unless its result has a channel of its own.
struct StoreCall(StoreFn);

type StoreFn = Box<dyn FnOnce(&mut dyn Storage) -> Option<Completion> + Send>;

impl Operation for StoreCall {
    type Output = Completion;

    fn run(self, storage: &mut dyn Storage) -> Option<Completion> {
        (self.0)(storage)
    }
}

struct Shared {
    /// Fails all operations after the store has failed once.
    store_guard: StoreGuard,
    /// Whether a failed write was sent to the node.
    is_failure_reported: AtomicBool,
    completion_sender: mpsc::UnboundedSender<Completion>,
}

impl Shared {
    /// Performs an operation that is no write, and reports the failure of the store as that of a write.
    fn perform_non_write<T>(
        &self,
        operation: impl FnOnce() -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        self.store_guard.perform(operation).inspect_err(|error| {
            let was_reported = self.is_failure_reported.swap(true, Ordering::Relaxed);
            if !was_reported {
                let _ =
                    self.completion_sender.send(Completion::Written(WriteId::default(), Err(error.clone())));
            }
        })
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
        let shared_state = Arc::clone(&shared);
        let maintenance =
            move |storage: &mut dyn Storage| shared_state.perform_non_write(|| storage.tidy()) == Ok(true);
        let threads = Threads::start(storage, completion_sender, Box::new(maintenance))?;
        Ok(ThreadDisk { threads, shared, has_detached_saver, completion_receiver, free_space_check: None })
    }

    fn run_on_storage_thread(
        &self,
        kind: OperationKind,
        run: impl FnOnce(&Shared, &mut dyn Storage) -> Option<Completion> + Send + 'static,
    ) {
        let shared = Arc::clone(&self.shared);
        self.threads.submit(kind, StoreCall(Box::new(move |storage| run(&shared, storage))));
    }

    /// Queues an operation whose result has a channel of its own. The channel closes if the store has failed.
    fn submit_with_own_channel<T: Send + 'static>(
        &self,
        run: impl FnOnce(&mut dyn Storage) -> Result<T, StorageError> + Send + 'static,
    ) -> oneshot::Receiver<T> {
        let (sender, result) = oneshot::channel();
        self.run_on_storage_thread(OperationKind::Other, move |shared, storage| {
            if let Ok(value) = shared.perform_non_write(|| run(storage)) {
                let _ = sender.send(value);
            }
            None
        });
        result
    }

    fn submit_write(&self, kind: OperationKind, batch: WriteBatch) {
        self.run_on_storage_thread(kind, move |shared, storage| {
            let result = shared.store_guard.perform(|| storage.write(&batch));
            shared.is_failure_reported.fetch_or(result.is_err(), Ordering::Relaxed);
            Some(Completion::Written(batch.id, result))
        });
    }

    fn run_in_pool(&mut self, job: impl FnOnce(&Shared) -> Completion + Send + 'static) {
        let shared = Arc::clone(&self.shared);
        let uses_state_machine = false;
        self.threads.run(uses_state_machine, move |_should_continue| {
            let _ = shared.completion_sender.send(job(&shared));
        });
    }

    fn submit_finish(&self) {
        self.run_on_storage_thread(OperationKind::Last, |shared, storage| {
            shared.store_guard.finish(storage);
            None
        });
    }
}

impl Drop for ThreadDisk {
    fn drop(&mut self) {
        self.submit_finish();
    }
}

impl Disk for ThreadDisk {
    fn submit(&mut self, batch: WriteBatch) {
        self.submit_write(OperationKind::Write, batch);
    }

    fn submit_while_idle(&mut self, batch: WriteBatch) {
        self.submit_write(OperationKind::LoneWrite, batch);
    }

    fn read(&mut self, id: ReadId, read: Read) {
        self.run_on_storage_thread(OperationKind::Read, move |shared, storage| {
            // The inner `Ok` keeps a failed read from failing the whole store.
            Some(Completion::Read(id, shared.perform_non_write(|| Ok(storage.read(&read))).flatten()))
        });
    }

    fn save(&mut self, snapshot: Snapshot) {
        if self.has_detached_saver {
            return self.run_in_pool(move |shared| {
                Completion::Saved(
                    shared.perform_non_write(|| Ok(shared.store_guard.save_detached(&snapshot))).flatten(),
                )
            });
        }
        self.run_on_storage_thread(OperationKind::Other, move |shared, storage| {
            Some(Completion::Saved(shared.perform_non_write(|| Ok(storage.save(&snapshot))).flatten()))
        });
    }

    fn build(&mut self, job: Frozen) {
        self.run_in_pool(|_| match catch_panic(|| job.write()) {
            Ok(state) => Completion::Built(state),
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
        let (sender, result) = oneshot::channel();
        let failure_input = job.failed();
        self.threads.run(job.uses_state_machine(), move |should_continue| {
            drop(sender.send(job.run_or_fail(should_continue)))
        });
        Box::pin(async move { result.await.unwrap_or(failure_input) })
    }

    fn upkeep(&mut self, task: Upkeep) -> PendingUpkeep {
        let result = self.submit_with_own_channel(move |storage| storage.upkeep(&task));
        Box::pin(async move { result.await.unwrap_or(UpkeepResult::Declined) })
    }

    fn regains_room(&mut self) -> bool {
        // This must not block, so it returns the result of the previous check, and starts the next one.
        let previous_check = self.free_space_check.as_mut().map(oneshot::Receiver::try_recv);
        let is_check_running = previous_check == Some(Err(oneshot::error::TryRecvError::Empty));
        if !is_check_running {
            self.free_space_check = Some(self.submit_with_own_channel(|storage| Ok(storage.regains_room())));
        }
        previous_check == Some(Ok(true))
    }

    fn verify_at_next_start(&mut self) {
        drop(self.submit_with_own_channel(|storage| {
            storage.verify_at_next_start();
            Ok(())
        }));
    }

    async fn completed(&mut self) -> Completion {
        self.completion_receiver.recv().await.expect("the disk has a sender")
    }

    async fn close(&mut self) {
        self.submit_finish();
        self.threads.close().await;
    }
}
