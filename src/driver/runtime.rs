//! A single-threaded runtime whose thread may sync a write itself, while a second thread stands by.
//!
//! # The problem
//!
//! A sync blocks, so a node hands each write to its storage thread, which hands the result back. On a fast disk, these two
//! wake-ups are a large part of a write. A node with a single caller has nothing else to do in the meantime.
//!
//! # The idea
//!
//! The *primary* thread runs the tasks that are ready, so that a leader's appends are sent. Then it leaves the runtime,
//! writes, and enters the runtime again with the result. If it blocks for [`TAKEOVER_DELAY`], the *standby* thread runs the
//! tasks until it returns. Go's scheduler treats blocking system calls in the same way.
//!
//! ```text
//!   primary   tasks ─ write ─ tasks ─ write on a hung disk ───────────── tasks
//!   standby                           ├── delay ───┤ tasks ───────────┘
//! ```
//!
//! The standby thread wakes up once per `TAKEOVER_DELAY` while there are such writes, and not at all otherwise.
//!
//! The primary thread writes only if the node has served no reads, records or concurrent writes for four
//! batches (see `idle_detector`), and not after two consecutive syncs above 2 ms (see `storage_thread`).
#![expect(clippy::disallowed_types, reason = "a thread is blocked in real time")]

use core::cell::RefCell;
use core::future::poll_fn;
use core::pin::Pin;
use core::task::{Poll, Waker};
use core::time::Duration;
use std::sync::{Arc, Condvar, Mutex, mpsc};
use std::time::Instant;
use std::{io, panic, thread};

use tokio::runtime::{Builder, Runtime};

use crate::base::primitives::{lock, unpoisoned};

/// Time for which the primary thread may block before the standby thread runs the tasks.
const TAKEOVER_DELAY: Duration = Duration::from_millis(20);
/// Number of task polls after which the runtime checks sockets and timers.
///
/// It is high enough to forward a request to the followers without a check in between. Tokio's default of 61 delays
/// heartbeats too much when each task has a megabyte of records to send.
const EVENT_INTERVAL: u32 = 16;
/// Size of the primary thread's stack in bytes. It equals that of a main thread.
const STACK_BYTES: usize = 8 * 1024 * 1024;

/// Work that blocks, and that does not panic. It runs outside of the runtime.
pub(super) type BlockingWork = Box<dyn FnOnce() -> DeliveryCallback>;
/// Delivers the result of a [`BlockingWork`]. It runs inside of the runtime, where waking a task needs no system call.
pub(super) type DeliveryCallback = Box<dyn FnOnce()>;

thread_local! {
    /// Lets [`try_defer`] wake the loop of the primary thread. `None` on other threads, and while deferred work is pending.
    static PRIMARY_WAKER: RefCell<Option<Waker>> = const { RefCell::new(None) };
    /// The work that the primary thread does next, outside of the runtime.
    static DEFERRED_WORK: RefCell<Option<BlockingWork>> = const { RefCell::new(None) };
}

/// Runs a future on a new tokio runtime that is tuned for one node, and returns its output.
///
/// Start the node inside the future. The runtime runs one task at a time. While the node serves one write after the other
/// and its disk is fast, it syncs them on the runtime's thread, which saves two thread wake-ups per write. All tasks pause
/// during such a sync, for at most 20 ms, after which a second thread runs them. So keep unrelated work on another runtime.
///
/// The remaining tasks are dropped when the future completes.
///
/// # Errors
///
/// Fails if the operating system cannot create the runtime or its thread, or if this is called inside another runtime.
///
/// # Panics
///
/// Panics if the future panics.
///
/// # Examples
///
/// ```no_run
/// use rivven_cluster::driver::run_dedicated;
/// use rivven_cluster::{KeyValue, RaftNode};
///
/// fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
///     run_dedicated(async {
///         let mut node = RaftNode::from_file("rivven/node.yaml", KeyValue::default()).await?;
///         Ok(node.stopped().await?)
///     })?
/// }
/// ```
pub fn run_dedicated<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> io::Result<T> {
    if tokio::runtime::Handle::try_current().is_ok() {
        return Err(io::Error::other(
            "run_dedicated was called inside a tokio runtime; call it from `main` or from a new thread",
        ));
    }
    let (sender, output_receiver) = mpsc::channel();
    run_to_completion(Box::pin(async move {
        let _ = sender.send(future.await);
    }))?;
    output_receiver.try_recv().map_err(io::Error::other)
}

