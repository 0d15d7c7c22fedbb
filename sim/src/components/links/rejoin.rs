//! The far node restarts under steady writes, and must return to the ISR while they continue.

use core::time::Duration;
use std::sync::Arc;

use bytes::Bytes;
use rivven_cluster::client::{ProducerSettings, StartAt};
use rivven_cluster::partition::metadata::{Metadata, NodeState};
use rivven_cluster::partition::records::Record;
use rivven_cluster::primitives::to_usize;
use rivven_cluster::rng::Stream;
use rivven_cluster::{Consumer, PartitionManager, Producer};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::case::Case;
use super::cluster::{
    Cluster, FAR_NODE, FILLER_BYTE, FIRST_NODE, NEIGHBOR_TOPIC, id_of_node, open_partition_manager,
    propagate_panics,
};
use crate::kit::runtime::choice::pick;

/// The only partition of the topic.
const PARTITION: u32 = 0;
/// Interval between two records.
const WRITE_INTERVAL: Duration = Duration::from_millis(4);
/// Interval at which the metadata is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(4);
/// Time for which the node is down.
const DOWNTIME: Duration = Duration::from_secs(1);

/// Restarts the far node of an idle cluster. The records take up to a quarter of the link, and may soon be deleted.
pub(super) async fn check_return_to_isr(cluster: &mut Cluster, case: Case, rng: &mut Stream) {
    let partition_manager = open_partition_manager(cluster.near_client()).await;
    // On a fast link, the catch-up can end before the controller has unfenced the far node.
    let is_active = |metadata: &Metadata| {
        metadata.node(id_of_node(FAR_NODE)).is_some_and(|node| node.state == NodeState::Active)
    };
    while !partition_manager.with_metadata(is_active) {
        sleep(POLL_INTERVAL).await;
    }
    let replicas = vec![FIRST_NODE, FAR_NODE];
    let min_in_sync = 1;
    cluster.create_topic_on(NEIGHBOR_TOPIC, vec![replicas], min_in_sync).await;
    // A record occupies the link for 1, 1/8 or 1/64 of a millisecond.
    let record_bytes = case.bytes_per_milli() / *pick(rng, &[1_u64, 8, 64]);
    let value = Bytes::from(vec![FILLER_BYTE; to_usize(record_bytes)]);
    // In half of the runs, each record is deleted 1 ms to about 1 s after its acknowledgment.
    let deletion_delay = rng.chance(1, 2).then(|| Duration::from_millis(1 << rng.below(11)));
    cluster.stop_node(FAR_NODE).await;
    wait_for_isr_size(&partition_manager, 1).await;
    let mut writer = JoinSet::new();
    writer.spawn(write_steadily(Arc::clone(&partition_manager), value, deletion_delay));
    sleep(DOWNTIME).await;
    cluster.start_node(FAR_NODE).await;
    tokio::select! {
        biased;
        result = timeout(case.restart_timeout() * 3, wait_for_isr_size(&partition_manager, 2)) => {
            assert!(result.is_ok(), "under steady writes, a follower stays outside the ISR (deletion after {deletion_delay:?})");
        }
        () = propagate_panics(&mut writer) => {}
    }
}

async fn wait_for_isr_size(partition_manager: &PartitionManager, expected_size: usize) {
    let isr_size = |metadata: &Metadata| {
        let (_, topic) = metadata.topic_named(NEIGHBOR_TOPIC)?;
        Some(topic.partitions[to_usize(PARTITION)].in_sync.len())
    };
    while partition_manager.with_metadata(isr_size) != Some(expected_size) {
        sleep(POLL_INTERVAL).await;
    }
}

/// Sends a record at each [`WRITE_INTERVAL`], without waiting for the earlier ones. With a delay, it also deletes each record.
async fn write_steadily(
    partition_manager: Arc<PartitionManager>,
    value: Bytes,
    deletion_delay: Option<Duration>,
) {
    let producer =
        Arc::new(Producer::new(Arc::clone(&partition_manager), NEIGHBOR_TOPIC, ProducerSettings::default()));
    let mut calls = JoinSet::new();
    loop {
        let producer = Arc::clone(&producer);
        let record = Record { key: None, value: value.clone() };
        // Deleting is a method of the consumer, which reads nothing here.
        let mut consumer =
            Consumer::new(Arc::clone(&partition_manager), NEIGHBOR_TOPIC, PARTITION, StartAt::Earliest);
        calls.spawn(async move {
            let acknowledgment =
                producer.send(record).await.expect("a record is written while a follower joins");
            if let Some(deletion_delay) = deletion_delay
                && let Some(offset) = acknowledgment.offset
            {
                sleep(deletion_delay).await;
                consumer
                    .delete_before(offset.plus(1))
                    .await
                    .expect("a record is deleted while a follower joins");
            }
        });
        tokio::select! {
            biased;
            () = propagate_panics(&mut calls) => {}
            () = sleep(WRITE_INTERVAL) => {}
        }
    }
}
