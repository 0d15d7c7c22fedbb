//! The measurement of one row on a running cluster.

use std::time::Duration;

use rivven_cluster::node::Caller;
use rivven_cluster::quic::Client;

use super::load::{Load, Measured, Workload};
use super::options::{Options, Timing};
use super::pace::Plan;
use super::report::{Disk, Row};
use super::{machine, report};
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
    load: Load,
}

impl<'a> Bench<'a> {
    pub(super) async fn start(cluster: &'a Cluster, options: &Options) -> Result<Bench<'a>, Failure> {
        let operator = cluster.client(Caller::Operator, CLIENT_TIMEOUT)?;
        let load = connect(cluster, options.connections, KEY_COUNT).await?;
        Ok(Bench { cluster, operator, load })
    }

    pub(super) async fn measure_row(
        &mut self,
        workload: Workload,
        clients: u64,
        timing: Timing,
    ) -> Result<Row, Failure> {
        measure_row(self.cluster, &self.operator, &mut self.load, workload, clients, timing).await
    }
}

/// Opens the connections of the callers, and writes their keys.
pub(super) async fn connect(cluster: &Cluster, connections: usize, key_count: u64) -> Result<Load, Failure> {
    let connections = (0..connections).map(|_| cluster.client(Caller::Client, CLIENT_TIMEOUT));
    let load = Load::new(connections.collect::<Result<_, _>>()?, key_count)?;
    load.fill().await?;
    Ok(load)
}

/// Measures the disk that has the data of the nodes.
pub(super) async fn measure_disk(cluster: &Cluster) -> Result<Disk, Failure> {
    let directory = cluster.directory().to_owned();
    tokio::task::spawn_blocking(move || machine::measure_disk(&directory, DISK_PROBE_DURATION)).await?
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
    let usage_before = Usage::measure(cluster, operator).await?;
    let Measured { completed, elapsed } = load.run(workload, clients, timing.measured).await?;
    let usage_after = Usage::measure(cluster, operator).await?;
    if completed.operations == 0 {
        return Err(Failure(format!("{workload}: no operation was completed within {elapsed:.0?}")));
    }
    let operation_count = report::to_float(completed.operations);
    Ok(Row {
        system: "rivven-cluster",
        op: workload.to_string(),
        clients,
        ops_s: operation_count / elapsed.as_secs_f64(),
        p50_us: completed.latencies.value_at_quantile(0.5),
        p99_us: completed.latencies.value_at_quantile(0.99),
        p999_us: completed.latencies.value_at_quantile(0.999),
        cpu_s_per_op: (usage_after.node_cpu_seconds - usage_before.node_cpu_seconds) / operation_count,
        client_cpu_s_per_op: (usage_after.client_cpu_seconds - usage_before.client_cpu_seconds)
            / operation_count,
        fdatasync_per_op: report::to_float(usage_after.syncs - usage_before.syncs) / operation_count,
        snapshots: usage_after.snapshots - usage_before.snapshots,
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
            node_cpu_seconds: machine::cpu_seconds_of(&cluster.process_ids())?,
            client_cpu_seconds: machine::own_cpu_seconds()?,
            syncs: 0,
            snapshots: 0,
        };
        for address in cluster.addresses_by_node().values() {
            let stats = operator.status(address).await?.stats;
            usage.syncs += stats.writes;
            usage.snapshots += stats.snapshots_built;
        }
        Ok(usage)
    }
}
