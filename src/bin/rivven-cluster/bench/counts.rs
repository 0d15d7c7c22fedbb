//! `bench --counts`: counts what the three nodes do for each operation, instead of timing it.
//!
//! Each build runs twice. At full speed, `perf` counts the events in the kernel. Under callgrind, which is about fifty times
//! slower, the instructions and allocations in user space are counted. There, the callers send in bursts on a fixed
//! schedule. In a closed loop, the speed of the host would decide which timers fire, and move the counts by a tenth.
//!
//! - Run it on an idle host. Runs of the writes differ by less than 2 % in instructions, allocations and datagrams, and
//!   by up to 4 % in system calls and context switches.
//! - Datagrams that leave in one system call count as one.
//! - The counts of callgrind include what follows a burst: announcing the commit index, delayed acknowledgements, and
//!   the timers of idle nodes. With one client, that is a large part.
//! - The nodes have 100 keys, take no snapshots and do not scrub. The counts show neither that work nor cache misses.
//! - The nodes record their metrics, as in production, but nothing scrapes them.

use std::fmt;
use std::path::Path;
use std::time::Duration;

use rivven_cluster::id::PeerName;
use serde::Serialize;

use super::load::{LoadGenerator, Workload};
use super::measurement::connect_and_write_keys;
use super::options::Options;
use super::pace::Pacing;
use super::profilers::{Callgrind, Perf};
use super::report::to_float;
use crate::cluster::Cluster;
use crate::output::Failure;

/// Number of keys. The nodes compare their states now and then, which must be a small part of the work.
const KEY_COUNT: u64 = 100;
/// Configuration without snapshots, which would fall into one run and not into the next.
const NO_SNAPSHOTS_CONFIG: &str = "    snapshot_bytes: 1073741824\n";
/// Configuration with partitions, but without the scrub, for the same reason.
const NO_SCRUB_CONFIG: &str = "  partitioning: {scrub_bytes_per_s: 0}\n";
/// Duration of the measurement for one row of the output under callgrind, in milliseconds.
const CALLGRIND_ROW_MS: u64 = 12_000;
/// Timeouts under callgrind. With the default ones, heartbeats would be a large and varying part of the work.
/// The election timeout leaves room for the stalls of an instrumented node on a slow host.
const SLOW_TIMERS_CONFIG: &str =
    "    heartbeat_interval_ms: 1000\n    election_timeout_min_ms: 8000\n    election_timeout_max_ms: 9000\n";

/// The counts of the three nodes together, for one operation. Those of an unavailable tool are `None`.
#[derive(Clone, Copy, Debug, Default, Serialize)]
struct Counts {
    instructions: Option<f64>,
    allocations: Option<f64>,
    system_calls: Option<f64>,
    context_switches: Option<f64>,
    /// Up to ten datagrams that leave in one call count as one.
    datagrams: Option<f64>,
    page_faults: Option<f64>,
}

#[derive(Debug, Serialize)]
struct Row {
    op: String,
    clients: u64,
    counts: Counts,
    /// The counts of the build of `--against`.
    #[serde(skip_serializing_if = "Option::is_none")]
    other_counts: Option<Counts>,
}

/// The tools that this host has.
struct Tools {
    has_perf: bool,
    callgrind: Option<Callgrind>,
}

/// Counts all rows on nodes of this build, and of `other_program` if there is one, and prints them.
pub async fn count(other_program: Option<&Path>, directory: &Path, options: &Options) -> Result<(), Failure> {
    let tools = Tools::find(directory).await?;
    let other_counts = match other_program {
        Some(other_program) => tools
            .count(other_program, directory, options)
            .await
            .map_err(|failure| Failure(format!("{}: {failure}", other_program.display())))?,
        None => Vec::new(),
    };
    let own_counts = tools.count(&std::env::current_exe()?, directory, options).await?;
    let mut rows = Vec::new();
    for (index, (workload, caller_count)) in options.rows().into_iter().enumerate() {
        rows.push(Row {
            op: workload.to_string(),
            clients: caller_count,
            counts: own_counts[index],
            other_counts: other_counts.get(index).copied(),
        });
    }
    if options.json {
        println!("{}", serde_json::json!({ "rows": rows }));
        return Ok(());
    }
    let titles = ["instructions", "allocations", "system calls", "switches", "datagrams", "page faults"];
    println!("{:<12}{:>8}{}", "op", "clients", titles.map(|title| format!("{title:>14}")).concat());
    for row in rows.iter() {
        print!("{row}");
    }
    Ok(())
}

impl Tools {
    async fn find(directory: &Path) -> Result<Tools, Failure> {
        let perf_result = async { Perf::start(&[std::process::id()]).await?.stop().await }.await;
        if let Err(failure) = &perf_result {
            eprintln!("warning: {failure}; to count events in the kernel, install perf and run as root");
        }
        let callgrind = Callgrind::new(directory).await;
        if let Err(failure) = &callgrind {
            eprintln!("warning: {failure}; to count instructions and allocations, install Valgrind");
        }
        if perf_result.is_err() && callgrind.is_err() {
            return Err(Failure("--counts needs perf or Valgrind".to_owned()));
        }
        Ok(Tools { has_perf: perf_result.is_ok(), callgrind: callgrind.ok() })
    }

