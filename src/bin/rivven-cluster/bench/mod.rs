//! `bench`: measures the throughput and latency of three node processes with one client process.
//!
//! The client process runs many tasks, the *callers*; `--clients` sets their number. Without `--rate`, the benchmark is a
//! closed loop: each caller sends its next operation when the previous one completes.
//!
//! Each measurement is one *row* of the report. With `--counts`, a row has the instructions, allocations and kernel events
//! of an operation instead of its timing.
//!
//! The callers share 16 connections by default, with mutual TLS. They use 100,000 uniformly drawn keys, and values of 256 random
//! bytes. A write is acknowledged when a quorum has synced it, and a read is linearizable and confirmed by a quorum. A record
//! of 256 bytes is acknowledged when all three replicas of its partition have synced it. The callers of one connection share a
//! producer, which batches their records.
//!
//! Consumers read separate topics of 100,000 records each. A consumer reads the partitions one after the other, from
//! start to end, and then starts over. Throughput counts records, whereas latency is the time of one poll, which
//! returns up to 1 MiB. The nodes serve these records from memory, so consumers do not measure the disk.

mod attack;
mod compare;
mod counts;
mod host;
mod load;
mod measurement;
mod options;
mod pace;
mod profilers;
mod report;

use std::path::PathBuf;

use rivven_cluster::access::{Access, Grant, Resource};
use rivven_cluster::node::Caller;

use self::attack::Attackers;
use self::measurement::{Bench, PARTITIONING_CONFIG, measure_disk};
use self::options::Operation;
pub use self::options::Options;
use self::report::{Baseline, Report, Row};
use crate::cluster::Cluster;
use crate::output::Failure;

/// A memory budget of 1 GiB, which gives the caches the fixed sizes that they have in releases before 0.1.3.
const MEMORY_CONFIG: &str = "  memory_bytes: 1073741824\n";

/// Disables the flight recorder.
const NO_RECORDER_CONFIG: &str = "  recorder: {enabled: false}\n";

pub async fn bench(options: &Options) -> Result<(), Failure> {
    let directory = options.dir.clone().unwrap_or_else(std::env::temp_dir);
    if !directory.is_dir() {
        return Err(Failure(format!(
            "{} is not a directory; create it, or pass another --dir",
            directory.display()
        )));
    }
    if options.op == Some(Operation::Consume) && !options.allows_consumers() {
        return Err(Failure(
            "--pause-ms, --rate and --counts do not support --op consume; use write, read or produce"
                .to_owned(),
        ));
    }
    if options.pause_ms.is_some_and(|pause_ms| pause_ms >= options.seconds * 1000) {
        return Err(Failure(
            "the pause leaves no time to measure; lower --pause-ms or raise --seconds".to_owned(),
        ));
    }
    if cfg!(debug_assertions) {
        eprintln!("{}", crate::output::DEBUG_BUILD_NOTE);
    }
    // A name without a directory would be searched in PATH.
    let canonicalize = |program: &PathBuf| {
        program.canonicalize().map_err(|error| Failure(format!("cannot find {}: {error}", program.display())))
    };
    let other_program = options.against.as_ref().map(canonicalize).transpose()?;
    if options.counts {
        return counts::count_and_print(other_program.as_deref(), &directory, options).await;
    }
    if let Some(program) = &other_program {
        return compare::compare(program, &directory, options).await;
    }
    let config = format!("{PARTITIONING_CONFIG}{MEMORY_CONFIG}");
    let mut cluster = Cluster::start(&directory, &config).await?;
    let mut baseline_cluster = if options.recorder_cost {
        Some(Cluster::start(&directory, &format!("{config}{NO_RECORDER_CONFIG}")).await?)
    } else {
        None
    };
    // The processes are stopped even after a failure.
    let result = measure(&cluster, baseline_cluster.as_ref(), options).await;
    cluster.kill_all().await;
    if let Some(baseline_cluster) = &mut baseline_cluster {
        baseline_cluster.kill_all().await;
    }
    let report = result?;
    if options.json {
        println!("{}", serde_json::to_string(&report)?);
    } else {
        print!("{report}");
    }
    Ok(())
}

