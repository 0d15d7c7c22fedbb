//! A quiet topic on node 1, whose records must not wait for the backlog of the transfer.

use core::time::Duration;
use std::sync::Arc;

use rivven_cluster::client::{ProducerSettings, StartAt};
use rivven_cluster::id::Offset;
use rivven_cluster::partition::records::Record;
use rivven_cluster::primitives::to_usize;
use rivven_cluster::{Consumer, PartitionManager, Producer};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::case::{BATCH_BYTES, Case, Transfer};
use super::cluster::{Cluster, FILLER_BYTE, NEIGHBOR_TOPIC, SECOND_NODE, TOPIC, address, open_manager};
use crate::components::wire::Wire;

pub(super) const PARTITION_COUNT: u32 = 2;
const SMALL_RECORDS_PARTITION: u32 = 0;
const LARGE_RECORD_PARTITION: u32 = 1;
/// Size of the value of an empty record.
const EMPTY_RECORD_BYTES: u64 = 0;

/// Starts the producers and consumers of the topic.
pub(super) async fn start(cluster: &Cluster, far_manager: Arc<PartitionManager>, case: Case) -> JoinSet<()> {
    let topic = QuietTopic { case, wire: cluster.wire.clone() };
    let near_manager = open_manager(cluster.near_client()).await;
    let mut tasks =
        JoinSet::from_iter([topic.clone().write_and_read_small_records(Arc::clone(&far_manager))]);
    if case.transfer == Transfer::Consume {
        tasks.spawn(topic.clone().delete_in_backlog(Arc::clone(&far_manager)));
    }
    // The large record crosses the link once, in the direction of the transfer.
    let (producer_manager, consumer_manager) = if case.transfer == Transfer::Produce {
        (far_manager, near_manager)
    } else {
        (near_manager, far_manager)
    };
    tasks.spawn(topic.write_and_read_large_record(producer_manager, consumer_manager));
    tasks
}

#[derive(Clone)]
struct QuietTopic {
    case: Case,
    wire: Wire,
}

impl QuietTopic {
    /// Returns the bytes that the connection of node 2 has sent in the direction of the transfer.
    fn second_node_traffic_bytes(&self) -> u64 {
        let to_far = self.case.transfer != Transfer::Produce;
        let any_port = 0;
        self.wire.sent_bytes_of(to_far, address(SECOND_NODE, any_port).ip())
    }

    /// Checks that a call for a record of some bytes waits for no more than the smallest window and two batches. A large
    /// record may also follow one more of its size, because a busy partition looks quiet while its own batches are all in flight.
    async fn assert_latency(&self, action: &str, record_bytes: u64, call: impl Future<Output = ()>) {
        let started_at = Instant::now();
        let sent_before = self.second_node_traffic_bytes();
        call.await;
        let elapsed = started_at.elapsed();
        let competing_bytes = self.second_node_traffic_bytes() - sent_before;
        let queued_bytes = 3 * BATCH_BYTES + 2 * record_bytes;
        // The limit has a margin of 10%, and node 2 shares the link.
        let transmission_time = self.case.transmission_time(queued_bytes * 11 / 10 + competing_bytes);
        let time_limit = Duration::from_millis(350) + self.case.round_trip * 3 + transmission_time;
        assert!(
            elapsed <= time_limit,
            "a record of {record_bytes} bytes is {action} in {elapsed:?}, not in {time_limit:?}, beside {competing_bytes} bytes of node 2"
        );
    }

    async fn write_and_read_small_records(self, partition_manager: Arc<PartitionManager>) {
        let producer =
            Producer::new(Arc::clone(&partition_manager), NEIGHBOR_TOPIC, ProducerSettings::default());
        let mut consumer = Consumer::new(
            partition_manager,
            NEIGHBOR_TOPIC,
            SMALL_RECORDS_PARTITION,
            StartAt::Offset(Offset::default()),
        );
        loop {
            sleep(Duration::from_millis(300)).await;
            self.assert_latency(
                "written",
                EMPTY_RECORD_BYTES,
                write(&producer, SMALL_RECORDS_PARTITION, EMPTY_RECORD_BYTES),
            )
            .await;
            self.assert_latency("read", EMPTY_RECORD_BYTES, read(&mut consumer)).await;
        }
    }

    /// Passes a small and then a large record to a consumer at the end of its partition.
    async fn write_and_read_large_record(
        self,
        producer_manager: Arc<PartitionManager>,
        consumer_manager: Arc<PartitionManager>,
    ) {
        let producer = Producer::new(producer_manager, NEIGHBOR_TOPIC, ProducerSettings::default());
        let mut consumer = Consumer::new(
            consumer_manager,
            NEIGHBOR_TOPIC,
            LARGE_RECORD_PARTITION,
            StartAt::Offset(Offset::default()),
        );
        timeout(self.first_round_time(), read(&mut consumer)).await.expect_err("the partition is empty");
        for record_bytes in [100, BATCH_BYTES] {
            let write_and_read = async {
                _ = tokio::join!(write(&producer, LARGE_RECORD_PARTITION, record_bytes), read(&mut consumer))
            };
            self.assert_latency("written and read", record_bytes, write_and_read).await;
        }
    }

    /// Deletes in a partition of the transfer, when its first batch has been read.
    async fn delete_in_backlog(self, partition_manager: Arc<PartitionManager>) {
        sleep(self.first_round_time()).await;
        let mut consumer = Consumer::new(partition_manager, TOPIC, 0, StartAt::Earliest);
        let deletion =
            async { _ = consumer.delete_before(Offset::new(1)).await.expect("a deletion is committed") };
        self.assert_latency("deleted", EMPTY_RECORD_BYTES, deletion).await;
    }

    /// Returns a time in which each busy partition has had its first batch.
    fn first_round_time(&self) -> Duration {
        self.case.transmission_time(self.case.round_bytes() * 3 / 2) + self.case.round_trip * 10
    }
}

async fn write(producer: &Producer, partition: u32, record_bytes: u64) {
    let record = Record { key: None, value: vec![FILLER_BYTE; to_usize(record_bytes)].into() };
    producer.send_to(partition, record).await.expect("a quiet topic takes a record");
}

async fn read(consumer: &mut Consumer) {
    while consumer.next().await.expect("a quiet topic can be read").is_empty() {}
}
