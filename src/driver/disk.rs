//! The interface between the node's task and the disk.
//!
//! In production, a thread owns the [`Storage`], because syncing blocks. A simulation writes inline and reports the
//! completion later, on its own clock.

use core::future::Future;
use core::pin::Pin;
use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};

use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::executor::{ExecutorThread, STOP_TIMEOUT};
use super::pool::Pool;
use super::storage_thread::{Completion, StorageCommand, StorageThread};
use crate::application::state_machine::Frozen;
use crate::base::id::{ReadId, WriteId};
use crate::node::{BackgroundJob, Input, WriteBatch};
use crate::partition::log::Read;
use crate::partition::upkeep::{Upkeep, UpkeepResult};
use crate::raft::Snapshot;
use crate::storage::{SnapshotSaver, Storage, StorageError};

/// A running background job. It resolves to the input that the driver passes to the node.
pub type PendingInput = Pin<Box<dyn Future<Output = Input> + Send>>;

/// A running task of [`Disk::upkeep`].
pub type PendingUpkeep = Pin<Box<dyn Future<Output = UpkeepResult> + Send>>;

/// The asynchronous interface through which a driver reaches its [`Storage`] and runs slow jobs.
///
/// To use your own store, implement [`Storage`] and wrap it in a [`ThreadDisk`]. Implement `Disk` only to control how
/// operations are scheduled, as the simulator does.
///
/// # Contract
///
/// - **Never block.** The driver calls these methods on the node's task. They only start an operation.
/// - **Complete every operation exactly once.** Each call of [`submit`](Disk::submit), [`read`](Disk::read),
///   [`save`](Disk::save) and [`build`](Disk::build) yields one [`Completion`] from [`completed`](Disk::completed),
///   even if it fails.
/// - **Report a write or a save as successful only once it is durable**, with the guarantees of [`Storage`].
/// - **Reads see all earlier writes.** Apart from that, operations of different kinds may complete in any order.
///
/// The node has at most one write and one snapshot save in flight, but it can have many reads.
pub trait Disk {
    /// Starts writing a batch. See [`Storage::write`].
    fn submit(&mut self, batch: WriteBatch);

    /// Starts writing a short batch, during which the node will probably have nothing else to do.
    ///
    /// The contract is that of [`submit`](Disk::submit), which the default implementation calls.
    fn submit_while_idle(&mut self, batch: WriteBatch) {
        self.submit(batch);
    }

    /// Starts reading record batches from the log of a partition. See [`Storage::read`].
    ///
    /// The read must run after all writes that were submitted before it. Later writes may overtake it.
    fn read(&mut self, id: ReadId, read: Read);

    /// Starts saving a snapshot. See [`Storage::save`].
    fn save(&mut self, snapshot: Snapshot);

    /// Starts a snapshot job, concurrently with all other operations.
    ///
    /// Call [`Frozen::write`], which can take seconds, and report its result as [`Completion::Built`]. If the job
    /// cannot run, report a failed [`Completion::Saved`] instead.
    fn build(&mut self, job: Frozen);

    /// Starts a background job, concurrently with all other operations.
    ///
    /// The default implementation runs the job inline, which blocks the node's task.
    fn run(&mut self, job: BackgroundJob) -> PendingInput {
        Box::pin(core::future::ready(job.run()))
    }

    /// Starts a scrub, repair or measurement, in order with the writes. See [`Storage::upkeep`].
    ///
    /// If the store fails, decline the task, and fail the next write. The default implementation declines every task.
    fn upkeep(&mut self, _task: Upkeep) -> PendingUpkeep {
        Box::pin(core::future::ready(UpkeepResult::Declined))
    }

    /// Returns whether the previous check found free space on a full disk, and starts the next check.
    ///
    /// See [`Storage::regains_room`]. The default implementation returns `false`.
    fn regains_room(&mut self) -> bool {
        false
    }

    /// Forwards to [`Storage::verify_at_next_start`]. The default implementation does nothing.
    fn verify_at_next_start(&mut self) {}

    /// Waits for the next operation to complete. Stays pending while none is in progress.
    ///
    /// The future must be cancel safe: dropping it must not lose a completion.
    fn completed(&mut self) -> impl Future<Output = Completion> + Send;

    /// Waits for the write in flight, and closes the store. The driver calls this once, when it stops.
    fn close(&mut self) -> impl Future<Output = ()> + Send {
        core::future::ready(())
    }
}

