//! `mutants`: tests the simulator itself. It injects known bugs one at a time, and checks that each is detected.
//!
//! ```text
//!   mutants.toml ─► one build with all of them ─► for each mutant: its witness ─► that plan with other seeds ─► new seeds
//! ```
//!
//! A mutant is a text replacement, so production code needs no hooks. Its *witness* is a run that fails with it and passes
//! without it, which also makes that run the regression test of the bug. A change of timing can lead a run past its bug.
//! `--check` then fails, and `--renew` finds another witness.

mod arguments;
mod hunter;
mod joined;
mod list;
mod tree;
mod witnesses;

use std::collections::BTreeSet;
use std::sync::Mutex;

use rivven_cluster::primitives::{lock, to_u64, to_usize};
use rivven_sim::kit::search::{each_seed, processors};

pub use self::arguments::Arguments;
use self::hunter::Hunter;
use self::list::Mutant;
use self::witnesses::{Witness, Witnesses};
use super::hunt::HuntResult;

/// Tests the mutants. Returns whether all of them were detected.
pub fn run(arguments: &Arguments) -> Result<bool, String> {
    let root = arguments.tree.as_deref().unwrap_or(super::project());
    // Cargo runs in the copy, where a relative path would mean another directory.
    let root = root.canonicalize().map_err(|error| format!("cannot find {}: {error}", root.display()))?;
    let file = arguments.file.clone().unwrap_or_else(|| root.join("sim/mutants.toml"));
    let all = list::load(&file)?;
    let mutants = list::select(&all, &arguments.only)?;
    let witnesses = Mutex::new(Witnesses::load(file.with_file_name("witnesses.jsonl"), &all)?);
    let copy = tree::copy_with(&root, &all)?;
    if arguments.prepare {
        println!("{}", copy.display());
        return Ok(true);
    }
    let hunter = Hunter::new(tree::build(&copy)?, arguments)?;
    let escaped = failures(&mutants, |mutant| {
        let known = lock(&witnesses).of(mutant);
        let witness = judge(&hunter, mutant, known.as_ref(), arguments)?;
        if arguments.renew && known.as_ref() != Some(&witness) {
            lock(&witnesses).replace(mutant, witness)?;
        }
        Ok(())
    });
    if arguments.renew {
        lock(&witnesses).save()?;
    }
    println!("{} of {} mutants are detected", mutants.len() - escaped, mutants.len());
    if escaped > 0 && arguments.check {
        println!("to find other witnesses, run: {} dev mutants --renew", super::cargo_run());
    }
    Ok(escaped == 0)
}

/// Runs a check for each mutant on all cores. Prints those that fail, and returns their number.
fn failures(mutants: &[&Mutant], check: impl Fn(&Mutant) -> Result<(), String> + Sync) -> usize {
    let failed = Mutex::new(0);
    each_seed(0..to_u64(mutants.len()), (1, 1), processors(), |place| {
        let mutant = mutants[to_usize(place)];
        if let Err(error) = check(mutant) {
            println!("FAILED {}: {error}", mutant.id);
            *lock(&failed) += 1;
        }
        true
    });
    failed.into_inner().unwrap_or_default()
}

/// Returns a run that fails with a mutant, and passes without it.
fn judge(
    hunter: &Hunter<'_>,
    mutant: &Mutant,
    known: Option<&Witness>,
    arguments: &Arguments,
) -> Result<Witness, String> {
    let found = detect(hunter, mutant, known, arguments)?;
    let Some(witness) = Witness::of(mutant, &found) else {
        return Err(match (arguments.check, known) {
            (true, Some(_)) => "its witness no longer detects it".to_owned(),
            (true, None) => "it has no witness".to_owned(),
            (false, _) => format!("it survives {} seeds, and breaks the rule: {}", found.seeds, mutant.rule),
        });
    };
    if !arguments.without_control {
        hunter.control(mutant, &witness)?;
    }
    if !arguments.check && (arguments.cost || known != Some(&witness)) {
        let HuntResult { seeds, rule, processor_seconds, .. } = &found;
        let rule = rule.as_deref().unwrap_or_default();
        println!("{:<56} {seeds:>5} seeds {processor_seconds:>7.2} CPU s  {rule:.60}", mutant.id);
    }
    if let Witness::Scenario(scenario) = &witness {
        if let Some(directory) = &arguments.plans {
            super::write_if_new(
                &directory.join(format!("{}.json", mutant.id)),
                scenario.to_text().as_bytes(),
            )?;
        }
        if arguments.ablate {
            for kind in BTreeSet::from_iter(scenario.faults.iter().map(|window| window.fault.kind())) {
                let verdict =
                    if hunter.without(mutant, kind)?.seed.is_some() { "still dies" } else { "escapes" };
                println!("{} {verdict} without {kind}", mutant.id);
            }
        }
    }
    Ok(witness)
}

/// Tries the cheapest ways to detect a mutant first.
fn detect(
    hunter: &Hunter<'_>,
    mutant: &Mutant,
    known: Option<&Witness>,
    arguments: &Arguments,
) -> Result<HuntResult, String> {
    let mut found = HuntResult::default();
    if let Some(witness) = known.filter(|_| !arguments.cost) {
        found = hunter.replay(mutant, witness)?;
        if let (None, Witness::Scenario(scenario), false) = (found.seed, witness, arguments.check) {
            found = hunter.reseed(mutant, scenario)?;
        }
    }
    if found.seed.is_some() || arguments.check { Ok(found) } else { hunter.search(mutant) }
}
