//! Searches for failing seeds, for the fewest faults that still fail, and for the time of the cause.

use core::ops::{Range, RangeInclusive};
use core::time::Duration;
use std::collections::BTreeMap;
use std::sync::Mutex;

use super::engine::run_with;
use super::{Answer, Protocol, Question, Report, Scenario, Trace, Violation, run};
use crate::faults::Effects;
use crate::runtime::lock::lock;
use crate::search::inevitable::search;
use crate::search::shrink::{Shrunk, shrink_any};
use crate::search::sweep::{COVERING_SEEDS, each_seed};

/// Seeds of a sweep, with the shard and the threads that run them.
#[derive(Clone, Debug)]
pub struct Seeds {
    /// Seeds of all shards.
    pub range: Range<u64>,
    /// Number of the shard to run, from 1, and number of all shards.
    pub shard: (u64, u64),
    /// Number of threads.
    pub jobs: usize,
}

impl From<RangeInclusive<u64>> for Seeds {
    /// Selects all seeds of the range, with one thread for each processor.
    fn from(range: RangeInclusive<u64>) -> Seeds {
        let jobs = std::thread::available_parallelism().map_or(1, usize::from);
        Seeds { range: *range.start()..range.end().saturating_add(1), shard: (1, 1), jobs }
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
    /// Seeds that broke a rule, in ascending order.
    pub violations: Vec<(u64, Violation)>,
}

impl Summary {
    fn add(&mut self, seed: u64, report: &Report) {
        self.seeds += 1;
        self.simulated += report.simulated;
        self.requests += report.requests;
        self.replies += report.replies;
        self.undecided += u64::from(report.undecided);
        self.effects.add(&report.effects);
        for (mark, count) in &report.marks {
            *self.marks.entry(*mark).or_default() += count;
        }
        self.violations.extend(report.violation.iter().map(|violation| (seed, violation.clone())));
    }

    /// Returns the marks that no run has reached. Returns none after fewer than 50 seeds, which may be too few to reach
    /// all.
    #[must_use]
    pub fn missed_marks(&self) -> Vec<&'static str> {
        let missed = self.marks.iter().filter(|(_, count)| **count == 0 && self.seeds >= COVERING_SEEDS);
        missed.map(|(mark, _)| *mark).collect()
    }
}

/// Runs many seeds. Calls `each` after every run, and stops when it returns false.
pub fn sweep<P: Protocol + Sync>(
    protocol: &P,
    seeds: impl Into<Seeds>,
    each: impl Fn(&Scenario, &Report) -> bool + Sync,
) -> Summary {
    let Seeds { range, shard, jobs } = seeds.into();
    let marks = protocol.marks().iter().map(|mark| (*mark, 0)).collect();
    let summary = Mutex::new(Summary { marks, ..Summary::default() });
    each_seed(range, shard, jobs, |seed| {
        let scenario = Scenario::draw(protocol, seed);
        let report = run(protocol, &scenario, Trace::off());
        lock(&summary).add(seed, &report);
        each(&scenario, &report)
    });
    let mut summary = summary.into_inner().unwrap_or_default();
    summary.violations.sort_by_key(|(seed, _)| *seed);
    summary
}

/// Finds a small scenario that breaks the same rule, in at most `runs_max` runs.
///
/// Returns `None` if `scenario` breaks no rule.
pub fn shrink<P: Protocol>(
    protocol: &P,
    scenario: &Scenario,
    runs_max: u64,
) -> Option<Shrunk<Scenario, Violation>> {
    let violation = run(protocol, scenario, Trace::off()).violation?;
    let (rule, nodes) = (violation.rule.clone(), protocol.setting().nodes);
    let fails = |scenario: &Scenario| {
        if !nodes.contains(&scenario.nodes) {
            return None;
        }
        let report = run(protocol, scenario, Trace::off());
        let violation = report.violation.filter(|found| found.rule == rule)?;
        Some((violation, report.simulated))
    };
    Some(shrink_any(scenario, violation, runs_max, &fails))
}

/// Searches for the time from which the violation of a scenario was inevitable.
///
/// It replays the scenario up to different times, and continues from each of them with other random draws. Returns
/// `None` if `scenario` breaks no rule.
pub fn inevitable<P: Protocol + Sync>(
    protocol: &P,
    scenario: &Scenario,
    question: &Question,
) -> Option<Answer> {
    let report = run(protocol, scenario, Trace::off());
    let rule = report.violation?.rule;
    let breaks = |at: Duration, attempt: u64| {
        let choices = scenario.root().child("other luck", attempt);
        let report = run_with(protocol, scenario, Trace::off(), Some((at, choices)));
        report.violation.is_some_and(|violation| violation.rule == rule)
    };
    Some(search(report.simulated, question, &breaks))
}

/// Returns the source code of a test for a failing scenario.
///
/// The test calls a function `passes`, which you write. It must play the scenario and assert that no rule is broken.
#[must_use]
pub fn as_test(shrunk: &Shrunk<Scenario, Violation>) -> String {
    let Violation { rule, what } = &shrunk.violation;
    let rule = rule.to_lowercase().replace(|letter: char| !letter.is_ascii_alphanumeric(), "_");
    let (seed, what) = (shrunk.scenario.seed, what.replace('\n', " "));
    let scenario = shrunk.scenario.to_line();
    format!("/// {what}\n#[test]\nfn seed_{seed}_keeps_{rule}() {{\n    passes(r#\"{scenario}\"#);\n}}\n")
}