/// A [`Disk`] that runs a [`Storage`] on a dedicated thread.
///
/// The thread alternates between writes and reads, so that a backlog of reads cannot starve writes, and calls
/// [`Storage::tidy`] while it is idle. It ends when the disk is closed or dropped. Snapshot jobs and background jobs
/// run on their own threads, and those of the state machine share one.
///
/// A panic of the store fails all of its operations. It is first reported as a failed write, which halts the node. If no
/// write is in flight, that completion has the default ID.
///
/// Inside [`run_dedicated`](super::run_dedicated), the runtime's own thread performs some of the writes.
pub struct ThreadDisk {
    /// `None` once closed.
    thread: Option<StorageThread>,
    /// Channel to the thread that saves snapshots, if there is a separate one.
    saves: Option<mpsc::UnboundedSender<Snapshot>>,
    /// Closes when that thread has ended.
    saver_gone: Option<oneshot::Receiver<()>>,
    outbox: mpsc::UnboundedSender<Completion>,
    results: mpsc::UnboundedReceiver<Completion>,
    /// Closes when the storage thread has ended.
    gone: oneshot::Receiver<()>,
    is_gone: bool,
    in_flight: Option<WriteId>,
    /// Reads in flight. They complete in this order.
    reads: VecDeque<ReadId>,
    /// Whether the storage thread has a snapshot to save.
    is_saving: bool,
    /// Result of the check for room that is in progress.
    room: Option<oneshot::Receiver<bool>>,
    /// Thread of the state machine, from its first job on.
    executor: Option<ExecutorThread>,
    /// `None` once closed.
    pool: Option<Pool>,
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

    pub(crate) fn start_boxed(mut storage: Box<dyn Storage>) -> std::io::Result<ThreadDisk> {
        let (outbox, results) = mpsc::unbounded_channel();
        let saver = storage.detach_saver().map(|saver| start_saver(saver, outbox.clone())).transpose()?;
        let (saves, saver_gone) = saver.unzip();
        let (thread, gone) = StorageThread::start(storage, outbox.clone())?;
        Ok(ThreadDisk {
            thread: Some(thread),
            saves,
            saver_gone,
            outbox,
            results,
            gone,
            is_gone: false,
            in_flight: None,
            reads: VecDeque::new(),
            is_saving: false,
            room: None,
            executor: None,
            pool: Some(Pool::start()?),
        })
    }

    fn start_job(&mut self, job: BackgroundJob, outbox: oneshot::Sender<Input>) {
        if job.uses_state_machine() {
            self.executor = self.executor.take().or_else(|| ExecutorThread::start().ok());
            if let Some(executor) = &self.executor {
                return executor.run(job, outbox);
            }
        }
        self.run_in_pool(move || drop(outbox.send(job.run())));
    }

    fn run_in_pool(&self, job: impl FnOnce() + Send + 'static) {
        if let Some(pool) = &self.pool {
            pool.run(job);
        }
    }

    /// Waits for the jobs, which may have the state machine or a view of its database.
    async fn stop_jobs(executor: Option<ExecutorThread>, pool: Option<Pool>) {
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

    /// Returns the next failure to report after the storage thread has ended.
    fn next_failure(&mut self) -> Option<Completion> {
        let (place, reason) = ("the storage thread".to_owned(), "it has panicked".to_owned());
        let error = StorageError::Failed { place, reason };
        let is_reported = core::mem::replace(&mut self.is_gone, true);
        // The node would take a failed read for damage, and continue without a store.
        if !is_reported || self.in_flight.is_some() {
            return Some(Completion::Written(self.in_flight.unwrap_or_default(), Err(error)));
        }
        match self.reads.front() {
            Some(id) => Some(Completion::Read(*id, Err(error))),
            None => self.is_saving.then_some(Completion::Saved(Err(error))),
        }
    }

    fn send(&self, command: StorageCommand) {
        // If the thread has ended, `completed` reports it.
        if let Some(thread) = &self.thread {
            thread.send(command);
        }
    }
}

/// Starts the thread that saves snapshots; it ends when its channel closes.
fn start_saver(
    mut saver: Box<dyn SnapshotSaver>,
    outbox: mpsc::UnboundedSender<Completion>,
) -> std::io::Result<(mpsc::UnboundedSender<Snapshot>, oneshot::Receiver<()>)> {
    let (saves, mut inbox) = mpsc::unbounded_channel::<Snapshot>();
    let (alive, gone) = oneshot::channel::<()>();
    std::thread::Builder::new().name("rivven snapshots".to_owned()).spawn(move || {
        while let Some(snapshot) = inbox.blocking_recv() {
            let saved = catch_unwind(AssertUnwindSafe(|| saver.save(&snapshot)));
            let done = saved.map_or_else(|_| lost("it panicked while saving a snapshot"), Completion::Saved);
            if outbox.send(done).is_err() {
                break;
            }
        }
        drop(saver);
        drop(alive);
    })?;
    Ok((saves, gone))
}

/// Returns a failed completion for a snapshot that will never be saved, so that the node does not wait for it.
fn lost(reason: &str) -> Completion {
    let (place, reason) = ("the snapshot thread".to_owned(), reason.to_owned());
    Completion::Saved(Err(StorageError::Failed { place, reason }))
}

impl Disk for ThreadDisk {
    fn submit(&mut self, batch: WriteBatch) {
        self.in_flight = Some(batch.id);
        self.send(StorageCommand::Write(batch));
    }

