//! `bench --counts`: counts what the three nodes do for each operation, instead of timing it.
//!
//! Each build runs twice. At full speed, `perf` counts the events in the kernel. Under callgrind, which is about fifty times
//! slower, the instructions and allocations in user space are counted. There, the callers send in bursts on a fixed
//! schedule. In a closed loop, the speed of the host would decide which timers fire, and change the counts by 10 %.
//!
//! - Run it on an idle host. Two runs of the write workload differ by less than 2 % in instructions, allocations and
//!   datagrams, and by up to 4 % in system calls and context switches.
//! - Datagrams that leave in one system call count as one.
//! - The counts of callgrind include what follows a burst: announcing the commit index, delayed acknowledgements, and
//!   the timers of idle nodes. With one caller, these are a large part of the work.
//! - The nodes have 100 keys, take no snapshots and do not scrub. The counts show neither that work nor cache misses.
//! - The nodes record their metrics, as in production, but nothing scrapes them.

use std::fmt;
use std::path::Path;
use std::time::Duration;

use rivven_cluster::id::PeerName;
use serde::Serialize;

use super::load::LoadGenerator;
use super::measurement::connect_and_write_keys;
use super::options::{Options, RowSpec};
use super::pace::Pacing;
use super::profilers::{Callgrind, Perf};
use super::report::to_float;
use crate::cluster::Cluster;
use crate::output::Failure;

/// Number of keys. It is small, so that the periodic comparison of the nodes' states adds little work.
const KEY_COUNT: u64 = 100;
/// A snapshot threshold of 1 GiB, which no run reaches. A snapshot would distort the counts of the run in which it happens.
const NO_SNAPSHOTS_CONFIG: &str = "    snapshot_bytes: 1073741824\n";
/// Enables partitions, and disables the background scrub of their files, which would also distort the counts.
const NO_SCRUB_CONFIG: &str = "  partitioning: {scrub_bytes_per_s: 0}\n";
/// Duration of the measurement for one row of the output under callgrind, in milliseconds.
const CALLGRIND_ROW_MS: u64 = 12_000;
/// Timeouts under callgrind. With the default ones, heartbeats would be a large and varying part of the work.
/// The election timeout leaves room for the stalls of an instrumented node on a slow host.
const SLOW_TIMERS_CONFIG: &str =
    "    heartbeat_interval_ms: 1000\n    election_timeout_min_ms: 8000\n    election_timeout_max_ms: 9000\n";

/// Events per operation, summed over the three nodes. A field is `None` if its profiler is unavailable.
#[derive(Clone, Copy, Debug, Default, Serialize)]
struct Counts {
    instructions: Option<f64>,
    allocations: Option<f64>,
    system_calls: Option<f64>,
    context_switches: Option<f64>,
    /// Calls of `sendmsg`, each of which sends up to ten datagrams.
    datagrams: Option<f64>,
    page_faults: Option<f64>,
}

/// One row of the output: a workload with a number of callers.
#[derive(Debug, Serialize)]
struct Row {
    /// Name of the workload, such as `produce/6`.
    op: String,
    /// Number of concurrent callers.
    clients: u64,
    counts: Counts,
    /// The counts of the build of `--against`.
    #[serde(skip_serializing_if = "Option::is_none")]
    other_counts: Option<Counts>,
}

/// A tool that fills in some fields of [`Counts`].
enum Profiler {
    Perf,
    Callgrind(Callgrind),
}

