//! The threads of a node, apart from that of its task.

use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::executor::{ExecutorThread, STOP_TIMEOUT};
use super::pool::Pool;
use super::storage_thread::{Maintenance, Operation, OperationKind, StorageThread};
use crate::storage::Storage;

/// The storage thread, whose operations are of type `T`, and the threads for jobs.
pub(super) struct Threads<T: Operation> {
    /// `None` once closed, like the pool.
    store: Option<RunningStore<T>>,
    /// Thread of the state machine, from its first job on.
    executor: Option<ExecutorThread>,
    pool: Option<Pool>,
}

struct RunningStore<T: Operation> {
    thread: StorageThread<T>,
    /// Closes when the thread has dropped the store.
    exit_receiver: oneshot::Receiver<()>,
}

impl<T: Operation> Threads<T> {
    pub(super) fn start(
        storage: Box<dyn Storage>,
        outbox: mpsc::UnboundedSender<T::Output>,
        maintenance: Maintenance,
    ) -> std::io::Result<Threads<T>> {
        let pool = Some(Pool::start()?);
        let (thread, exit_receiver) = StorageThread::start(storage, outbox, maintenance)?;
        Ok(Threads { store: Some(RunningStore { thread, exit_receiver }), executor: None, pool })
    }

    pub(super) fn submit(&self, kind: OperationKind, operation: T) {
        if let Some(store) = &self.store {
            store.thread.send(kind, operation);
        }
    }

    /// Starts a job. It may end early if its argument returns `false`.
    pub(super) fn run(
        &mut self,
        uses_state_machine: bool,
        job: impl FnOnce(&mut dyn FnMut() -> bool) + Send + 'static,
    ) {
        let Some(pool) = &self.pool else { return };
        if uses_state_machine {
            if self.executor.is_none() {
                self.executor = ExecutorThread::start().ok();
            }
            if let Some(executor) = &self.executor {
                return executor.run(Box::new(job));
            }
        }
        // A job in the pool delays no other one, so it may always continue.
        pool.run(move || job(&mut || true));
    }

    /// Waits for the operations of the store, and then for the jobs, which may have the state machine or a view of its database.
    pub(super) async fn close(&mut self) {
        if let Some(RunningStore { thread, exit_receiver }) = self.store.take() {
            drop(thread);
            let _ = exit_receiver.await;
        }
        let executor = self.executor.take();
        let pool = self.pool.take();
        let stopped = async {
            if let Some(executor) = executor {
                executor.stop().await;
            }
            if let Some(pool) = pool {
                pool.stop().await;
            }
        };
        if timeout(STOP_TIMEOUT, stopped).await.is_err() {
            tracing::warn!("the node stops while its state machine is still in a call");
        }
    }
}
