//! The thread on which a node's state machine runs.

use core::time::Duration;
use std::sync::mpsc;

use tokio::sync::oneshot;

/// Time after which a job should return, even in the middle of a batch of commands, so that their callers get answers.
const TIME_SLICE: Duration = Duration::from_millis(10);
/// Stack size, in bytes, of the threads that call a state machine. It equals that of a main thread, so that a state machine
/// which works there does not overflow here.
pub(super) const STACK_BYTES: usize = 8 * 1024 * 1024;
/// Maximum time for which a node that stops waits for its state machine.
pub(super) const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// A job, which must not panic. It polls the callback that it is given, which returns `false` once its time slice is over.
type Job = Box<dyn FnOnce(&mut dyn FnMut() -> bool) + Send>;

/// A thread that runs one job after the other.
pub(super) struct ExecutorThread {
    job_sender: mpsc::Sender<Job>,
    /// Closes when the thread has ended.
    exit_receiver: oneshot::Receiver<()>,
}

impl ExecutorThread {
    /// Starts the thread. Its jobs run in the caller's tokio runtime and `tracing` span.
    #[expect(clippy::disallowed_types, reason = "a slice ends in real time")]
    pub(super) fn start() -> std::io::Result<ExecutorThread> {
        let (job_sender, job_receiver) = mpsc::channel::<Job>();
        let (exit_sender, exit_receiver) = oneshot::channel::<()>();
        let work = with_current_context(move || {
            for job in job_receiver {
                let started_at = std::time::Instant::now();
                let mut should_continue = || started_at.elapsed() < TIME_SLICE;
                job(&mut should_continue);
            }
            drop(exit_sender);
        });
        std::thread::Builder::new().name("rivven machine".to_owned()).stack_size(STACK_BYTES).spawn(work)?;
        Ok(ExecutorThread { job_sender, exit_receiver })
    }

    /// Queues a job, and returns without waiting for it.
    pub(super) fn run(&self, job: Job) {
        let _ = self.job_sender.send(job);
    }

    /// Waits until the queued jobs have run, and the thread has ended.
    pub(super) async fn stop(self) {
        drop(self.job_sender);
        let _ = self.exit_receiver.await;
    }
}

/// Wraps `work`, so that another thread can run it in the caller's tokio runtime, if any, and `tracing` span.
pub(super) fn with_current_context<T>(work: impl FnOnce() -> T + Send) -> impl FnOnce() -> T + Send {
    let runtime = tokio::runtime::Handle::try_current().ok();
    let span = tracing::Span::current();
    move || {
        let _runtime_guard = runtime.as_ref().map(tokio::runtime::Handle::enter);
        span.in_scope(work)
    }
}

/// Runs `work` on a new thread, where it may block, and waits for its result. A panic of `work` is propagated.
#[cfg(feature = "quic-base")]
pub(crate) fn run_blocking<T: Send>(work: impl FnOnce() -> T + Send) -> std::io::Result<T> {
    std::thread::scope(|scope| {
        let builder = std::thread::Builder::new().name("rivven start".to_owned()).stack_size(STACK_BYTES);
        let join_result = builder.spawn_scoped(scope, with_current_context(work))?.join();
        Ok(join_result.unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}
