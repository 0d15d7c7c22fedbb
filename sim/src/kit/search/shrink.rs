//! Shrinks a failing scenario to a small one that violates the same invariant.
//!
//! The search applies delta debugging (Zeller and Hildebrandt 2002) to the fault plan, and then reduces the nodes,
//! clients and fault durations. This works because the random choices of one fault do not depend on the other faults.

use core::time::Duration;

use rivven_cluster::primitives::{saturating_u64, to_usize};

use crate::kit::faults::Window;

/// Shortest duration of a fault that is tried, in milliseconds.
const FAULT_DURATION_MIN_MS: u64 = 20;

/// The smallest scenario that was found.
#[derive(Clone, Debug)]
pub struct Shrunk<S, V> {
    /// The scenario.
    pub scenario: S,
    /// The violation that the scenario causes.
    pub violation: V,
    /// Number of runs that the search took.
    pub runs: u64,
}

/// A scenario that can be shrunk.
pub trait Shrink: Clone + PartialEq + 'static {
    /// Reductions other than removing faults. Each is repeated as long as the same invariant is violated.
    const REDUCTIONS: &'static [fn(&Self) -> Option<Self>];

    /// Returns the fault plan.
    fn faults(&self) -> &[Window];

    /// Returns a mutable reference to the fault plan.
    fn faults_mut(&mut self) -> &mut Vec<Window>;

    /// Returns `true` if the protocol is expected to tolerate the faults. Only faults that destroy data have a budget.
    fn is_within_fault_budget(&self) -> bool {
        true
    }
}

/// Finds a small scenario that violates the same invariant, in at most `runs_max` runs.
///
/// `find_failure` runs a scenario. If the invariant is violated, it returns the violation and its simulated time.
pub fn shrink_any<S: Shrink, V>(
    scenario: &S,
    violation: V,
    runs_max: u64,
    find_failure: &dyn Fn(&S) -> Option<(V, Duration)>,
) -> Shrunk<S, V> {
    let run_all = |scenarios: &[S]| scenarios.iter().map(find_failure).collect();
    let always_continue = |_: &Shrunk<S, V>| true;
    Shrinker { runs_max, jobs: 1, find_failures: &run_all, on_progress: &always_continue }
        .shrink(scenario, violation)
}

/// The violation of a run and its simulated time, if the run has failed.
type RunResult<V> = Option<(V, Duration)>;

/// The budget and the callbacks of a search.
pub(crate) struct Shrinker<'a, S, V> {
    pub(crate) runs_max: u64,
    /// Number of scenarios that are tried at once. The first one that fails counts, so the result does not depend on this number.
    pub(crate) jobs: usize,
    /// Runs scenarios, and returns one result for each.
    pub(crate) find_failures: &'a dyn Fn(&[S]) -> Vec<RunResult<V>>,
    /// Receives the smallest scenario so far, and returns whether to continue.
    pub(crate) on_progress: &'a dyn Fn(&Shrunk<S, V>) -> bool,
}

impl<S: Shrink, V> Shrinker<'_, S, V> {
    pub(crate) fn shrink(mut self, scenario: &S, violation: V) -> Shrunk<S, V> {
        let mut best = Shrunk { scenario: scenario.clone(), violation, runs: 1 };
        let should_continue = (self.on_progress)(&best);
        if should_continue {
            self.remove_faults_after_violation(&mut best);
            self.remove_fault_groups(&mut best);
            self.apply_while_failing(&mut best, S::REDUCTIONS.len(), &|scenario, index| {
                S::REDUCTIONS[index](scenario)
            });
            let fault_count = best.scenario.faults().len();
            self.apply_while_failing(&mut best, fault_count, &with_halved_fault);
            self.remove_fault_groups(&mut best);
        }
        best
    }

    /// Adopts the first candidate that breaks the same rule as the best scenario, and returns its index.
    ///
    /// A candidate is `None` if its change does not apply to the best scenario.
    fn adopt_first_failing(&mut self, best: &mut Shrunk<S, V>, candidates: Vec<Option<S>>) -> Option<usize> {
        let runs_left = to_usize(self.runs_max.saturating_sub(best.runs));
        let mut indexes = Vec::new();
        let mut scenarios = Vec::new();
        for (index, candidate) in candidates.into_iter().enumerate() {
            if scenarios.len() == runs_left {
                break;
            }
            if let Some(scenario) = candidate
                && scenario != best.scenario
                && scenario.is_within_fault_budget()
            {
                indexes.push(index);
                scenarios.push(scenario);
            }
        }
        let failures = scenarios.chunks(self.jobs.max(1)).flat_map(self.find_failures);
        for ((index, scenario), failure) in indexes.into_iter().zip(&scenarios).zip(failures) {
            best.runs += 1;
            let Some((violation, _)) = failure else { continue };
            best.scenario = scenario.clone();
            best.violation = violation;
            let should_continue = (self.on_progress)(best);
            if !should_continue {
                // Without a budget, all remaining phases end at once.
                self.runs_max = 0;
            }
            return Some(index);
        }
        None
    }

    /// Removes the faults that begin after the violation, because they cannot have caused it.
    fn remove_faults_after_violation(&mut self, best: &mut Shrunk<S, V>) {
        best.runs += 1;
        let failure = (self.find_failures)(core::slice::from_ref(&best.scenario)).remove(0);
        let Some((_, violated_at)) = failure else {
            return;
        };
        let violated_at_ms = saturating_u64(violated_at.as_millis());
        let mut smaller = best.scenario.clone();
        smaller.faults_mut().retain(|window| window.begins <= violated_at_ms);
        self.adopt_first_failing(best, vec![Some(smaller)]);
    }

    /// Removes smaller and smaller groups of faults, until no single fault can be removed (delta debugging).
    fn remove_fault_groups(&mut self, best: &mut Shrunk<S, V>) {
        let mut group_count = 1;
        while best.runs < self.runs_max && !best.scenario.faults().is_empty() {
            let fault_count = best.scenario.faults().len();
            let group_size = fault_count.div_ceil(group_count);
            let without_group = |start: usize| {
                let mut smaller = best.scenario.clone();
                smaller.faults_mut().drain(start..(start + group_size).min(fault_count));
                Some(smaller)
            };
            let candidates = (0..fault_count).step_by(group_size).map(without_group).collect();
            let has_removed_group = self.adopt_first_failing(best, candidates).is_some();
            if has_removed_group {
                group_count = group_count.saturating_sub(1).max(2);
            } else if group_size == 1 {
                return;
            } else {
                group_count = (group_count * 2).min(fault_count);
            }
        }
    }

    /// Applies each of `change_count` changes in turn, for as long as the rule is still broken.
    fn apply_while_failing(
        &mut self,
        best: &mut Shrunk<S, V>,
        change_count: usize,
        change: &dyn Fn(&S, usize) -> Option<S>,
    ) {
        let mut first_index = 0;
        loop {
            let candidates = (first_index..change_count).map(|index| change(&best.scenario, index)).collect();
            let Some(skipped_count) = self.adopt_first_failing(best, candidates) else { return };
            // The change that has just succeeded is tried again.
            first_index += skipped_count;
        }
    }
}

/// Returns the scenario in which one fault lasts half as long.
fn with_halved_fault<S: Shrink>(scenario: &S, index: usize) -> Option<S> {
    let mut shorter = scenario.clone();
    let window = shorter.faults_mut().get_mut(index)?;
    let half_duration_ms = (window.ends - window.begins) / 2;
    window.ends = window.begins + half_duration_ms;
    (half_duration_ms >= FAULT_DURATION_MIN_MS).then_some(shorter)
}
