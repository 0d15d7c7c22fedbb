//! The storage thread, and the queue of its operations.
//!
//! The node has at most one batch in flight, but hundreds of reads can be queued, from consumers that start at the
//! beginning of a log and from followers that are catching up. If a batch waited for all of them, the disk would appear
//! to have stalled. The thread therefore alternates between writes and reads.
//!
//! The store lies beside the queue, and a thread takes both it and the next operation under one lock. So operations keep
//! their order when the node's [runtime] performs a write in place of the storage thread.
#![expect(clippy::disallowed_types, reason = "a disk works in real time")]

use core::time::Duration;
use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::Instant;

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};

use super::runtime;
use crate::base::id::{ReadId, WriteId};
use crate::base::primitives::{lock, unpoisoned};
use crate::node::{IDLE_TIME, WriteBatch};
use crate::partition::log::Read;
use crate::partition::replica::io::Batch;
use crate::partition::upkeep::{Upkeep, UpkeepResult};
use crate::raft::Snapshot;
use crate::storage::{Storage, StorageError};

/// Maximum duration of a write for which a node should wait. Beside a longer one, two wake-ups do not matter.
const FAST_WRITE: Duration = Duration::from_millis(2);
/// Number of consecutive longer writes after which a disk counts as slow.
const SLOW_WRITES: u32 = 2;

/// The result of a [`Disk`](super::Disk) operation.
#[derive(Debug)]
pub enum Completion {
    /// The result of [`Disk::submit`](super::Disk::submit), with the ID of the batch.
    Written(WriteId, Result<(), StorageError>),
    /// The result of [`Disk::read`](super::Disk::read).
    Read(ReadId, Result<Vec<Batch>, StorageError>),
    /// The result of [`Disk::save`](super::Disk::save).
    Saved(Result<(), StorageError>),
    /// The result of [`Disk::build`](super::Disk::build).
    Built(Bytes),
}

/// Operation for the storage thread.
pub(super) enum StorageCommand {
    Write(WriteBatch),
    Read(ReadId, Read),
    Save(Snapshot),
    CheckRoom(oneshot::Sender<bool>),
    Upkeep(Upkeep, oneshot::Sender<UpkeepResult>),
    VerifyAtNextStart,
}

/// Operations that wait for the storage thread.
#[derive(Default)]
struct Queue {
    /// Batches and snapshots, in order.
    writes: VecDeque<StorageCommand>,
    /// Reads, each with the number of writes that were queued before it.
    reads: VecDeque<(u64, ReadId, Read)>,
    begun: u64,
    done: u64,
    /// Whether the last operation was a write.
    has_written: bool,
}

impl Queue {
    fn push(&mut self, command: StorageCommand) {
        match command {
            StorageCommand::Read(id, read) => self.reads.push_back((self.begun, id, read)),
            write @ (StorageCommand::Write(_)
            | StorageCommand::Save(_)
            | StorageCommand::CheckRoom(_)
            | StorageCommand::Upkeep(..)
            | StorageCommand::VerifyAtNextStart) => {
                self.begun += 1;
                self.writes.push_back(write);
            }
        }
    }

    /// Takes the next operation, alternating between writes and reads.
    fn take(&mut self) -> Option<StorageCommand> {
        let is_turn = self.has_written || self.writes.is_empty();
        self.has_written = false;
        if let Some((_, id, read)) = self.reads.pop_front_if(|(before, ..)| is_turn && *before <= self.done) {
            return Some(StorageCommand::Read(id, read));
        }
        let write = self.writes.pop_front()?;
        self.done += 1;
        self.has_written = true;
        Some(write)
    }
}

/// Sends operations to a storage thread. When this is dropped, the thread completes them and closes the store.
pub(super) struct StorageThread(Arc<Shared>);

struct Shared {
    state: Mutex<State>,
    has_changed: Condvar,
    outbox: mpsc::UnboundedSender<Completion>,
}

#[derive(Default)]
struct State {
    queue: Queue,
    /// `None` while a thread uses the store, and after it has panicked.
    store: Option<Store>,
    is_closed: bool,
    has_panicked: bool,
}

impl StorageThread {
    /// Moves `storage` to a new thread. The returned channel closes when the store may be opened again.
    pub(super) fn start(
        storage: Box<dyn Storage>,
        outbox: mpsc::UnboundedSender<Completion>,
    ) -> std::io::Result<(StorageThread, oneshot::Receiver<()>)> {
        let store = Store { storage, tidiness: Ok(true), used_at: Instant::now(), slow_writes: 0 };
        let state = Mutex::new(State { store: Some(store), ..State::default() });
        let shared = Arc::new(Shared { state, has_changed: Condvar::new(), outbox });
        let ((alive, gone), own) = (oneshot::channel::<()>(), Arc::clone(&shared));
        std::thread::Builder::new().name("rivven storage".to_owned()).spawn(move || {
            own.serve();
            drop(alive);
        })?;
        Ok((StorageThread(shared), gone))
    }

    pub(super) fn send(&self, command: StorageCommand) {
        self.0.state().push(command);
        self.0.has_changed.notify_one();
    }