/// Schedules `work` on the current thread, after the tasks that are ready.
///
/// Returns `false` and drops the work if this is not the primary thread, or if other work is already deferred.
pub(super) fn try_defer(work: BlockingWork) -> bool {
    let Some(primary_waker) = PRIMARY_WAKER.take() else { return false };
    DEFERRED_WORK.set(Some(work));
    primary_waker.wake();
    true
}

/// Runs the future on a new primary thread. The calling thread becomes the standby thread.
fn run_to_completion(future: Pin<Box<dyn Future<Output = ()> + Send>>) -> io::Result<()> {
    let runtime =
        Arc::new(Builder::new_current_thread().event_interval(EVENT_INTERVAL).enable_all().build()?);
    let coordinator = Arc::new(ThreadCoordinator::default());
    let task = runtime.spawn(future);
    // A second task awaits the first, so that both threads also return if the future panics.
    let task_coordinator = Arc::clone(&coordinator);
    let (result_sender, result_receiver) = mpsc::channel();
    runtime.spawn(async move {
        let _ = result_sender.send(task.await);
        task_coordinator.finish();
    });
    let primary_runtime = Arc::clone(&runtime);
    let primary_coordinator = Arc::clone(&coordinator);
    let primary_thread = thread::Builder::new()
        .name("rivven node".to_owned())
        .stack_size(STACK_BYTES)
        .spawn(move || primary_coordinator.run_primary(&primary_runtime))?;
    coordinator.run_standby(&runtime);
    // The caller must not wait for a hung disk. The primary thread drops the runtime if it ever returns.
    if !lock(&coordinator.state).is_primary_blocked {
        primary_thread.join().unwrap_or_else(|payload| panic::resume_unwind(payload));
    }
    // A plain drop would wait for blocking tasks, such as a DNS lookup.
    if let Some(runtime) = Arc::into_inner(runtime) {
        runtime.shutdown_background();
    }
    match result_receiver.try_recv() {
        Ok(Err(join_error)) if join_error.is_panic() => panic::resume_unwind(join_error.into_panic()),
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Decides whether the primary or the standby thread runs the tasks.
#[derive(Default)]
struct ThreadCoordinator {
    state: Mutex<State>,
    /// Wakes the standby thread while it waits outside of the runtime.
    standby_condvar: Condvar,
}

#[derive(Default)]
struct State {
    /// Whether the primary thread has left the runtime to do blocking work.
    is_primary_blocked: bool,
    /// Time at which the primary thread last left the runtime.
    ///
    /// The standby thread resets it to `None` before it sleeps without a timeout, so that the primary thread knows to wake it.
    last_blocked_at: Option<Instant>,
    /// Whether the future has completed.
    is_finished: bool,
    /// Makes the standby thread leave the runtime.
    standby_waker: Option<Waker>,
    /// Makes the primary thread notice that the future has completed.
    primary_waker: Option<Waker>,
}

impl ThreadCoordinator {
    fn run_primary(&self, runtime: &Runtime) {
        let mut deliver_result: Option<DeliveryCallback> = None;
        loop {
            // Runs the tasks until there is deferred work. The result is `None` when the future has completed.
            let work = runtime.block_on(poll_fn(|context| {
                if let Some(deliver_result) = deliver_result.take() {
                    deliver_result();
                }
                let mut state = lock(&self.state);
                if state.is_finished {
                    return Poll::Ready(None);
                }
                let Some(work) = DEFERRED_WORK.take() else {
                    // Both `finish` and `try_defer` must be able to wake this future.
                    state.primary_waker = Some(context.waker().clone());
                    PRIMARY_WAKER.set(state.primary_waker.clone());
                    return Poll::Pending;
                };
                state.is_primary_blocked = true;
                let is_standby_asleep = state.last_blocked_at.is_none();
                state.last_blocked_at = Some(Instant::now());
                if is_standby_asleep {
                    drop(state);
                    self.standby_condvar.notify_one();
                }
                Poll::Ready(Some(work))
            }));
            let Some(work) = work else { return };
            deliver_result = Some(work());
            let mut state = lock(&self.state);
            state.is_primary_blocked = false;
            if let Some(waker) = state.standby_waker.take() {
                waker.wake();
            }
        }
    }

    fn run_standby(&self, runtime: &Runtime) {
        while self.wait_for_takeover() {
            runtime.block_on(poll_fn(|context| {
                let mut state = lock(&self.state);
                if state.is_finished || !state.is_primary_blocked {
                    return Poll::Ready(());
                }
                state.standby_waker = Some(context.waker().clone());
                Poll::Pending
            }));
        }
    }

    /// Returns `true` once the primary thread has blocked for [`TAKEOVER_DELAY`], or `false` once the future has completed.
    fn wait_for_takeover(&self) -> bool {
        let mut state = lock(&self.state);
        while !state.is_finished {
            let time_since_block = state.last_blocked_at.map(|blocked_at| blocked_at.elapsed());
            if let Some(elapsed) = time_since_block
                && elapsed <= TAKEOVER_DELAY
            {
                (state, _) = unpoisoned(self.standby_condvar.wait_timeout(state, TAKEOVER_DELAY - elapsed));
            } else if state.is_primary_blocked {
                return true;
            } else {
                // The primary thread has not blocked recently, so the standby thread sleeps until it does.
                state.last_blocked_at = None;
                state = unpoisoned(self.standby_condvar.wait(state));
            }
        }
        false
    }

    /// Makes both threads return, because the future has completed.
    fn finish(&self) {
        let mut state = lock(&self.state);
        state.is_finished = true;
        if let Some(waker) = state.standby_waker.take() {
            waker.wake();
        }
        if let Some(waker) = state.primary_waker.take() {
            waker.wake();
        }
        self.standby_condvar.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    /// Blocks the primary thread until the returned sender is dropped. The receiver gets the report of that work.
    async fn hang() -> (mpsc::Sender<()>, oneshot::Receiver<()>) {
        while PRIMARY_WAKER.with_borrow(Option::is_none) {
            tokio::task::yield_now().await;
        }
        let (release, released) = mpsc::channel();
        let (begins, has_begun) = oneshot::channel();
        let (reports, reported) = oneshot::channel();
        assert!(try_defer(Box::new(move || {
            begins.send(()).unwrap();
            released.recv().unwrap_err();
            Box::new(move || _ = reports.send(()))
        })));
        has_begun.await.unwrap();
        (release, reported)
    }

    #[test]
    fn standby_thread_runs_the_tasks_whenever_the_primary_thread_hangs() {
        let standby = thread::current().id();
        let test = async move {
            for _ in 0..3 {
                let (release, reported) = hang().await;
                assert_eq!(thread::current().id(), standby);
                assert!(!try_defer(Box::new(|| unreachable!("the last thread must not block"))));
                drop(release);
                reported.await.unwrap();
            }
        };
        run_dedicated(test).unwrap();
    }

    #[test]
    fn hung_work_does_not_delay_the_output() {
        let (_release, mut reported) = run_dedicated(hang()).unwrap();
        assert_eq!(reported.try_recv(), Err(oneshot::error::TryRecvError::Empty));
    }

    #[test]
    #[should_panic = "a bug in the application"]
    fn panic_of_the_future_reaches_the_caller() {
        let _: io::Result<()> = run_dedicated(async { panic!("a bug in the application") });
    }

    #[tokio::test]
    async fn other_runtimes_are_never_blocked() {
        assert!(!try_defer(Box::new(|| unreachable!("no thread stands by"))));
        assert!(run_dedicated(async {}).unwrap_err().to_string().contains("inside a tokio runtime"));
    }
}
