//! The command line for a user's protocol, with commands like those of `rivven-sim`.

#![expect(clippy::disallowed_types, reason = "it writes traces, and says how long a sweep took")]
#![expect(clippy::disallowed_methods, reason = "it reads and writes scenario files")]

mod arguments;
mod explain;
mod explore;
mod outcome;

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{BufWriter, Write};
use std::path::Path;
use std::process::ExitCode;
use std::time::Instant;

use clap::ArgMatches;

use self::arguments::{path_argument, root_command, write_file};
use self::outcome::Outcome;
use super::{
    KINDS, Protocol, Report, Scenario, Seeds, Shrunk, Summary, Trace, Violation, as_test, run, shrink, sweep,
};
use crate::kit::faults::Window;
use crate::kit::search::argument_value;

const EXIT_SUCCESS: u8 = 0;
/// An invariant is violated, or a sweep has missed a coverage mark.
const EXIT_FAILURE: u8 = 1;
/// The command line or a file is invalid.
const EXIT_ERROR: u8 = 2;

/// Runs the command line of a protocol. Call it from your own `main`.
///
/// The commands are `run`, `replay`, `sweep`, `shrink`, `report`, `inevitable` and `explore`.
///
/// # Panics
///
/// If a range in the [setting](Protocol::setting) of the protocol is empty, or its phases are not in order.
pub fn main<P: Protocol + Sync>(protocol: &P) -> ExitCode {
    ExitCode::from(command_line(protocol, std::env::args_os()))
}

/// Runs the command line of a protocol with the given arguments, and returns the exit code.
///
/// The first argument is the name of the binary.
///
/// # Panics
///
/// In the same cases as [`main`].
pub fn command_line<P: Protocol + Sync>(protocol: &P, arguments: impl IntoIterator<Item = OsString>) -> u8 {
    protocol.setting().assert_valid();
    let mut arguments: Vec<OsString> = arguments.into_iter().collect();
    let binary_name = arguments.first().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
    // A bare `--` only separates arguments, and does not count as one.
    let has_no_command = arguments.iter().skip(1).all(|argument| argument == "--");
    if has_no_command {
        arguments = vec![binary_name.clone().into(), "sweep".into()];
    }
    let matches = match root_command().try_get_matches_from(arguments) {
        Ok(matches) => matches,
        Err(error) => {
            // If printing fails, there is no other way to report that.
            let _ = error.print();
            // clap also returns `--help` as an error, but prints it to standard output.
            return if error.use_stderr() { EXIT_ERROR } else { EXIT_SUCCESS };
        }
    };
    if std::env::var_os("RUST_BACKTRACE").is_none() {
        // A panic of a node is reported as a violation, so the usual message of a panic is not printed.
        std::panic::set_hook(Box::new(|_| {}));
    }
    match execute(protocol, &matches, &binary_name) {
        Ok(Outcome::Passed) => EXIT_SUCCESS,
        Ok(Outcome::Failed) => EXIT_FAILURE,
        Err(error) => {
            eprintln!("error: {error}");
            EXIT_ERROR
        }
    }
}

/// Runs the command. `binary_name` is the name of this binary, and the error is a message for the user.
fn execute<P: Protocol + Sync>(
    protocol: &P,
    root_matches: &ArgMatches,
    binary_name: &str,
) -> Result<Outcome, String> {
    let (command, matches) = root_matches.subcommand().ok_or("specify a command; see --help")?;
    match command {
        "run" => {
            let scenario = Scenario::draw(protocol, argument_value(matches, "seed"));
            save_scenario(path_argument(matches, "save"), &scenario)?;
            run_and_print(protocol, &scenario, path_argument(matches, "trace"))
        }
        "replay" => {
            run_and_print(protocol, &load_scenario(protocol, matches)?, path_argument(matches, "trace"))
        }
        "sweep" => run_sweep(protocol, matches, binary_name),
        "shrink" => run_shrink(protocol, matches, binary_name),
        // `report` and `inevitable` explain a violation, so they pass even if there is one.
        "report" => {
            explain::write_timeline(protocol, &load_scenario(protocol, matches)?, matches, binary_name)?;
            Ok(Outcome::Passed)
        }
        "inevitable" => {
            explain::print_inevitable(protocol, &load_scenario(protocol, matches)?, matches)?;
            Ok(Outcome::Passed)
        }
        "explore" => explore::explore(protocol, matches),
        _ => unreachable!("clap rejects other commands"),
    }
}

/// Returns the scenario of the given file or seed.
fn load_scenario<P: Protocol>(protocol: &P, matches: &ArgMatches) -> Result<Scenario, String> {
    let Some(path) = path_argument(matches, "file") else {
        return Ok(Scenario::draw(protocol, argument_value(matches, "seed")));
    };
    let text =
        fs::read_to_string(path).map_err(|error| format!("cannot read {}: {error}", path.display()))?;
    Scenario::parse(protocol, &text).map_err(|error| format!("{}: {error}", path.display()))
}

/// Writes a scenario to a file, if there is a path.
fn save_scenario(path: Option<&Path>, scenario: &Scenario) -> Result<(), String> {
    let Some(path) = path else { return Ok(()) };
    write_file(path, &(scenario.to_text() + "\n"))
}

