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

use clap::{Parser, Subcommand};
use rivven_sim::components::{
    calls, clusters, damage, databases, groups, inputs, links, load, machines, metadata, nodes, placement,
    raft, records, stores,
};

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
    /// Run seeds until one fails, shrink it, and print the result as one line of JSON.
    Hunt(cli::hunt::Arguments),
    /// Inject known bugs, one at a time, and check that each is detected.
    Mutants(cli::mutants::Arguments),
    /// Test the replication of one partition under random faults.
    Replicas(cli::replicas::Arguments),
    /// Test the threads of one node's store under power losses and failed syncs.
    Stores(cli::component::Seeds),
    /// Test one consumer group under random faults.
    Groups(cli::component::Seeds),
    /// Test the latency bounds of three nodes under load.
    Load(cli::component::Seeds),
    /// Test throughput and overhead of records on slow and long links.
    Links(cli::component::Seeds),
    /// Test the client's retries with late, duplicated and arbitrary outcomes.
    Calls(cli::component::Seeds),
    /// Test misconfigured nodes, and clusters that share a name.
    Clusters(cli::component::Seeds),
    /// Test starts, repairs, salvage and backups of a damaged store.
    Damage(cli::component::Seeds),
    /// Test transfers, recoveries and restores of a state on disk.
    Databases(cli::component::Seeds),
    /// Test generated names, settings, policies and files.
    Inputs(cli::component::Seeds),
    /// Test the replicated state with a generated log, and restores at any index.
    Machines(cli::component::Seeds),
    /// Test the partition metadata and its controller.
    Metadata(cli::component::Seeds),
    /// Test three nodes with small limits under floods and mutated messages.
    Nodes(cli::component::Seeds),
    /// Test the planner, the hash ring and rendezvous hashing.
    Placement(cli::component::Seeds),
    /// Test a Raft group with any input in any role.
    Raft(cli::component::Seeds),
    /// Test one node's replicas with invalid requests and responses.
    Records(cli::component::Seeds),
    /// Test rolling upgrades from earlier releases (needs the full git history).
    Releases(cli::releases::Arguments),
    /// Try every order of a few events, with three replicas or three SWIM members.
    Explore(cli::explore::Arguments),
    /// Compare SWIM membership with theory at any cluster size, or with --seeds, test it under random faults.
    Swim(cli::swim::Arguments),
}

fn main() -> ExitCode {
    // Errors that nodes log under faults are expected. RUST_LOG=debug shows them.
    let filter = tracing_subscriber::EnvFilter::try_from_default_env();
    let filter = filter.unwrap_or_else(|_| tracing_subscriber::EnvFilter::new("off"));
    tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .with_env_filter(filter)
        .log_internal_errors(false)
        .init();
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
        Some(Command::Stores(seeds)) => seeds.run(&stores::Stores, 1000),
        Some(Command::Load(seeds)) => seeds.run(&load::Load, 1000),
        Some(Command::Links(seeds)) => seeds.run(&links::Links, 1000),
        Some(Command::Groups(seeds)) => seeds.run(&groups::Groups, 1000),
        Some(Command::Calls(seeds)) => seeds.run(&calls::Calls, 1000),
        Some(Command::Clusters(seeds)) => seeds.run(&clusters::Clusters, 1000),
        Some(Command::Damage(seeds)) => seeds.run(&damage::Damage, 1000),
        Some(Command::Databases(seeds)) => seeds.run(&databases::Databases, 1000),
        Some(Command::Inputs(seeds)) => seeds.run(&inputs::Inputs, 1000),
        Some(Command::Machines(seeds)) => seeds.run(&machines::Machines, 1000),
        Some(Command::Metadata(seeds)) => seeds.run(&metadata::ControlPlane, 1000),
        Some(Command::Nodes(seeds)) => seeds.run(&nodes::Nodes, 1000),
        Some(Command::Placement(seeds)) => seeds.run(&placement::Placements, 1000),
        Some(Command::Raft(seeds)) => seeds.run(&raft::Consensus, 1000),
        Some(Command::Records(seeds)) => seeds.run(&records::Records, 1000),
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
