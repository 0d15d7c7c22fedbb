//! The command line of `bench`, and the rows that it selects.

use std::path::PathBuf;
use std::time::Duration;

use super::attack::Attack;
use super::load::Workload;
use super::pace::Pacing;

/// Default number of connections to the cluster.
const DEFAULT_CONNECTIONS: usize = 16;
/// Default numbers of partitions. Each gets its own topic and rows.
const PARTITION_COUNTS: [u32; 3] = [1, 6, 100];
/// Default numbers of concurrent callers, which the command line calls clients.
pub(super) const CALLER_COUNTS: [u64; 5] = [1, 16, 64, 256, 1000];
/// Number of partitions of the topic with `--counts`, which profiles the nodes.
const PROFILED_PARTITION_COUNT: u32 = 6;
/// Numbers of concurrent callers with `--counts`.
const PROFILED_CALLER_COUNTS: [u64; 2] = [1, 256];
/// Number of concurrent callers with `--rate`.
const FIXED_RATE_CALLER_COUNT: u64 = 1000;
/// Numbers of concurrent consumers. A node has memory for about 120 poll responses at a time, so more consumers would
/// mostly wait.
pub(super) const CONSUMER_COUNTS: [u64; 3] = [1, 16, 64];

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

/// Measure the throughput and latency of three nodes on this host, with 1 GiB of memory each.
///
/// Prints one row for each operation and number of clients; --op, --clients and --partitions select rows. The nodes'
/// files are deleted afterwards.
#[derive(clap::Args)]
pub struct Options {
    /// Measure only this operation.
    #[arg(long)]
    pub(super) op: Option<Operation>,
    /// Measure `produce` and `consume` only with this number of partitions.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub(super) partitions: Option<u32>,
    /// Measure only with this number of concurrent clients.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    pub(super) clients: Option<u64>,
    /// Number of connections that the clients share. Each has one producer.
    #[arg(long, default_value_t = DEFAULT_CONNECTIONS, value_parser = clap::builder::RangedU64ValueParser::<usize>::new().range(1..=256))]
    pub(super) connections: usize,
    /// Measurement time for each row, in seconds.
    #[arg(long, default_value_t = 8, value_parser = crate::values::seconds::<u64, 1, 3600>)]
    pub(super) seconds: u64,
    /// Warm-up time before each measurement, in seconds.
    ///
    /// New nodes write faster after about ten seconds, once they have allocated their files.
    #[arg(long, default_value_t = 1, value_parser = crate::values::seconds::<u64, 0, 3600>)]
    pub(super) warm_up: u64,
    /// Directory for the nodes' data, which selects the disk [default: the temporary directory].
    #[arg(long)]
    pub(super) dir: Option<PathBuf>,
    /// Repeat each row while the benchmark's nodes are under this attack, and show the remaining throughput.
    #[arg(long, value_name = "KIND")]
    pub(super) under_attack: Option<Attack>,
    /// Compare each row with a cluster that has no flight recorder.
    #[arg(long, conflicts_with = "under_attack")]
    pub(super) recorder_cost: bool,
    /// Repeat each row with clients that are restricted to their keys and topics, and show the remaining throughput.
    #[arg(long, conflicts_with_all = ["under_attack", "recorder_cost", "against"])]
    pub(super) restriction_cost: bool,
    /// Compare each row with another `rivven-cluster` binary.
    ///
    /// Shows the ratio of this build's throughput to the other's, and the same ratio for the nodes' CPU time per
    /// operation.
    #[arg(long, value_name = "BINARY", conflicts_with_all = ["under_attack", "recorder_cost"])]
    pub(super) against: Option<PathBuf>,
    /// With --against: number of times that each row is measured on both clusters.
    ///
    /// If the lowest ratio is below 1 and the highest is above 1, measure more turns.
    #[arg(long, default_value_t = 5, requires = "against", value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub(super) turns: u32,
    /// Offer this many operations per second, and measure each latency from the intended time of sending.
    ///
    /// --clients limits the operations in flight [default: 1000].
    #[arg(long, value_name = "OPS", conflicts_with_all = ["under_attack", "recorder_cost", "restriction_cost", "against"], value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    rate: Option<u32>,
    /// Let each client pause before each operation, outside of the measured latency.
    #[arg(long, value_name = "MILLISECONDS", conflicts_with_all = ["rate", "counts"], value_parser = clap::value_parser!(u64).range(1..=60_000))]
    pub(super) pause_ms: Option<u64>,
    /// Count the nodes' instructions, allocations, system calls, context switches, datagrams and page faults per operation.
    ///
    /// The first two need Valgrind. The others need perf, and the permission to use tracepoints. With --against, both builds
    /// are counted.
    #[arg(long, conflicts_with_all = ["under_attack", "recorder_cost", "restriction_cost", "rate", "turns", "seconds", "warm_up"])]
    pub(super) counts: bool,
    /// Print JSON instead of a table.
    #[arg(long)]
    pub(super) json: bool,
}

