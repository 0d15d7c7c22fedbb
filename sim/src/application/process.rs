//! A simulated process: a tokio runtime that runs only when the scheduler steps it.

use core::cell::Cell;
use core::future::poll_fn;
use core::pin::Pin;
use core::time::Duration;
use std::error::Error;
use std::rc::Rc;
use std::sync::Arc;

use rivven_cluster::rng::Seed;
use tokio::runtime::{Builder, EnterGuard, Runtime};
use tokio::task::{JoinHandle, LocalSet};
use tokio::time::{Instant, advance, sleep_until};

use super::context::Context;
use super::journal::{Cause, Journal};
use crate::kit::report::Lane;

/// The future of the `main` function of a process.
pub(super) type MainFuture = Pin<Box<dyn Future<Output = Result<(), Box<dyn Error>>>>>;

/// How `main` has returned.
pub(super) enum Exit {
    Success,
    /// The message of the error, followed by those of its sources.
    Error(String),
}

pub(super) struct Process {
    /// Identifies the process in the journal and the timeline.
    lane: Lane,
    journal: Arc<Journal>,
    runtime: Runtime,
    /// Holds `main`, and the other tasks that are not `Send`.
    tasks: LocalSet,
    main_task: JoinHandle<()>,
    /// Set by the main task when `main` returns.
    exit: Rc<Cell<Option<Exit>>>,
    /// Simulated time of the start, in milliseconds.
    started_at_ms: u64,
    /// The same time on the clock of the runtime.
    runtime_started_at: Instant,
}

impl Process {
    pub(super) fn start(lane: Lane, context: &Arc<Context>, seed: Seed, main: MainFuture) -> Process {
        let journal = &context.journal;
        let thread_context = Arc::clone(context);
        let mut builder = Builder::new_current_thread();
        // A task of `spawn_blocking` runs on another thread, and takes no simulated time.
        builder
            .enable_time()
            .start_paused(true)
            .on_thread_start(move || thread_context.attach_current_thread());
        seed_runtime(&mut builder, seed);
        let runtime = builder.build().expect("a runtime without IO needs nothing from the system");
        let tasks = LocalSet::new();
        let exit = Rc::new(Cell::new(None));
        let (runtime_started_at, main_task) = {
            let _guard = runtime.enter();
            let exit = Rc::clone(&exit);
            let run_main = async move {
                let main_exit = match main.await {
                    Ok(()) => Exit::Success,
                    Err(error) => Exit::Error(describe_error_chain(&*error)),
                };
                exit.set(Some(main_exit));
            };
            (Instant::now(), tasks.spawn_local(run_main))
        };
        Process {
            lane,
            journal: Arc::clone(journal),
            runtime,
            tasks,
            main_task,
            exit,
            started_at_ms: journal.now_ms(),
            runtime_started_at,
        }
    }

    /// Runs the tasks at the simulated time `now_ms`, until all of them wait. Returns how `main` has ended, if it has.
    pub(super) fn step(&self, now_ms: u64) -> Option<Exit> {
        let step_start = self.runtime_started_at + Duration::from_millis(now_ms - self.started_at_ms);
        let step_end = step_start + Duration::from_millis(1);
        let run_one_millisecond = async {
            // The clock of the runtime lags behind if a pause fault has kept the process from running.
            let clock_lag = step_start.saturating_duration_since(Instant::now());
            if !clock_lag.is_zero() {
                advance(clock_lag).await;
            }
            // When no task can run, tokio advances its clock to `step_end`. The tasks that then wake up run in the next step.
            // A crash ends the step early.
            tokio::select! {
                biased;
                () = sleep_until(step_end) => {}
                () = poll_fn(|cx| self.journal.poll_mid_step_crash(cx)) => {}
            }
            Instant::now()
        };
        let stopped_at = self
            .journal
            .run_step(self.lane, || self.runtime.block_on(self.tasks.run_until(run_one_millisecond)));
        // A step that a crash has interrupted also stops at another time, but then the journal ignores failures.
        if stopped_at != step_end {
            let text = format!(
                "{} has called `advance` or `resume` of tokio's clock; use `sleep` to let simulated time pass",
                self.journal.actor_name(self.lane)
            );
            self.journal.fail(Cause::Clock, text);
        }
        let exit = self.exit.take();
        let has_main_panicked = exit.is_none() && self.main_task.is_finished();
        if has_main_panicked {
            // The panic hook has already reported the panic with its location, unless it came from `resume_unwind`.
            self.journal
                .fail(Cause::UNLOCATED_PANIC, format!("{} panicked", self.journal.actor_name(self.lane)));
        }
        exit
    }

    /// Makes this the current runtime, without running its tasks.
    pub(super) fn enter_runtime(&self) -> EnterGuard<'_> {
        self.runtime.enter()
    }

    /// Drops all tasks, and waits for the blocking ones.
    pub(super) fn drop_tasks(self) {
        let guard = self.runtime.enter();
        drop(self.tasks);
        drop(guard);
        drop(self.runtime);
    }
}

/// Seeds the choices of `select!`, and the order in which a `watch` channel wakes its receivers.
#[cfg(tokio_unstable)]
fn seed_runtime(builder: &mut Builder, seed: Seed) {
    let seed_bytes = seed.stream("tokio", 0).draw().to_le_bytes();
    builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed_bytes));
}

/// Stable tokio takes its random numbers from the operating system.
#[cfg(not(tokio_unstable))]
fn seed_runtime(_builder: &mut Builder, _seed: Seed) {}

/// Joins the messages of an error and its sources. A message that the text already contains is not repeated.
fn describe_error_chain(error: &(dyn Error + 'static)) -> String {
    let mut text = error.to_string();
    let mut next_source = error.source();
    while let Some(source) = next_source {
        next_source = source.source();
        let message = source.to_string();
        if !text.contains(&message) {
            text = format!("{text}: {message}");
        }
    }
    text
}
