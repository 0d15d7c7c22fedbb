//! Sweeps seeds, shrinks a failing scenario, and finds the moment at which its violation became inevitable.

use core::ops::{Range, RangeInclusive};
use core::time::Duration;
use std::collections::BTreeMap;
use std::sync::Mutex;

use rivven_cluster::primitives::lock;

use super::engine::{Reseed, run_with_reseed};
use super::{Answer, Protocol, Question, Report, Scenario, Trace, Violation, run};
use crate::kit::faults::Effects;
use crate::kit::search::inevitable::locate_cause;
use crate::kit::search::shrink::{Shrunk, shrink_any};
use crate::kit::search::{COVERAGE_SEEDS_MIN, UNSHARDED, each_seed, processors};

/// The seeds that a [`sweep`] runs. A range such as `1..=100` converts into it.
#[derive(Clone, Debug)]
pub struct Seeds {
    /// Seeds of all shards.
    pub range: Range<u64>,
    /// The shard to run (counted from 1), and the total number of shards.
    pub shard: (u64, u64),
    /// Number of threads.
    pub jobs: usize,
}

impl From<RangeInclusive<u64>> for Seeds {
    /// Selects all seeds of the range, with one thread per CPU.
    fn from(range: RangeInclusive<u64>) -> Seeds {
        let jobs = processors();
        Seeds { range: *range.start()..range.end().saturating_add(1), shard: UNSHARDED, jobs }
    }
}

/// Combined result of many runs.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    /// Number of runs.
    pub seeds: u64,
    /// Simulated time of all runs.
    pub simulated: Duration,
    /// Number of requests that clients sent.
    pub requests: u64,
    /// Number of requests that were answered.
    pub replies: u64,
    /// Number of runs in which the linearizability check gave up on a register.
    pub undecided: u64,
    /// Effects of the faults.
    pub effects: Effects,
    /// Number of times that each [mark](super::Action::Mark) was reached. A mark that the protocol lists is included
    /// even if the number is 0.
    pub marks: BTreeMap<&'static str, u64>,
    /// The failing seeds with their violations, in ascending order.
    pub violations: Vec<(u64, Violation)>,
}

impl Summary {
    fn add(&mut self, seed: u64, report: &Report) {
        self.seeds += 1;
        self.simulated += report.simulated;
        self.requests += report.requests;
        self.replies += report.replies;
        if report.undecided {
            self.undecided += 1;
        }
        self.effects.add(&report.effects);
        for (mark, count) in &report.marks {
            *self.marks.entry(*mark).or_default() += count;
        }
        if let Some(violation) = &report.violation {
            self.violations.push((seed, violation.clone()));
        }
    }

    /// Returns the coverage marks that no run reached.
    ///
    /// The result is empty after fewer than 800 seeds, which may be too few to reach every mark.
    #[must_use]
    pub fn missed_marks(&self) -> Vec<&'static str> {
        if self.seeds < COVERAGE_SEEDS_MIN {
            return Vec::new();
        }
        let missed_marks = self.marks.iter().filter(|(_, count)| **count == 0);
        missed_marks.map(|(mark, _)| *mark).collect()
    }
}

/// Runs many seeds in parallel. Calls `on_run` after every run, and stops early if it returns `false`.
pub fn sweep<P: Protocol + Sync>(
    protocol: &P,
    seeds: impl Into<Seeds>,
    on_run: impl Fn(&Scenario, &Report) -> bool + Sync,
) -> Summary {
    let Seeds { range, shard, jobs } = seeds.into();
    let marks = protocol.marks().iter().map(|mark| (*mark, 0)).collect();
    let summary = Mutex::new(Summary { marks, ..Summary::default() });
    each_seed(range, shard, jobs, |seed| {
        let scenario = Scenario::draw(protocol, seed);
        let report = run(protocol, &scenario, Trace::off());
        lock(&summary).add(seed, &report);
        on_run(&scenario, &report)
    });
    let mut summary = summary.into_inner().unwrap_or_default();
    summary.violations.sort_by_key(|(seed, _)| *seed);
    summary
}

/// Reduces a failing scenario to a smaller one that violates the same invariant, in at most `runs_max` runs.
///
/// Returns `None` if `scenario` passes.
pub fn shrink<P: Protocol>(
    protocol: &P,
    scenario: &Scenario,
    runs_max: u64,
) -> Option<Shrunk<Scenario, Violation>> {
    let violation = run(protocol, scenario, Trace::off()).violation?;
    let rule = violation.rule.clone();
    let allowed_node_counts = protocol.setting().nodes;
    let find_failure = |scenario: &Scenario| {
        if !allowed_node_counts.contains(&scenario.nodes) {
            return None;
        }
        let report = run(protocol, scenario, Trace::off());
        let violation = report.violation?;
        (violation.rule == rule).then_some((violation, report.simulated))
    };
    Some(shrink_any(scenario, violation, runs_max, &find_failure))
}

/// Finds the moment at which the violation of a scenario became inevitable.
///
/// It replays the scenario up to various points in time, and continues from each with different random choices. Returns
/// `None` if `scenario` passes.
pub fn inevitable<P: Protocol + Sync>(
    protocol: &P,
    scenario: &Scenario,
    question: &Question,
) -> Option<Answer> {
    let report = run(protocol, scenario, Trace::off());
    let rule = report.violation?.rule;
    let violates = |at: Duration, attempt: u64| {
        let seed = scenario.root_seed().child("other luck", attempt);
        let report = run_with_reseed(protocol, scenario, Trace::off(), Some(Reseed { at, seed }));
        report.violation.is_some_and(|violation| violation.rule == rule)
    };
    Some(locate_cause(report.simulated, question, &violates))
}

/// Returns the source code of a regression test for a failing scenario.
///
/// The test calls a function `passes`, which you provide. It must run the scenario and assert that it has no violation.
#[must_use]
pub fn as_test(shrunk: &Shrunk<Scenario, Violation>) -> String {
    let Violation { rule, what } = &shrunk.violation;
    let rule = rule.to_lowercase().replace(|letter: char| !letter.is_ascii_alphanumeric(), "_");
    let seed = shrunk.scenario.seed;
    let what = what.replace('\n', " ");
    let scenario = shrunk.scenario.to_line();
    format!("/// {what}\n#[test]\nfn seed_{seed}_keeps_{rule}() {{\n    passes(r#\"{scenario}\"#);\n}}\n")
}
