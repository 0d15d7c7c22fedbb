//! `hunt`: finds the first seed that fails, shrinks it, and prints one line of JSON for scripts.

use core::ops::Range;
use core::time::Duration;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use rivven_sim::cluster::search::shrink::shrink;
use rivven_sim::cluster::search::sweep::{SweepConfig, sweep};
use rivven_sim::scenario::Scenario;
use rivven_sim::world::{self, Options};
use serde::{Deserialize, Serialize};

use super::Status;
use super::sweep::Selection;

/// If a filter skips seeds, a hunt considers up to this many candidates for each seed that it should run.
const CANDIDATES_PER_SEED: u64 = 1000;

/// The arguments of `hunt`.
#[derive(clap::Args)]
pub struct Arguments {
    /// Maximum number of seeds to run.
    #[arg(long, default_value_t = 1000)]
    seeds: u64,
    #[command(flatten)]
    selection: Selection,
    /// Run the cluster and the fault plan of this scenario file with each seed.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["world", "nodes", "without", "only", "on_disk"])]
    plan: Option<PathBuf>,
    /// Maximum number of runs to spend on shrinking; 0 disables shrinking.
    #[arg(long, default_value_t = 300)]
    runs: u64,
}

/// Result of a hunt.
#[derive(Default, Deserialize, Serialize)]
pub struct HuntResult {
    /// Number of seeds that were run.
    pub seeds: u64,
    /// The first failing seed, if one failed.
    pub seed: Option<u64>,
    /// The invariant that this seed violates.
    pub rule: Option<String>,
    /// Time of the hunt in seconds, without shrinking.
    pub seconds: f64,
    /// CPU time of the hunt in seconds, without shrinking.
    #[serde(default)]
    pub processor_seconds: f64,
    /// Time of shrinking in seconds.
    pub shrink_seconds: f64,
    /// Number of faults in the shrunk plan.
    pub faults: Option<usize>,
    /// The scenario that fails, after any shrinking.
    pub scenario: Option<Scenario>,
}

/// Runs seeds until one fails. Passes if none does.
pub fn run(arguments: &Arguments) -> Result<Status, String> {
    let config =
        SweepConfig { stops_at_violation: true, ..arguments.selection.sweep_config(arguments.seeds)? };
    let run_scenario = |scenario: &Scenario| {
        world::run(scenario, Options { is_untraced: true, ..arguments.selection.variation.options() })
    };
    // Panics are reported as violations, so they are not printed.
    std::panic::set_hook(Box::new(|_| {}));
    let mut result = match &arguments.plan {
        None => hunt_generated_scenarios(config),
        Some(path) => {
            let planned_scenario = super::load_scenario(path)?;
            let SweepConfig { from: first_seed, seeds: seed_count, .. } = config;
            let seeds = super::seed_range(first_seed, seed_count)?;
            let violated_rule = |seed| {
                let report = run_scenario(&Scenario { seed, ..planned_scenario.clone() });
                report.violation.map(|violation| violation.rule.to_string())
            };
            let result = find_first_failing_seed(seeds, violated_rule);
            let failing_scenario = result.seed.map(|seed| Scenario { seed, ..planned_scenario });
            HuntResult { scenario: failing_scenario, ..result }
        }
    };
    let shrinking_started_at = Instant::now();
    let is_shrinking_enabled = arguments.runs > 0;
    if is_shrinking_enabled
        && let Some(scenario) = &result.scenario
        && let Some(shrunk) = shrink(scenario, arguments.runs, &run_scenario)
    {
        result.faults = Some(shrunk.scenario.faults.len());
        result.scenario = Some(shrunk.scenario);
        result.shrink_seconds = shrinking_started_at.elapsed().as_secs_f64();
    }
    result.print()
}

/// Runs the scenarios that the seeds generate in parallel, until one fails or `config.seeds` of them have run.
fn hunt_generated_scenarios(config: SweepConfig) -> HuntResult {
    let started_at = Instant::now();
    let run_count = AtomicU64::new(0);
    // Seeds that a filter skips do not count, so the sweep gets a larger range, and is stopped after enough runs.
    let filters_by_fault_kind = !config.only.is_empty();
    let has_filter = config.only_on_disk || filters_by_fault_kind;
    let candidate_count =
        if has_filter { config.seeds.saturating_mul(CANDIDATES_PER_SEED) } else { config.seeds };
    let candidate_config = SweepConfig { seeds: candidate_count, ..config.clone() };
    let summary = sweep(&candidate_config, |_scenario, _report| {
        let finished_count = run_count.fetch_add(1, Ordering::Relaxed) + 1;
        // The sweep continues while this returns `true`.
        finished_count < config.seeds
    });
    let mut result = HuntResult {
        seeds: summary.seeds,
        seconds: started_at.elapsed().as_secs_f64(),
        processor_seconds: process_cpu_seconds(),
        ..HuntResult::default()
    };
    if let Some((seed, violation)) = summary.violations.first() {
        result.seed = Some(*seed);
        result.rule = Some(violation.rule.to_string());
        // The summary does not keep the scenario, so it is generated again.
        result.scenario = Some(Scenario::draw_sized(*seed, config.world, config.nodes, &config.without));
    }
    result
}

/// Runs seeds one by one until one fails. `run_seed` returns the violation of a seed, whose first line names the invariant.
pub fn find_first_failing_seed(seeds: Range<u64>, run_seed: impl Fn(u64) -> Option<String>) -> HuntResult {
    // Panics are reported as violations, so they are not printed.
    std::panic::set_hook(Box::new(|_| {}));
    let started_at = Instant::now();
    let mut result = HuntResult::default();
    for seed in seeds {
        result.seeds += 1;
        if let Some(violation) = run_seed(seed) {
            result.seed = Some(seed);
            result.rule = Some(violation.lines().next().unwrap_or_default().to_owned());
            break;
        }
    }
    result.seconds = started_at.elapsed().as_secs_f64();
    result.processor_seconds = process_cpu_seconds();
    result
}

impl HuntResult {
    pub fn has_found_failure(&self) -> bool {
        self.seed.is_some()
    }

    /// Prints the result as one line of JSON. Passes if no seed has failed.
    pub fn print(&self) -> Result<Status, String> {
        println!("{}", serde_json::to_string(self).map_err(|error| error.to_string())?);
        Ok(Status::passed_if(!self.has_found_failure()))
    }
}

/// Returns the CPU time of this process in seconds.
fn process_cpu_seconds() -> f64 {
    use rustix::time::{ClockId, clock_gettime};
    Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap_or_default().as_secs_f64()
}
