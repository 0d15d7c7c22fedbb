//! The other users of a client's manager beside its transfer, and what each may expect.

use core::time::Duration;
use std::sync::Arc;

use bytes::Bytes;
use rivven_cluster::client::{GroupSettings, ProducerSettings};
use rivven_cluster::partition::records::Record;
use rivven_cluster::primitives::to_usize;
use rivven_cluster::{GroupConsumer, PartitionManager, Producer};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::case::{Case, Neighbor};
use super::cluster::{Cluster, FAR_NODE, NEIGHBOR_TOPIC, OVERLOADED_NODE, manager};
use super::quiet;

/// Number of partitions of a topic that accepts no records.
const BLOCKED_PARTITIONS: u32 = 16;
/// Bytes that wait for each blocked partition.
const BLOCKED_BYTES: usize = 200_000;
/// Bytes of the backlog of a group.
const BACKLOG_BYTES: u32 = 80_000_000;
/// The memory of a manager for records that the application has not taken, as `PartitionManager` documents.
const BUDGET_BYTES: u64 = 32 * 1024 * 1024;

impl Neighbor {
    /// Creates the neighbor's topic, and the conditions that the neighbor stands for.
    pub(super) async fn prepare(self, cluster: &mut Cluster) {
        let on = |partitions: u32, hosts: &[u8]| (0..partitions).map(|_| hosts.to_vec()).collect();
        match self {
            Neighbor::Quiet => cluster.create(NEIGHBOR_TOPIC, on(2, &[1]), 1).await,
            Neighbor::OutOfSync => {
                cluster.create(NEIGHBOR_TOPIC, on(BLOCKED_PARTITIONS, &[1, FAR_NODE]), 2).await;
                cluster.stop(FAR_NODE).await;
                // By then, the node is fenced.
                sleep(Duration::from_secs(15)).await;
            }
            Neighbor::Overloaded => {
                cluster.create(NEIGHBOR_TOPIC, on(BLOCKED_PARTITIONS, &[OVERLOADED_NODE]), 1).await
            }
            Neighbor::Stalled(count) => {
                cluster.create(NEIGHBOR_TOPIC, on(count, &[1]), 1).await;
                let bytes = to_usize(BACKLOG_BYTES / count);
                write_to_each(manager(cluster.near_client()).await, count, bytes).join_all().await;
            }
        }
    }

    /// Starts the neighbor, and waits until its initial traffic has passed. It runs until the result is dropped.
    pub(super) async fn start(
        self,
        cluster: &Cluster,
        partitions: &Arc<PartitionManager>,
        case: Case,
    ) -> JoinSet<()> {
        let partitions = Arc::clone(partitions);
        match self {
            Neighbor::Quiet => quiet::start(cluster, partitions, case).await,
            Neighbor::OutOfSync | Neighbor::Overloaded => {
                let writers = write_to_each(partitions, BLOCKED_PARTITIONS, BLOCKED_BYTES);
                sleep(case.time_of(8_000_000) + case.round_trip * 20).await;
                writers
            }
            Neighbor::Stalled(_) => {
                let to_far = true;
                let before = cluster.wire.sent(to_far);
                let member =
                    GroupConsumer::join(partitions, "stalled", NEIGHBOR_TOPIC, GroupSettings::default())
                        .await;
                let member = member.expect("the member joins");
                sleep(case.time_of(BUDGET_BYTES * 5 / 4) + Duration::from_secs(5) + case.round_trip * 60)
                    .await;
                // The member holds no more than has crossed the link.
                let received = cluster.wire.sent(to_far) - before;
                assert!(
                    (1 << 20..BUDGET_BYTES).contains(&received),
                    "a member has received {received} bytes"
                );
                JoinSet::from_iter([async move {
                    let _member = member;
                    core::future::pending().await
                }])
            }
        }
    }
}

/// Writes one record of `bytes` to each of `count` partitions, however long that takes.
fn write_to_each(partitions: Arc<PartitionManager>, count: u32, bytes: usize) -> JoinSet<()> {
    let settings = ProducerSettings { patience: Duration::MAX, ..ProducerSettings::default() };
    let producer = Arc::new(Producer::new(partitions, NEIGHBOR_TOPIC, settings));
    let value = Bytes::from(vec![7; bytes]);
    let write = |number| {
        let producer = Arc::clone(&producer);
        let record = Record { key: None, value: value.clone() };
        async move {
            producer.send_to(number, record).await.expect("a record is written or waits");
        }
    };
    (0..count).map(write).collect()
}