/// Measures all rows. With `--recorder-cost`, `baseline_cluster` is a second cluster without the flight recorder.
async fn measure(
    cluster: &Cluster,
    baseline_cluster: Option<&Cluster>,
    options: &Options,
) -> Result<Report, Failure> {
    let mut bench = Bench::start(cluster, options).await?;
    let mut baseline_bench = match baseline_cluster {
        Some(baseline_cluster) => Some(Bench::start(baseline_cluster, options).await?),
        None => None,
    };
    let disk = measure_disk(cluster).await?;
    let mut rows = Vec::new();
    let phases = options.phases();
    for spec in options.row_specs() {
        if let Some(baseline_bench) = &mut baseline_bench {
            let row_before = baseline_bench.measure_row(spec, phases).await?;
            let row = bench.measure_row(spec, phases).await?;
            let row_after = baseline_bench.measure_row(spec, phases).await?;
            rows.extend(with_baseline(row_before, row, row_after, |share| Baseline::Unrecorded { share }));
        } else if let Some(attack) = options.under_attack {
            let row_before = bench.measure_row(spec, phases).await?;
            let attackers = Attackers::start(cluster, attack)?;
            let row = bench.measure_row(spec, phases).await?;
            let action_count = attackers.stop().await;
            let row_after = bench.measure_row(spec, phases).await?;
            let attack_name = format!("{attack:?}").to_lowercase();
            rows.extend(with_baseline(row_before, row, row_after, |share| Baseline::Attack {
                by: attack_name,
                acts: action_count,
                share,
            }));
        } else if options.restriction_cost {
            // The grants allow all requests of the workloads, so that only the cost of checking them is measured.
            let workload_key_prefix = "key-";
            let any_topic_prefix = "";
            let grants = [
                Grant::new(Access::Write, Resource::Key, workload_key_prefix),
                Grant::new(Access::Write, Resource::Topic, any_topic_prefix),
            ];
            let row_before = bench.measure_row(spec, phases).await?;
            bench.operator.restrict(Caller::Client.into(), grants.into()).await?;
            let row = bench.measure_row(spec, phases).await?;
            bench.operator.unrestrict(Caller::Client.into()).await?;
            let row_after = bench.measure_row(spec, phases).await?;
            rows.extend(with_baseline(row_before, row, row_after, |share| Baseline::Unrestricted { share }));
        } else {
            rows.push(bench.measure_row(spec, phases).await?);
        }
    }
    Ok(Report { rows, disk })
}

/// Compares a row with the mean of the rows before and after it, which cancels out a gradual slowdown of the host.
///
/// `to_baseline` receives the row's throughput as a share of that mean. Returns the three rows in the order of measurement.
fn with_baseline(
    row_before: Row,
    mut row: Row,
    row_after: Row,
    to_baseline: impl FnOnce(f64) -> Baseline,
) -> [Row; 3] {
    let baseline_ops_per_second = (row_before.ops_s + row_after.ops_s) / 2.0;
    let throughput_share = row.ops_s / baseline_ops_per_second;
    row.against = Some(to_baseline(throughput_share));
    [row_before, row, row_after]
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::options::{CALLER_COUNTS, CONSUMER_COUNTS};
    use super::*;

    #[derive(Parser)]
    struct Arguments {
        #[command(flatten)]
        options: Options,
    }

    fn parse(arguments: &[&str]) -> Result<Options, clap::Error> {
        let arguments = [&["bench"][..], arguments].concat();
        Arguments::try_parse_from(arguments).map(|arguments| arguments.options)
    }

    #[tokio::test]
    async fn pause_must_be_shorter_than_the_measurement() {
        let error = bench(&parse(&["--pause-ms", "1000", "--seconds", "1"]).unwrap()).await.unwrap_err();
        assert!(error.0.contains("raise --seconds"), "{error}");
    }

    #[test]
    fn all_rows_are_measured_unless_options_filter_them() {
        let rows = |arguments: &[&str]| {
            let specs = parse(arguments).unwrap().row_specs().into_iter();
            specs.map(|spec| format!("{} {}", spec.workload, spec.caller_count)).collect::<Vec<String>>()
        };
        let all = rows(&[]);
        assert_eq!(all.len(), 5 * CALLER_COUNTS.len() + 3 * CONSUMER_COUNTS.len());
        assert_eq!((all[0].as_str(), all[all.len() - 1].as_str()), ("write 1", "consume/100 64"));
        assert_eq!(
            rows(&["--op", "consume", "--partitions", "6"]),
            ["consume/6 1", "consume/6 16", "consume/6 64"]
        );
        assert_eq!(rows(&["--op", "read", "--clients", "7"]), ["read 7"]);
        assert_eq!(rows(&["--counts", "--clients", "7"]), ["write 7", "read 7", "produce/6 7"]);
    }

    #[test]
    fn against_conflicts_with_other_comparisons() {
        assert!(parse(&["--against", "program", "--turns", "3"]).is_ok());
        assert!(parse(&["--turns", "3"]).is_err(), "there are no turns without another build");
        assert!(parse(&["--against", "program", "--turns", "0"]).is_err());
        assert!(parse(&["--against", "program", "--recorder-cost"]).is_err());
        assert!(parse(&["--against", "program", "--under-attack", "streams"]).is_err());
    }
}
