//! The threads that run background jobs.
//!
//! No job waits for another one: the pool grows whenever all of its threads are busy. The node bounds the number of jobs.

use core::time::Duration;
use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex};

use crate::base::primitives::{lock, unpoisoned};

/// Time after which a thread without a job ends.
const IDLE_TIME: Duration = Duration::from_secs(5);

type Job = Box<dyn FnOnce() + Send>;

#[derive(Default)]
struct Queue {
    jobs: VecDeque<Job>,
    /// Number of threads that wait for a job.
    idle: usize,
    is_closed: bool,
}

/// A pool of threads. They end when it is dropped.
#[derive(Default)]
pub(super) struct Pool(Arc<(Mutex<Queue>, Condvar)>);

impl Pool {
    /// Runs a job on an idle thread, or on a new one. If that cannot be started, the job is dropped.
    pub(super) fn run(&self, job: Job) -> std::io::Result<()> {
        let mut queue = lock(&self.0.0);
        if queue.idle > queue.jobs.len() {
            queue.jobs.push_back(job);
            drop(queue);
            self.0.1.notify_one();
            return Ok(());
        }
        drop(queue);
        let shared = Arc::clone(&self.0);
        let work = move || {
            for job in core::iter::once(job).chain(core::iter::from_fn(|| next(&shared))) {
                job();
            }
        };
        std::thread::Builder::new().name("rivven job".to_owned()).spawn(work).map(drop)
    }
}

/// Waits for a job. Returns `None` if the thread is to end.
fn next((queue, has_changed): &(Mutex<Queue>, Condvar)) -> Option<Job> {
    let mut queue = lock(queue);
    queue.idle += 1;
    let waited =
        has_changed.wait_timeout_while(queue, IDLE_TIME, |queue| queue.jobs.is_empty() && !queue.is_closed);
    let (mut queue, _) = unpoisoned(waited);
    queue.idle -= 1;
    queue.jobs.pop_front()
}

impl Drop for Pool {
    fn drop(&mut self) {
        lock(&self.0.0).is_closed = true;
        self.0.1.notify_all();
    }
}
