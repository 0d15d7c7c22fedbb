//! Runs many seeds of one component world.

use std::sync::Mutex;
use std::time::Instant;

use rivven_cluster::primitives::lock;
use rivven_sim::components::{MarkCounts, Outcome};
use rivven_sim::kit::search::{UNSHARDED, each_seed, processors};

use super::hunt::hunt_sequentially;

/// Every 16th seed runs twice to check determinism, if its world has a trace.
const DETERMINISM_CHECK_INTERVAL: u64 = 16;

/// The trace hash of a world that records no trace.
const NO_TRACE: u64 = 0;

/// A world whose runs are determined by a seed alone.
pub struct Component<'a> {
    /// The arguments of `component` that run it.
    pub command: &'a str,
    /// Runs one seed. If the second argument is true, it prints what happens.
    pub run_seed: &'a (dyn Fn(u64, bool) -> Outcome + Sync),
    /// Number of seeds that are run by default.
    pub default_seed_count: u64,
    /// Number of seeds that together must reach every coverage mark.
    pub coverage_seeds_min: u64,
}

impl<'a> Component<'a> {
    /// Runs one seed without printing.
    fn run_quietly(&self, seed: u64) -> Outcome {
        (self.run_seed)(seed, false)
    }

    /// Runs one seed, and prints what happens.
    fn run_verbosely(&self, seed: u64) -> Outcome {
        (self.run_seed)(seed, true)
    }

    pub fn new(command: &'a str, run_seed: &'a (dyn Fn(u64, bool) -> Outcome + Sync)) -> Component<'a> {
        Component { command, run_seed, default_seed_count: 1000, coverage_seeds_min: 500 }
    }
}

/// The arguments that all component worlds share.
#[derive(clap::Args)]
pub struct SeedArguments {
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
    // This is clap's type for a flag with an optional value: `Some(None)` is a bare `--hunt`.
    hunt: Option<Option<u64>>,
    /// Run only the first seed, and print what happens in it.
    #[arg(long, conflicts_with = "hunt")]
    pub narrate: bool,
}

/// The combined results of the seeds that have run.
#[derive(Default)]
struct Totals {
    marks: MarkCounts,
    /// Each failing seed with its violation.
    violations: Vec<(u64, String)>,
}

impl SeedArguments {
    /// Returns whether an argument asks for seeds to be run.
    pub fn has_any_run_flag(&self) -> bool {
        self.seeds.is_some() || self.jobs.is_some() || self.hunt.is_some() || self.narrate
    }

    /// Runs the seeds. Returns whether all invariants held.
    pub fn run(&self, component: &Component<'_>) -> Result<bool, String> {
        let first_seed = self.seed;
        let hunt_seed_count = self.hunt.flatten();
        let seed_count = self.seeds.or(hunt_seed_count).unwrap_or(component.default_seed_count);
        // Panics are reported as violations, so they are not printed.
        std::panic::set_hook(Box::new(|_| {}));
        if self.narrate {
            let outcome = component.run_verbosely(first_seed);
            if outcome.trace != NO_TRACE {
                println!("trace-hash: {:016x}", outcome.trace);
            }
            let failure = outcome.violation.map(|violation| (first_seed, violation));
            print_violations(component, failure.as_slice());
            return Ok(failure.is_none());
        }
        let seeds = super::seed_range(first_seed, seed_count)?;
        if self.hunt.is_some() {
            return hunt_sequentially(seeds, |seed| component.run_quietly(seed).violation).print();
        }
        let started_at = Instant::now();
        let totals = Mutex::new(Totals::default());
        each_seed(seeds, UNSHARDED, self.jobs.unwrap_or_else(processors), |seed| {
            let mut outcome = component.run_quietly(seed);
            let should_check_determinism =
                outcome.trace != NO_TRACE && seed.is_multiple_of(DETERMINISM_CHECK_INTERVAL);
            if should_check_determinism && component.run_quietly(seed) != outcome {
                outcome.violation = Some("a second run of this seed differs".to_owned());
            }
            let mut totals = lock(&totals);
            totals.marks.merge(&outcome.marks);
            if let Some(violation) = outcome.violation {
                totals.violations.push((seed, violation));
            }
            true
        });
        let Totals { marks, mut violations } = totals.into_inner().unwrap_or_default();
        violations.sort_unstable();
        for (name, count) in marks.iter() {
            println!("{count:>12} {name}");
        }
        println!("{seed_count} seeds in {:.1} s", started_at.elapsed().as_secs_f64());
        let unreached_marks: Vec<&str> =
            marks.iter().filter(|(_, count)| *count == 0).map(|(name, _)| name).collect();
        let is_covered = unreached_marks.is_empty() || seed_count < component.coverage_seeds_min;
        if !is_covered {
            println!("never happened: {}", unreached_marks.join(", "));
        }
        print_violations(component, &violations);
        Ok(violations.is_empty() && is_covered)
    }
}

fn print_violations(component: &Component<'_>, violations: &[(u64, String)]) {
    for (seed, violation) in violations {
        println!("seed {seed}: {violation}");
        println!(
            "  replay: {} component {} --narrate --seed {seed}",
            super::cargo_run_prefix(),
            component.command
        );
    }
    println!("{}", if violations.is_empty() { "no violation" } else { "VIOLATED" });
}
