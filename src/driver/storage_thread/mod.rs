//! The storage thread, and the queue of its operations.
//!
//! The node has at most one write batch in flight, but hundreds of reads can be queued, from consumers that start at the
//! beginning of a log and from followers that are catching up. If a batch waited for all of them, the disk would appear
//! to have stalled. The thread therefore alternates between writes and reads.
//!
//! When the node is idle, the thread of its [runtime] may perform a write *inline*, in place of the storage thread. One
//! mutex guards the store and the queue, and either thread takes the store together with the next operation. So the
//! operations keep their order.
#![expect(clippy::disallowed_types, reason = "a disk works in real time")]

use core::time::Duration;
use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::Instant;

use tokio::sync::{mpsc, oneshot};

use super::runtime;
use crate::base::primitives::{lock, unpoisoned};
use crate::node::IDLE_TIME as MAINTENANCE_DELAY;
use crate::storage::Storage;

/// Maximum duration of a write that is worth performing inline. A longer write dwarfs the two thread wake-ups that this saves.
const FAST_WRITE_DURATION_MAX: Duration = Duration::from_millis(2);
/// Number of consecutive writes above [`FAST_WRITE_DURATION_MAX`] after which a disk counts as slow.
const SLOW_WRITE_THRESHOLD: u32 = 2;

/// The kind of an operation, which decides when and on which thread it runs.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum OperationKind {
    Read,
    Write,
    /// A short write, during which the node will probably have nothing else to do. It may be performed inline.
    WriteWhileIdle,
    /// Closes the store. It waits for the queued reads, too.
    Close,
    /// Any other operation, such as saving a snapshot. It is queued with the writes.
    Other,
}

/// An operation of the store. It must not panic.
pub(super) trait Operation: Send + 'static {
    type Output: Send;

    /// Performs the operation. Returns `None` if it has no result to send.
    fn run(self, storage: &mut dyn Storage) -> Option<Self::Output>;
}

/// Performs one step of a store's background maintenance per call, and returns whether more work remains.
pub(super) type Maintenance = Box<dyn FnMut(&mut dyn Storage) -> bool + Send>;

/// Operations that wait for the storage thread.
struct Queue<T> {
    /// All operations but reads, in order. The queue treats them all as writes.
    writes: VecDeque<QueuedOperation<T>>,
    reads: VecDeque<QueuedRead<T>>,
    /// Number of operations that were ever added to `writes`.
    queued_write_count: u64,
    /// Number of operations that were ever taken from `writes`.
    taken_write_count: u64,
    /// Whether the previous `pop` returned an operation from `writes`.
    last_was_write: bool,
}

struct QueuedOperation<T> {
    kind: OperationKind,
    operation: T,
}

struct QueuedRead<T> {
    /// Number of writes that were queued before it. The read waits until all of them are taken.
    writes_before: u64,
    operation: T,
}

impl<T> Queue<T> {
    fn new() -> Queue<T> {
        Queue {
            writes: VecDeque::new(),
            reads: VecDeque::new(),
            queued_write_count: 0,
            taken_write_count: 0,
            last_was_write: false,
        }
    }

    fn push(&mut self, kind: OperationKind, operation: T) {
        if kind == OperationKind::Read {
            self.reads.push_back(QueuedRead { writes_before: self.queued_write_count, operation });
        } else {
            self.queued_write_count += 1;
            self.writes.push_back(QueuedOperation { kind, operation });
        }
    }

    /// Takes the next operation, alternating between writes and reads.
    fn pop(&mut self) -> Option<QueuedOperation<T>> {
        // `Close` yields to all reads.
        let is_close_next = self.writes.front().is_some_and(|write| write.kind == OperationKind::Close);
        let prefers_read = self.last_was_write || self.writes.is_empty() || is_close_next;
        self.last_was_write = false;
        if prefers_read
            && let Some(read) = self.reads.pop_front_if(|read| read.writes_before <= self.taken_write_count)
        {
            return Some(QueuedOperation { kind: OperationKind::Read, operation: read.operation });
        }
        let write = self.writes.pop_front()?;
        self.taken_write_count += 1;
        self.last_was_write = true;
        Some(write)
    }

