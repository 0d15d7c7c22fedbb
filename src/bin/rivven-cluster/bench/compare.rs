//! `bench --against`: compares the nodes of this build with those of another one.
//!
//! Each build has its own three nodes, and only one of the two clusters is under load at a time. The client is always
//! that of this build.
//!
//! The speed of a host varies from minute to minute. Each *row* of the report, a workload with a number of callers, is
//! therefore measured in several *turns*. A turn measures the two clusters back to back, and only throughputs from the same
//! turn are compared. The order alternates between turns, so that a host that slows down affects both builds equally.

use std::fmt;
use std::path::Path;

use serde::Serialize;

use super::measurement::{Bench, PARTITIONING_CONFIG, measure_disk};
use super::options::{Options, RowSpec};
use super::report::{DiskLatency, Row};
use crate::cluster::Cluster;
use crate::output::Failure;

/// YAML for [`Cluster::start`] that sets the same election timeouts for both builds. Their defaults may differ, and short
/// timeouts cause spurious elections under load.
const ELECTION_CONFIG: &str = "    election_timeout_min_ms: 500\n    election_timeout_max_ms: 1000\n";

/// Output of a comparison as JSON.
#[derive(Debug, Serialize)]
struct Comparison {
    /// Path of the other build.
    against: String,
    /// Number of times that each row was measured on both builds.
    turns: u32,
    rows: Vec<ComparedRow>,
    disk: DiskLatency,
}

/// Comparison of one workload with one number of callers.
#[derive(Debug, Serialize)]
struct ComparedRow {
    /// Name of the workload, such as `produce/6`.
    op: String,
    /// Number of concurrent callers.
    clients: u64,
    /// Median throughput of this build, in operations per second.
    ops_s: f64,
    /// Median throughput of the other build.
    other_ops_s: f64,
    /// Throughput of this build, divided by that of the other build in the same turn.
    ratio: Spread,
    /// CPU time per operation of this build's nodes, divided by that of the other build's.
    cpu_ratio: Spread,
}

/// The same row, measured back to back on both builds.
struct Turn {
    this_build: Row,
    other_build: Row,
}

/// Median and range of a value over all turns.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
struct Spread {
    median: f64,
    lowest: f64,
    highest: f64,
}

/// Measures all rows on nodes of this build and of `other_program`, and prints them.
pub async fn compare(other_program: &Path, directory: &Path, options: &Options) -> Result<(), Failure> {
    let config = format!("{ELECTION_CONFIG}{PARTITIONING_CONFIG}");
    let mut cluster = Cluster::start(directory, &config).await?;
    let mut other_cluster = Cluster::start_program(other_program, directory, &config).await?;
    // The processes are stopped even after a failure.
    let result = measure(&cluster, &other_cluster, other_program, options).await;
    cluster.kill_all().await;
    other_cluster.kill_all().await;
    let comparison = result?;
    if options.json {
        println!("{}", serde_json::to_string(&comparison)?);
    }
    Ok(())
}

/// Measures all rows. Prints each row of the table as soon as it is complete, because all of them can take an hour.
async fn measure(
    cluster: &Cluster,
    other_cluster: &Cluster,
    other_program: &Path,
    options: &Options,
) -> Result<Comparison, Failure> {
    let name_other_program = |failure: Failure| Failure(format!("{}: {failure}", other_program.display()));
    let mut bench = Bench::start(cluster, options).await?;
    let mut other_bench = Bench::start(other_cluster, options).await.map_err(name_other_program)?;
    let other_path = other_program.display().to_string();
    let disk = measure_disk(cluster).await?;
    if !options.json {
        println!("this build against {other_path}, in {} turns\n{disk}", options.turns);
        println!(
            "{:<12}{:>8}{:>10}{:>14}{:>8}{:>8}{:>9}{:>14}",
            "op", "clients", "ops/s", "other ops/s", "ratio", "lowest", "highest", "cpu/op ratio"
        );
    }
    let mut rows = Vec::new();
    let phases = options.phases();
    for spec in options.row_specs() {
        let mut measured_turns = Vec::new();
        for turn_index in 0..options.turns {
            let is_this_build_first = turn_index % 2 == 0;
            if is_this_build_first {
                let this_build = bench.measure_row(spec, phases).await?;
                let other_build = other_bench.measure_row(spec, phases).await.map_err(name_other_program)?;
                measured_turns.push(Turn { this_build, other_build });
            } else {
                let other_build = other_bench.measure_row(spec, phases).await.map_err(name_other_program)?;
                let this_build = bench.measure_row(spec, phases).await?;
                measured_turns.push(Turn { this_build, other_build });
            }
        }
        let compared_row = ComparedRow::new(spec, &measured_turns);
        if !options.json {
            println!("{compared_row}");
        }
        rows.push(compared_row);
    }
    Ok(Comparison { against: other_path, turns: options.turns, rows, disk })
}

