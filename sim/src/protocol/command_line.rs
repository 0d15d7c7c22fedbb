//! The command line for a user's protocol, with commands like those of `rivven-sim`.

#![expect(clippy::disallowed_types, reason = "it writes traces, and says how long a sweep took")]
#![expect(clippy::disallowed_methods, reason = "it reads and writes scenario files")]

mod explain;
mod explore;

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{BufWriter, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Instant;

use anstream::println;
use clap::{Args, Parser, Subcommand};
use indicatif::ProgressBar;

use self::explain::{InevitableArguments, ReportArguments};
use self::explore::ExploreArguments;
use super::{KINDS, Protocol, Report, Scenario, Seeds, Shrunk, Summary, Trace, Violation};
use super::{as_test, run, shrink, sweep};
use crate::faults::Window;
use crate::search::shards::parse_shard;

/// Simulates a protocol under random faults, and checks its invariants.
///
/// Without a command, it runs seeds 1 to 100.
///
/// Exit codes: 0 no violation, 1 a violation or a coverage gap, 2 an invalid command line or file. `report` and
/// `inevitable` exit with 0 even if the run has a violation.
#[derive(Parser)]
struct Arguments {
    /// The default is a sweep of seeds 1 to 100.
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Subcommand)]
enum Command {
    /// Run one seed, and print its faults, its result and its trace hash.
    Run {
        /// Seed of the run.
        #[arg(long)]
        seed: u64,
        /// Write the scenario to this file, so that you can edit it and `replay` it.
        #[arg(long, value_name = "FILE")]
        save: Option<PathBuf>,
        /// Write all events of the run to this file, one per line.
        #[arg(long, value_name = "FILE")]
        trace: Option<PathBuf>,
    },
    /// Run a saved scenario file.
    Replay {
        /// Scenario file written by `run --save` or `shrink --save`.
        file: PathBuf,
        /// Write all events of the run to this file, one per line.
        #[arg(long, value_name = "FILE")]
        trace: Option<PathBuf>,
    },
    /// Run many seeds, and print a replay command for each one that fails.
    Sweep(SweepArguments),
    /// Reduce a failing seed or scenario to a minimal one that violates the same invariant.
    Shrink {
        #[command(flatten)]
        which: Which,
        /// Write the shrunk scenario to this file.
        #[arg(long, value_name = "FILE")]
        save: Option<PathBuf>,
        /// Maximum number of runs to spend on shrinking.
        #[arg(long, default_value_t = 1000)]
        runs: u64,
    },
    /// Draw a run as an HTML timeline.
    Report(ReportArguments),
    /// Find the moment at which a violation became inevitable.
    #[command(visible_alias = "point-of-no-return")]
    Inevitable(InevitableArguments),
    /// Try every order of a few requests and faults.
    Explore(ExploreArguments),
}

/// Selects a run by its seed or by a scenario file.
#[derive(Args)]
struct Which {
    /// Seed of the run.
    #[arg(long, required_unless_present = "file")]
    seed: Option<u64>,
    /// Scenario file, instead of a seed.
    #[arg(long, value_name = "FILE", conflicts_with = "seed")]
    file: Option<PathBuf>,
}

#[derive(Args)]
struct SweepArguments {
    /// Number of seeds.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..))]
    seeds: u64,
    /// First seed.
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// Run only shard I of N (counted from 1), to divide a sweep among hosts.
    #[arg(long, value_name = "I/N", value_parser = parse_shard, default_value = "1/1")]
    shard: (u64, u64),
    /// Number of runs in parallel. The default is the number of CPUs.
    #[arg(long)]
    jobs: Option<usize>,
}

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
    protocol.setting().assert_sound();
    let arguments: Vec<OsString> = arguments.into_iter().collect();
    let program = arguments.first().map(|program| program.to_string_lossy().into_owned()).unwrap_or_default();
    let command = match Arguments::try_parse_from(arguments) {
        Ok(arguments) => arguments.command.unwrap_or(Command::Sweep(SweepArguments::short())),
        Err(error) => {
            let is_printed = error.print().is_ok();
            return if is_printed && !error.use_stderr() { 0 } else { 2 };
        }
    };
    if std::env::var_os("RUST_BACKTRACE").is_none() {
        // A panic of a node is reported as a violation, so the usual message of a panic is not printed.
        std::panic::set_hook(Box::new(|_| {}));
    }
    match command.run(protocol, &program) {
        Ok(true) => 0,
        Ok(false) => 1,
        Err(error) => {
            eprintln!("error: {error}");
            2
        }
    }
}

impl SweepArguments {
    /// Returns the arguments for a program that is started without a command.
    fn short() -> SweepArguments {
        SweepArguments { seeds: 100, from: 1, shard: (1, 1), jobs: None }
    }
}

impl Which {
    fn scenario<P: Protocol>(&self, protocol: &P) -> Result<Scenario, String> {
        match (&self.file, self.seed) {
            (Some(file), _) => load(protocol, file),
            (None, Some(seed)) => Ok(Scenario::draw(protocol, seed)),
            (None, None) => Err("specify a seed or a scenario file".to_owned()),
        }
    }
}

