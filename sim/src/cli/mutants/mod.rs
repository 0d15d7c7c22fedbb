//! `mutants`: tests the simulator itself. It injects known bugs one at a time, and checks that each is detected.
//!
//! ```text
//!   mutants.toml ─► one build with all mutants ─► for each mutant, until a run fails:
//!                                                   1. its stored witness
//!                                                   2. the fault plan of that witness with other seeds
//!                                                   3. new seeds
//! ```
//!
//! A mutant is a text replacement, so production code needs no hooks. Its *witness* is a run that fails with it and passes
//! without it, which also makes that run the regression test of the bug. After a change of timing, a witness may no longer
//! trigger its bug. `--check` then fails, and `--renew` finds another witness.
//!
//! A *hunt* runs seeds until one fails. These flags of [`Arguments`] change the procedure:
//!
//! | Flag | Effect |
//! |---|---|
//! | `--check` | tries only the stored witnesses |
//! | `--cost` | tries only new seeds, and prints the CPU time that they need |
//! | `--prepare` | only writes the source tree with all mutants |
//! | `--plans` | writes the scenario of each witness to a directory |
//! | `--ablate` | shows which kinds of fault are needed to detect each mutant |

mod arguments;
mod joined;
mod list;
mod runner;
mod tree;
mod witnesses;

use std::collections::BTreeSet;
use std::sync::Mutex;

use rivven_cluster::primitives::{lock, to_u64, to_usize};
use rivven_sim::kit::search::{UNSHARDED, cpu_count, for_each_seed};
use rivven_sim::scenario::Scenario;

pub use self::arguments::Arguments;
use self::list::Mutant;
use self::runner::Runner;
use self::witnesses::{Witness, Witnesses};
use super::Status;
use super::hunt::HuntResult;

/// Tests the mutants. Passes if all of them were detected.
pub fn run(arguments: &Arguments) -> Result<Status, String> {
    let source_tree = arguments.tree.as_deref().unwrap_or(super::project_root());
    // The path must be absolute, because Cargo runs in a copy of the tree.
    let root = source_tree
        .canonicalize()
        .map_err(|error| format!("cannot find {}: {error}", source_tree.display()))?;
    let list_path = arguments.file.clone().unwrap_or_else(|| root.join("sim/mutants.toml"));
    let all_mutants = list::load(&list_path)?;
    let mutants = list::select(&all_mutants, &arguments.only)?;
    let witnesses = Mutex::new(Witnesses::load(list_path.with_file_name("witnesses.jsonl"), &all_mutants)?);
    let mutated_tree = tree::copy_with_mutants(&root, &all_mutants)?;
    if arguments.prepare {
        println!("{}", mutated_tree.display());
        return Ok(Status::Passed);
    }
    let runner = Runner::new(tree::build(&mutated_tree)?, arguments)?;
    let undetected_count = test_in_parallel(&mutants, |mutant| {
        let stored_witness = lock(&witnesses).get(mutant);
        let witness = test_mutant(&runner, mutant, stored_witness.as_ref(), arguments)?;
        if arguments.renew && stored_witness.as_ref() != Some(&witness) {
            lock(&witnesses).insert_and_save(mutant, witness)?;
        }
        Ok(())
    });
    if arguments.renew {
        // Save even if no witness has changed, to drop those of mutants that no longer exist.
        lock(&witnesses).save()?;
    }
    println!("{} of {} mutants are detected", mutants.len() - undetected_count, mutants.len());
    if undetected_count > 0 && arguments.check {
        println!("to find other witnesses, run: {} dev mutants --renew", super::cargo_run_prefix());
    }
    Ok(Status::passed_if(undetected_count == 0))
}

/// Calls `test` for each mutant, on all cores. Prints the failures, and returns their number.
fn test_in_parallel(mutants: &[&Mutant], test: impl Fn(&Mutant) -> Result<(), String> + Sync) -> usize {
    let failure_count = Mutex::new(0);
    // `for_each_seed` serves as a thread pool: the indexes of the mutants take the place of seeds.
    for_each_seed(0..to_u64(mutants.len()), UNSHARDED, cpu_count(), |index| {
        let mutant = mutants[to_usize(index)];
        if let Err(error) = test(mutant) {
            println!("FAILED {}: {error}", mutant.id);
            *lock(&failure_count) += 1;
        }
        // Continue with the other mutants.
        true
    });
    failure_count.into_inner().unwrap_or_default()
}

/// Finds a witness of a mutant, and prints or writes what the arguments ask for. Fails if no run detects the mutant.
fn test_mutant(
    runner: &Runner<'_>,
    mutant: &Mutant,
    stored_witness: Option<&Witness>,
    arguments: &Arguments,
) -> Result<Witness, String> {
    let result = find_failing_run(runner, mutant, stored_witness, arguments)?;
    let Some(witness) = Witness::from_result(mutant, &result) else {
        if !arguments.check {
            return Err(format!("it survives {} seeds, and breaks the rule: {}", result.seeds, mutant.rule));
        }
        let reason =
            if stored_witness.is_some() { "its witness no longer detects it" } else { "it has no witness" };
        return Err(reason.to_owned());
    };
    if !arguments.without_control {
        runner.check_control_run(mutant, &witness)?;
    }
    let is_new_witness = stored_witness != Some(&witness);
    if !arguments.check && (arguments.cost || is_new_witness) {
        let HuntResult { seeds: seed_count, rule, processor_seconds, .. } = &result;
        let violated_rule = rule.as_deref().unwrap_or_default();
        println!(
            "{:<56} {seed_count:>5} seeds {processor_seconds:>7.2} CPU s  {violated_rule:.60}",
            mutant.id
        );
    }
    if let Witness::Scenario(scenario) = &witness {
        if let Some(directory) = &arguments.plans {
            super::write_if_changed(
                &directory.join(format!("{}.json", mutant.id)),
                scenario.to_text().as_bytes(),
            )?;
        }
        if arguments.ablate {
            print_ablation(runner, mutant, scenario)?;
        }
    }
    Ok(witness)
}

/// Prints, for each kind of fault in a witness, whether new seeds without that kind still detect the mutant.
fn print_ablation(runner: &Runner<'_>, mutant: &Mutant, witness: &Scenario) -> Result<(), String> {
    let kinds: BTreeSet<_> = witness.faults.iter().map(|window| window.fault.kind()).collect();
    for kind in kinds {
        let is_detected = runner.hunt_without_fault_kind(mutant, kind)?.has_found_failure();
        let outcome = if is_detected { "still dies" } else { "escapes" };
        println!("{} {outcome} without {kind}", mutant.id);
    }
    Ok(())
}

/// Looks for a run that fails with a mutant, the cheapest candidates first. `--check` tries only the stored witness, and
/// `--cost` only new seeds.
fn find_failing_run(
    runner: &Runner<'_>,
    mutant: &Mutant,
    stored_witness: Option<&Witness>,
    arguments: &Arguments,
) -> Result<HuntResult, String> {
    // The default result has no failure and no seeds.
    let mut result = HuntResult::default();
    if !arguments.cost
        && let Some(witness) = stored_witness
    {
        result = runner.replay(mutant, witness)?;
        if !result.has_found_failure()
            && !arguments.check
            && let Witness::Scenario(scenario) = witness
        {
            result = runner.hunt_with_plan(mutant, scenario)?;
        }
    }
    if result.has_found_failure() || arguments.check { Ok(result) } else { runner.hunt_new_seeds(mutant) }
}
