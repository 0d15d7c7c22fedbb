//! `bench`: measures the throughput and latency of three node processes with one client process.
//!
//! Without `--rate`, the benchmark is a closed loop: each caller sends its next operation when the previous one completes.
//! It uses 16 connections by default, with mutual TLS, 100,000 uniformly drawn keys, and values of 256 random bytes. A write is
//! acknowledged when a quorum has synced it, and a read is linearizable and confirmed by a quorum. A record of 256
//! bytes is acknowledged when all three replicas of its partition have synced it. The callers of one connection share a
//! producer, which batches their records.
//!
//! Consumers read separate topics of 100,000 records each. A consumer reads the partitions one after the other, from
//! start to end, and then starts over. Throughput counts records, whereas latency is the time of one poll, which
//! returns up to 1 MiB. The nodes serve these records from memory, so consumers do not measure the disk.

mod attack;
mod compare;
mod counters;
mod counts;
mod load;
mod machine;
mod pace;
mod report;

use std::path::PathBuf;
use std::time::Duration;

use rivven_cluster::access::{Access, Grant, Resource};
use rivven_cluster::node::Caller;
use rivven_cluster::quic::Client;

use self::attack::{Attack, Attackers};
use self::load::{Load, Measured, Workload};
use self::pace::Plan;
use self::report::{Baseline, Disk, Report, Row};
use crate::cluster::Cluster;
use crate::output::Failure;

/// Number of keys.
const KEYS: u64 = 100_000;
/// Default number of connections to the cluster.
const CONNECTIONS: usize = 16;
/// Maximum time that a client waits for one operation.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(10);
/// Duration of the measurement of the disk alone.
const DISK_PROBE_DURATION: Duration = Duration::from_secs(2);

/// Operation to measure.
#[derive(Clone, Copy, Debug, Eq, PartialEq, clap::ValueEnum)]
pub enum Operation {
    /// Write a key.
    Write,
    /// Read a key with a linearizable read.
    Read,
    /// Produce a record, and wait for all replicas.
    Produce,
    /// Consume a topic from the start. Throughput counts records; latency is per poll of up to 1 MiB.
    Consume,
}

/// Numbers of partitions of the topics.
const PARTITIONS: [u32; 3] = [1, 6, 100];
/// Numbers of concurrent callers.
const CALLERS: [u64; 5] = [1, 16, 64, 256, 1000];
/// Numbers of concurrent consumers. A node has memory for about 120 of their answers at a time, so more consumers would
/// mostly wait.
const CONSUMERS: [u64; 3] = [1, 16, 64];
/// Configuration that enables partitioning.
const PARTITIONING: &str = "  partitioning: {}\n";
/// Configuration of a memory budget of 1 GiB. Releases before 0.1.3 always have these sizes.
const MEMORY: &str = "  memory_bytes: 1073741824\n";

/// Configuration that disables the recorder.
const NO_RECORDER: &str = "  recorder: {enabled: false}\n";