impl Command {
    /// Runs the command. Returns true if it succeeds, which for most commands means that no rule is broken.
    fn run<P: Protocol + Sync>(self, protocol: &P, program: &str) -> Result<bool, String> {
        match self {
            Command::Run { seed, save, trace } => {
                let scenario = Scenario::draw(protocol, seed);
                write(save.as_deref(), &scenario)?;
                play(protocol, &scenario, trace.as_deref())
            }
            Command::Replay { file, trace } => play(protocol, &load(protocol, &file)?, trace.as_deref()),
            Command::Sweep(arguments) => Ok(run_sweep(protocol, &arguments, program)),
            Command::Shrink { which, save, runs } => {
                let scenario = which.scenario(protocol)?;
                let Some(shrunk) = shrink(protocol, &scenario, runs) else {
                    println!("no violation: there is nothing to shrink");
                    return Ok(true);
                };
                write(save.as_deref(), &shrunk.scenario)?;
                print_shrunk(&shrunk, scenario.faults.len());
                if let Some(path) = save {
                    println!("replay: {program} replay {}", path.display());
                }
                Ok(false)
            }
            Command::Report(arguments) => explain::draw(protocol, &arguments, program),
            Command::Inevitable(arguments) => explain::ask(protocol, &arguments),
            Command::Explore(arguments) => explore::explore(protocol, &arguments),
        }
    }
}

fn load<P: Protocol>(protocol: &P, path: &Path) -> Result<Scenario, String> {
    let text = fs::read_to_string(path);
    let text = text.map_err(|error| format!("cannot read {}: {error}", path.display()))?;
    Scenario::parse(protocol, &text).map_err(|error| format!("{}: {error}", path.display()))
}

/// Writes a scenario to a file, if there is a path.
fn write(path: Option<&Path>, scenario: &Scenario) -> Result<(), String> {
    path.map_or(Ok(()), |path| save(path, &(scenario.to_text() + "\n")))
}

fn save(path: &Path, text: &str) -> Result<(), String> {
    fs::write(path, text).map_err(|error| format!("cannot write {}: {error}", path.display()))
}

fn play<P: Protocol>(protocol: &P, scenario: &Scenario, trace: Option<&Path>) -> Result<bool, String> {
    let file = trace.map(|path| {
        let file = File::create(path).map_err(|error| format!("cannot write {}: {error}", path.display()))?;
        Ok::<Box<dyn Write + Send>, String>(Box::new(BufWriter::new(file)))
    });
    let report = run(protocol, scenario, Trace::new(file.transpose()?, None));
    let Scenario { seed, nodes, faults, .. } = scenario;
    println!("seed: {seed}, nodes: {nodes}, faults: {} (- had no effect)", faults.len());
    for window in faults {
        let effect = if report.effects.had(window.id) { ' ' } else { '-' };
        println!(" {effect}{}", describe(window));
    }
    let Report { simulated, requests, replies, .. } = &report;
    println!("{replies} of {requests} requests were answered in {simulated:.1?} of simulated time");
    match &report.violation {
        None => println!("no violation"),
        Some(violation) => println!("VIOLATION {violation}"),
    }
    println!("trace-hash: {:016x}", report.hash);
    Ok(report.violation.is_none())
}

fn describe(Window { id, begins, ends, fault }: &Window) -> String {
    format!("{id:>3} {begins:>6} to {ends:>6} ms  {fault}")
}

fn run_sweep<P: Protocol + Sync>(protocol: &P, arguments: &SweepArguments, program: &str) -> bool {
    let SweepArguments { from, shard, .. } = *arguments;
    let all = Seeds::from(0..=0);
    let range = from..from.saturating_add(arguments.seeds);
    let seeds = Seeds { range, shard, jobs: arguments.jobs.unwrap_or(all.jobs) };
    let is_watched = std::io::stderr().is_terminal();
    let bar = if is_watched { ProgressBar::new(arguments.seeds / shard.1) } else { ProgressBar::hidden() };
    let started = Instant::now();
    let summary = sweep(protocol, seeds, |scenario, report| {
        let seed = scenario.seed;
        if let Some(violation) = &report.violation {
            bar.suspend(|| {
                println!("seed {seed}: VIOLATION {violation}\n  replay: {program} run --seed {seed}")
            });
        }
        bar.inc(1);
        true
    });
    bar.finish_and_clear();
    println!("{} seeds in {:.1?}", summary.seeds, started.elapsed());
    print(protocol, &summary);
    summary.violations.is_empty() && summary.missed_marks().is_empty()
}

fn print<P: Protocol>(protocol: &P, summary: &Summary) {
    let Summary { simulated, requests, replies, .. } = summary;
    println!("{replies} of {requests} requests were answered in {simulated:.0?} of simulated time");
    println!("effects of the faults:");
    for kind in KINDS.iter().filter(|kind| protocol.survives(**kind)) {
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
    let failing: Vec<String> = summary.violations.iter().map(|(seed, _)| seed.to_string()).collect();
    match failing.len() {
        0 => println!("no violation"),
        count => println!("{count} seeds violate an invariant: {}", failing.join(", ")),
    }
}

fn print_shrunk(shrunk: &Shrunk<Scenario, Violation>, faults_before: usize) {
    let Shrunk { scenario: Scenario { nodes, faults, .. }, violation, runs } = shrunk;
    println!("VIOLATION {violation}");
    println!("after {runs} runs, nodes: {nodes}, faults: {} of {faults_before}", faults.len());
    faults.iter().for_each(|window| println!("  {}", describe(window)));
    println!("\n{}", as_test(shrunk));
}