    fn submit_while_idle(&mut self, batch: WriteBatch) {
        self.in_flight = Some(batch.id);
        if let Some(thread) = &self.thread {
            thread.write_here_if_fast(batch);
        }
    }

    fn read(&mut self, id: ReadId, read: Read) {
        self.reads.push_back(id);
        self.send(StorageCommand::Read(id, read));
    }

    fn save(&mut self, snapshot: Snapshot) {
        match &self.saves {
            Some(saves) => {
                if saves.send(snapshot).is_err() {
                    let _ = self.outbox.send(lost("it has ended"));
                }
            }
            None => {
                self.is_saving = true;
                self.send(StorageCommand::Save(snapshot));
            }
        }
    }

    fn build(&mut self, job: Frozen) {
        let outbox = self.outbox.clone();
        let write = move || {
            let built = catch_unwind(AssertUnwindSafe(|| job.write()));
            let _ = outbox.send(
                built.map_or_else(|_| lost("it panicked while building a snapshot"), Completion::Built),
            );
        };
        self.run_in_pool(write);
    }

    fn run(&mut self, job: BackgroundJob) -> PendingInput {
        let (outbox, result) = oneshot::channel();
        let failed = job.failed();
        self.start_job(job, outbox);
        // The sender is dropped if the job panicked.
        Box::pin(async move { result.await.unwrap_or(failed) })
    }

    fn upkeep(&mut self, task: Upkeep) -> PendingUpkeep {
        let (outbox, result) = oneshot::channel();
        self.send(StorageCommand::Upkeep(task, outbox));
        Box::pin(async move { result.await.unwrap_or(UpkeepResult::Declined) })
    }

    fn regains_room(&mut self) -> bool {
        let last = self.room.as_mut().map(oneshot::Receiver::try_recv);
        if last != Some(Err(oneshot::error::TryRecvError::Empty)) {
            let (result, room) = oneshot::channel();
            self.room = Some(room);
            self.send(StorageCommand::CheckRoom(result));
        }
        last == Some(Ok(true))
    }

    fn verify_at_next_start(&mut self) {
        self.send(StorageCommand::VerifyAtNextStart);
    }

    async fn completed(&mut self) -> Completion {
        let gone = async {
            if !self.is_gone {
                let _ = (&mut self.gone).await;
            }
        };
        let done = tokio::select! {
            biased;
            done = self.results.recv() => done,
            () = gone, if self.thread.is_some() || self.in_flight.is_some() => None,
        };
        let Some(completion) = done.or_else(|| self.next_failure()) else {
            // Snapshot jobs have their own threads.
            return self.results.recv().await.expect("the disk has a sender");
        };
        match completion {
            Completion::Written(..) => self.in_flight = None,
            Completion::Read(..) => _ = self.reads.pop_front(),
            Completion::Saved(_) => self.is_saving = false,
            Completion::Built(_) => {}
        }
        completion
    }

    async fn close(&mut self) {
        self.thread = None;
        self.saves = None;
        if !self.is_gone {
            let _ = (&mut self.gone).await;
            self.is_gone = true;
        }
        if let Some(gone) = self.saver_gone.take() {
            let _ = gone.await;
        }
        ThreadDisk::stop_jobs(self.executor.take(), self.pool.take()).await;
    }
}