fn run_and_print<P: Protocol>(
    protocol: &P,
    scenario: &Scenario,
    trace_path: Option<&Path>,
) -> Result<Outcome, String> {
    let mut writer: Option<Box<dyn Write + Send>> = None;
    if let Some(path) = trace_path {
        let file = File::create(path).map_err(|error| format!("cannot write {}: {error}", path.display()))?;
        writer = Some(Box::new(BufWriter::new(file)));
    }
    let timeline = None;
    let report = run(protocol, scenario, Trace::new(writer, timeline));
    let Scenario { seed, nodes: node_count, faults, .. } = scenario;
    println!("seed: {seed}, nodes: {node_count}, faults: {} (- had no effect)", faults.len());
    for fault_window in faults {
        let effect_marker = if report.effects.had_effect(fault_window.id) { ' ' } else { '-' };
        println!(" {effect_marker}{}", describe_fault(fault_window));
    }
    let Report { simulated: duration, requests: request_count, replies: reply_count, .. } = &report;
    println!("{reply_count} of {request_count} requests were answered in {duration:.1?} of simulated time");
    match &report.violation {
        None => println!("no violation"),
        Some(violation) => println!("VIOLATION {violation}"),
    }
    println!("trace-hash: {:016x}", report.hash);
    Ok(if report.violation.is_none() { Outcome::Passed } else { Outcome::Failed })
}

fn describe_fault(fault_window: &Window) -> String {
    let Window { id, begins: begins_ms, ends: ends_ms, fault } = fault_window;
    format!("{id:>3} {begins_ms:>6} to {ends_ms:>6} ms  {fault}")
}

fn run_sweep<P: Protocol + Sync>(
    protocol: &P,
    matches: &ArgMatches,
    binary_name: &str,
) -> Result<Outcome, String> {
    let first_seed: u64 = argument_value(matches, "from");
    let seed_count: u64 = argument_value(matches, "seeds");
    let end_seed_exclusive =
        first_seed.checked_add(seed_count).ok_or("the last seed must fit into 64 bits; lower --from")?;
    let seeds = Seeds {
        range: first_seed..end_seed_exclusive,
        shard: argument_value(matches, "shard"),
        jobs: argument_value(matches, "jobs"),
    };
    #[cfg(feature = "cli")]
    let progress_bar = {
        let (_shard_number, shard_count) = seeds.shard;
        indicatif::ProgressBar::new(seed_count / shard_count)
    };
    let started_at = Instant::now();
    let summary = sweep(protocol, seeds, move |scenario, report| {
        if let Some(violation) = &report.violation {
            let seed = scenario.seed;
            let text =
                format!("seed {seed}: VIOLATION {violation}\n  replay: {binary_name} run --seed {seed}");
            #[cfg(feature = "cli")]
            progress_bar.suspend(|| println!("{text}"));
            #[cfg(not(feature = "cli"))]
            println!("{text}");
        }
        #[cfg(feature = "cli")]
        progress_bar.inc(1);
        // The sweep continues, even after a violation.
        true
    });
    println!("{} seeds in {:.1?}", summary.seeds, started_at.elapsed());
    print_summary(protocol, &summary);
    let has_passed = summary.violations.is_empty() && summary.missed_marks().is_empty();
    Ok(if has_passed { Outcome::Passed } else { Outcome::Failed })
}

fn print_summary<P: Protocol>(protocol: &P, summary: &Summary) {
    let Summary { simulated: duration, requests: request_count, replies: reply_count, .. } = summary;
    println!("{reply_count} of {request_count} requests were answered in {duration:.0?} of simulated time");
    println!("effects of the faults:");
    // Only the kinds of faults that the protocol claims to survive are injected.
    let injected_kinds = KINDS.iter().filter(|kind| protocol.survives(**kind));
    for kind in injected_kinds {
        println!("  {:<18} {:>12}", kind.name(), summary.effects.of(*kind));
    }
    if !summary.marks.is_empty() {
        println!("marks:");
    }
    for (mark, count) in &summary.marks {
        println!("  {mark:<40} {count:>12}");
    }
    for mark in summary.missed_marks() {
        println!("NOT COVERED: {mark}");
    }
    if summary.undecided > 0 {
        println!("in {} runs the linearizability check reached its step limit", summary.undecided);
    }
    let failing_seeds: Vec<String> = summary.violations.iter().map(|(seed, _)| seed.to_string()).collect();
    match failing_seeds.len() {
        0 => println!("no violation"),
        count => println!("{count} seeds violate an invariant: {}", failing_seeds.join(", ")),
    }
}

fn run_shrink<P: Protocol + Sync>(
    protocol: &P,
    matches: &ArgMatches,
    binary_name: &str,
) -> Result<Outcome, String> {
    let scenario = load_scenario(protocol, matches)?;
    let runs_max = argument_value(matches, "runs");
    let Some(shrunk) = shrink(protocol, &scenario, runs_max) else {
        println!("no violation: there is nothing to shrink");
        return Ok(Outcome::Passed);
    };
    let save_path = path_argument(matches, "save");
    save_scenario(save_path, &shrunk.scenario)?;
    print_shrunk(&shrunk, scenario.faults.len());
    if let Some(path) = save_path {
        println!("replay: {binary_name} replay {}", path.display());
    }
    Ok(Outcome::Failed)
}

/// Prints the shrunk scenario, and the source code of a regression test for it.
fn print_shrunk(shrunk: &Shrunk<Scenario, Violation>, original_fault_count: usize) {
    let Shrunk { scenario, violation, runs: run_count } = shrunk;
    let Scenario { nodes: node_count, faults, .. } = scenario;
    println!("VIOLATION {violation}");
    println!(
        "after {run_count} runs, nodes: {node_count}, faults: {} of {original_fault_count}",
        faults.len()
    );
    for fault_window in faults {
        println!("  {}", describe_fault(fault_window));
    }
    println!("\n{}", as_test(shrunk));
}
