//! The *neighbors*: other users of the client's `PartitionManager` while the throughput of a transfer is measured.
//!
//! The simulated link connects a *near* side, with most nodes, to a *far* side, with the client and [`FAR_NODE`].

use core::time::Duration;
use std::sync::Arc;

use bytes::Bytes;
use rivven_cluster::client::{GroupSettings, ProducerSettings};
use rivven_cluster::partition::records::Record;
use rivven_cluster::primitives::{to_u64, to_usize};
use rivven_cluster::{GroupConsumer, PartitionManager, Producer};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::case::{Case, Neighbor};
use super::cluster::{
    Cluster, FAR_NODE, FILLER_BYTE, FIRST_NODE, NEIGHBOR_TOPIC, OVERLOADED_NODE, open_partition_manager,
};
use super::quiet;
use crate::components::wire::Direction;

/// Number of partitions of a topic that accepts no records.
const BLOCKED_PARTITION_COUNT: u32 = 16;
/// Size of the one record that is sent to each blocked partition.
const BLOCKED_RECORD_BYTES: usize = 200_000;
/// Size of the backlog of the stalled consumer group, in all partitions together.
const BACKLOG_BYTES: u32 = 80_000_000;
/// The documented limit on the records that a `PartitionManager` has fetched and the application has not yet polled.
const MEMORY_BUDGET_BYTES: u64 = 32 * 1024 * 1024;
/// Traffic which shows that the stalled member fetches at all.
const PREFETCHED_BYTES_MIN: u64 = 1024 * 1024;

impl Neighbor {
    /// Creates the neighbor's topic, and the conditions that the neighbor stands for.
    pub(super) async fn prepare(self, cluster: &mut Cluster) {
        let (partition_count, replicas) = match self {
            Neighbor::Quiet => (quiet::PARTITION_COUNT, vec![FIRST_NODE]),
            Neighbor::OutOfSync => (BLOCKED_PARTITION_COUNT, vec![FIRST_NODE, FAR_NODE]),
            Neighbor::Overloaded => (BLOCKED_PARTITION_COUNT, vec![OVERLOADED_NODE]),
            Neighbor::Stalled(partition_count) => (partition_count, vec![FIRST_NODE]),
        };
        let min_in_sync = if self == Neighbor::OutOfSync { 2 } else { 1 };
        let replica_sets = vec![replicas; to_usize(partition_count)];
        cluster.create_topic_on(NEIGHBOR_TOPIC, replica_sets, min_in_sync).await;
        match self {
            Neighbor::Quiet | Neighbor::Overloaded => {}
            Neighbor::OutOfSync => {
                cluster.stop_node(FAR_NODE).await;
                // Wait until the controller has fenced the node, which removes it from the ISR.
                sleep(Duration::from_secs(15)).await;
            }
            Neighbor::Stalled(_) => {
                let record_bytes = to_usize(BACKLOG_BYTES / partition_count);
                let partition_manager = open_partition_manager(cluster.near_client()).await;
                write_to_each_partition(partition_manager, partition_count, record_bytes).join_all().await;
            }
        }
    }

    /// Starts the neighbor, and waits until its initial traffic has passed. It runs until the result is dropped.
    pub(super) async fn start(
        self,
        cluster: &Cluster,
        partition_manager: &Arc<PartitionManager>,
        case: Case,
    ) -> JoinSet<()> {
        let partition_manager = Arc::clone(partition_manager);
        match self {
            Neighbor::Quiet => quiet::start(cluster, partition_manager, case).await,
            Neighbor::OutOfSync | Neighbor::Overloaded => {
                let writers =
                    write_to_each_partition(partition_manager, BLOCKED_PARTITION_COUNT, BLOCKED_RECORD_BYTES);
                // The wait suffices to send each of these records two and a half times.
                let record_bytes_total = u64::from(BLOCKED_PARTITION_COUNT) * to_u64(BLOCKED_RECORD_BYTES);
                let startup_time = case.round_trip * 20;
                sleep(case.transmission_time(record_bytes_total * 5 / 2) + startup_time).await;
                writers
            }
            Neighbor::Stalled(_) => start_stalled_member(cluster, partition_manager, case).await,
        }
    }
}

/// Joins a consumer group without polling, and checks that the member prefetches no more than its memory budget.
async fn start_stalled_member(
    cluster: &Cluster,
    partition_manager: Arc<PartitionManager>,
    case: Case,
) -> JoinSet<()> {
    let sent_bytes_before = cluster.wire.sent_bytes(Direction::ToFar);
    let member = GroupConsumer::join(partition_manager, "stalled", NEIGHBOR_TOPIC, GroupSettings::default())
        .await
        .expect("the member joins");
    let startup_time = Duration::from_secs(5) + case.round_trip * 60;
    // A member that ignores its budget has time to exceed it by a quarter.
    sleep(startup_time + case.transmission_time(MEMORY_BUDGET_BYTES * 5 / 4)).await;
    // The bytes that have crossed the link are an upper bound of what the member holds.
    let received_bytes = cluster.wire.sent_bytes(Direction::ToFar) - sent_bytes_before;
    assert!(
        (PREFETCHED_BYTES_MIN..MEMORY_BUDGET_BYTES).contains(&received_bytes),
        "a member has received {received_bytes} bytes"
    );
    // This task keeps the member in its group.
    JoinSet::from_iter([async move {
        let _member = member;
        core::future::pending().await
    }])
}

/// Writes one record of `record_bytes` to each of `partition_count` partitions, however long that takes.
fn write_to_each_partition(
    partition_manager: Arc<PartitionManager>,
    partition_count: u32,
    record_bytes: usize,
) -> JoinSet<()> {
    // `patience` is the delivery timeout.
    let settings = ProducerSettings { patience: Duration::MAX, ..ProducerSettings::default() };
    let producer = Arc::new(Producer::new(partition_manager, NEIGHBOR_TOPIC, settings));
    let value = Bytes::from(vec![FILLER_BYTE; record_bytes]);
    let write = |partition| {
        let producer = Arc::clone(&producer);
        let record = Record { key: None, value: value.clone() };
        async move {
            producer.send_to(partition, record).await.expect("a record is written or waits");
        }
    };
    (0..partition_count).map(write).collect()
}
