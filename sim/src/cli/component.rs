//! Runs many seeds of one component world.

use std::sync::Mutex;
use std::time::Instant;

use rivven_cluster::primitives::lock;
use rivven_sim::components::{Counts, Outcome};
use rivven_sim::kit::search::{each_seed, processors};

use super::hunt::first_failure;

/// Every 16th seed runs twice to check determinism, if its world has a trace.
const DETERMINISM_CHECK_INTERVAL: u64 = 16;

/// A world whose runs are determined by a seed alone.
pub struct Component<'a> {
    /// The arguments of `component` that run it.
    pub command: &'a str,
    /// Runs one seed, and prints what happens if asked to.
    pub play: &'a (dyn Fn(u64, bool) -> Outcome + Sync),
    /// Number of seeds that are run by default.
    pub seeds: u64,
    /// Number of seeds that together must reach every coverage mark.
    pub covering_seeds: u64,
}

impl<'a> Component<'a> {
    pub fn new(command: &'a str, play: &'a (dyn Fn(u64, bool) -> Outcome + Sync)) -> Component<'a> {
        Component { command, play, seeds: 1000, covering_seeds: 500 }
    }
}

/// The arguments that all component worlds share.
#[derive(clap::Args)]
pub struct Seeds {
    /// First seed.
    #[arg(long, visible_alias = "from", default_value_t = 1)]
    pub seed: u64,
    /// Number of seeds. The default is 1000, and 10000 for `replicas`. Without this flag, `swim` measures instead.
    #[arg(long, alias = "chaos")]
    seeds: Option<u64>,
    /// Number of runs in parallel. The default is the number of CPUs.
    #[arg(long)]
    jobs: Option<usize>,
    /// Stop at the first seed that fails, and print it as one line of JSON. A value stands for --seeds.
    #[arg(long, value_name = "SEEDS")]
    hunt: Option<Option<u64>>,
    /// Run only the first seed, and print what happens in it.
    #[arg(long, conflicts_with = "hunt")]
    pub narrate: bool,
}

/// The combined results of the seeds that have run.
#[derive(Default)]
struct Totals {
    marks: Counts,
    /// Each failing seed with its violation.
    violations: Vec<(u64, String)>,
}

impl Seeds {
    /// Returns whether an argument asks for seeds to be run.
    pub fn are_requested(&self) -> bool {
        self.seeds.is_some() || self.jobs.is_some() || self.hunt.is_some() || self.narrate
    }

    /// Runs the seeds. Returns whether all invariants held.
    pub fn run(&self, world: &Component<'_>) -> Result<bool, String> {
        let from = self.seed;
        let seeds = self.seeds.or(self.hunt.flatten()).unwrap_or(world.seeds);
        // Panics are reported as violations, so they are not printed.
        std::panic::set_hook(Box::new(|_| {}));
        if self.narrate {
            let outcome = (world.play)(from, true);
            if outcome.trace != 0 {
                println!("trace-hash: {:016x}", outcome.trace);
            }
            return Ok(report(world, outcome.violation.map(|text| (from, text)).as_slice()));
        }
        let range = super::seed_range(from, seeds)?;
        if self.hunt.is_some() {
            return first_failure(range, |seed| (world.play)(seed, false).violation).print();
        }
        let started = Instant::now();
        let totals = Mutex::new(Totals::default());
        each_seed(range, (1, 1), self.jobs.unwrap_or_else(processors), |seed| {
            let mut outcome = (world.play)(seed, false);
            let checks_determinism = outcome.trace != 0 && seed.is_multiple_of(DETERMINISM_CHECK_INTERVAL);
            if checks_determinism && (world.play)(seed, false) != outcome {
                outcome.violation = Some("a second run of this seed differs".to_owned());
            }
            let mut totals = lock(&totals);
            totals.marks.absorb(&outcome.marks);
            if let Some(text) = outcome.violation {
                totals.violations.push((seed, text));
            }
            true
        });
        let Totals { marks, mut violations } = totals.into_inner().unwrap_or_default();
        violations.sort_unstable();
        for (name, count) in marks.iter() {
            println!("{count:>12} {name}");
        }
        println!("{seeds} seeds in {:.1} s", started.elapsed().as_secs_f64());
        let unreached: Vec<&str> =
            marks.iter().filter(|(_, count)| *count == 0).map(|(name, _)| name).collect();
        let is_covered = unreached.is_empty() || seeds < world.covering_seeds;
        if !is_covered {
            println!("never happened: {}", unreached.join(", "));
        }
        Ok(report(world, &violations) && is_covered)
    }
}

fn report(world: &Component<'_>, violations: &[(u64, String)]) -> bool {
    for (seed, text) in violations {
        println!("seed {seed}: {text}");
        println!(
            "  replay: {} component {} --narrate --seed {seed}",
            super::cargo_run_prefix(),
            world.command
        );
    }
    println!("{}", if violations.is_empty() { "no violation" } else { "VIOLATED" });
    violations.is_empty()
}
