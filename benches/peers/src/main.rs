//! Measures rivven-cluster in turn with other replicated systems, its *peers*, and prints the tables of the manual.
//!
//! ```sh
//! cargo run --release --manifest-path benches/peers/Cargo.toml
//! ```
//!
//! Every system has three node processes on the loopback interface, which share one disk, and a client in a fourth process.
//! `rivven-cluster bench` starts and loads a new cluster for each measurement ([`program`]). The [`peers`] keep their
//! clusters, and get the same [`workload`] from [`load`]. While one system is measured, the clusters of the other peers are
//! idle. The speed of a host drifts, so the systems take [`turns`], and the [`report`] has medians.
//!
//! Like `rivven-cluster bench`, this needs Linux.

mod cluster;
mod host;
mod load;
mod options;
mod peers;
mod process;
mod program;
mod report;
mod results;
mod turns;
mod workload;

use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, Result, bail, ensure};
use clap::Parser;
use tokio::signal::unix::{SignalKind, signal};

use crate::options::{Command, Options};
use crate::program::Program;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    if let Err(error) = run_on_runtime(Options::parse()) {
        eprintln!("error: {error:#}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn run_on_runtime(options: Options) -> Result<()> {
    if let Some(Command::HiqliteNode(node)) = options.command {
        return tokio::runtime::Runtime::new()?.block_on(node.run());
    }
    // More client threads would take CPU time from the nodes of a small host. Fewer would limit a peer on a large one.
    let thread_count = std::thread::available_parallelism()?.get().div_ceil(4);
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(thread_count).enable_all().build()?;
    runtime.block_on(run_until_signal(&options))
}

/// Cancels the benchmark on a signal. Like an error or a panic, that drops the guards of its processes and directories.
async fn run_until_signal(options: &Options) -> Result<()> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    tokio::select! {
        result = run(options) => return result,
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
        _ = hangup.recv() => {}
    }
    bail!("interrupted")
}

async fn run(options: &Options) -> Result<()> {
    ensure!(!cfg!(debug_assertions), "a debug build would slow down the peers; pass --release to cargo");
    let launchers = peers::find_launchers(&options.peers(), peers::Peer::find_launcher)?;
    let directory = create_data_directory(options.dir.as_deref())?;
    let host = host::describe(directory.path())?;
    let programs = Program::find_or_build(&options.programs).await?;
    let results = turns::measure(&programs, &launchers, options, directory.path()).await?;
    print!("{}", report::render(&results, options, &host));
    let failure_count = results.failures().count();
    ensure!(failure_count == 0, "{failure_count} of the measurements failed; see the list below the tables");
    Ok(())
}

fn create_data_directory(parent: Option<&Path>) -> Result<tempfile::TempDir> {
    // The temporary directory of the system is often in memory, and Cargo's target directory rarely is.
    let executable = std::env::current_exe()?;
    let parent = parent.or(executable.parent()).context("pass --dir")?;
    let create = || tempfile::Builder::new().prefix("rivven-peers-").tempdir_in(parent.canonicalize()?);
    let directory =
        create().with_context(|| format!("cannot write to {}; pass another --dir", parent.display()))?;
    let file_system = host::file_system(directory.path())?;
    ensure!(
        !["tmpfs", "ramfs"].contains(&file_system.as_str()),
        "{} is in memory ({file_system}), where a sync costs nothing; pass a --dir on a disk",
        parent.display()
    );
    Ok(directory)
}