    async fn count(
        &self,
        program: &Path,
        directory: &Path,
        options: &Options,
    ) -> Result<Vec<Counts>, Failure> {
        let mut rows = vec![Counts::default(); options.rows().len()];
        // One pass for each tool: `None` is the pass under perf, and `Some` the pass under callgrind.
        let mut passes = Vec::new();
        if self.has_perf {
            passes.push(None);
        }
        if let Some(callgrind) = &self.callgrind {
            passes.push(Some(callgrind));
        }
        for callgrind in passes {
            let (wrapper, timer_config) = match callgrind {
                Some(callgrind) => (callgrind.wrapper(), SLOW_TIMERS_CONFIG),
                None => (Vec::new(), ""),
            };
            // The metrics use TCP, so they can have the port of the node.
            let config = |address: &PeerName| {
                format!(
                    "{timer_config}{NO_SNAPSHOTS_CONFIG}{NO_SCRUB_CONFIG}  metrics_address: \"{address}\"\n"
                )
            };
            let mut cluster = Cluster::start_wrapped(wrapper, program, directory, &config).await?;
            // The processes are stopped even after a failure.
            let result = count_rows(&mut cluster, callgrind, options, &mut rows).await;
            cluster.stop().await;
            result?;
        }
        Ok(rows)
    }
}

/// Fills in what callgrind counts, or otherwise what `perf` counts.
async fn count_rows(
    cluster: &mut Cluster,
    callgrind: Option<&Callgrind>,
    options: &Options,
    row_counts: &mut [Counts],
) -> Result<(), Failure> {
    cluster.wait_for_leader().await?;
    let process_ids = cluster.process_ids();
    if let Some(callgrind) = callgrind {
        callgrind.send(&process_ids, "instrumentation on").await?;
    }
    for ((workload, caller_count), counts) in options.rows().into_iter().zip(row_counts) {
        // The keep-alive packets of unused connections would count as work.
        let mut generator = connect_and_write_keys(
            cluster,
            options.connections.min(usize::try_from(caller_count)?),
            KEY_COUNT,
        )
        .await?;
        if let Some(callgrind) = callgrind {
            let warm_up_ms = CALLGRIND_ROW_MS / 4;
            run_bursts(&mut generator, workload, caller_count, warm_up_ms).await?;
            callgrind.send(&process_ids, "zero").await?;
            let operation_count =
                run_bursts(&mut generator, workload, caller_count, CALLGRIND_ROW_MS).await?;
            // A count of 0 means "unknown": callgrind finds no allocations in a binary without symbols.
            let per_operation = |count| (count > 0).then(|| to_float(count) / to_float(operation_count));
            let [instructions, allocations] = callgrind.dump(&process_ids).await?;
            counts.instructions = per_operation(instructions);
            counts.allocations = per_operation(allocations);
        } else {
            // More clients complete more operations in the same time.
            let operation_count = (5000 + 400 * caller_count).min(150_000);
            let warm_up_operation_count = operation_count / 8;
            generator.run(workload, caller_count, Pacing::RequestCount(warm_up_operation_count)).await?;
            let perf = Perf::start(&process_ids).await?;
            generator.run(workload, caller_count, Pacing::RequestCount(operation_count)).await?;
            let per_operation = |count| Some(to_float(count) / to_float(operation_count));
            let [system_calls, context_switches, datagrams, page_faults] = perf.stop().await?;
            counts.system_calls = per_operation(system_calls);
            counts.context_switches = per_operation(context_switches);
            counts.datagrams = per_operation(datagrams);
            counts.page_faults = per_operation(page_faults);
        }
    }
    Ok(())
}

/// Sends one request of each caller at a time, and lets the nodes become idle in between. Returns the number of requests.
async fn run_bursts(
    generator: &mut LoadGenerator,
    workload: Workload,
    caller_count: u64,
    duration_ms: u64,
) -> Result<u64, Failure> {
    // A burst takes longer with more clients.
    let period_ms = 80 + caller_count;
    let burst_count = duration_ms.div_ceil(period_ms);
    let mut schedule = tokio::time::interval(Duration::from_millis(period_ms));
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
        let Some(other) = self.other_counts.map(Counts::columns) else { return Ok(()) };
        let finite_ratio = |own_value: Option<f64>, other: Option<f64>| {
            let ratio = own_value? / other?;
            ratio.is_finite().then_some(ratio)
        };
        let ratios =
            own_values.into_iter().zip(other).map(|(own_value, other)| finite_ratio(own_value, other));
        writeln!(f, "{:<20}{}", "  other build", other.map(format_cell).concat())?;
        writeln!(f, "{:<20}{}", "  ratio", ratios.map(format_cell).collect::<String>())
    }
}
