//! The measurement of one row on a running cluster.

use std::time::Duration;

use rivven_cluster::node::Caller;
use rivven_cluster::quic::Client;

use super::load::{LoadGenerator, RunResult, Workload};
use super::options::{Options, Phases};
use super::pace::Pacing;
use super::report::{DiskLatency, Row};
use super::{host, report};
use crate::cluster::Cluster;
use crate::output::Failure;

/// Number of keys.
const KEY_COUNT: u64 = 100_000;
/// Maximum time that a client waits for one operation.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(10);
/// Duration of the measurement of the disk alone.
const DISK_PROBE_DURATION: Duration = Duration::from_secs(2);
/// Configuration that enables partitioning.
pub(super) const PARTITIONING_CONFIG: &str = "  partitioning: {}\n";

/// A cluster with its callers.
pub(super) struct Bench<'a> {
    cluster: &'a Cluster,
    pub(super) operator: Client,
    generator: LoadGenerator,
}

impl<'a> Bench<'a> {
    pub(super) async fn start(cluster: &'a Cluster, options: &Options) -> Result<Bench<'a>, Failure> {
        let operator = cluster.client(Caller::Operator, CLIENT_TIMEOUT)?;
        let generator = connect_and_write_keys(cluster, options.connections, KEY_COUNT).await?;
        Ok(Bench { cluster, operator, generator })
    }

    pub(super) async fn measure_row(
        &mut self,
        workload: Workload,
        caller_count: u64,
        phases: Phases,
    ) -> Result<Row, Failure> {
        measure_row(self.cluster, &self.operator, &mut self.generator, workload, caller_count, phases).await
    }
}

/// Opens the connections of the callers, and writes their keys.
pub(super) async fn connect_and_write_keys(
    cluster: &Cluster,
    connections: usize,
    key_count: u64,
) -> Result<LoadGenerator, Failure> {
    let connections = (0..connections).map(|_| cluster.client(Caller::Client, CLIENT_TIMEOUT));
    let generator = LoadGenerator::new(connections.collect::<Result<_, _>>()?, key_count)?;
    generator.write_keys().await?;
    Ok(generator)
}

/// Measures the disk that has the data of the nodes.
pub(super) async fn measure_disk(cluster: &Cluster) -> Result<DiskLatency, Failure> {
    let directory = cluster.directory().to_owned();
    tokio::task::spawn_blocking(move || host::measure_disk(&directory, DISK_PROBE_DURATION)).await?
}

async fn measure_row(
    cluster: &Cluster,
    operator: &Client,
    generator: &mut LoadGenerator,
    workload: Workload,
    caller_count: u64,
    phases: Phases,
) -> Result<Row, Failure> {
    generator.run(workload, caller_count, phases.warm_up).await?;
    let usage_before = Usage::measure(cluster, operator).await?;
    let RunResult { stats, elapsed } = generator.run(workload, caller_count, phases.measurement).await?;
    let usage_after = Usage::measure(cluster, operator).await?;
    if stats.operation_count == 0 {
        return Err(Failure(format!("{workload}: no operation was completed within {elapsed:.0?}")));
    }
    let operation_count = report::to_float(stats.operation_count);
    Ok(Row {
        system: "rivven-cluster",
        op: workload.to_string(),
        clients: caller_count,
        ops_s: operation_count / elapsed.as_secs_f64(),
        p50_us: stats.latencies.value_at_quantile(0.5),
        p99_us: stats.latencies.value_at_quantile(0.99),
        p999_us: stats.latencies.value_at_quantile(0.999),
        cpu_s_per_op: (usage_after.node_cpu_seconds - usage_before.node_cpu_seconds) / operation_count,
        client_cpu_s_per_op: (usage_after.client_cpu_seconds - usage_before.client_cpu_seconds)
            / operation_count,
        fdatasync_per_op: report::to_float(usage_after.sync_count - usage_before.sync_count)
            / operation_count,
        snapshots: usage_after.snapshot_count - usage_before.snapshot_count,
        pause_ms: if let Pacing::TimedWithPauses { pause, .. } = phases.measurement {
            Some(pause.as_millis())
        } else {
            None
        },
        offered_ops_s: if let Pacing::FixedRate { per_second, .. } = phases.measurement {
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
            usage.sync_count += stats.writes;
            usage.snapshot_count += stats.snapshots_built;
        }
        Ok(usage)
    }
}
