//! Repeats and shrinks a run that has failed.
//!
//! A *plan* lists the random faults of a run. Its times are *plan time*, which advances only while the test injects them.

use core::cell::RefCell;
use core::time::Duration;

use super::difference;
use super::journal::{Cause, Outcome};
use super::plan::Plan;
use super::run::Runner;
use crate::kit::faults::Window;
use crate::kit::search::shrink::shrink_sequentially;

/// Number of runs that measure how often a nondeterministic failure repeats, including the first.
pub(super) const DETERMINISM_RUNS: u64 = 10;
/// Number of runs of each smaller plan, if the failure is nondeterministic.
const ATTEMPTS_PER_PLAN: u64 = 3;
/// Simulated time that shrinking may take, in milliseconds. Real time would make its result depend on the machine.
const SHRINKING_BUDGET_MS: u64 = 1_000_000;
/// Multiplies the budget of a simulation without nodes. It runs much faster, because nodes cost most of the real time.
const BUDGET_FACTOR_WITHOUT_NODES: u64 = 5;
/// Time for which a smaller plan may run beyond the original failure, in milliseconds.
const RUN_TIME_MARGIN_MS: u64 = 5000;
/// Bounds on the number of plans that shrinking may try, whatever the budget.
const PLANS_MIN: u64 = 8;
const PLANS_MAX: u64 = 100;

/// What further runs have shown about a failure.
pub(super) struct Explanation {
    pub(super) original: Outcome,
    /// A run with a smaller plan that fails in the same way.
    pub(super) shrunk: Option<Outcome>,
    pub(super) nondeterminism: Option<Nondeterminism>,
}

pub(super) struct Nondeterminism {
    /// Describes where two runs of the seed first differ.
    pub(super) difference: String,
    /// Number of runs among [`DETERMINISM_RUNS`] that have failed in the same way.
    pub(super) failure_count: u64,
}

impl Explanation {
    /// Explains a failure without repeating or shrinking it.
    pub(super) fn without_reruns(original: Outcome) -> Explanation {
        Explanation { original, shrunk: None, nondeterminism: None }
    }

    /// Explains the failure of a seed.
    pub(super) fn of_seed(runner: &Runner, original: Outcome) -> Explanation {
        // The thread of a run that hangs cannot be stopped, so each rerun would leak another one.
        if original.failure_cause() == Some(&Cause::Watchdog) {
            return Explanation::without_reruns(original);
        }
        let seed = original.plan.seed;
        // The first run of a process initializes lazy statics, so it may differ from all later ones.
        let original = runner.rerun_if_cold(original, || runner.run_seed(seed));
        let nondeterminism = detect_nondeterminism(runner, &original);
        let shrunk = match &nondeterminism {
            // One run of each plan is enough.
            None => shrink(runner, &original, 1),
            // A failure that never repeats cannot be shrunk.
            Some(Nondeterminism { failure_count: 1, .. }) => None,
            Some(_) => shrink(runner, &original, ATTEMPTS_PER_PLAN),
        };
        Explanation { original, shrunk, nondeterminism }
    }
}

/// Runs the seed again. If the two runs differ, measures how often the failure repeats.
fn detect_nondeterminism(runner: &Runner, original: &Outcome) -> Option<Nondeterminism> {
    let second_run = runner.run_seed(original.plan.seed);
    let difference =
        difference::describe_first_difference(original, &second_run, runner.settings.has_seeded_std())?;
    // Two runs have taken place already.
    let reruns = (2..DETERMINISM_RUNS).map(|_| runner.run_seed(original.plan.seed));
    // The original run is the first failure.
    let mut failure_count = 1;
    for run in core::iter::once(second_run).chain(reruns) {
        if run.failure_cause() == original.failure_cause() {
            failure_count += 1;
        }
    }
    Some(Nondeterminism { difference, failure_count })
}

/// Returns the run of the smallest plan that fails like `original`. Each plan is run up to `attempts_per_plan` times.
fn shrink(runner: &Runner, original: &Outcome, attempts_per_plan: u64) -> Option<Outcome> {
    let limits_watch_history = original.plan.history.is_some();
    let has_nothing_to_remove = original.plan.faults.is_empty() && !limits_watch_history;
    if has_nothing_to_remove {
        return None;
    }
    let smallest_failing_run = RefCell::new(None);
    let run_until_ms = original.ended_at_ms + RUN_TIME_MARGIN_MS;
    // If a plan reproduces the failure, this returns the plan time after which faults no longer matter.
    let reproduce = |plan: &Plan| {
        if *plan == original.plan {
            return Some(last_fault_start(original));
        }
        for _ in 0..attempts_per_plan {
            let run = runner.run_plan(plan, run_until_ms);
            if run.failure_cause() == original.failure_cause() {
                let last_fault_at = last_fault_start(&run);
                smallest_failing_run.replace(Some(run));
                return Some(last_fault_at);
            }
        }
        None
    };
    let budget_ms = if runner.settings.node_count == 0 {
        BUDGET_FACTOR_WITHOUT_NODES * SHRINKING_BUDGET_MS
    } else {
        SHRINKING_BUDGET_MS
    };
    let affordable_plan_count = budget_ms / attempts_per_plan / run_until_ms;
    let plans_max = affordable_plan_count.clamp(PLANS_MIN, PLANS_MAX);
    // The shrinker can carry a description of the violation. It is `()` here, because the whole run is kept instead.
    shrink_sequentially(&original.plan, (), plans_max, &|plan: &Plan| {
        reproduce(plan).map(|last_fault_at| ((), last_fault_at))
    });
    smallest_failing_run.take()
}

/// Returns the plan time at which the last random fault of a run began, or zero if none did.
fn last_fault_start(outcome: &Outcome) -> Duration {
    let has_begun = |planned: &&Window| outcome.started_faults.iter().any(|started| started.id == planned.id);
    let starts_ms = outcome.plan.faults.iter().filter(has_begun).map(|window| window.begins);
    Duration::from_millis(starts_ms.max().unwrap_or_default())
}
