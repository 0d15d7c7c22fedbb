//! The order of the measurements: each turn measures every workload once on every system.

use std::fs::File;
use std::path::Path;

use anyhow::{Context, Result};

use crate::options::Options;
use crate::peers::{Launcher, RunningPeer};
use crate::program::Program;
use crate::results::{Measurement, Results};
use crate::workload::{Operation, Timing, Workload};

/// Measures the selected workloads, with the data of all nodes in `directory`.
pub async fn measure(
    programs: &[Program],
    launchers: &[Launcher],
    options: &Options,
    directory: &Path,
) -> Result<Results> {
    // No peer has both records and keys, so only the peers of one group run at a time. Records come first, because the
    // clients of hiqlite keep reconnecting after their cluster is gone.
    let (record_workloads, key_workloads): (Vec<Workload>, Vec<Workload>) =
        options.workloads().into_iter().partition(|workload| workload.operation == Operation::Produce);
    let mut results = Results::default();
    for workloads in [record_workloads, key_workloads] {
        let mut systems: Vec<System> = programs.iter().map(System::Program).collect();
        for launcher in launchers {
            let peer = launcher.peer;
            if workloads.iter().any(|workload| peer.supports(workload.operation)) {
                eprintln!("starting {peer}");
                let running = RunningPeer::start(launcher, directory, options.jvm_warm_up).await;
                systems.push(System::Peer(running.with_context(|| format!("cannot start {peer}"))?));
            }
        }
        take_turns(&mut systems, &workloads, options, directory, &mut results).await?;
    }
    Ok(results)
}

async fn take_turns(
    systems: &mut [System<'_>],
    workloads: &[Workload],
    options: &Options,
    directory: &Path,
    results: &mut Results,
) -> Result<()> {
    for turn in 1..=options.turns {
        for &workload in workloads {
            for system in &mut *systems {
                // A system must not pay for the writes that the previous one has left in the page cache.
                rustix::fs::syncfs(File::open(directory)?)?;
                let outcome = system.measure(workload, options.timing(), directory).await;
                let summary = match &outcome {
                    Ok(measurement) => format!("{:.0} per second", measurement.per_second),
                    Err(error) => format!("failed: {error:#}"),
                };
                eprintln!("turn {turn} of {}, {workload}, {}: {summary}", options.turns, system.name());
                results.add(workload, system.name(), outcome);
            }
        }
        // So that no system always runs right after the same other one, whose background work may continue.
        systems.reverse();
    }
    Ok(())
}

enum System<'a> {
    Program(&'a Program),
    Peer(RunningPeer),
}

impl System<'_> {
    fn name(&self) -> &str {
        match self {
            System::Program(program) => &program.name,
            System::Peer(peer) => &peer.name,
        }
    }

    async fn measure(&mut self, workload: Workload, timing: Timing, directory: &Path) -> Result<Measurement> {
        match self {
            System::Program(program) => program.measure(workload, timing, directory).await,
            System::Peer(peer) => peer.measure(workload, timing).await,
        }
    }
}