impl ComparedRow {
    fn new(spec: RowSpec, turns: &[Turn]) -> ComparedRow {
        let spread_of = |value: fn(&Turn) -> f64| Spread::of(turns.iter().map(value).collect());
        ComparedRow {
            op: spec.workload.to_string(),
            clients: spec.caller_count,
            ops_s: spread_of(|turn| turn.this_build.ops_s).median,
            other_ops_s: spread_of(|turn| turn.other_build.ops_s).median,
            ratio: spread_of(|turn| turn.this_build.ops_s / turn.other_build.ops_s),
            cpu_ratio: spread_of(|turn| turn.this_build.cpu_s_per_op / turn.other_build.cpu_s_per_op),
        }
    }
}

impl fmt::Display for ComparedRow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ComparedRow { op, clients, ops_s, other_ops_s, ratio, cpu_ratio } = self;
        let Spread { median, lowest, highest } = ratio;
        write!(
            f,
            "{op:<12}{clients:>8}{ops_s:>10.0}{other_ops_s:>14.0}{median:>8.2}{lowest:>8.2}{highest:>9.2}"
        )?;
        write!(f, "{:>14.2}", cpu_ratio.median)
    }
}

impl Spread {
    /// Returns the spread of at least one value.
    fn of(mut values: Vec<f64>) -> Spread {
        values.sort_by(f64::total_cmp);
        let last_index = values.len() - 1;
        // The middle of an even number of values lies between two of them.
        let median = f64::midpoint(values[last_index / 2], values[last_index.div_ceil(2)]);
        Spread { median, lowest: values[0], highest: values[last_index] }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::load::Workload;

    #[test]
    fn the_median_is_the_middle_of_the_sorted_values() {
        let spread_of = |median, lowest, highest| Spread { median, lowest, highest };
        assert_eq!(Spread::of(vec![3.0]), spread_of(3.0, 3.0, 3.0));
        assert_eq!(Spread::of(vec![9.0, 1.0, 2.0]), spread_of(2.0, 1.0, 9.0));
        assert_eq!(Spread::of(vec![9.0, 1.0, 4.0, 2.0]), spread_of(3.0, 1.0, 9.0));
    }

    #[test]
    fn throughput_ratio_is_computed_per_turn() {
        let row = |ops_s, cpu_s_per_op| Row {
            system: "rivven-cluster",
            op: "write".to_owned(),
            clients: 1,
            ops_s,
            p50_us: 0,
            p99_us: 0,
            p999_us: 0,
            cpu_s_per_op,
            client_cpu_s_per_op: 0.0,
            fdatasync_per_op: 0.0,
            snapshots: 0,
            pause_ms: None,
            offered_ops_s: None,
            against: None,
        };
        // The host is half as fast in the second turn.
        let turns = [
            Turn { this_build: row(90.0, 2.0), other_build: row(100.0, 1.0) },
            Turn { this_build: row(45.0, 4.0), other_build: row(50.0, 2.0) },
        ];
        let compared_row = ComparedRow::new(RowSpec { workload: Workload::Write, caller_count: 1 }, &turns);
        assert_eq!((compared_row.ops_s, compared_row.other_ops_s), (67.5, 75.0));
        assert_eq!(compared_row.ratio, Spread { median: 0.9, lowest: 0.9, highest: 0.9 });
        assert_eq!(compared_row.cpu_ratio, Spread { median: 2.0, lowest: 2.0, highest: 2.0 });
        assert_eq!(compared_row.to_string().split_whitespace().last(), Some("2.00"));
    }
}
