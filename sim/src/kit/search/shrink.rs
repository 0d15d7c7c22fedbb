//! Shrinks a failing scenario to a small one that violates the same invariant.
//!
//! The search applies delta debugging (Zeller and Hildebrandt 2002) to the fault plan, and then reduces the nodes,
//! clients and fault durations. This works because the random choices of one fault do not depend on the other faults.

use core::time::Duration;

use rivven_cluster::primitives::saturating_u64;

use crate::kit::faults::Window;

/// Shortest duration of a fault that is tried, in milliseconds.
const WINDOW_MIN: u64 = 20;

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

    /// Returns `true` if the protocol is expected to tolerate the faults.
    fn is_within_budget(&self) -> bool;
}

/// Finds a small scenario that violates the same invariant, in at most `runs_max` runs.
///
/// `fails` runs a scenario. If the invariant is violated, it returns the violation and its simulated time.
pub fn shrink_any<S: Shrink, V>(
    scenario: &S,
    violation: V,
    runs_max: u64,
    fails: &dyn Fn(&S) -> Option<(V, Duration)>,
) -> Shrunk<S, V> {
    let best = Shrunk { scenario: scenario.clone(), violation, runs: 1 };
    let mut search = Search { fails, best, runs_max };
    search.end_at_the_violation();
    search.drop_faults();
    search.reduce();
    search.shorten_windows();
    search.drop_faults();
    search.best
}

struct Search<'a, S, V> {
    fails: &'a dyn Fn(&S) -> Option<(V, Duration)>,
    best: Shrunk<S, V>,
    runs_max: u64,
}

impl<S: Shrink, V> Search<'_, S, V> {
    /// Keeps a scenario as the best if it breaks the same rule. Returns whether it does.
    fn try_scenario(&mut self, scenario: S) -> bool {
        if self.best.runs >= self.runs_max || scenario == self.best.scenario || !scenario.is_within_budget() {
            return false;
        }
        self.best.runs += 1;
        let Some((violation, _)) = (self.fails)(&scenario) else { return false };
        self.best.scenario = scenario;
        self.best.violation = violation;
        true
    }

    /// Removes the faults that begin after the violation, because they cannot have caused it.
    fn end_at_the_violation(&mut self) {
        self.best.runs += 1;
        let Some((_, simulated)) = (self.fails)(&self.best.scenario) else { return };
        let now = saturating_u64(simulated.as_millis());
        let mut shorter = self.best.scenario.clone();
        shorter.faults_mut().retain(|window| window.begins <= now);
        self.try_scenario(shorter);
    }

    /// Removes smaller and smaller groups of faults, until no single fault can be removed (delta debugging).
    fn drop_faults(&mut self) {
        let mut none = self.best.scenario.clone();
        none.faults_mut().clear();
        if self.try_scenario(none) {
            return;
        }
        let mut parts = 2;
        while self.best.runs < self.runs_max {
            let count = self.best.scenario.faults().len();
            if count == 0 {
                return;
            }
            let size = count.div_ceil(parts);
            let dropped = (0..count).step_by(size).any(|start| {
                let mut smaller = self.best.scenario.clone();
                smaller.faults_mut().drain(start..(start + size).min(count));
                self.try_scenario(smaller)
            });
            if dropped {
                parts = parts.saturating_sub(1).max(2);
            } else if size == 1 {
                return;
            } else {
                parts = (parts * 2).min(count);
            }
        }
    }

    fn reduce(&mut self) {
        for reduction in S::REDUCTIONS {
            while let Some(smaller) = reduction(&self.best.scenario) {
                if !self.try_scenario(smaller) {
                    break;
                }
            }
        }
    }

    /// Halves the duration of each fault, as long as the rule is still broken.
    fn shorten_windows(&mut self) {
        for place in 0..self.best.scenario.faults().len() {
            loop {
                let mut shorter = self.best.scenario.clone();
                let Some(window) = shorter.faults_mut().get_mut(place) else { break };
                let half = (window.ends - window.begins) / 2;
                window.ends = window.begins + half;
                if half < WINDOW_MIN || !self.try_scenario(shorter) {
                    break;
                }
            }
        }
    }
}
