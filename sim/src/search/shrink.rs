//! Shrinks a failing scenario to a small one that violates the same invariant.
//!
//! The search applies delta debugging (Zeller and Hildebrandt 2002) to the fault plan, and then reduces the nodes,
//! clients and fault durations. This works because the random choices of one fault do not depend on the other faults.

use core::time::Duration;

use crate::checkers::Violation;
use crate::faults::{Fault, Window, budget, damaged_nodes, voters_taken};
use crate::scenario::Scenario;
use crate::scenario::shape::Shape;
use crate::world::Report;

/// Shortest duration of a fault that is tried, in milliseconds.
const WINDOW_MIN: u64 = 20;

/// The smallest scenario that was found.
#[derive(Clone, Debug)]
pub struct Shrunk<S = Scenario, V = Violation> {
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
/// `run` runs one scenario. For the built-in application, call [`world::run`](crate::world::run) in it.
///
/// Returns `None` if `scenario` violates no invariant.
pub fn shrink(scenario: &Scenario, runs_max: u64, run: &dyn Fn(&Scenario) -> Report) -> Option<Shrunk> {
    let violation = run(scenario).violation?;
    let rule = violation.rule;
    let fails = |scenario: &Scenario| {
        let report = run(scenario);
        let violation = report.violation.filter(|found| found.rule == rule)?;
        Some((violation, report.simulated))
    };
    Some(shrink_any(scenario, violation, runs_max, &fails))
}

/// Like [`shrink`], but for any type of scenario.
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

/// Reruns a failing scenario once per fault, without that fault. Returns each fault with the remaining violation.
pub fn blame(scenario: &Scenario, run: &dyn Fn(&Scenario) -> Report) -> Vec<(Window, Option<Violation>)> {
    let each = scenario.faults.iter().map(|window| {
        let mut without = scenario.clone();
        without.faults.retain(|other| other.id != window.id);
        (window.clone(), run(&without).violation)
    });
    each.collect()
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
        (self.best.scenario, self.best.violation) = (scenario, violation);
        true
    }

    /// Removes the faults that begin after the violation, because they cannot have caused it.
    fn end_at_the_violation(&mut self) {
        self.best.runs += 1;
        let Some((_, simulated)) = (self.fails)(&self.best.scenario) else { return };
        let now = u64::try_from(simulated.as_millis()).unwrap_or(u64::MAX);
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

impl Shrink for Scenario {
    const REDUCTIONS: &'static [fn(&Scenario) -> Option<Scenario>] = &[
        |scenario| changed(scenario, |shape| shape.coordinators = 0),
        |scenario| changed(scenario, |shape| shape.coordinators = shape.coordinators.saturating_sub(1)),
        |scenario| changed(scenario, |shape| shape.group_members = 0),
        |scenario| changed(scenario, |shape| shape.clients = shape.clients.max(2) - 1),
        without_a_node,
        |scenario| changed(scenario, |shape| (shape.link_kbits, shape.stall_micros) = (0, 0)),
        |scenario| {
            changed(scenario, |shape| {
                (shape.rest, shape.tidies, shape.records_flights) = (None, false, false)
            })
        },
        |scenario| {
            changed(scenario, |shape| {
                (shape.blunders, shape.adds_by_hand, shape.gossips_at_wildcard) = Default::default();
            })
        },
        |scenario| changed(scenario, |shape| shape.backs_up = false),
        |scenario| changed(scenario, |shape| shape.restricts = false),
        |scenario| changed(scenario, |shape| (shape.knobs, shape.record_limits) = Default::default()),
    ];

    fn faults(&self) -> &[Window] {
        &self.faults
    }

    fn faults_mut(&mut self) -> &mut Vec<Window> {
        &mut self.faults
    }

    /// Checks that a smaller cluster can still survive the faults.
    fn is_within_budget(&self) -> bool {
        let leaves_voters = |window: &Window| {
            let removed = if let Fault::JointRemoval { nodes } = &window.fault { nodes.len() } else { 0 };
            u64::try_from(removed).unwrap_or(u64::MAX) < self.shape.founders()
        };
        if !self.faults.iter().all(leaves_voters) {
            return false;
        }
        let lasting = self.faults.iter().filter(|window| window.ends > self.shape.faults_until);
        let mut broken = damaged_nodes(&self.faults);
        broken.extend(lasting.flat_map(|window| window.fault.nodes()));
        broken.len() <= budget(&self.shape, voters_taken(&self.faults))
    }
}

/// Returns the scenario with a simpler shape, unless it has that already.
fn changed(scenario: &Scenario, change: impl FnOnce(&mut Shape)) -> Option<Scenario> {
    let mut smaller = scenario.clone();
    change(&mut smaller.shape);
    (smaller != *scenario).then_some(smaller)
}

fn without_a_node(scenario: &Scenario) -> Option<Scenario> {
    let mut smaller = scenario.clone();
    smaller.shape.nodes = scenario.shape.nodes.checked_sub(1).filter(|nodes| *nodes > 0)?;
    smaller.shape.newcomers = smaller.shape.newcomers.saturating_sub(1);
    smaller.shape.successors = smaller.shape.successors.saturating_sub(1);
    smaller.faults.retain(|window| !window.fault.nodes().contains(&scenario.shape.nodes));
    Some(smaller)
}

/// Formats a failing scenario as a test for `sim/tests/simulator/seeds.rs`.
pub fn as_test(shrunk: &Shrunk) -> String {
    let Scenario { seed, world, .. } = shrunk.scenario;
    let rule = shrunk.violation.rule.to_string().replace('-', "_");
    format!(
        "/// {}\n#[test]\nfn {world}_seed_{seed}_keeps_{rule}() {{\n    passes(r#\"{}\"#);\n}}\n",
        shrunk.violation.what.replace('\n', " "),
        shrunk.scenario.to_line(),
    )
}
