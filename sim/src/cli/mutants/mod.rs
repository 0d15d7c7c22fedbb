//! `mutants`: tests the simulator itself, by injecting known bugs one at a time and checking that each is detected.
//!
//! The command copies the source tree and builds the copy [with all mutants in it](joined). It then enables one mutant
//! at a time, and runs that build's `hunt` to search for a failing seed. A mutant that seeds do not reach names a test
//! that must fail instead. One that puts back the bug of a regression seed also names that test, which proves that the
//! scenario still reaches the bug. Production code needs no hooks, because a mutant is a text replacement.

mod joined;
mod list;
mod workshop;

use std::path::{Path, PathBuf};

use rivven_sim::kit::faults::FaultKind;

use self::list::{Mutant, Stage, find, load};
pub use self::workshop::Arguments;
use self::workshop::{SourceCopy, Verdict};
use super::hunt::HuntResult;
use super::read;

/// Tests all mutants. Returns whether all of them were found.
pub fn run(arguments: &Arguments) -> Result<bool, String> {
    let root = arguments.tree.clone().unwrap_or_else(project);
    // Cargo runs in the copy, where a relative path would mean another directory.
    let root = root.canonicalize().map_err(|error| format!("cannot find {}: {error}", root.display()))?;
    let file = arguments.file.clone().unwrap_or_else(|| root.join("sim/mutants.toml"));
    let mut mutants = load(&file, &arguments.only)?;
    if arguments.regressions {
        mutants.retain(|mutant| mutant.regression.is_some());
        if mutants.is_empty() {
            return Err("none of these mutants has a regression test".to_owned());
        }
        for mutant in &mut mutants {
            mutant.world = Stage::Regression;
        }
    }
    for mutant in &mutants {
        find(&read(&root.join(&mutant.file))?, mutant)?;
    }
    let workshop = SourceCopy::open(&root, arguments, &mutants)?;
    workshop.join(&mut mutants)?;
    if !arguments.without_control || mutants.iter().any(|mutant| mutant.number.is_some()) {
        workshop.build_together(&mutants)?;
    }
    if !arguments.without_control {
        workshop.control(&mutants)?;
    }
    let time = if arguments.cost { "cpu s" } else { "seconds" };
    println!(
        "{:<34} {:<22} {:>6} {:>8} {:>7} {:>8}",
        "mutant", "caught by", "seeds", time, "faults", "shrink s"
    );
    let mut results: Vec<(&Mutant, Verdict)> = Vec::new();
    let mut unjudged = 0_usize;
    let (alone, together): (Vec<&Mutant>, Vec<&Mutant>) =
        mutants.iter().partition(|mutant| mutant.number.is_none());
    for mutant in together.into_iter().chain(alone) {
        let verdict = match workshop.judge(mutant, arguments) {
            Ok(verdict) => verdict,
            Err(error) => {
                // The whole list takes long, so the remaining mutants are still tested.
                println!("UNJUDGED {error}");
                unjudged += 1;
                continue;
            }
        };
        print_row(mutant, &verdict.catch, arguments.cost);
        for (kind, is_caught) in &verdict.ablated {
            let word = if *is_caught { "still dies" } else { "escapes" };
            println!("    {word} without {kind}");
        }
        results.push((mutant, verdict));
    }
    if arguments.ablate {
        print_ablation(&results);
    }
    if arguments.cost {
        print_costs(&results);
    }
    Ok(print_score(&results) && unjudged == 0)
}

/// Returns the source tree that this program was built from.
fn project() -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent();
    root.unwrap_or(Path::new(".")).to_owned()
}

fn print_row(mutant: &Mutant, catch: &HuntResult, shows_cost: bool) {
    let name = if mutant.canary { format!("{} (canary)", mutant.id) } else { mutant.id.clone() };
    let caught = catch.rule.as_deref().unwrap_or("SURVIVES");
    let faults = catch.faults.map_or_else(|| "-".to_owned(), |faults| faults.to_string());
    let (time, digits) = if shows_cost { (catch.processor_seconds, 2) } else { (catch.seconds, 1) };
    println!(
        "{name:<34} {caught:<22} {:>6} {time:>8.digits$} {faults:>7} {:>8.1}",
        catch.seed.unwrap_or(catch.seeds),
        catch.shrink_seconds
    );
}

/// Prints which mutants escape without each kind of fault.
fn print_ablation(results: &[(&Mutant, Verdict)]) {
    let ids = |kind: &FaultKind, is_caught: bool| {
        let those = results.iter().filter(|(_, verdict)| verdict.ablated.get(kind) == Some(&is_caught));
        let names: Vec<&str> = those.map(|(mutant, _)| mutant.id.as_str()).collect();
        if names.is_empty() { "-".to_owned() } else { names.join(", ") }
    };
    println!("\nfor each kind of fault: mutants that escape without it; mutants that are still detected");
    for kind in FaultKind::ALL {
        println!("{:<16} {}; {}", kind.name(), ids(kind, false), ids(kind, true));
    }
}

/// Prints how much processor time the mutants survive. Those that a single test finds do not count.
fn print_costs(results: &[(&Mutant, Verdict)]) {
    let simulated =
        results.iter().filter(|(mutant, verdict)| mutant.world.is_hunted() && verdict.catch.seed.is_some());
    let mut costs: Vec<f64> = simulated.map(|(_, verdict)| verdict.catch.processor_seconds).collect();
    costs.sort_by(f64::total_cmp);
    let Some(last) = costs.len().checked_sub(1) else { return };
    let part = |percent: usize| costs[last * percent / 100];
    println!(
        "\nCPU time to detect each of {} simulated mutants: half within {:.2} s, 90 % within {:.2} s, \
         95 % within {:.2} s, all within {:.2} s",
        costs.len(),
        part(50),
        part(90),
        part(95),
        part(100)
    );
}

fn print_score(results: &[(&Mutant, Verdict)]) -> bool {
    let killed = results.iter().filter(|(_, verdict)| verdict.catch.seed.is_some()).count();
    let mut sizes: Vec<usize> = results.iter().filter_map(|(_, verdict)| verdict.catch.faults).collect();
    sizes.sort_unstable();
    println!("\nscore: {killed} of {} mutants killed", results.len());
    if let Some(median) = sizes.get(sizes.len() / 2) {
        println!("the median shrunk plan has {median} faults");
    }
    let is_slow = |(mutant, verdict): &&(&Mutant, Verdict)| {
        mutant.canary && verdict.catch.seed.is_none_or(|seed| seed > 10)
    };
    let slow: Vec<&str> = results.iter().filter(is_slow).map(|(mutant, _)| mutant.id.as_str()).collect();
    for id in &slow {
        println!("CANARY {id} lives longer than 10 seeds");
    }
    for (mutant, verdict) in results {
        if verdict.catch.seed.is_none() {
            println!("SURVIVES {}: {}", mutant.id, mutant.rule);
        }
    }
    let stale = results.iter().filter(|(_, verdict)| verdict.passes_its_regression_test);
    let stale: Vec<&Mutant> = stale.map(|(mutant, _)| *mutant).collect();
    for Mutant { id, regression, .. } in &stale {
        let test = regression.as_deref().unwrap_or_default();
        println!("STALE {test} passes with the mutant {id}: renew its scenario");
    }
    killed == results.len() && slow.is_empty() && stale.is_empty()
}
