//! `replicas`: tests the replication of one partition under random faults.

use rivven_sim::components::replicas::run_seed;
use rivven_sim::components::replicas::scenarios::SCENARIOS;

use super::component::{Component, SeedArguments};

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

/// Runs the seeds. Returns whether all invariants held.
pub fn run(arguments: &Arguments) -> Result<bool, String> {
    match &arguments.scenario {
        Some(name) => run_scenario(name, arguments.seeds.narrate),
        None => arguments.seeds.run(&Component {
            command: &format!("replicas --steps {}", arguments.steps),
            run_seed: &|seed, verbose| run_seed(seed, arguments.steps, verbose),
            default_seed_count: 10_000,
            coverage_seeds_min: 1_000_000_u64.div_ceil(arguments.steps),
        }),
    }
}

/// Runs the scenario with this name, or prints all names.
fn run_scenario(name: &str, verbose: bool) -> Result<bool, String> {
    if name == "list" {
        for scenario in SCENARIOS.iter() {
            println!("{}", scenario.name);
        }
        return Ok(true);
    }
    let scenario = SCENARIOS.iter().find(|scenario| scenario.name == name);
    let scenario =
        scenario.ok_or_else(|| format!("unknown scenario {name:?}; `--scenario list` prints all names"))?;
    scenario.run(verbose);
    println!("{name}: passed");
    Ok(true)
}
