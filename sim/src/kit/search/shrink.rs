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
    /// Ways to make a scenario smaller, other than removing faults. Each returns `None` if it does not apply.
    ///
    /// A reduction is repeated as long as the same invariant is violated.
    const REDUCTIONS: &'static [fn(&Self) -> Option<Self>];

    /// Returns the fault plan: each fault with its window of time.
    fn faults(&self) -> &[Window];

    /// Returns a mutable reference to the fault plan.
    fn faults_mut(&mut self) -> &mut Vec<Window>;

    /// Returns whether the protocol is expected to tolerate the faults.
    ///
    /// For example, a cluster with fewer nodes may no longer tolerate the same number of wiped disks.
    fn is_within_fault_budget(&self) -> bool {
        true
    }
}

/// Finds a small scenario that violates the same invariant, in at most `runs_max` runs.
///
/// `find_failure` runs a scenario. If the invariant is violated, it returns the violation and its simulated time.
pub fn shrink_sequentially<S: Shrink, V>(
    scenario: &S,
    violation: V,
    runs_max: u64,
    find_failure: &dyn Fn(&S) -> RunResult<V>,
) -> Shrunk<S, V> {
    let run_all = |scenarios: &[S]| scenarios.iter().map(find_failure).collect();
    let always_continue = |_: &Shrunk<S, V>| true;
    Shrinker { runs_max, parallelism: 1, run_scenarios: &run_all, on_progress: &always_continue }
        .shrink(scenario, violation)
}

/// `Some((violation, violated_at))` if a run has violated the invariant in question, with the simulated time.
type RunResult<V> = Option<(V, Duration)>;

/// The limits and the callbacks of a search.
pub(crate) struct Shrinker<'a, S, V> {
    pub(crate) runs_max: u64,
    /// Number of scenarios that are tried at once. The first one that fails counts, so the result does not depend on this number.
    pub(crate) parallelism: usize,
    /// Runs scenarios, and returns one result for each.
    pub(crate) run_scenarios: &'a dyn Fn(&[S]) -> Vec<RunResult<V>>,
    /// Receives the smallest scenario so far, and returns whether to continue.
    pub(crate) on_progress: &'a dyn Fn(&Shrunk<S, V>) -> bool,
}

impl<S: Shrink, V> Shrinker<'_, S, V> {
    pub(crate) fn shrink(mut self, scenario: &S, violation: V) -> Shrunk<S, V> {
        // The caller's run, which has found the violation, counts as the first.
        let mut best = Shrunk { scenario: scenario.clone(), violation, runs: 1 };
        let should_continue = (self.on_progress)(&best);
        if !should_continue {
            return best;
        }
        self.remove_faults_after_violation(&mut best);
        self.remove_fault_groups(&mut best);
        let with_reduction = |scenario: &S, index: usize| S::REDUCTIONS[index](scenario);
        self.apply_changes_while_failing(&mut best, S::REDUCTIONS.len(), &with_reduction);
        let fault_count = best.scenario.faults().len();
        self.apply_changes_while_failing(&mut best, fault_count, &with_halved_fault);
        // The other changes may have made more faults unnecessary.
        self.remove_fault_groups(&mut best);
        best
    }

    /// Replaces `best` by the first candidate that still violates the invariant, and returns that candidate's index.
    ///
    /// A candidate is `None` if its change does not apply to the best scenario.
    fn adopt_first_failing(&mut self, best: &mut Shrunk<S, V>, candidates: Vec<Option<S>>) -> Option<usize> {
        let runs_left = to_usize(self.runs_max.saturating_sub(best.runs));
        // The candidates that are worth a run, and the index of each in `candidates`.
        let mut candidate_indexes = Vec::new();
        let mut scenarios = Vec::new();
        for (index, candidate) in candidates.into_iter().enumerate() {
            if scenarios.len() == runs_left {
                break;
            }
            if let Some(scenario) = candidate
                && scenario != best.scenario
                && scenario.is_within_fault_budget()
            {
                candidate_indexes.push(index);
                scenarios.push(scenario);
            }
        }
        // The iterator is lazy, so no chunk runs after the first failure.
        let chunk_size = self.parallelism.max(1);
        let results = scenarios.chunks(chunk_size).flat_map(self.run_scenarios);
        for (scenario_index, (scenario, result)) in scenarios.iter().zip(results).enumerate() {
            best.runs += 1;
            let Some((violation, _violated_at)) = result else { continue };
            best.scenario = scenario.clone();
            best.violation = violation;
            let should_continue = (self.on_progress)(best);
            if !should_continue {
                // Cancel the search: with no runs left, all remaining phases end at once.
                self.runs_max = 0;
            }
            return Some(candidate_indexes[scenario_index]);
        }
        None
    }

    /// Removes the faults that begin after the violation, because they cannot have caused it.
    fn remove_faults_after_violation(&mut self, best: &mut Shrunk<S, V>) {
        best.runs += 1;
        // Run the scenario again to learn the time of its violation.
        let mut results = (self.run_scenarios)(core::slice::from_ref(&best.scenario));
        let Some((_, violated_at)) = results.remove(0) else { return };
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
                let end = (start + group_size).min(fault_count);
                smaller.faults_mut().drain(start..end);
                Some(smaller)
            };
            let candidates = (0..fault_count).step_by(group_size).map(without_group).collect();
            let has_removed_group = self.adopt_first_failing(best, candidates).is_some();
            if has_removed_group {
                // One group is gone. Keep the size of the others, but split the plan at least in two.
                group_count = group_count.saturating_sub(1).max(2);
            } else if group_size == 1 {
                return;
            } else {
                group_count = (group_count * 2).min(fault_count);
            }
        }
    }

    /// Applies each of `change_count` changes in turn, for as long as the invariant is still violated.
    ///
    /// `change(scenario, index)` returns the scenario after the change with this index, or `None` if it does not apply.
    fn apply_changes_while_failing(
        &mut self,
        best: &mut Shrunk<S, V>,
        change_count: usize,
        change: &dyn Fn(&S, usize) -> Option<S>,
    ) {
        let mut first_index = 0;
        loop {
            let candidates = (first_index..change_count).map(|index| change(&best.scenario, index)).collect();
            let Some(adopted_offset) = self.adopt_first_failing(best, candidates) else { return };
            // Continue with the change that has just succeeded, because it may succeed again.
            first_index += adopted_offset;
        }
    }
}

/// Returns the scenario in which one fault lasts half as long, or `None` if that fault would be too short.
fn with_halved_fault<S: Shrink>(scenario: &S, index: usize) -> Option<S> {
    let mut shorter = scenario.clone();
    let window = shorter.faults_mut().get_mut(index)?;
    let half_duration_ms = (window.ends - window.begins) / 2;
    if half_duration_ms < FAULT_DURATION_MIN_MS {
        return None;
    }
    window.ends = window.begins + half_duration_ms;
    Some(shorter)
}
