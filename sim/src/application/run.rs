//! Starts a run on a thread of its own. The calling thread is its watchdog, which fails a run that hangs.
//!
//! Both threads share the [`Journal`], which records the events and the outcome of the run.

use core::time::Duration;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;

use super::chaos::FaultSource;
use super::events::collect_events;
use super::hooks::route_panics_to;
use super::journal::{Cause, Journal, Outcome};
use super::plan::Plan;
use super::scheduler::{Scheduler, TestFn};
use super::settings::Settings;
use crate::kit::runtime::panics::catch_panic;

/// Stack size of the thread of a run. It is large because the futures of an unoptimized build are.
const STACK_BYTES: usize = 64 * 1024 * 1024;
/// Number of checks without progress after which the watchdog gives up.
///
/// A single timeout would also expire while the computer is suspended.
const IDLE_CHECKS_MAX: u32 = 20;

/// The value of `until_ms` for a run that lasts until its test has ended.
pub(super) const NO_TIME_LIMIT: u64 = u64::MAX;

/// Runs a test with its settings, for one seed or plan at a time.
pub(super) struct Runner {
    pub(super) settings: Settings,
    pub(super) test: TestFn,
}

impl Runner {
    /// Runs a seed, and draws its random faults.
    pub(super) fn run_seed(&self, seed: u64) -> Outcome {
        self.run(Plan::empty(seed, self.settings.node_count), FaultSource::Generator, NO_TIME_LIMIT)
    }

    /// Runs a seed with the random faults of a plan. The run passes if it reaches the time `until_ms`, in milliseconds.
    pub(super) fn run_plan(&self, plan: &Plan, until_ms: u64) -> Outcome {
        self.run(plan.clone(), FaultSource::Plan, until_ms)
    }

    /// Repeats a run if it may have been *cold*: the first in this process to initialize some lazy static.
    ///
    /// A lazy static may create a `HashMap`, which changes the hash keys of all later maps. With a seeded standard library,
    /// a cold run can therefore differ from all others. So this returns the second outcome, unless only the first run has failed.
    pub(super) fn rerun_if_cold(
        &self,
        first_outcome: Outcome,
        run_again: impl FnOnce() -> Outcome,
    ) -> Outcome {
        let has_hung = first_outcome.failure_cause() == Some(&Cause::Watchdog);
        if !self.settings.has_seeded_std() || has_hung {
            return first_outcome;
        }
        let second_outcome = run_again();
        if first_outcome.failure.is_some() && second_outcome.failure.is_none() {
            first_outcome
        } else {
            second_outcome
        }
    }

    fn run(&self, plan: Plan, fault_source: FaultSource, until_ms: u64) -> Outcome {
        let thread_builder =
            thread::Builder::new().name(format!("seed {}", plan.seed)).stack_size(STACK_BYTES);
        let journal = Arc::new(Journal::new(plan, &self.settings.required_situations));
        let (outcome_sender, outcome_receiver) = mpsc::channel();
        let settings = self.settings.clone();
        let test = Arc::clone(&self.test);
        let thread_journal = Arc::clone(&journal);
        let thread_main = move || {
            route_panics_to(&thread_journal);
            let _tracing_guard = collect_events();
            // The scheduler lives outside of `run_scheduler`, so that it can be torn down after a panic.
            let mut scheduler = None;
            let run_scheduler = || {
                // This panics if the configuration is invalid.
                let new_scheduler =
                    Scheduler::new(&settings, &test, Arc::clone(&thread_journal), fault_source);
                scheduler.insert(new_scheduler).run(until_ms);
            };
            if let Err(text) = catch_panic(run_scheduler) {
                thread_journal.fail(Cause::UNLOCATED_PANIC, format!("a panic:\n{text}"));
            }
            // If the watchdog has given up, it has taken the outcome itself.
            if let Some(outcome) = thread_journal.take_outcome() {
                let _ = outcome_sender.send(outcome);
            }
            if let Some(scheduler) = scheduler {
                scheduler.tear_down();
            }
        };
        // A thread that hangs cannot be joined, so this one is detached. The channel closes when it has ended.
        thread_builder.spawn(thread_main).expect("the system can start a thread for the run");
        run_watchdog(&journal, &outcome_receiver, self.settings.watchdog_timeout)
    }
}

/// Waits until a run has ended, or has made no progress for `timeout`.
fn run_watchdog(journal: &Journal, outcome_receiver: &Receiver<Outcome>, timeout: Duration) -> Outcome {
    let mut outcome = None;
    let mut last_step_count = 0;
    let mut idle_checks = 0;
    while idle_checks < IDLE_CHECKS_MAX {
        match outcome_receiver.recv_timeout(timeout / IDLE_CHECKS_MAX) {
            // Keep waiting until the thread has torn down the run, which closes the channel.
            Ok(final_outcome) => outcome = Some(final_outcome),
            Err(RecvTimeoutError::Timeout) => {
                let step_count = journal.step_count();
                idle_checks = if step_count == last_step_count { idle_checks + 1 } else { 0 };
                last_step_count = step_count;
            }
            Err(RecvTimeoutError::Disconnected) => break,
        }
    }
    if let Some(outcome) = outcome {
        return outcome;
    }
    // If the running code belongs to no live process, it is a destructor of a process that has crashed.
    let culprit = match journal.live_actor() {
        Some(actor) => format!("a task of {}", journal.actor_name(actor)),
        None => "a destructor".to_owned(),
    };
    let text = format!(
        "{culprit} has kept simulated time from advancing for {timeout:?} of real time.\n\
         Either it blocks its thread, or it loops without waiting for a timer or the network; `yield_now` is not enough.\n\
         A closure in `spawn_blocking` that does not end has the same effect.\n\
         With `seeded_std`, so does a blocking wait with a timeout, because `Instant` stands still in it.\n\
         If it only computes for that long, raise `Simulation::watchdog`."
    );
    journal.fail(Cause::Watchdog, text);
    // The thread of the run may have taken the outcome in the meantime, and then sends it.
    journal
        .take_outcome()
        .or_else(|| outcome_receiver.recv().ok())
        .expect("one of the two threads concludes the run")
}
