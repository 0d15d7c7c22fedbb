//! The arguments that select a scenario, which several commands share.
//!
//! A *scenario* is a seed with its cluster and its fault plan. Its *world* is the simulation that runs it: `pure` drives the
//! sans-IO nodes directly, and `turmoil` runs them with the production driver and QUIC.

use std::collections::BTreeSet;
use std::path::PathBuf;

use rivven_sim::checkers::Rule;
use rivven_sim::kit::faults::FaultKind;
use rivven_sim::scenario::{Scenario, WorldKind};
use rivven_sim::world::Options;

/// A seed or a scenario file.
#[derive(clap::Args)]
pub struct Source {
    /// Seed of the run. With --plan, the default is the seed in the file.
    #[arg(long)]
    seed: Option<u64>,
    /// Take the cluster and the fault plan from this scenario file instead of deriving them from the seed.
    #[arg(long, visible_alias = "file", value_name = "FILE", conflicts_with = "nodes")]
    plan: Option<PathBuf>,
    #[command(flatten)]
    pub variation: Variation,
}

/// What changes the run of a seed.
#[derive(clap::Args)]
pub struct Variation {
    /// World to run in. The default is `pure`, or the world of a scenario file.
    #[arg(long)]
    world: Option<WorldKind>,
    /// Number of nodes. By default, the seed determines it.
    #[arg(long, value_name = "N")]
    pub nodes: Option<u64>,
    /// Do not inject this kind of fault; may be repeated.
    #[arg(long, value_name = "KIND")]
    without: Vec<FaultKind>,
    /// Do not check this invariant; may be repeated.
    #[arg(long, value_name = "INVARIANT")]
    pub ignore: Vec<Rule>,
}

impl Source {
    /// Loads the scenario from the file of `--plan`, or else generates it from the seed.
    pub fn scenario(&self) -> Result<Scenario, String> {
        let variation = &self.variation;
        let Some(path) = &self.plan else {
            let seed = self.seed.ok_or("specify a seed with --seed, or a scenario file with --plan")?;
            variation.check_node_count()?;
            return Ok(Scenario::draw_sized(
                seed,
                variation.world(),
                variation.nodes,
                &variation.excluded_faults(),
            ));
        };
        let mut scenario = super::load_scenario(path)?;
        scenario.seed = self.seed.unwrap_or(scenario.seed);
        scenario.world = variation.world.unwrap_or(scenario.world);
        scenario.faults.retain(|window| !variation.without.contains(&window.fault.kind()));
        Ok(scenario)
    }

    /// Returns the command that runs this scenario again.
    pub fn replay_command(&self, scenario: &Scenario) -> String {
        let mut command = self.variation.replay_command(scenario);
        if let Some(path) = &self.plan {
            command += &format!(" --plan {}", path.display());
        }
        command
    }
}

impl Variation {
    pub fn world(&self) -> WorldKind {
        self.world.unwrap_or(WorldKind::Pure)
    }

    pub fn excluded_faults(&self) -> BTreeSet<FaultKind> {
        self.without.iter().copied().collect()
    }

    /// Returns the default options of a run, with the invariants that `--ignore` disables.
    pub fn options(&self) -> Options {
        Options { ignored: self.ignore.iter().copied().collect(), ..Options::default() }
    }

    /// Checks that the world supports the number of `--nodes`.
    pub fn check_node_count(&self) -> Result<(), String> {
        let world = self.world();
        let nodes_max = Scenario::nodes_max(world);
        if let Some(nodes) = self.nodes
            && !(1..=nodes_max).contains(&nodes)
        {
            return Err(format!("--nodes is {nodes}, but the {world} world has 1 to {nodes_max} nodes"));
        }
        Ok(())
    }

    /// Returns the command that runs the seed of a scenario again with these flags.
    pub fn replay_command(&self, scenario: &Scenario) -> String {
        let mut command =
            format!("{} run --seed {} --world {}", super::cargo_run_prefix(), scenario.seed, scenario.world);
        if let Some(nodes) = self.nodes {
            command += &format!(" --nodes {nodes}");
        }
        for kind in &self.without {
            command += &format!(" --without {kind}");
        }
        command + &super::ignore_flags(&self.ignore)
    }
}