/// Counts all rows on nodes of this build, and of `other_program` if there is one, and prints them.
pub async fn count_and_print(
    other_program: Option<&Path>,
    directory: &Path,
    options: &Options,
) -> Result<(), Failure> {
    let profilers = find_profilers(directory).await?;
    let other_counts = match other_program {
        Some(other_program) => Some(
            count_build(other_program, &profilers, directory, options)
                .await
                .map_err(|failure| Failure(format!("{}: {failure}", other_program.display())))?,
        ),
        None => None,
    };
    let own_counts = count_build(&std::env::current_exe()?, &profilers, directory, options).await?;
    let mut rows = Vec::new();
    for (index, spec) in options.row_specs().into_iter().enumerate() {
        rows.push(Row {
            op: spec.workload.to_string(),
            clients: spec.caller_count,
            counts: own_counts[index],
            other_counts: other_counts.as_ref().map(|counts| counts[index]),
        });
    }
    if options.json {
        println!("{}", serde_json::json!({ "rows": rows }));
        return Ok(());
    }
    let titles = ["instructions", "allocations", "system calls", "switches", "datagrams", "page faults"];
    println!("{:<12}{:>8}{}", "op", "clients", titles.map(|title| format!("{title:>14}")).concat());
    for row in &rows {
        print!("{row}");
    }
    Ok(())
}

/// Returns the profilers that work on this host. Fails if there is none.
async fn find_profilers(directory: &Path) -> Result<Vec<Profiler>, Failure> {
    let mut profilers = Vec::new();
    let perf_trial = async { Perf::start(&[std::process::id()]).await?.stop().await };
    match perf_trial.await {
        Ok(_) => profilers.push(Profiler::Perf),
        Err(failure) => {
            eprintln!("warning: {failure}; to count events in the kernel, install perf and run as root");
        }
    }
    match Callgrind::new(directory).await {
        Ok(callgrind) => profilers.push(Profiler::Callgrind(callgrind)),
        Err(failure) => {
            eprintln!("warning: {failure}; to count instructions and allocations, install Valgrind");
        }
    }
    if profilers.is_empty() {
        return Err(Failure("--counts needs perf or Valgrind".to_owned()));
    }
    Ok(profilers)
}

/// Runs a new cluster of `program` under each profiler. Returns the counts of each row.
async fn count_build(
    program: &Path,
    profilers: &[Profiler],
    directory: &Path,
    options: &Options,
) -> Result<Vec<Counts>, Failure> {
    let mut row_counts = vec![Counts::default(); options.row_specs().len()];
    for profiler in profilers {
        let (command_prefix, timer_config) = match profiler {
            // perf attaches to running processes, so they need no prefix, and keep their default timers.
            Profiler::Perf => (Vec::new(), ""),
            Profiler::Callgrind(callgrind) => (callgrind.command_prefix(), SLOW_TIMERS_CONFIG),
        };
        // The metrics use TCP, so they can share the number of the node's UDP port.
        let extra_config_for = |address: &PeerName| {
            format!("{timer_config}{NO_SNAPSHOTS_CONFIG}{NO_SCRUB_CONFIG}  metrics_address: \"{address}\"\n")
        };
        let mut cluster =
            Cluster::start_wrapped(command_prefix, program, directory, &extra_config_for).await?;
        // The processes are stopped even after a failure.
        let result = count_rows(&mut cluster, profiler, options, &mut row_counts).await;
        cluster.kill_all().await;
        result?;
    }
    Ok(row_counts)
}