/// Measure the throughput and latency of three nodes on this host, with 1 GiB of memory each.
///
/// Prints one row for each operation and number of clients; --op, --clients and --partitions select rows. The nodes'
/// files are deleted afterwards.
#[derive(clap::Args)]
pub struct Options {
    /// Measure only this operation.
    #[arg(long)]
    op: Option<Operation>,
    /// Measure `produce` and `consume` only with this number of partitions.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=1000))]
    partitions: Option<u32>,
    /// Measure only with this number of concurrent clients.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    clients: Option<u64>,
    /// Number of connections that the clients share. Each has one producer.
    #[arg(long, default_value_t = CONNECTIONS, value_parser = clap::builder::RangedU64ValueParser::<usize>::new().range(1..=256))]
    connections: usize,
    /// Measurement time for each row, in seconds.
    #[arg(long, default_value_t = 8, value_parser = crate::values::seconds::<u64, 1, 3600>)]
    seconds: u64,
    /// Warm-up time before each measurement, in seconds.
    ///
    /// New nodes write faster after about ten seconds, once they have allocated their files.
    #[arg(long, default_value_t = 1, value_parser = crate::values::seconds::<u64, 0, 3600>)]
    warm_up: u64,
    /// Directory for the nodes' data, which selects the disk [default: the temporary directory].
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Repeat each row while the benchmark's nodes are under this attack, and show the remaining throughput.
    #[arg(long, value_name = "KIND")]
    under_attack: Option<Attack>,
    /// Compare each row with a cluster that has no flight recorder.
    #[arg(long, conflicts_with = "under_attack")]
    recorder_cost: bool,
    /// Repeat each row with clients that are restricted to their keys and topics, and show the remaining throughput.
    #[arg(long, conflicts_with_all = ["under_attack", "recorder_cost", "against"])]
    restriction_cost: bool,
    /// Compare each row with another `rivven-cluster` binary.
    ///
    /// Shows the ratio of this build's throughput to the other's, and the same ratio for the nodes' CPU time per
    /// operation.
    #[arg(long, value_name = "BINARY", conflicts_with_all = ["under_attack", "recorder_cost"])]
    against: Option<PathBuf>,
    /// With --against: number of times that each row is measured on both clusters.
    ///
    /// If the lowest ratio is below 1 and the highest is above 1, measure more turns.
    #[arg(long, default_value_t = 5, requires = "against", value_parser = clap::value_parser!(u32).range(1..=1000))]
    turns: u32,
    /// Offer this many operations per second, and measure each latency from the intended time of sending.
    ///
    /// --clients limits the operations in flight [default: 1000].
    #[arg(long, value_name = "OPS", conflicts_with_all = ["under_attack", "recorder_cost", "restriction_cost", "against"], value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    rate: Option<u32>,
    /// Let each client pause before each operation, outside of the measured latency.
    #[arg(long, value_name = "MILLISECONDS", conflicts_with_all = ["rate", "counts"], value_parser = clap::value_parser!(u64).range(1..=60_000))]
    pause_ms: Option<u64>,
    /// Count the nodes' instructions, allocations, system calls, context switches, datagrams and page faults per operation.
    ///
    /// The first two need Valgrind. The others need perf, and the permission to use tracepoints. With --against, both builds
    /// are counted.
    #[arg(long, conflicts_with_all = ["under_attack", "recorder_cost", "restriction_cost", "rate", "turns", "seconds", "warm_up"])]
    counts: bool,
    /// Print JSON instead of a table.
    #[arg(long)]
    json: bool,
}

/// How long a row is loaded before it is measured, and how long it is measured.
#[derive(Clone, Copy, Debug)]
struct Timing {
    warm_up: Plan,
    measured: Plan,
}

impl Options {
    fn timing(&self) -> Timing {
        Timing { warm_up: self.plan(self.warm_up), measured: self.plan(self.seconds) }
    }

    fn plan(&self, seconds: u64) -> Plan {
        let duration = Duration::from_secs(seconds);
        match (self.rate, self.pause_ms.map(Duration::from_millis)) {
            (Some(per_second), _) => Plan::Rate { per_second, seconds },
            (None, Some(pause)) => Plan::Paused { duration, pause },
            (None, None) => Plan::For(duration),
        }
    }

    /// Returns whether consumers can be measured. One of their requests is no fixed number of operations.
    fn allows_consumers(&self) -> bool {
        !self.counts && self.rate.is_none() && self.pause_ms.is_none()
    }

