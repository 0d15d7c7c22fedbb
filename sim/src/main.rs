//! `rivven-sim`: runs seeds, shrinks those that fail, and measures the simulator itself.
#![expect(
    clippy::disallowed_types,
    reason = "the command line writes files, starts builds and tells how long things took"
)]
#![expect(clippy::disallowed_methods, reason = "the command line reads and writes files")]

mod cli;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

/// Runs whole clusters from one seed, with faults, and checks their guarantees.
///
/// Exit codes: 0 no violation, 1 a violation or a gap in the coverage, 2 wrong usage or another error.
#[derive(Parser)]
#[command(name = "rivven-sim", version)]
struct Arguments {
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Subcommand)]
enum Command {
    /// Run one seed, and print its faults, its results and the hash of its trace.
    Run(cli::run::Arguments),
    /// Run a scenario file that `run --save` or `shrink --save` has written, or replay a recorded node.
    Replay(cli::run::ReplayArguments),
    /// Draw a run as one HTML file: events, messages, faults, and what led to a violation.
    Report(cli::report::Arguments),
    /// Run many seeds, and print each failing one with the command that replays it.
    Sweep(cli::sweep::Arguments),
    /// Find the smallest scenario that breaks the same rule as a seed or a file.
    Shrink(cli::shrink::Arguments),
    /// Find the time from which a violation was inevitable, whatever the random delays and losses.
    #[command(visible_alias = "point-of-no-return")]
    Inevitable(cli::inevitable::Arguments),
    /// Add up the saved shards of a sweep, and check the result as one sweep.
    Merge(cli::merge::Arguments),
    /// Run seeds until one fails, shrink it, and print the result as one line of JSON.
    Hunt(cli::hunt::Arguments),
    /// Add known bugs to the code, one at a time, and check that the simulator finds each.
    Mutants(cli::mutants::Arguments),
    /// Test the replicas of one partition and its metadata with random faults.
    Replicas(cli::replicas::Arguments),
    /// Test the threads of one node's log with random faults.
    Stores(cli::parts::Arguments),
    /// Test one consumer group with random faults, from many seeds.
    Groups(cli::parts::Arguments),
    /// Test three nodes under load, with rules about time, from many seeds.
    Load(cli::parts::Arguments),
    /// Upgrade clusters from earlier releases, one node after the other.
    Releases(cli::releases::Arguments),
    /// Try every order of events in a small cluster.
    Explore(cli::explore::Arguments),
    /// Measure SWIM membership alone, for any number of members, against the published results.
    Swim(cli::swim::Arguments),
}

fn main() -> ExitCode {
    // Errors that nodes log under faults are expected. RUST_LOG=debug shows them.
    let filter = tracing_subscriber::EnvFilter::try_from_default_env();
    let filter = filter.unwrap_or_else(|_| tracing_subscriber::EnvFilter::new("off"));
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_env_filter(filter).init();
    if std::env::var_os("RUST_BACKTRACE").is_none() {
        // A panic in a world is reported as a violation. Panics of redb on a damaged disk are contained.
        std::panic::set_hook(Box::new(|_| {}));
    }
    let passed = match Arguments::parse().command {
        Some(Command::Run(arguments)) => cli::run::run(arguments),
        Some(Command::Replay(arguments)) => cli::run::replay(arguments),
        Some(Command::Report(arguments)) => cli::report::run(&arguments),
        Some(Command::Sweep(arguments)) => cli::sweep::run(&arguments),
        Some(Command::Shrink(arguments)) => cli::shrink::run(&arguments),
        Some(Command::Inevitable(arguments)) => cli::inevitable::run(&arguments),
        Some(Command::Merge(arguments)) => cli::merge::run(&arguments),
        Some(Command::Hunt(arguments)) => cli::hunt::run(&arguments),
        Some(Command::Mutants(arguments)) => cli::mutants::run(&arguments),
        Some(Command::Replicas(arguments)) => cli::replicas::run(&arguments),
        Some(Command::Stores(arguments)) => cli::parts::stores(&arguments),
        Some(Command::Load(arguments)) => cli::parts::load(&arguments),
        Some(Command::Groups(arguments)) => cli::parts::groups(&arguments),
        Some(Command::Releases(arguments)) => cli::releases::run(&arguments),
        Some(Command::Explore(arguments)) => cli::explore::run(&arguments),
        Some(Command::Swim(arguments)) => cli::swim::run(&arguments),
        None => cli::sweep::run(&cli::sweep::Arguments::short()),
    };
    match passed {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(1),
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::from(2)
        }
    }
}
