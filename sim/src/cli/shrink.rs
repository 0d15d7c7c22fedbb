//! `shrink`: reduces a failing scenario to a minimal one.

use std::cell::RefCell;
use std::path::PathBuf;

use rivven_sim::cluster::search::shrink::{Shrunk, blame, shrink_in_parallel};
use rivven_sim::kit::search::cpu_count;
use rivven_sim::scenario::Scenario;
use rivven_sim::world::{self, Options};

use super::Status;
use super::source::Source;

/// The arguments of `shrink`.
#[derive(clap::Args)]
pub struct Arguments {
    #[command(flatten)]
    source: Source,
    /// Write the smallest scenario so far to this file. The default is shrunk-SEED.json.
    #[arg(long, value_name = "FILE")]
    save: Option<PathBuf>,
    /// Has no effect: every violation fails the run.
    #[arg(long = "strict", hide = true)]
    _strict: bool,
    /// Maximum number of runs to spend on shrinking.
    #[arg(long, default_value_t = 1000)]
    runs: u64,
    /// Number of runs in parallel, which does not change the result. The default is the number of CPUs.
    #[arg(long)]
    jobs: Option<usize>,
    /// Also show for each fault of the original plan whether the run still fails without it.
    #[arg(long)]
    blame: bool,
}

/// Shrinks a scenario and prints the result. Passes only if the scenario has no violation.
pub fn run(arguments: &Arguments) -> Result<Status, String> {
    let scenario = arguments.source.scenario()?;
    let variation = &arguments.source.variation;
    let path = arguments.save.clone().unwrap_or_else(|| format!("shrunk-{}.json", scenario.seed).into());
    let run_scenario =
        |scenario: &Scenario| world::run(scenario, Options { is_untraced: true, ..variation.options() });
    let save_result = RefCell::new(Ok(()));
    // Saves each smaller scenario, and returns whether shrinking should continue.
    let save_best = |best: &Shrunk| {
        eprintln!("run {}: {}", best.runs, describe_size(&best.scenario));
        *save_result.borrow_mut() = super::write_text(&path, &best.scenario.to_text());
        save_result.borrow().is_ok()
    };
    let jobs = arguments.jobs.unwrap_or_else(cpu_count);
    let Some(shrunk) = shrink_in_parallel(&scenario, arguments.runs, jobs, &run_scenario, &save_best) else {
        println!("no violation: there is nothing to shrink");
        return Ok(Status::Passed);
    };
    save_result.into_inner()?;
    if arguments.blame {
        for (window, violation_without_fault) in blame(&scenario, &run_scenario) {
            let violates_same_rule =
                violation_without_fault.is_some_and(|violation| violation.rule == shrunk.violation.rule);
            let verdict = if violates_same_rule { "also fails without" } else { "NEEDS" };
            println!("{verdict} {:>3}  {}", window.id, window.fault);
        }
    }
    println!("VIOLATION {}", shrunk.violation);
    println!(
        "after {} runs, {} are left of {}:",
        shrunk.runs,
        describe_size(&shrunk.scenario),
        describe_size(&scenario)
    );
    for window in &shrunk.scenario.faults {
        println!("  {:>6} to {:>6} ms  {}", window.begins, window.ends, window.fault);
    }
    let ignore_flags = super::ignore_flags(&variation.ignore);
    println!("replay: {} replay {}{ignore_flags}", super::cargo_run_prefix(), path.display());
    Ok(Status::Failed)
}

fn describe_size(scenario: &Scenario) -> String {
    let Scenario { faults, shape, .. } = scenario;
    format!("{} faults, {} nodes, {} clients", faults.len(), shape.nodes, shape.clients)
}