    /// Returns the work and the number of callers of each row.
    fn rows(&self) -> Vec<(Workload, u64)> {
        let operations = match self.op {
            Some(operation) => vec![operation],
            None if self.allows_consumers() => {
                vec![Operation::Write, Operation::Read, Operation::Produce, Operation::Consume]
            }
            None => vec![Operation::Write, Operation::Read, Operation::Produce],
        };
        let topics = match self.partitions {
            Some(partitions) => vec![partitions],
            None if self.counts => vec![6],
            None => PARTITIONS.to_vec(),
        };
        let of_topics =
            |workload: fn(u32) -> Workload| topics.iter().copied().map(workload).collect::<Vec<Workload>>();
        let works = operations.into_iter().flat_map(|operation| match operation {
            Operation::Write => vec![Workload::Write],
            Operation::Read => vec![Workload::Read],
            Operation::Produce => of_topics(|partitions| Workload::Produce { partitions }),
            Operation::Consume => of_topics(|partitions| Workload::Consume { partitions }),
        });
        let counts = |workload: Workload| match (self.clients, workload) {
            (Some(clients), _) => vec![clients],
            (None, _) if self.counts => vec![1, 256],
            (None, _) if self.rate.is_some() => vec![1000],
            (None, Workload::Consume { .. }) => CONSUMERS.to_vec(),
            (None, Workload::Write | Workload::Read | Workload::Produce { .. }) => CALLERS.to_vec(),
        };
        works
            .flat_map(|workload| counts(workload).into_iter().map(move |clients| (workload, clients)))
            .collect()
    }
}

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
    if options.pause_ms.is_some_and(|pause| pause >= options.seconds * 1000) {
        return Err(Failure(
            "the pause leaves no time to measure; lower --pause-ms or raise --seconds".to_owned(),
        ));
    }
    if cfg!(debug_assertions) {
        eprintln!("{}", crate::output::DEBUG_BUILD);
    }
    // A name without a directory would be searched in PATH.
    let find = |program: &PathBuf| {
        program.canonicalize().map_err(|error| Failure(format!("cannot find {}: {error}", program.display())))
    };
    let against = options.against.as_ref().map(find).transpose()?;
    if options.counts {
        return counts::count(against.as_deref(), &directory, options).await;
    }
    if let Some(program) = &against {
        return compare::compare(program, &directory, options).await;
    }
    let mut cluster = Cluster::start(&directory, &format!("{PARTITIONING}{MEMORY}")).await?;
    let mut unrecorded = None;
    if options.recorder_cost {
        unrecorded = Some(Cluster::start(&directory, &format!("{PARTITIONING}{MEMORY}{NO_RECORDER}")).await?);
    }
    // The processes are stopped even after a failure.
    let result = measure(&cluster, unrecorded.as_ref(), options).await;
    cluster.stop().await;
    if let Some(unrecorded) = &mut unrecorded {
        unrecorded.stop().await;
    }
    let report = result?;
    if options.json {
        println!("{}", serde_json::to_string(&report)?);
    } else {
        print!("{report}");
    }
    Ok(())
}

/// A cluster with its callers.
struct Bench<'a> {
    cluster: &'a Cluster,
    operator: Client,
    load: Load,
}