    fn len(&self) -> usize {
        self.writes.len() + self.reads.len()
    }

    fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// Sends operations to a storage thread. When this is dropped, the thread completes them and drops the store.
pub(super) struct StorageThread<T: Operation> {
    shared: Arc<Shared<T>>,
}

struct Shared<T: Operation> {
    state: Mutex<State<T>>,
    /// Wakes the storage thread.
    wakeup: Condvar,
    result_sender: mpsc::UnboundedSender<T::Output>,
}

struct State<T> {
    queue: Queue<T>,
    /// `None` while a thread uses the store.
    store: Option<MaintainedStore>,
    /// Whether the [`StorageThread`] was dropped, so that no more operations arrive.
    is_handle_dropped: bool,
}

impl<T: Operation> StorageThread<T> {
    /// Moves `storage` to a new thread. The returned channel closes when the store may be opened again.
    pub(super) fn start(
        storage: Box<dyn Storage>,
        result_sender: mpsc::UnboundedSender<T::Output>,
        maintenance: Maintenance,
    ) -> std::io::Result<(StorageThread<T>, oneshot::Receiver<()>)> {
        let shared = Arc::new(Shared::new(storage, result_sender, maintenance));
        let (exit_sender, exit_receiver) = oneshot::channel::<()>();
        let thread_shared = Arc::clone(&shared);
        std::thread::Builder::new().name("rivven storage".to_owned()).spawn(move || {
            thread_shared.run_until_dropped();
            drop(exit_sender);
        })?;
        Ok((StorageThread { shared }, exit_receiver))
    }

    /// Queues an operation. A write of an idle node runs inline if the current thread may block and the disk is fast.
    pub(super) fn submit(&self, kind: OperationKind, operation: T) {
        let mut state = self.shared.state();
        let may_write_inline = kind == OperationKind::WriteWhileIdle
            && state.store.as_ref().is_some_and(MaintainedStore::suits_inline_write);
        state.queue.push(kind, operation);
        drop(state);
        let shared = Arc::clone(&self.shared);
        let is_deferred = may_write_inline && runtime::try_defer(Box::new(move || shared.write_inline()));
        if !is_deferred {
            self.shared.wakeup.notify_one();
        }
    }
}

impl<T: Operation> Drop for StorageThread<T> {
    fn drop(&mut self) {
        self.shared.state().is_handle_dropped = true;
        self.shared.wakeup.notify_one();
    }
}

impl<T: Operation> Shared<T> {
    fn new(
        storage: Box<dyn Storage>,
        result_sender: mpsc::UnboundedSender<T::Output>,
        maintenance: Maintenance,
    ) -> Shared<T> {
        let next_maintenance_at = Some(Instant::now() + MAINTENANCE_DELAY);
        let store =
            Some(MaintainedStore { storage, maintenance, next_maintenance_at, consecutive_slow_writes: 0 });
        let state = Mutex::new(State { queue: Queue::new(), store, is_handle_dropped: false });
        Shared { state, wakeup: Condvar::new(), result_sender }
    }

    /// Performs operations, and maintenance while there are none, until the [`StorageThread`] is dropped.
    fn run_until_dropped(&self) {
        let mut state = self.state();
        loop {
            if state.is_handle_dropped
                && state.queue.is_empty()
                && let Some(store) = state.store.take()
            {
                // Dropping the store may block, so the lock is released first.
                drop(state);
                drop(store);
                return;
            }
            let time_until_work = match &state.store {
                // An inline write has the store. The maintenance that follows that write is due no earlier than this delay.
                None => MAINTENANCE_DELAY,
                Some(_) if !state.queue.is_empty() => Duration::ZERO,
                Some(store) => match store.next_maintenance_at {
                    Some(due_at) => due_at.saturating_duration_since(Instant::now()),
                    // Sleep until woken.
                    None => Duration::MAX,
                },
            };
            if time_until_work.is_zero() {
                self.send_result(self.perform_next(state));
                state = self.state();
            } else {
                (state, _) = unpoisoned(self.wakeup.wait_timeout(state, time_until_work));
            }
        }
    }

