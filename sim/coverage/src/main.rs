//! Lists the conditions of the library that no seed reaches.
//!
//! ```text
//!   instrumented build ─► one process for each seed ─► the values that each condition took ─► report
//! ```
//!
//! A condition is an operand of `if`, `while`, `&&`, `||` or a match guard, or the pattern of `if let` or `let … else`. It is
//! reached once it has been both true and false.
//!
//! Assertions and logging do not count. The compiler has no counters for `?`, for match arms, or for a lone comparison
//! in a closure. The simulator links neither `config` nor the command line.

mod build;
mod condition;
mod diff;
mod mapping;
mod place;
mod report;
mod runs;
mod source;
mod tests;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::Parser;

use crate::condition::Catalog;
use crate::diff::Diff;
use crate::mapping::Mapping;
use crate::runs::{Outcome, Runner};

/// Lists the conditions of the library that never take one of their values in a sweep of all worlds.
///
/// Results are kept until the code changes, so a second report, or one that was interrupted, continues from them.
///
/// Exit codes: 0 passed, 1 a seed has failed or too many conditions are unreached, 2 another error.
#[derive(Parser)]
#[command(name = ".ci/coverage", bin_name = ".ci/coverage")]
struct Arguments {
    /// Number of seeds of the pure world.
    #[arg(default_value_t = 3000)]
    pure: u64,
    /// Number of seeds of the turmoil world.
    #[arg(default_value_t = 150)]
    turmoil: u64,
    /// Report only the lines that differ from this git revision. Fail if neither a seed nor a test reaches one.
    #[arg(long, value_name = "REVISION")]
    diff: Option<String>,
    /// Also run the library's tests, and name one for each unreached condition. --diff does that, too.
    #[arg(long)]
    tests: bool,
    /// Fail if a larger share of the conditions of the sans-IO layers and of `storage` is unreached.
    #[arg(long, value_name = "PERCENT", conflicts_with = "diff")]
    at_most: Option<usize>,
    /// Source tree to measure.
    #[arg(long, value_name = "DIR", default_value = ".")]
    tree: PathBuf,
    /// Use this instrumented simulator, which was built from that tree, instead of building one.
    #[arg(long, value_name = "FILE")]
    simulator: Option<PathBuf>,
}

fn main() -> ExitCode {
    match run(&Arguments::parse()) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(1),
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::from(2)
        }
    }
}

fn run(arguments: &Arguments) -> Result<bool> {
    let tree = absolute(&arguments.tree)?;
    let diff = arguments.diff.as_deref().map(|revision| Diff::since(&tree, revision)).transpose()?;
    let simulator = match &arguments.simulator {
        Some(simulator) => absolute(simulator)?,
        None => build::simulator(&tree)?,
    };
    let mapping = Mapping::read(&simulator)?;
    let catalog = Catalog::new(&tree, mapping.places())?;
    let runner = Runner { tree: &tree, program: &simulator, mapping: &mapping, catalog: &catalog };

    let seeds = runner.run(&runs::seeds(arguments.pure, arguments.turmoil))?;
    let components = runner.run(&runs::components(&tree)?)?;
    let outcomes: Vec<&Outcome> = seeds.iter().chain(&components).collect();
    let reached = outcomes.iter().flat_map(|outcome| &outcome.branches).copied().collect();
    let failed: Vec<&&Outcome> = outcomes.iter().filter(|outcome| !outcome.has_passed).collect();

    let runs_tests = arguments.tests || diff.is_some();
    let tests = if runs_tests { tests::find(&tree, &catalog, &reached)? } else { BTreeMap::new() };
    let report = report::Report::new(&catalog, &reached, &tests, diff.as_ref());
    print!("{report}");
    for outcome in &failed {
        println!("FAILED: rivven-sim {}", outcome.arguments);
    }
    for file in diff.iter().flat_map(Diff::files) {
        if catalog.conditions.iter().all(|condition| condition.place.file != file) {
            println!("not measured: {file} has no conditions that the simulator links");
        }
    }
    if let Some(percent) = arguments.at_most
        && !report.is_within(percent)
    {
        println!(
            "FAILED: more than {percent}% of the conditions of the sans-IO layers and `storage` are unreached"
        );
        return Ok(false);
    }
    if diff.is_some() && !report.is_covered() {
        println!("FAILED: each condition above needs a seed or a test");
        return Ok(false);
    }
    Ok(failed.is_empty())
}

fn absolute(path: &Path) -> Result<PathBuf> {
    path.canonicalize().with_context(|| format!("cannot find {}", path.display()))
}

fn read(path: &Path) -> Result<String> {
    fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
}

fn write(path: &Path, text: &str) -> Result<()> {
    fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
}
