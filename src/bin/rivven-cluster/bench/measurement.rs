//! Measures one row of the report, which is one workload with one number of callers, on a running cluster.

use std::time::Duration;

use rivven_cluster::node::Caller;
use rivven_cluster::quic::Client;

use super::load::{LoadGenerator, RunResult};
use super::options::{Options, Phases, RowSpec};
use super::pace::Pacing;
use super::report::{DiskLatency, Row};
use super::{host, report};
use crate::cluster::Cluster;
use crate::output::Failure;

/// Number of keys that the callers write and read.
const KEY_COUNT: u64 = 100_000;
/// Maximum time that a client waits for one operation.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(10);
/// Duration of the measurement of the disk alone.
const DISK_PROBE_DURATION: Duration = Duration::from_secs(2);
/// YAML for [`Cluster::start`] that enables partitioning.
pub(super) const PARTITIONING_CONFIG: &str = "  partitioning: {}\n";

/// A cluster under test, with the clients that load and observe it.
pub(super) struct Bench<'a> {
    cluster: &'a Cluster,
    /// A client with an operator certificate.
    pub(super) operator: Client,
    generator: LoadGenerator,
}

impl<'a> Bench<'a> {
    /// Connects to the cluster, and writes the keys that the workloads use.
    pub(super) async fn start(cluster: &'a Cluster, options: &Options) -> Result<Bench<'a>, Failure> {
        let operator = cluster.open_client(Caller::Operator, CLIENT_TIMEOUT)?;
        let generator = connect_and_write_keys(cluster, options.connections, KEY_COUNT).await?;
        Ok(Bench { cluster, operator, generator })
    }

    pub(super) async fn measure_row(&mut self, spec: RowSpec, phases: Phases) -> Result<Row, Failure> {
        let RowSpec { workload, caller_count } = spec;
        self.generator.run(workload, caller_count, phases.warm_up).await?;
        let usage_before = Usage::measure(self.cluster, &self.operator).await?;
        let RunResult { stats, elapsed } =
            self.generator.run(workload, caller_count, phases.measurement).await?;
        let usage_after = Usage::measure(self.cluster, &self.operator).await?;
        if stats.operation_count == 0 {
            return Err(Failure(format!("{workload}: no operation was completed within {elapsed:.0?}")));
        }
        let operation_count = report::to_float(stats.operation_count);
        let usage = usage_after.since(&usage_before);
        let mut row = Row {
            system: "rivven-cluster",
            op: workload.to_string(),
            clients: caller_count,
            ops_s: operation_count / elapsed.as_secs_f64(),
            p50_us: stats.latencies.value_at_quantile(0.5),
            p99_us: stats.latencies.value_at_quantile(0.99),
            p999_us: stats.latencies.value_at_quantile(0.999),
            cpu_s_per_op: usage.node_cpu_seconds / operation_count,
            client_cpu_s_per_op: usage.client_cpu_seconds / operation_count,
            fdatasync_per_op: report::to_float(usage.sync_count) / operation_count,
            snapshots: usage.snapshot_count,
            pause_ms: None,
            offered_ops_s: None,
            // The comparison with a baseline needs other rows.
            against: None,
        };
        match phases.measurement {
            Pacing::TimedWithPauses { pause, .. } => row.pause_ms = Some(pause.as_millis()),
            Pacing::FixedRate { per_second, .. } => row.offered_ops_s = Some(per_second),
            Pacing::Timed(_) | Pacing::RequestCount(_) => {}
        }
        Ok(row)
    }
}

/// Opens the connections of the callers, and writes their keys.
pub(super) async fn connect_and_write_keys(
    cluster: &Cluster,
    connection_count: usize,
    key_count: u64,
) -> Result<LoadGenerator, Failure> {
    let clients = (0..connection_count).map(|_| cluster.open_client(Caller::Client, CLIENT_TIMEOUT));
    let generator = LoadGenerator::new(clients.collect::<Result<_, _>>()?, key_count)?;
    generator.preload_keys().await?;
    Ok(generator)
}

/// Measures the disk that has the data of the nodes.
pub(super) async fn measure_disk(cluster: &Cluster) -> Result<DiskLatency, Failure> {
    let directory = cluster.directory().to_owned();
    tokio::task::spawn_blocking(move || host::measure_disk(&directory, DISK_PROBE_DURATION)).await?
}

/// Resources that were used so far, or between two measurements.
struct Usage {
    /// CPU time of all nodes together.
    node_cpu_seconds: f64,
    /// CPU time of this process, which runs the callers.
    client_cpu_seconds: f64,
    /// Number of calls of `fdatasync` on all nodes.
    sync_count: u64,
    snapshot_count: u64,
}

impl Usage {
    async fn measure(cluster: &Cluster, operator: &Client) -> Result<Usage, Failure> {
        let mut usage = Usage {
            node_cpu_seconds: host::cpu_seconds_of(&cluster.process_ids())?,
            client_cpu_seconds: host::own_cpu_seconds()?,
            sync_count: 0,
            snapshot_count: 0,
        };
        for address in cluster.addresses_by_node().values() {
            let stats = operator.status(address).await?.stats;
            // A node syncs once for each batch that it writes.
            usage.sync_count += stats.writes;
            usage.snapshot_count += stats.snapshots_built;
        }
        Ok(usage)
    }

    fn since(&self, earlier: &Usage) -> Usage {
        Usage {
            node_cpu_seconds: self.node_cpu_seconds - earlier.node_cpu_seconds,
            client_cpu_seconds: self.client_cpu_seconds - earlier.client_cpu_seconds,
            sync_count: self.sync_count - earlier.sync_count,
            snapshot_count: self.snapshot_count - earlier.snapshot_count,
        }
    }
}