impl<'a> Bench<'a> {
    async fn start(cluster: &'a Cluster, options: &Options) -> Result<Bench<'a>, Failure> {
        let operator = cluster.client(Caller::Operator, CLIENT_TIMEOUT)?;
        let load = connect(cluster, options.connections, KEYS).await?;
        Ok(Bench { cluster, operator, load })
    }

    async fn row(&mut self, workload: Workload, clients: u64, timing: Timing) -> Result<Row, Failure> {
        measure_row(self.cluster, &self.operator, &mut self.load, workload, clients, timing).await
    }
}

/// Opens the connections of the callers, and writes their keys.
async fn connect(cluster: &Cluster, connections: usize, keys: u64) -> Result<Load, Failure> {
    let connections = (0..connections).map(|_| cluster.client(Caller::Client, CLIENT_TIMEOUT));
    let load = Load::new(connections.collect::<Result<_, _>>()?, keys)?;
    load.fill().await?;
    Ok(load)
}

async fn measure(
    cluster: &Cluster,
    unrecorded: Option<&Cluster>,
    options: &Options,
) -> Result<Report, Failure> {
    let mut bench = Bench::start(cluster, options).await?;
    let mut other = match unrecorded {
        Some(unrecorded) => Some(Bench::start(unrecorded, options).await?),
        None => None,
    };
    let disk = measure_disk(cluster).await?;
    let mut rows = Vec::new();
    let timing = options.timing();
    for (workload, clients) in options.rows() {
        if let Some(other) = &mut other {
            let before = other.row(workload, clients, timing).await?;
            let row = bench.row(workload, clients, timing).await?;
            let after = other.row(workload, clients, timing).await?;
            rows.extend(with_baseline(before, row, after, |share| Baseline::Unrecorded { share }));
        } else if let Some(attack) = options.under_attack {
            let before = bench.row(workload, clients, timing).await?;
            let attackers = Attackers::start(cluster, attack)?;
            let row = bench.row(workload, clients, timing).await?;
            let acts = attackers.stop().await;
            let after = bench.row(workload, clients, timing).await?;
            let by = format!("{attack:?}").to_lowercase();
            rows.extend(with_baseline(before, row, after, |share| Baseline::Attack { by, acts, share }));
        } else if options.restriction_cost {
            let grants = [(Resource::Key, "key-"), (Resource::Topic, "")];
            let grants = grants.map(|(resource, prefix)| Grant::new(Access::Write, resource, prefix));
            let before = bench.row(workload, clients, timing).await?;
            bench.operator.restrict(Caller::Client.into(), grants.into()).await?;
            let row = bench.row(workload, clients, timing).await?;
            bench.operator.unrestrict(Caller::Client.into()).await?;
            let after = bench.row(workload, clients, timing).await?;
            rows.extend(with_baseline(before, row, after, |share| Baseline::Unrestricted { share }));
        } else {
            rows.push(bench.row(workload, clients, timing).await?);
        }
    }
    Ok(Report { rows, disk })
}

/// Measures the disk that has the data of the nodes.
async fn measure_disk(cluster: &Cluster) -> Result<Disk, Failure> {
    let directory = cluster.directory().to_owned();
    tokio::task::spawn_blocking(move || machine::measure_disk(&directory, DISK_PROBE_DURATION)).await?
}

/// Compares a row with the mean of the rows before and after it, which cancels out a gradual slowdown of the host.
fn with_baseline(before: Row, mut row: Row, after: Row, against: impl FnOnce(f64) -> Baseline) -> [Row; 3] {
    row.against = Some(against(row.ops_s / ((before.ops_s + after.ops_s) / 2.0)));
    [before, row, after]
}

async fn measure_row(
    cluster: &Cluster,
    operator: &Client,
    load: &mut Load,
    workload: Workload,
    clients: u64,
    timing: Timing,
) -> Result<Row, Failure> {
    load.run(workload, clients, timing.warm_up).await?;
    let before = Usage::measure(cluster, operator).await?;
    let Measured { completed, elapsed } = load.run(workload, clients, timing.measured).await?;
    let after = Usage::measure(cluster, operator).await?;
    if completed.operations == 0 {
        return Err(Failure(format!("{workload}: no operation was completed within {elapsed:.0?}")));
    }
    let count = report::to_float(completed.operations);
    Ok(Row {
        system: "rivven-cluster",
        op: workload.to_string(),
        clients,
        ops_s: count / elapsed.as_secs_f64(),
        p50_us: completed.latencies.value_at_quantile(0.5),
        p99_us: completed.latencies.value_at_quantile(0.99),
        p999_us: completed.latencies.value_at_quantile(0.999),
        cpu_s_per_op: (after.node_cpu_seconds - before.node_cpu_seconds) / count,
        client_cpu_s_per_op: (after.client_cpu_seconds - before.client_cpu_seconds) / count,
        fdatasync_per_op: report::to_float(after.syncs - before.syncs) / count,
        snapshots: after.snapshots - before.snapshots,
        pause_ms: if let Plan::Paused { pause, .. } = timing.measured {
            Some(pause.as_millis())
        } else {
            None
        },
        offered_ops_s: if let Plan::Rate { per_second, .. } = timing.measured {
            Some(per_second)
        } else {
            None
        },
        against: None,
    })
}

/// The resources that the client and all nodes have used so far.
struct Usage {
    node_cpu_seconds: f64,
    client_cpu_seconds: f64,
    /// One for each batch.
    syncs: u64,
    snapshots: u64,
}

impl Usage {
    async fn measure(cluster: &Cluster, operator: &Client) -> Result<Usage, Failure> {
        let mut usage = Usage {
            node_cpu_seconds: machine::cpu_of(&cluster.processes())?,
            client_cpu_seconds: machine::own_cpu()?,
            syncs: 0,
            snapshots: 0,
        };
        for name in cluster.peer_names().values() {
            let stats = operator.status(name).await?.stats;
            usage.syncs += stats.writes;
            usage.snapshots += stats.snapshots_built;
        }
        Ok(usage)
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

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
            let rows = parse(arguments).unwrap().rows().into_iter();
            rows.map(|(work, clients)| format!("{work} {clients}")).collect::<Vec<String>>()
        };
        let all = rows(&[]);
        assert_eq!(all.len(), 5 * CALLERS.len() + 3 * CONSUMERS.len());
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
