//! Runs the simulator that contains all mutants, with one of them enabled.
//!
//! Each child process performs a *hunt*: it runs seeds until one fails, and prints a [`HuntResult`] as JSON. A *witness* is a
//! recorded run that fails with a mutant. The *world* of a mutant is the simulation that detects it: of a whole cluster, or of
//! one component.

use core::time::Duration;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::time::Instant;

use rivven_cluster::primitives::lock;
use rivven_sim::kit::faults::FaultKind;
use rivven_sim::scenario::Scenario;
use tempfile::NamedTempFile;

use super::arguments::Arguments;
use super::joined::MUTANT_VARIABLE;
use super::list::Mutant;
use super::witnesses::Witness;
use crate::cli::hunt::HuntResult;

/// Maximum number of seeds for a hunt of `--ablate`, which leaves out one kind of fault.
const ABLATION_SEEDS_MAX: u64 = 100;
/// A component world gets this many times more seeds than a cluster world, because most of its runs take only a millisecond.
const COMPONENT_SEEDS_PER_CLUSTER_SEED: u64 = 200;
/// The flag that allows no runs for shrinking the scenario that fails.
const NO_SHRINKING: &str = "--runs=0";

/// Searches for failing runs in processes of the mutated simulator, each on one thread.
pub(super) struct Runner<'a> {
    /// The executable with all mutants.
    simulator: PathBuf,
    arguments: &'a Arguments,
    /// Several mutants can share a witness, whose control run then need not be repeated.
    passed_control_runs: Mutex<Vec<ControlRun>>,
}

/// The run of a witness without any mutant.
#[derive(PartialEq)]
struct ControlRun {
    world: String,
    witness: Witness,
}