    /// Queues a write, and lets the current thread perform it if that thread may block and the disk is fast.
    pub(super) fn write_here_if_fast(&self, batch: WriteBatch) {
        let mut state = self.0.state();
        state.push(StorageCommand::Write(batch));
        let is_ready = state.store.as_ref().is_some_and(|store| store.slow_writes < SLOW_WRITES);
        drop(state);
        let shared = Arc::clone(&self.0);
        if !(is_ready && runtime::defer(Box::new(move || shared.write_here()))) {
            self.0.has_changed.notify_one();
        }
    }
}

impl Drop for StorageThread {
    fn drop(&mut self) {
        self.0.state().is_closed = true;
        self.0.has_changed.notify_one();
    }
}

impl State {
    fn push(&mut self, command: StorageCommand) {
        if !self.has_panicked {
            self.queue.push(command);
        }
    }

    fn waiting(&self) -> usize {
        self.queue.writes.len() + self.queue.reads.len()
    }
}

impl Shared {
    /// Performs operations until the queue is closed, and maintenance while there are none.
    fn serve(&self) {
        let mut state = self.state();
        while !state.has_panicked {
            if state.is_closed
                && state.waiting() == 0
                && let Some(store) = state.store.take()
            {
                drop(state);
                return store.finish();
            }
            let pause = match &state.store {
                None => IDLE_TIME,
                Some(_) if state.waiting() > 0 => Duration::ZERO,
                Some(store) if store.tidiness == Ok(true) => {
                    IDLE_TIME.saturating_sub(store.used_at.elapsed())
                }
                Some(_) => Duration::MAX,
            };
            state = if pause.is_zero() {
                self.report(self.step(state));
                self.state()
            } else {
                unpoisoned(self.has_changed.wait_timeout(state, pause)).0
            };
        }
    }

    /// Performs a write in place of the storage thread, unless that has begun it or has other operations.
    fn write_here(self: Arc<Shared>) -> runtime::Report {
        let state = self.state();
        let is_alone =
            state.waiting() == 1 && matches!(state.queue.writes.front(), Some(StorageCommand::Write(_)));
        // After a pause, the storage thread sleeps without a timeout, and has to schedule its maintenance.
        let was_tidy = state.store.as_ref().is_some_and(|store| store.tidiness == Ok(false));
        let completion = Some(state).filter(|_| is_alone).and_then(|state| self.step(state));
        let state = self.state();
        let has_work = state.waiting() > 0 || state.is_closed || state.has_panicked;
        drop(state);
        if has_work || was_tidy {
            self.has_changed.notify_one();
        }
        Box::new(move || self.report(completion))
    }

    /// Performs the next operation or a step of maintenance, unless the other thread has the store.
    fn step(&self, mut state: MutexGuard<'_, State>) -> Option<Completion> {
        let (mut store, command) = (state.store.take()?, state.queue.take());
        drop(state);
        let done = catch_unwind(AssertUnwindSafe(move || {
            let completion = store.perform(command);
            (Store { used_at: Instant::now(), ..store }, completion)
        }));
        let mut state = self.state();
        let Ok((store, completion)) = done else {
            state.has_panicked = true;
            state.queue = Queue::default();
            return None;
        };
        state.store = Some(store);
        completion
    }

    fn report(&self, completion: Option<Completion>) {
        if let Some(completion) = completion {
            let _ = self.outbox.send(completion);
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }
}

struct Store {
    storage: Box<dyn Storage>,
    /// Whether more maintenance may be possible, or the first error of a write. After an error no write may follow.
    tidiness: Result<bool, StorageError>,
    /// End of the last operation.
    used_at: Instant,
    /// Number of consecutive writes that took longer than [`FAST_WRITE`].
    slow_writes: u32,
}

impl Store {
    /// Performs an operation, or a step of maintenance if there is none.
    fn perform(&mut self, command: Option<StorageCommand>) -> Option<Completion> {
        let Store { storage, tidiness, slow_writes, .. } = self;
        match command {
            Some(StorageCommand::Write(batch)) => {
                let began = Instant::now();
                let written = tidiness.clone().and_then(|_| storage.write(&batch));
                *slow_writes = if began.elapsed() > FAST_WRITE { slow_writes.saturating_add(1) } else { 0 };
                *tidiness = written.clone().map(|()| true);
                return Some(Completion::Written(batch.id, written));
            }
            Some(StorageCommand::Read(id, read)) => return Some(Completion::Read(id, storage.read(&read))),
            Some(StorageCommand::Save(snapshot)) => return Some(Completion::Saved(storage.save(&snapshot))),
            Some(StorageCommand::CheckRoom(result)) => {
                _ = result.send(tidiness.is_ok() && storage.regains_room())
            }
            Some(StorageCommand::Upkeep(task, result)) => {
                let done = tidiness.clone().and_then(|_| storage.upkeep(&task));
                *tidiness = done.map(|done| _ = result.send(done)).map(|()| true);
            }
            Some(StorageCommand::VerifyAtNextStart) => storage.verify_at_next_start(),
            None => *tidiness = storage.tidy(),
        }
        None
    }

    fn finish(mut self) {
        if let Err(error) = self.tidiness.and_then(|_| self.storage.finish()) {
            tracing::warn!("the store was not closed cleanly: {error}");
        }
    }
}

#[cfg(test)]
mod tests;
