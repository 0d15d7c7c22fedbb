//! Runs many seeds in parallel, and reports the violations and the coverage of faults and rare branches.

use core::time::Duration;
use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};

use rivven_cluster::primitives::lock;
use serde::{Deserialize, Serialize};

use crate::cluster::app::history::Counts;
use crate::cluster::checkers::{Rule, Tally, Violation};
use crate::cluster::observe::coverage::{Coverage, Mark};
use crate::cluster::observe::features::{Feature, FeaturePairs};
use crate::cluster::scenario::{Scenario, WorldKind};
use crate::cluster::world::{Options, Report, run};
use crate::kit::faults::{Effects, FaultKind};
pub use crate::kit::search::for_each_seed;
use crate::kit::search::{UNSHARDED, cpu_count};

/// Minimum number of seeds at which a sweep must cover every kind of fault and every coverage mark.
pub const FULL_COVERAGE_SEEDS_MIN: u64 = 1500;

/// The configuration of a sweep.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct SweepConfig {
    /// The world that runs the seeds.
    pub world: WorldKind,
    /// First seed.
    pub from: u64,
    /// Number of seeds in the range. Each shard runs its part of them.
    pub seeds: u64,
    /// The number of this shard, starting at 1, and the total number of shards.
    pub shard: (u64, u64),
    /// Number of runs in parallel.
    pub jobs: usize,
    /// Number of nodes, unless each seed determines it.
    #[serde(default)]
    pub nodes: Option<u64>,
    /// Kinds of faults to exclude.
    pub without: BTreeSet<FaultKind>,
    /// If not empty, a seed is skipped unless its fault plan has at least one of these kinds of faults.
    #[serde(default)]
    pub only: BTreeSet<FaultKind>,
    /// Whether to run only the seeds whose state machine keeps its state on disk.
    #[serde(default)]
    pub only_on_disk: bool,
    /// Invariants that are not checked.
    pub ignored: BTreeSet<Rule>,
    /// Whether the sweep stops after the first violation.
    pub stops_at_violation: bool,
    /// Whether the runs are traced, so that their reports have a hash.
    #[serde(default)]
    pub has_hashes: bool,
}

impl SweepConfig {
    /// Returns the configuration that runs the first `seed_count` seeds on all CPUs, without any filter.
    pub fn new(world: WorldKind, seed_count: u64) -> SweepConfig {
        SweepConfig {
            world,
            from: 1,
            seeds: seed_count,
            shard: UNSHARDED,
            jobs: cpu_count(),
            nodes: None,
            without: BTreeSet::new(),
            only: BTreeSet::new(),
            only_on_disk: false,
            ignored: BTreeSet::new(),
            stops_at_violation: false,
            has_hashes: false,
        }
    }

    /// Returns `true` if a scenario passes the filters `only` and `only_on_disk`.
    fn selects(&self, scenario: &Scenario) -> bool {
        let has_required_fault = self.only.is_empty()
            || scenario.faults.iter().any(|window| self.only.contains(&window.fault.kind()));
        let has_required_storage = !self.only_on_disk || scenario.shape.on_disk.is_some();
        has_required_fault && has_required_storage
    }
}

/// The aggregated results of many runs.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct Summary {
    /// Number of seeds that were run.
    pub seeds: u64,
    /// Simulated time of all runs.
    pub simulated: Duration,
    /// Number of client calls by outcome.
    pub counts: Counts,
    /// Number of faults that had an effect.
    pub effective_faults: u64,
    /// Number of elections that were won.
    pub elections: u64,
    /// Number of process starts, excluding the first start of each node.
    pub restarts: u64,
    /// Number of events in the pure world.
    pub events: u64,
    /// Number of runs that were exempt from most checks, because of a fault that Raft cannot survive, such as a disk
    /// that lost durable data.
    pub forgiven: u64,
    /// Number of runs in which the linearizability search reached its step limit.
    pub undecided: u64,
    /// How often each kind of fault had an effect.
    pub effects: Effects,
    /// How often each coverage mark, which labels a rare branch, was reached.
    pub marks: Coverage,
    /// Pairs of features that were both exercised in one run.
    #[serde(default)]
    pub meetings: FeaturePairs,
    /// How often each rule was checked, and the exemptions that have applied.
    #[serde(default)]
    pub tally: Tally,
    /// Kinds of faults that were planned for any run.
    pub planned: BTreeSet<FaultKind>,
    /// Whether the configuration filters the seeds or fixes the number of nodes. Such a sweep need not reach full
    /// coverage.
    #[serde(default)]
    pub is_selection: bool,
    /// Invariants that were not checked.
    #[serde(default)]
    pub ignored: BTreeSet<Rule>,
    /// Seeds that violated an invariant, in ascending order.
    pub violations: Vec<(u64, Violation)>,
}

