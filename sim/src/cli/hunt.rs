//! `hunt`: finds the first seed that fails, shrinks it, and prints one line of JSON for scripts.

use core::time::Duration;
use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use rivven_cluster::primitives::lock;
use rivven_sim::checkers::Rule;
use rivven_sim::cluster::search::shrink::shrink;
use rivven_sim::cluster::search::sweep::{Order, sweep};
use rivven_sim::kit::faults::FaultKind;
use rivven_sim::kit::search::processors;
use rivven_sim::scenario::{Scenario, WorldKind};
use rivven_sim::world::{Options, run as run_scenario};
use serde::{Deserialize, Serialize};

/// The arguments of `hunt`.
#[derive(clap::Args)]
pub struct Arguments {
    /// Maximum number of seeds to run.
    #[arg(long, default_value_t = 1000)]
    seeds: u64,
    /// First seed.
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// World to run the seeds in.
    #[arg(long, default_value_t = WorldKind::Pure)]
    world: WorldKind,
    /// Do not inject this kind of fault; may be repeated.
    #[arg(long, value_name = "KIND")]
    without: Vec<FaultKind>,
    /// Run only seeds whose plan has this kind of fault; if repeated, any of the kinds is enough.
    #[arg(long, value_name = "KIND")]
    only: Vec<FaultKind>,
    /// Run only seeds whose state is in a database.
    #[arg(long)]
    on_disk: bool,
    /// Do not check this invariant; may be repeated.
    #[arg(long, value_name = "INVARIANT")]
    ignore: Vec<Rule>,
    /// Maximum number of runs to spend on shrinking; 0 disables shrinking.
    #[arg(long, default_value_t = 300)]
    runs: u64,
    /// Number of runs in parallel. The default is the number of CPUs.
    #[arg(long)]
    jobs: Option<usize>,
}

/// Result of a hunt.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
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
    /// The shrunk scenario.
    pub scenario: Option<Scenario>,
}

/// Runs seeds until one fails. Returns whether none did.
pub fn run(arguments: &Arguments) -> Result<bool, String> {
    super::seed_range(arguments.from, 1)?;
    let order = Order {
        world: arguments.world,
        from: arguments.from,
        // Skipped seeds do not count.
        seeds: arguments.seeds.saturating_mul(if arguments.only.is_empty() && !arguments.on_disk {
            1
        } else {
            1000
        }),
        shard: (1, 1),
        jobs: arguments.jobs.unwrap_or_else(processors),
        without: arguments.without.iter().copied().collect::<BTreeSet<_>>(),
        only: arguments.only.iter().copied().collect::<BTreeSet<_>>(),
        ignored: arguments.ignore.iter().copied().collect::<BTreeSet<_>>(),
        only_on_disk: arguments.on_disk,
        stops_at_violation: true,
        has_hashes: false,
    };
    // Panics are reported as violations, so they are not printed.
    std::panic::set_hook(Box::new(|_| {}));
    let failed: Mutex<Vec<Scenario>> = Mutex::new(Vec::new());
    let (started, played) = (Instant::now(), AtomicU64::new(0));
    let summary = sweep(&order, |scenario, report| {
        if report.violation.is_some() {
            lock(&failed).push(scenario.clone());
        }
        played.fetch_add(1, Ordering::Relaxed) + 1 < arguments.seeds
    });
    let (seconds, processor_seconds) = (started.elapsed().as_secs_f64(), processor_seconds());
    let first = summary.violations.first();
    let scenario = lock(&failed).iter().min_by_key(|scenario| scenario.seed).cloned();
    let play = |scenario: &Scenario| {
        let ignored = order.ignored.clone();
        run_scenario(scenario, Options { ignored, ..Options::default() })
    };
    let started = Instant::now();
    let shrunk =
        scenario.filter(|_| arguments.runs > 0).and_then(|scenario| shrink(&scenario, arguments.runs, &play));
    let found = HuntResult {
        seeds: summary.seeds,
        seed: first.map(|(seed, _)| *seed),
        rule: first.map(|(_, violation)| violation.rule.to_string()),
        seconds,
        processor_seconds,
        shrink_seconds: started.elapsed().as_secs_f64(),
        faults: shrunk.as_ref().map(|shrunk| shrunk.scenario.faults.len()),
        scenario: shrunk.map(|shrunk| shrunk.scenario),
    };
    println!("{}", serde_json::to_string(&found).map_err(|error| error.to_string())?);
    Ok(found.seed.is_none())
}

/// Finds the first failing seed of a world that has no fault plan. `play` returns the violation of a seed.
pub fn one_by_one(from: u64, seeds: u64, play: impl Fn(u64) -> Option<String>) -> Result<bool, String> {
    std::panic::set_hook(Box::new(|_| {}));
    let began = Instant::now();
    let found = (from..from + seeds).find_map(|seed| play(seed).map(|text| (seed, text)));
    let catch = HuntResult {
        seeds: found.as_ref().map_or(seeds, |(seed, _)| seed - from + 1),
        seed: found.as_ref().map(|(seed, _)| *seed),
        rule: found.map(|(_, text)| text.lines().next().unwrap_or_default().to_owned()),
        seconds: began.elapsed().as_secs_f64(),
        processor_seconds: processor_seconds(),
        ..HuntResult::default()
    };
    println!("{}", serde_json::to_string(&catch).map_err(|error| error.to_string())?);
    Ok(catch.seed.is_none())
}

/// Returns the CPU time of this process in seconds.
fn processor_seconds() -> f64 {
    use rustix::time::{ClockId, clock_gettime};
    Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap_or_default().as_secs_f64()
}