/// Runs each row, and fills in the fields of its counts that `profiler` measures.
async fn count_rows(
    cluster: &mut Cluster,
    profiler: &Profiler,
    options: &Options,
    row_counts: &mut [Counts],
) -> Result<(), Failure> {
    cluster.wait_for_leader().await?;
    let process_ids = cluster.process_ids();
    if let Profiler::Callgrind(callgrind) = profiler {
        callgrind.send_command(&process_ids, "instrumentation on").await?;
    }
    for (spec, counts) in options.row_specs().into_iter().zip(row_counts) {
        let RowSpec { workload, caller_count } = spec;
        // The keep-alive packets of unused connections would count as work.
        let connection_count = options.connections.min(usize::try_from(caller_count)?);
        let mut generator = connect_and_write_keys(cluster, connection_count, KEY_COUNT).await?;
        match profiler {
            Profiler::Perf => {
                // More callers complete more operations per second, so they need more for a run of similar length.
                let operation_count = (5000 + 400 * caller_count).min(150_000);
                let warm_up_count = operation_count / 8;
                generator.run(workload, caller_count, Pacing::RequestCount(warm_up_count)).await?;
                let perf = Perf::start(&process_ids).await?;
                generator.run(workload, caller_count, Pacing::RequestCount(operation_count)).await?;
                let totals = perf.stop().await?;
                let per_operation = |total| Some(to_float(total) / to_float(operation_count));
                counts.system_calls = per_operation(totals.system_calls);
                counts.context_switches = per_operation(totals.context_switches);
                counts.datagrams = per_operation(totals.sendmsg_calls);
                counts.page_faults = per_operation(totals.page_faults);
            }
            Profiler::Callgrind(callgrind) => {
                let warm_up_ms = CALLGRIND_ROW_MS / 4;
                run_bursts(&mut generator, spec, warm_up_ms).await?;
                // Discards the counts of the warm-up.
                callgrind.send_command(&process_ids, "zero").await?;
                let operation_count = run_bursts(&mut generator, spec, CALLGRIND_ROW_MS).await?;
                let totals = callgrind.dump_counts(&process_ids).await?;
                // A total of 0 means "unknown": callgrind finds no allocations in a binary without symbols.
                let per_operation = |total| (total > 0).then(|| to_float(total) / to_float(operation_count));
                counts.instructions = per_operation(totals.instructions);
                counts.allocations = per_operation(totals.allocations);
            }
        }
    }
    Ok(())
}

/// Sends bursts of one request per caller, and lets the nodes become idle in between. Returns the number of requests.
async fn run_bursts(generator: &mut LoadGenerator, spec: RowSpec, duration_ms: u64) -> Result<u64, Failure> {
    const PERIOD_BASE_MS: u64 = 80;
    let RowSpec { workload, caller_count } = spec;
    // Each caller makes a burst longer, so the period grows by a millisecond per caller.
    let period_ms = PERIOD_BASE_MS + caller_count;
    let burst_count = duration_ms.div_ceil(period_ms);
    let mut schedule = tokio::time::interval(Duration::from_millis(period_ms));
    // The first tick completes at once.
    schedule.tick().await;
    for _ in 0..burst_count {
        generator.run(workload, caller_count, Pacing::RequestCount(caller_count)).await?;
        schedule.tick().await;
    }
    Ok(burst_count * caller_count)
}

impl Counts {
    fn columns(self) -> [Option<f64>; 6] {
        [
            self.instructions,
            self.allocations,
            self.system_calls,
            self.context_switches,
            self.datagrams,
            self.page_faults,
        ]
    }
}

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let format_cell = |value: Option<f64>| match value {
            Some(value) if value < 1000.0 => format!("{value:>14.3}"),
            Some(value) => format!("{value:>14.0}"),
            None => format!("{:>14}", "-"),
        };
        let own_values = self.counts.columns();
        writeln!(f, "{:<12}{:>8}{}", self.op, self.clients, own_values.map(format_cell).concat())?;
        let Some(other_counts) = self.other_counts else { return Ok(()) };
        let other_values = other_counts.columns();
        let ratios = own_values.into_iter().zip(other_values).map(|(own, other)| finite_ratio(own, other));
        writeln!(f, "{:<20}{}", "  other build", other_values.map(format_cell).concat())?;
        writeln!(f, "{:<20}{}", "  ratio", ratios.map(format_cell).collect::<String>())
    }
}

/// Divides two counts. Returns `None` if either is unknown, or the denominator is zero.
fn finite_ratio(numerator: Option<f64>, denominator: Option<f64>) -> Option<f64> {
    let ratio = numerator? / denominator?;
    ratio.is_finite().then_some(ratio)
}