impl Summary {
    fn add_run(&mut self, scenario: &Scenario, report: &Report) {
        let counts = report.history.counts();
        self.seeds += 1;
        self.simulated += report.simulated;
        self.counts.done += counts.done;
        self.counts.failed += counts.failed;
        self.counts.unknown += counts.unknown;
        self.effective_faults += report.effects.effective_fault_count();
        self.elections += report.elections;
        self.restarts += report.restarts;
        self.events += report.events;
        self.forgiven += u64::from(report.forgiven);
        self.undecided += u64::from(report.undecided);
        self.effects.add(&report.effects);
        self.marks.add(&report.marks);
        self.tally.add(&report.tally);
        self.meetings.add(report);
        self.planned.extend(scenario.faults.iter().map(|window| window.fault.kind()));
        if let Some(violation) = &report.violation {
            self.violations.push((scenario.seed, violation.clone()));
            self.violations.sort_by_key(|(seed, _)| *seed);
        }
    }

    /// Merges another summary into this one. Effects are kept per kind of fault, not per individual fault.
    pub fn merge(&mut self, other: Summary) {
        self.seeds += other.seeds;
        self.simulated += other.simulated;
        self.counts.done += other.counts.done;
        self.counts.failed += other.counts.failed;
        self.counts.unknown += other.counts.unknown;
        self.effective_faults += other.effective_faults;
        self.elections += other.elections;
        self.restarts += other.restarts;
        self.events += other.events;
        self.forgiven += other.forgiven;
        self.undecided += other.undecided;
        self.effects.add(&other.effects);
        self.marks.add(&other.marks);
        self.tally.add(&other.tally);
        self.meetings.merge(other.meetings);
        self.planned.extend(other.planned);
        self.ignored.extend(other.ignored);
        self.is_selection |= other.is_selection;
        self.violations.extend(other.violations);
        self.violations.sort_by_key(|(seed, _)| *seed);
    }

    /// Returns the planned kinds of faults that never had an effect, so that the sweep did not test them.
    pub fn ineffective_faults(&self) -> Vec<FaultKind> {
        self.planned.iter().copied().filter(|kind| self.effects.of(*kind) == 0).collect()
    }

    /// Returns the coverage marks of this world that were never reached.
    pub fn unreached_marks(&self, world: WorldKind) -> Vec<Mark> {
        let marks = Mark::ALL.iter().copied().filter(|mark| mark.is_reachable_in(world));
        marks.filter(|mark| self.marks.count_of(*mark) == 0).collect()
    }

    /// Returns the rules that were checked in too few runs, each with its required number of runs.
    pub fn underchecked_rules(&self, world: WorldKind) -> Vec<(Rule, u64)> {
        let mut rules = self.tally.underchecked_rules(self.seeds, world);
        rules.retain(|(rule, _)| !self.ignored.contains(rule));
        rules
    }

    /// Returns the pairs of features that no run exercised together. Only the pure world must cover all pairs, because
    /// the other world runs too few seeds.
    pub fn missing_feature_pairs(&self, world: WorldKind) -> Vec<(Feature, Feature)> {
        if world == WorldKind::Pure { self.meetings.missing() } else { Vec::new() }
    }

    /// Returns `true` if the sweep is required to reach full coverage.
    pub fn requires_full_coverage(&self) -> bool {
        self.seeds >= FULL_COVERAGE_SEEDS_MIN && !self.is_selection
    }

    /// Returns `true` if no invariant was violated and the sweep reached full coverage where that is required.
    pub fn is_clean(&self, world: WorldKind) -> bool {
        let has_full_coverage = self.ineffective_faults().is_empty()
            && self.unreached_marks(world).is_empty()
            && self.underchecked_rules(world).is_empty()
            && self.missing_feature_pairs(world).is_empty();
        self.violations.is_empty() && (has_full_coverage || !self.requires_full_coverage())
    }
}

/// Runs each seed that `config` selects. Calls `on_run` after every run, and stops if it returns `false`.
pub fn sweep(config: &SweepConfig, on_run: impl Fn(&Scenario, &Report) -> bool + Sync) -> Summary {
    let is_selection = !config.only.is_empty() || config.only_on_disk || config.nodes.is_some();
    let summary = Mutex::new(Summary { is_selection, ignored: config.ignored.clone(), ..Summary::default() });
    let seed_range = config.from..config.from.saturating_add(config.seeds);
    for_each_seed(seed_range, config.shard, config.jobs, |seed| {
        let scenario = Scenario::draw_sized(seed, config.world, config.nodes, &config.without);
        if !config.selects(&scenario) {
            // The sweep continues with the next seed.
            return true;
        }
        let is_untraced = !config.has_hashes;
        let options = Options { ignored: config.ignored.clone(), is_untraced, ..Options::default() };
        let report = run(&scenario, options);
        lock(&summary).add_run(&scenario, &report);
        let must_stop = config.stops_at_violation && report.violation.is_some();
        let caller_continues = on_run(&scenario, &report);
        caller_continues && !must_stop
    });
    summary.into_inner().unwrap_or_else(PoisonError::into_inner)
}
