//! Sweeps seeds, shrinks a failing scenario, and finds the time at which its violation became inevitable.

use core::ops::{Range, RangeInclusive};
use core::time::Duration;
use std::collections::BTreeMap;
use std::sync::Mutex;

use rivven_cluster::primitives::lock;

use super::engine::{Reseed, run_with_reseed};
use super::{Answer, Protocol, Question, Report, Scenario, Trace, Violation, run};
use crate::kit::faults::Effects;
use crate::kit::search::inevitable::locate_cause;
use crate::kit::search::shrink::{Shrunk, shrink_sequentially};
use crate::kit::search::{COVERAGE_SEEDS_MIN, UNSHARDED, cpu_count, for_each_seed};

/// The seeds that a [`sweep`] runs. A range such as `1..=100` converts into it.
#[derive(Clone, Debug)]
pub struct Seeds {
    /// Seeds of all shards.
    pub range: Range<u64>,
    /// The part of the range to run, as `(shard_number, shard_count)`. Shards are numbered from 1.
    pub shard: (u64, u64),
    /// Number of threads.
    pub jobs: usize,
}

impl From<RangeInclusive<u64>> for Seeds {
    /// Selects all seeds of the range, with one thread per CPU.
    fn from(range: RangeInclusive<u64>) -> Seeds {
        let end_exclusive = range.end().saturating_add(1);
        Seeds { range: *range.start()..end_exclusive, shard: UNSHARDED, jobs: cpu_count() }
    }
}

/// Combined result of many runs.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    /// Number of seeds that were run.
    pub seeds: u64,
    /// Total simulated time of all runs.
    pub simulated: Duration,
    /// Number of requests that clients sent.
    pub requests: u64,
    /// Number of requests that were answered.
    pub replies: u64,
    /// Number of runs in which the linearizability check reached its search limit without a result.
    pub undecided: u64,
    /// How often each kind of fault had an effect.
    pub effects: Effects,
    /// Number of times that each [coverage mark](super::Action::Mark) was reached. A mark in [`Protocol::marks`] is
    /// included even if no run reached it.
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
        self.marks.iter().filter(|(_, count)| **count == 0).map(|(mark, _)| *mark).collect()
    }
}

/// Runs many seeds in parallel. Calls `on_run` after every run, and stops early if it returns `false`.
pub fn sweep<P: Protocol + Sync>(
    protocol: &P,
    seeds: impl Into<Seeds>,
    on_run: impl Fn(&Scenario, &Report) -> bool + Sync,
) -> Summary {
    let Seeds { range, shard, jobs } = seeds.into();
    let zero_mark_counts = protocol.marks().iter().map(|mark| (*mark, 0)).collect();
    let summary = Mutex::new(Summary { marks: zero_mark_counts, ..Summary::default() });
    for_each_seed(range, shard, jobs, |seed| {
        let scenario = Scenario::draw(protocol, seed);
        let report = run(protocol, &scenario, Trace::off());
        lock(&summary).add(seed, &report);
        on_run(&scenario, &report)
    });
    // The mutex is not poisoned here, because the panic of a worker thread would have propagated.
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
    // Returns the violation and its time, if a candidate violates the same rule. A run ends at its violation.
    let find_failure = |candidate: &Scenario| {
        if !allowed_node_counts.contains(&candidate.nodes) {
            return None;
        }
        let report = run(protocol, candidate, Trace::off());
        let violated_at = report.simulated;
        match report.violation {
            Some(violation) if violation.rule == rule => Some((violation, violated_at)),
            Some(_) | None => None,
        }
    };
    Some(shrink_sequentially(scenario, violation, runs_max, &find_failure))
}

/// Finds the time at which the violation of a scenario became inevitable.
///
/// It replays the scenario up to various points in time, and continues from each with different random choices. `question`
/// has the parameters of that search. Returns `None` if `scenario` passes.
pub fn inevitable<P: Protocol + Sync>(
    protocol: &P,
    scenario: &Scenario,
    question: &Question,
) -> Option<Answer> {
    let report = run(protocol, scenario, Trace::off());
    let rule = report.violation?.rule;
    let violated_at = report.simulated;
    let violates_after_reseed = |at: Duration, attempt: u64| {
        // From `at` on, each attempt makes its random choices with a seed of its own.
        let seed = scenario.root_seed().child("other luck", attempt);
        let replay_report = run_with_reseed(protocol, scenario, Trace::off(), Some(Reseed { at, seed }));
        replay_report.violation.is_some_and(|violation| violation.rule == rule)
    };
    Some(locate_cause(violated_at, question, &violates_after_reseed))
}

/// Returns the source code of a regression test for a failing scenario.
///
/// The test calls a function `passes`, which you provide. It must run the scenario and assert that it has no violation.
#[must_use]
pub fn as_test(shrunk: &Shrunk<Scenario, Violation>) -> String {
    let Violation { rule, what: description } = &shrunk.violation;
    let rule_identifier =
        rule.to_lowercase().replace(|character: char| !character.is_ascii_alphanumeric(), "_");
    let seed = shrunk.scenario.seed;
    let doc_line = description.replace('\n', " ");
    let json = shrunk.scenario.to_line();
    format!(
        "/// {doc_line}\n#[test]\nfn seed_{seed}_keeps_{rule_identifier}() {{\n    passes(r#\"{json}\"#);\n}}\n"
    )
}