/// What one row of the report measures.
#[derive(Clone, Copy, Debug)]
pub(super) struct RowSpec {
    pub(super) workload: Workload,
    /// Number of concurrent callers, as in `--clients`.
    pub(super) caller_count: u64,
}

/// The duration and the request rate of the two phases of each row.
#[derive(Clone, Copy, Debug)]
pub(super) struct Phases {
    pub(super) warm_up: Pacing,
    pub(super) measurement: Pacing,
}

impl Options {
    pub(super) fn phases(&self) -> Phases {
        Phases { warm_up: self.pacing(self.warm_up), measurement: self.pacing(self.seconds) }
    }

    fn pacing(&self, seconds: u64) -> Pacing {
        let duration = Duration::from_secs(seconds);
        if let Some(per_second) = self.rate {
            Pacing::FixedRate { per_second, seconds }
        } else if let Some(pause_ms) = self.pause_ms {
            Pacing::TimedWithPauses { duration, pause: Duration::from_millis(pause_ms) }
        } else {
            Pacing::Timed(duration)
        }
    }

    /// Returns whether consumers can be measured.
    ///
    /// `--counts`, `--rate` and `--pause-ms` assume one operation per request, but a poll returns any number of records.
    pub(super) fn allows_consumers(&self) -> bool {
        !self.counts && self.rate.is_none() && self.pause_ms.is_none()
    }

    pub(super) fn row_specs(&self) -> Vec<RowSpec> {
        let mut specs = Vec::new();
        for workload in self.workloads() {
            for caller_count in self.caller_counts(workload) {
                specs.push(RowSpec { workload, caller_count });
            }
        }
        specs
    }

    fn workloads(&self) -> Vec<Workload> {
        let operations = match self.op {
            Some(operation) => vec![operation],
            None if self.allows_consumers() => {
                vec![Operation::Write, Operation::Read, Operation::Produce, Operation::Consume]
            }
            None => vec![Operation::Write, Operation::Read, Operation::Produce],
        };
        let partition_counts = match self.partitions {
            Some(partition_count) => vec![partition_count],
            None if self.counts => vec![PROFILED_PARTITION_COUNT],
            None => PARTITION_COUNTS.to_vec(),
        };
        let mut workloads = Vec::new();
        for operation in operations {
            match operation {
                Operation::Write => workloads.push(Workload::Write),
                Operation::Read => workloads.push(Workload::Read),
                Operation::Produce => {
                    for &partition_count in &partition_counts {
                        workloads.push(Workload::Produce { partition_count });
                    }
                }
                Operation::Consume => {
                    for &partition_count in &partition_counts {
                        workloads.push(Workload::Consume { partition_count });
                    }
                }
            }
        }
        workloads
    }

    fn caller_counts(&self, workload: Workload) -> Vec<u64> {
        match self.clients {
            Some(caller_count) => vec![caller_count],
            None if self.counts => PROFILED_CALLER_COUNTS.to_vec(),
            None if self.rate.is_some() => vec![FIXED_RATE_CALLER_COUNT],
            None if matches!(workload, Workload::Consume { .. }) => CONSUMER_COUNTS.to_vec(),
            None => CALLER_COUNTS.to_vec(),
        }
    }
}
