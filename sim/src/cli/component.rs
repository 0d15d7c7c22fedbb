//! Runs many seeds of a component world, which is the simulation of a single component, such as Raft or a store.

use std::sync::Mutex;
use std::time::Instant;

use rivven_cluster::primitives::lock;
use rivven_sim::components::{MarkCounts, Outcome};
use rivven_sim::kit::search::{UNSHARDED, cpu_count, for_each_seed};

use super::Status;
use super::hunt::find_first_failing_seed;

/// Every 16th seed runs twice to check determinism, if its world has a trace.
const DETERMINISM_CHECK_INTERVAL: u64 = 16;

/// The trace hash in the [`Outcome`] of a world that records no trace.
const NO_TRACE_HASH: u64 = 0;

/// Runs one seed: `run_seed(seed, verbose)`. A verbose run prints what happens.
type RunSeed<'a> = &'a (dyn Fn(u64, bool) -> Outcome + Sync);

/// A component world whose runs are determined by a seed alone.
pub struct Component<'a> {
    /// The subcommand of `rivven-sim component` that runs this world, with its flags.
    pub subcommand: &'a str,
    pub run_seed: RunSeed<'a>,
    pub default_seed_count: u64,
    /// If at least this many seeds run, they must reach every coverage mark. A mark names a rare situation.
    pub coverage_seeds_min: u64,
}

impl<'a> Component<'a> {
    pub fn new(subcommand: &'a str, run_seed: RunSeed<'a>) -> Component<'a> {
        Component { subcommand, run_seed, default_seed_count: 1000, coverage_seeds_min: 500 }
    }

    fn run_quietly(&self, seed: u64) -> Outcome {
        (self.run_seed)(seed, false)
    }

    fn run_verbosely(&self, seed: u64) -> Outcome {
        (self.run_seed)(seed, true)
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
    failures: Vec<Failure>,
}

struct Failure {
    seed: u64,
    violation: String,
}

impl SeedArguments {
    /// Returns whether the user has passed any of these flags other than `--seed`.
    pub fn has_any_run_flag(&self) -> bool {
        self.seeds.is_some() || self.jobs.is_some() || self.hunt.is_some() || self.narrate
    }

    /// Runs the seeds. Passes if all invariants held, and the required coverage was reached.
    pub fn run(&self, component: &Component<'_>) -> Result<Status, String> {
        let first_seed = self.seed;
        // `--hunt=N` is short for `--hunt --seeds=N`.
        let hunt_seed_count = self.hunt.flatten();
        let seed_count = self.seeds.or(hunt_seed_count).unwrap_or(component.default_seed_count);
        // The worlds catch panics and report them as violations, so the hook prints nothing.
        std::panic::set_hook(Box::new(|_| {}));
        if self.narrate {
            let outcome = component.run_verbosely(first_seed);
            if outcome.trace_hash != NO_TRACE_HASH {
                println!("trace-hash: {:016x}", outcome.trace_hash);
            }
            let failure = outcome.violation.map(|violation| Failure { seed: first_seed, violation });
            print_failures(component, failure.as_slice());
            return Ok(Status::passed_if(failure.is_none()));
        }
        let seeds = super::seed_range(first_seed, seed_count)?;
        if self.hunt.is_some() {
            let hunt_result = find_first_failing_seed(seeds, |seed| component.run_quietly(seed).violation);
            return hunt_result.print();
        }
        let started_at = Instant::now();
        let totals = Mutex::new(Totals::default());
        for_each_seed(seeds, UNSHARDED, self.jobs.unwrap_or_else(cpu_count), |seed| {
            let mut outcome = component.run_quietly(seed);
            let should_check_determinism =
                outcome.trace_hash != NO_TRACE_HASH && seed.is_multiple_of(DETERMINISM_CHECK_INTERVAL);
            if should_check_determinism && component.run_quietly(seed) != outcome {
                outcome.violation = Some("a second run of this seed differs".to_owned());
            }
            let mut totals = lock(&totals);
            totals.marks.merge(&outcome.marks);
            if let Some(violation) = outcome.violation {
                totals.failures.push(Failure { seed, violation });
            }
            // Continue with the other seeds, even after a failure.
            true
        });
        let Totals { marks, mut failures } = totals.into_inner().unwrap_or_default();
        failures.sort_unstable_by_key(|failure| failure.seed);
        for (name, count) in marks.iter() {
            println!("{count:>12} {name}");
        }
        println!("{seed_count} seeds in {:.1} s", started_at.elapsed().as_secs_f64());
        let unreached_marks: Vec<&str> =
            marks.iter().filter(|(_, count)| *count == 0).map(|(name, _)| name).collect();
        let has_coverage_gap = seed_count >= component.coverage_seeds_min && !unreached_marks.is_empty();
        if has_coverage_gap {
            println!("never happened: {}", unreached_marks.join(", "));
        }
        print_failures(component, &failures);
        Ok(Status::passed_if(failures.is_empty() && !has_coverage_gap))
    }
}

fn print_failures(component: &Component<'_>, failures: &[Failure]) {
    for Failure { seed, violation } in failures {
        println!("seed {seed}: {violation}");
        println!(
            "  replay: {} component {} --narrate --seed {seed}",
            super::cargo_run_prefix(),
            component.subcommand
        );
    }
    println!("{}", if failures.is_empty() { "no violation" } else { "VIOLATED" });
}
