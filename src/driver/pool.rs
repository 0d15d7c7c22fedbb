//! The threads that run background jobs.
//!
//! No job waits for another one: the pool grows whenever all of its threads are busy. The node bounds the number of jobs.
//! One thread is permanent, so that jobs still run, one at a time, while the process cannot start more threads.

use core::time::Duration;
use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex};

use tokio::sync::mpsc;

use super::executor::{STACK_BYTES, with_current_context};
use crate::base::primitives::{lock, unpoisoned};

/// Time after which a thread without a job ends.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// The idle timeout of the permanent thread.
const NO_IDLE_TIMEOUT: Duration = Duration::MAX;

type Job = Box<dyn FnOnce() + Send>;

#[derive(Default)]
struct Queue {
    jobs: VecDeque<Job>,
    /// Number of threads that wait for a job.
    idle_thread_count: usize,
    is_closed: bool,
}

#[derive(Default)]
struct Shared {
    queue: Mutex<Queue>,
    /// Wakes idle threads when a job is queued or the queue is closed.
    wakeup: Condvar,
}

/// A pool of threads. They end when it is dropped.
pub(super) struct Pool {
    shared: Arc<Shared>,
    /// Each thread holds a clone until it ends. Nothing is ever sent.
    exit_sender: mpsc::Sender<!>,
    /// Closes when the pool is dropped and all threads have ended. [`Pool::stop`] takes it before it drops the pool.
    exit_receiver: Option<mpsc::Receiver<!>>,
}

impl Pool {
    /// Creates a pool with its permanent thread.
    pub(super) fn start() -> std::io::Result<Pool> {
        let (exit_sender, exit_receiver) = mpsc::channel(1);
        let pool = Pool { shared: Arc::default(), exit_sender, exit_receiver: Some(exit_receiver) };
        pool.add_thread(NO_IDLE_TIMEOUT)?;
        Ok(pool)
    }

    /// Runs a job on an idle thread, or on a new one. If no thread can be started, the job stays queued.
    ///
    /// The job runs in the caller's tokio runtime and `tracing` span. It must not panic.
    pub(super) fn spawn(&self, job: impl FnOnce() + Send + 'static) {
        let job = Box::new(with_current_context(job));
        let mut queue = lock(&self.shared.queue);
        queue.jobs.push_back(job);
        let has_enough_idle_threads = queue.idle_thread_count >= queue.jobs.len();
        drop(queue);
        if has_enough_idle_threads {
            self.shared.wakeup.notify_one();
        } else if let Err(error) = self.add_thread(IDLE_TIMEOUT) {
            tracing::warn!(%error, "cannot start a thread, so a background job waits; raise the limit (`ulimit -u`)");
        }
    }

    /// Waits until the queued jobs have run, and the threads have ended.
    pub(super) async fn stop(mut self) {
        let Some(mut exit_receiver) = self.exit_receiver.take() else { return };
        drop(self);
        exit_receiver.recv().await;
    }

    fn add_thread(&self, idle_timeout: Duration) -> std::io::Result<()> {
        let shared = Arc::clone(&self.shared);
        let exit_sender = self.exit_sender.clone();
        let work = move || {
            while let Some(job) = next_job(&shared, idle_timeout) {
                job();
            }
            drop(exit_sender);
        };
        // The stack must suffice for the state machine, which runs in the pool if its own thread cannot start.
        std::thread::Builder::new().name("rivven job".to_owned()).stack_size(STACK_BYTES).spawn(work)?;
        Ok(())
    }
}

/// Waits for a job. Returns `None` after the idle timeout, or if the queue is closed and empty.
fn next_job(shared: &Shared, idle_timeout: Duration) -> Option<Job> {
    let mut queue = lock(&shared.queue);
    queue.idle_thread_count += 1;
    let wait_result = shared
        .wakeup
        .wait_timeout_while(queue, idle_timeout, |queue| queue.jobs.is_empty() && !queue.is_closed);
    let (mut queue, _) = unpoisoned(wait_result);
    queue.idle_thread_count -= 1;
    queue.jobs.pop_front()
}

impl Drop for Pool {
    fn drop(&mut self) {
        lock(&self.shared.queue).is_closed = true;
        self.shared.wakeup.notify_all();
    }
}
