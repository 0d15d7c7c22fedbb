//! `replicas`: tests the replication of one partition under random faults.

use rivven_sim::components::replicas::run_seed;
use rivven_sim::components::replicas::scenarios::SCENARIOS;

use super::Status;
use super::component::{Component, SeedArguments};

/// If the seeds run at least this many steps in total, they must reach every coverage mark.
const COVERAGE_STEPS_MIN: u64 = 1_000_000;

/// The arguments of `replicas`.
#[derive(clap::Args)]
pub struct Arguments {
    #[command(flatten)]
    seeds: SeedArguments,
    /// Number of steps with faults in each seed, after which the partition must recover.
    #[arg(long, default_value_t = 600, value_parser = clap::value_parser!(u64).range(1..))]
    steps: u64,
    /// Run this named scenario instead of seeds; `--scenario list` prints all names.
    #[arg(long, value_name = "NAME", conflicts_with = "hunt")]
    scenario: Option<String>,
}

/// Runs the seeds, or a named scenario. Passes if all invariants held.
pub fn run(arguments: &Arguments) -> Result<Status, String> {
    match &arguments.scenario {
        Some(name) => run_scenario(name, arguments.seeds.narrate),
        None => arguments.seeds.run(&Component {
            subcommand: &format!("replicas --steps {}", arguments.steps),
            run_seed: &|seed, verbose| run_seed(seed, arguments.steps, verbose),
            default_seed_count: 10_000,
            coverage_seeds_min: COVERAGE_STEPS_MIN.div_ceil(arguments.steps),
        }),
    }
}

/// Runs the scenario with this name, or prints all names if it is `list`.
fn run_scenario(name: &str, verbose: bool) -> Result<Status, String> {
    if name == "list" {
        for scenario in SCENARIOS.iter() {
            println!("{}", scenario.name);
        }
        return Ok(Status::Passed);
    }
    let Some(scenario) = SCENARIOS.iter().find(|scenario| scenario.name == name) else {
        return Err(format!("unknown scenario {name:?}; `--scenario list` prints all names"));
    };
    // A scenario that fails panics.
    scenario.run(verbose);
    println!("{name}: passed");
    Ok(Status::Passed)
}
