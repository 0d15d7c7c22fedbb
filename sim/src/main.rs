//! `rivven-sim`: the command line of the simulator.
#![expect(
    clippy::disallowed_types,
    reason = "the command line writes files, starts builds and tells how long things took"
)]
#![expect(clippy::disallowed_methods, reason = "the command line reads and writes files")]

#[macro_use]
mod printing;

mod cli;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use tracing_subscriber::EnvFilter;

use crate::cli::Status;
use crate::cli::worlds::World as ComponentCommand;

/// Exit code for a violation or a coverage gap.
const EXIT_FAILED: u8 = 1;
/// Exit code for any other error.
const EXIT_ERROR: u8 = 2;

/// Deterministic simulator for rivven clusters: injects faults and checks invariants, reproducibly from a seed.
///
/// Without a command, it runs seeds 1 to 100 in the pure world.
///
/// Exit codes: 0 no violation, 1 a violation or a coverage gap, 2 invalid usage or another error. `report` and
/// `inevitable` exit with 0 even after a violation.
#[derive(Parser)]
#[command(name = "rivven-sim", version)]
struct Arguments {
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Subcommand)]
enum Command {
    /// Run one seed, and print its faults, its result and its trace hash.
    Run(cli::run::Arguments),
    /// Run a saved scenario file, or replay a flight recording.
    Replay(cli::run::ReplayArguments),
    /// Draw a run or a flight recording as an HTML timeline.
    Report(cli::report::Arguments),
    /// Run many seeds, and print a replay command for each one that fails.
    Sweep(cli::sweep::Arguments),
    /// Reduce a failing seed or scenario to a minimal one that violates the same invariant.
    Shrink(cli::shrink::Arguments),
    /// Find the moment at which a violation became inevitable.
    #[command(visible_alias = "point-of-no-return")]
    Inevitable(cli::inevitable::Arguments),
    /// Combine the saved shards of a sweep, and evaluate them as one sweep.
    Merge(cli::merge::Arguments),
    /// Simulate a single component, such as SWIM, Raft or a store.
    #[command(subcommand)]
    Component(ComponentCommand),
    /// Test the simulator and the releases (for contributors).
    #[command(subcommand)]
    Dev(DevCommand),
    // For compatibility, the subcommands of `component` and `dev` also work at the top level.
    #[command(flatten)]
    TopLevelComponent(ComponentCommand),
    #[command(flatten)]
    TopLevelDev(DevCommand),
}

#[derive(Subcommand)]
enum DevCommand {
    /// Run seeds until one fails, shrink it, and print the result as one line of JSON.
    Hunt(cli::hunt::Arguments),
    /// Inject known bugs, one at a time, and check that each is detected.
    Mutants(cli::mutants::Arguments),
    /// Test rolling upgrades from earlier releases (needs the full git history).
    Releases(cli::releases::Arguments),
}

fn main() -> ExitCode {
    // Logging is off by default, because nodes are expected to log errors under faults. RUST_LOG=debug turns it on.
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("off"));
    tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .with_env_filter(filter)
        .log_internal_errors(false)
        .init();
    if std::env::var_os("RUST_BACKTRACE").is_none() {
        // Print no panics. A run reports its panic as a violation, and the store catches the panics of redb on a damaged disk.
        std::panic::set_hook(Box::new(|_| {}));
    }
    match run(parse_command()) {
        Ok(Status::Passed) => ExitCode::SUCCESS,
        Ok(Status::Failed) => ExitCode::from(EXIT_FAILED),
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::from(EXIT_ERROR)
        }
    }
}

/// Parses the command line. The default command is `sweep`.
fn parse_command() -> Command {
    // The help does not list the subcommands of `component` and `dev` at the top level.
    let parser = Arguments::command().mut_subcommands(|subcommand| {
        let name = subcommand.get_name();
        let is_top_level_alias = ComponentCommand::has_subcommand(name) || DevCommand::has_subcommand(name);
        subcommand.hide(is_top_level_alias)
    });
    let arguments = Arguments::from_arg_matches(&parser.get_matches()).unwrap_or_else(|error| error.exit());
    arguments.command.unwrap_or_else(|| Command::Sweep(cli::sweep::Arguments::parse_from(["sweep"])))
}

fn run(command: Command) -> Result<Status, String> {
    match command {
        Command::Run(arguments) => cli::run::run(arguments),
        Command::Replay(arguments) => cli::run::replay(arguments),
        Command::Report(arguments) => cli::report::run(&arguments),
        Command::Sweep(arguments) => cli::sweep::run(&arguments),
        Command::Shrink(arguments) => cli::shrink::run(&arguments),
        Command::Inevitable(arguments) => cli::inevitable::run(&arguments),
        Command::Merge(arguments) => cli::merge::run(&arguments),
        Command::Component(component) | Command::TopLevelComponent(component) => cli::worlds::run(component),
        Command::Dev(subcommand) | Command::TopLevelDev(subcommand) => match subcommand {
            DevCommand::Hunt(arguments) => cli::hunt::run(&arguments),
            DevCommand::Mutants(arguments) => cli::mutants::run(&arguments),
            DevCommand::Releases(arguments) => cli::releases::run(&arguments),
        },
    }
}
