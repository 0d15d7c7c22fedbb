//! The background threads of a node: one for the store, one for the state machine, and a pool for other jobs.

use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::executor::{ExecutorThread, STOP_TIMEOUT};
use super::pool::Pool;
use super::storage_thread::{Maintenance, Operation, OperationKind, StorageThread};
use crate::storage::Storage;

/// The storage thread, whose operations are of type `T`, and the threads for jobs.
pub(super) struct Threads<T: Operation> {
    /// `None` after [`Threads::close`].
    storage_thread: Option<RunningStorageThread<T>>,
    /// The thread of the state machine. It is started by the first job that needs it.
    executor: Option<ExecutorThread>,
    /// `None` after [`Threads::close`].
    pool: Option<Pool>,
}

struct RunningStorageThread<T: Operation> {
    thread: StorageThread<T>,
    /// Closes when the thread has dropped the store.
    exit_receiver: oneshot::Receiver<()>,
}

impl<T: Operation> Threads<T> {
    pub(super) fn start(
        storage: Box<dyn Storage>,
        result_sender: mpsc::UnboundedSender<T::Output>,
        maintenance: Maintenance,
    ) -> std::io::Result<Threads<T>> {
        let pool = Some(Pool::start()?);
        let (thread, exit_receiver) = StorageThread::start(storage, result_sender, maintenance)?;
        Ok(Threads {
            storage_thread: Some(RunningStorageThread { thread, exit_receiver }),
            executor: None,
            pool,
        })
    }

    pub(super) fn submit(&self, kind: OperationKind, operation: T) {
        if let Some(RunningStorageThread { thread, .. }) = &self.storage_thread {
            thread.submit(kind, operation);
        }
    }

    /// Starts a job, unless the threads are closed.
    ///
    /// The job receives a `should_continue` callback, which returns `false` once its time slice is over.
    pub(super) fn start_job(
        &mut self,
        uses_state_machine: bool,
        job: impl FnOnce(&mut dyn FnMut() -> bool) + Send + 'static,
    ) {
        let Some(pool) = &self.pool else { return };
        if uses_state_machine {
            if self.executor.is_none() {
                // If the thread cannot start, this job runs in the pool, and the next one tries again.
                self.executor = ExecutorThread::start().ok();
            }
            if let Some(executor) = &self.executor {
                executor.run(Box::new(job));
                return;
            }
        }
        // A job in the pool delays no other one, so it may always continue.
        let mut should_continue = || true;
        pool.spawn(move || job(&mut should_continue));
    }

    /// Waits for the operations of the store, and then for the jobs, which may hold the state machine or a view of its database.
    pub(super) async fn close(&mut self) {
        if let Some(RunningStorageThread { thread, exit_receiver }) = self.storage_thread.take() {
            // This closes the queue, so the thread exits after its last operation.
            drop(thread);
            let _ = exit_receiver.await;
        }
        let executor = self.executor.take();
        let pool = self.pool.take();
        let stop_job_threads = async {
            if let Some(executor) = executor {
                executor.stop().await;
            }
            if let Some(pool) = pool {
                pool.stop().await;
            }
        };
        if timeout(STOP_TIMEOUT, stop_job_threads).await.is_err() {
            tracing::warn!("the node stops while its state machine is still in a call");
        }
    }
}