    /// Performs a write in place of the storage thread, unless that thread has begun it or other operations are queued.
    ///
    /// Returns a callback that sends the result.
    fn write_inline(self: Arc<Shared<T>>) -> runtime::DeliveryCallback {
        let state = self.state();
        let is_only_operation = state.queue.len() == 1
            && state.queue.writes.front().is_some_and(|write| write.kind == OperationKind::WriteWhileIdle);
        let result = if is_only_operation {
            self.perform_next(state)
        } else {
            drop(state);
            None
        };
        let state = self.state();
        let must_wake_storage_thread = !state.queue.is_empty() || state.is_handle_dropped;
        drop(state);
        if must_wake_storage_thread {
            self.wakeup.notify_one();
        }
        Box::new(move || self.send_result(result))
    }

    /// Performs the next operation or a step of maintenance, unless the other thread has the store.
    fn perform_next(&self, mut state: MutexGuard<'_, State<T>>) -> Option<T::Output> {
        let mut store = state.store.take()?;
        let operation = state.queue.pop();
        drop(state);
        let result = store.perform(operation);
        self.state().store = Some(store);
        result
    }

    fn send_result(&self, result: Option<T::Output>) {
        if let Some(result) = result {
            let _ = self.result_sender.send(result);
        }
    }

    fn state(&self) -> MutexGuard<'_, State<T>> {
        lock(&self.state)
    }
}

/// A store, with the schedule of its maintenance and its recent write latency.
struct MaintainedStore {
    storage: Box<dyn Storage>,
    maintenance: Maintenance,
    /// Time of the next step of maintenance, unless an operation comes first. `None` if there is nothing to do.
    next_maintenance_at: Option<Instant>,
    /// Number of consecutive writes that took longer than [`FAST_WRITE_DURATION_MAX`].
    consecutive_slow_writes: u32,
}

impl MaintainedStore {
    /// Returns whether an inline write saves time. After a pause it does not: the storage thread then sleeps without a timeout, and
    /// must be woken in any case, to schedule the maintenance that follows the write.
    fn suits_inline_write(&self) -> bool {
        self.next_maintenance_at.is_some() && self.consecutive_slow_writes < SLOW_WRITE_THRESHOLD
    }

    /// Performs the `queued` operation, or a step of maintenance if it is `None`.
    fn perform<T: Operation>(&mut self, queued: Option<QueuedOperation<T>>) -> Option<T::Output> {
        let Some(QueuedOperation { kind, operation }) = queued else {
            let has_more_maintenance = (self.maintenance)(&mut *self.storage);
            self.next_maintenance_at = has_more_maintenance.then(|| Instant::now() + MAINTENANCE_DELAY);
            return None;
        };
        let started_at = Instant::now();
        let result = operation.run(&mut *self.storage);
        let ended_at = Instant::now();
        if matches!(kind, OperationKind::Write | OperationKind::WriteWhileIdle) {
            self.consecutive_slow_writes = if ended_at - started_at > FAST_WRITE_DURATION_MAX {
                self.consecutive_slow_writes.saturating_add(1)
            } else {
                0
            };
        }
        // Each operation postpones pending maintenance, and each operation but a read may cause new maintenance.
        if self.next_maintenance_at.is_some() || kind != OperationKind::Read {
            self.next_maintenance_at = Some(ended_at + MAINTENANCE_DELAY);
        }
        result
    }
}

#[cfg(test)]
mod tests;