impl Runner<'_> {
    pub(super) fn new(simulator: PathBuf, arguments: &Arguments) -> Result<Runner<'_>, String> {
        // Reject an invalid range of seeds before any hunt starts.
        crate::cli::seed_range(arguments.from, arguments.seeds)?;
        Ok(Runner { simulator, arguments, passed_control_runs: Mutex::default() })
    }

    /// Runs a witness with its mutant.
    pub(super) fn replay(&self, mutant: &Mutant, witness: &Witness) -> Result<HuntResult, String> {
        self.run_witness(self.hunt_command_with_mutant(mutant), witness)
    }

    /// Checks that a witness passes without any mutant. Otherwise its failure proves nothing.
    pub(super) fn check_control_run(&self, mutant: &Mutant, witness: &Witness) -> Result<(), String> {
        let control_run = ControlRun { world: mutant.world.clone(), witness: witness.clone() };
        if lock(&self.passed_control_runs).contains(&control_run) {
            return Ok(());
        }
        let mut command = self.hunt_command(mutant);
        command.env_remove(MUTANT_VARIABLE);
        if let HuntResult { seed: Some(seed), rule: Some(rule), .. } = self.run_witness(command, witness)? {
            return Err(format!(
                "its witness, seed {seed}, fails without any mutant; fix that first: {rule}"
            ));
        }
        lock(&self.passed_control_runs).push(control_run);
        Ok(())
    }

    /// Runs the fault plan of a scenario with other seeds, a tenth as many as `--seeds`.
    pub(super) fn hunt_with_plan(&self, mutant: &Mutant, scenario: &Scenario) -> Result<HuntResult, String> {
        let mut command = self.hunt_command_with_mutant(mutant);
        let _plan_file = attach_plan_file(&mut command, scenario)?;
        let Arguments { from: first_seed, seeds: seed_count, .. } = self.arguments;
        self.run_hunt(command, *first_seed, seed_count.div_ceil(10))
    }

    /// Runs new seeds, each of which generates its own faults.
    pub(super) fn hunt_new_seeds(&self, mutant: &Mutant) -> Result<HuntResult, String> {
        let mut command = self.hunt_command_with_mutant(mutant);
        let Arguments { from: first_seed, seeds: seed_count, runs: shrink_runs_max, .. } = self.arguments;
        if !mutant.has_cluster_world() {
            // `--from` applies only to cluster worlds.
            let first_component_seed = 1;
            let component_seed_count = seed_count.saturating_mul(COMPONENT_SEEDS_PER_CLUSTER_SEED);
            return self.run_hunt(command, first_component_seed, component_seed_count);
        }
        command.args(["--world", &mutant.world, "--runs", &shrink_runs_max.to_string()]);
        if mutant.on_disk {
            command.arg("--on-disk");
        }
        if let Some(kind) = mutant.fault {
            command.arg(format!("--only={kind}"));
        }
        self.run_hunt(command, *first_seed, *seed_count)
    }

    /// Runs new seeds of a cluster world without one kind of fault.
    pub(super) fn hunt_without_fault_kind(
        &self,
        mutant: &Mutant,
        kind: FaultKind,
    ) -> Result<HuntResult, String> {
        let mut command = self.hunt_command_with_mutant(mutant);
        command.args(["--world", &mutant.world, NO_SHRINKING, "--without", kind.name()]);
        let seed_count = self.arguments.seeds.min(ABLATION_SEEDS_MAX);
        self.run_hunt(command, self.arguments.from, seed_count)
    }

    /// Returns the command that hunts in the world of a mutant, without enabling the mutant.
    fn hunt_command(&self, mutant: &Mutant) -> Command {
        let mut command = Command::new(&self.simulator);
        if mutant.has_cluster_world() {
            command.args(["hunt", "--jobs=1"]);
        } else {
            // The name of a component world is a subcommand with its flags.
            command.args(mutant.world.split(' ')).arg("--hunt");
        }
        command
    }

    /// Returns the [hunt command](Self::hunt_command) with the mutant enabled.
    fn hunt_command_with_mutant(&self, mutant: &Mutant) -> Command {
        let mut command = self.hunt_command(mutant);
        command
            .env(MUTANT_VARIABLE, &mutant.id)
            .args(mutant.ignore.iter().map(|rule| format!("--ignore={rule}")));
        command
    }

    fn run_witness(&self, mut command: Command, witness: &Witness) -> Result<HuntResult, String> {
        let seed_count = 1;
        match witness {
            Witness::Seed(seed) => self.run_hunt(command, *seed, seed_count),
            Witness::Scenario(scenario) => {
                let _plan_file = attach_plan_file(&mut command, scenario)?;
                self.run_hunt(command, scenario.seed, seed_count)
            }
        }
    }

    /// Runs a hunt, and stops it at the time limit, since a mutant may hang.
    fn run_hunt(&self, mut command: Command, first_seed: u64, seed_count: u64) -> Result<HuntResult, String> {
        command.args([format!("--from={first_seed}"), format!("--seeds={seed_count}")]);
        let describe_error =
            |error: std::io::Error| format!("cannot run {}: {error}", self.simulator.display());
        let mut child = command.stdout(Stdio::piped()).spawn().map_err(describe_error)?;
        let started_at = Instant::now();
        let timeout = self.arguments.minutes;
        // The output of a hunt fits into the pipe, so the child never waits for a reader.
        while child.try_wait().map_err(describe_error)?.is_none() {
            if started_at.elapsed() > timeout {
                child.kill().map_err(describe_error)?;
                child.wait().map_err(describe_error)?;
                return Err(format!("the search was stopped after {timeout:?}"));
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        let output = child.wait_with_output().map_err(describe_error)?;
        serde_json::from_slice(&output.stdout).map_err(|_| format!("the search ended with {}", output.status))
    }
}

/// Makes a hunt run the plan of a scenario. Keep the returned file until the hunt has ended.
fn attach_plan_file(command: &mut Command, scenario: &Scenario) -> Result<NamedTempFile, String> {
    let describe_error = |error: std::io::Error| format!("cannot write a temporary file: {error}");
    let mut file = NamedTempFile::new().map_err(describe_error)?;
    file.write_all(scenario.to_line().as_bytes()).map_err(describe_error)?;
    command.args([NO_SHRINKING, "--plan"]).arg(file.path());
    Ok(file)
}
