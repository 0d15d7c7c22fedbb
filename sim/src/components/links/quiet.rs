//! A quiet topic ([`NEIGHBOR_TOPIC`]) on node 1, whose records must not wait for the backlog of the bulk transfer of [`TOPIC`].
//!
//! Nodes 1 and 2 are on the *near* side of the slow link, and the client of the transfer is on the *far* side.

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
use super::cluster::{
    Cluster, FILLER_BYTE, NEIGHBOR_TOPIC, SECOND_NODE, TOPIC, address, open_partition_manager,
};
use crate::components::wire::{Direction, Wire};

pub(super) const PARTITION_COUNT: u32 = 2;
const SMALL_RECORDS_PARTITION: u32 = 0;
const LARGE_RECORD_PARTITION: u32 = 1;
/// Size of the value of an empty record.
const EMPTY_RECORD_BYTES: u64 = 0;
const SMALL_RECORD_BYTES: u64 = 100;
const SMALL_RECORD_INTERVAL: Duration = Duration::from_millis(300);
/// The part of a call's time limit that does not depend on the link.
const BASE_TIME_LIMIT: Duration = Duration::from_millis(350);

/// Starts the producers and consumers of the topic. `far_manager` also carries the transfer.
pub(super) async fn start(cluster: &Cluster, far_manager: Arc<PartitionManager>, case: Case) -> JoinSet<()> {
    let topic = QuietTopic { case, wire: cluster.wire.clone() };
    let near_manager = open_partition_manager(cluster.near_client()).await;
    let mut tasks = JoinSet::new();
    tasks.spawn(topic.clone().write_and_read_small_records(Arc::clone(&far_manager)));
    if case.transfer == Transfer::Consume {
        tasks.spawn(topic.clone().delete_during_transfer(Arc::clone(&far_manager)));
    }
    // The large record crosses the link once, in the direction of the transfer.
    let (producer_manager, consumer_manager) = if case.record_direction() == Direction::ToFar {
        (near_manager, far_manager)
    } else {
        (far_manager, near_manager)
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
    /// Returns the bytes that have crossed the link from or to node 2, in the direction of the transfer.
    fn second_node_traffic_bytes(&self) -> u64 {
        let any_port = 0;
        self.wire.sent_bytes_of_host(self.case.record_direction(), address(SECOND_NODE, any_port).ip())
    }

    /// Runs a call for one record, and checks that it does not queue behind the backlog. `action` names the call in a failure.
    async fn assert_latency(&self, action: &str, record_bytes: u64, call: impl Future<Output = ()>) {
        let started_at = Instant::now();
        let competing_bytes_before = self.second_node_traffic_bytes();
        call.await;
        let elapsed = started_at.elapsed();
        let competing_bytes = self.second_node_traffic_bytes() - competing_bytes_before;
        // The call may wait for the smallest flow control window, which is one batch, and for two more batches.
        let backlog_bytes = 3 * BATCH_BYTES;
        // The record may also follow another of its size: a busy partition looks quiet while all its batches are in flight.
        let queued_bytes = backlog_bytes + 2 * record_bytes;
        // The limit has a margin of 10%, and node 2 shares the link.
        let transmission_time = self.case.transmission_time(queued_bytes * 11 / 10 + competing_bytes);
        let time_limit = BASE_TIME_LIMIT + self.case.round_trip * 3 + transmission_time;
        assert!(
            elapsed <= time_limit,
            "a record of {record_bytes} bytes is {action} in {elapsed:?}, not in {time_limit:?}, beside {competing_bytes} bytes of node 2"
        );
    }

    async fn write_and_read_small_records(self, partition_manager: Arc<PartitionManager>) {
        let producer =
            Producer::new(Arc::clone(&partition_manager), NEIGHBOR_TOPIC, ProducerSettings::default());
        let mut consumer = open_consumer(partition_manager, SMALL_RECORDS_PARTITION);
        loop {
            sleep(SMALL_RECORD_INTERVAL).await;
            let write_record = write(&producer, SMALL_RECORDS_PARTITION, EMPTY_RECORD_BYTES);
            self.assert_latency("written", EMPTY_RECORD_BYTES, write_record).await;
            self.assert_latency("read", EMPTY_RECORD_BYTES, read(&mut consumer)).await;
        }
    }

    /// Writes a small and then a large record, each to a consumer that is already waiting for it.
    async fn write_and_read_large_record(
        self,
        producer_manager: Arc<PartitionManager>,
        consumer_manager: Arc<PartitionManager>,
    ) {
        let producer = Producer::new(producer_manager, NEIGHBOR_TOPIC, ProducerSettings::default());
        let mut consumer = open_consumer(consumer_manager, LARGE_RECORD_PARTITION);
        // Let the consumer wait at the end of the empty partition until the transfer is under way.
        timeout(self.first_round_time(), read(&mut consumer)).await.expect_err("the partition is empty");
        for record_bytes in [SMALL_RECORD_BYTES, BATCH_BYTES] {
            let write_and_read = async {
                tokio::join!(write(&producer, LARGE_RECORD_PARTITION, record_bytes), read(&mut consumer));
            };
            self.assert_latency("written and read", record_bytes, write_and_read).await;
        }
    }

    /// Deletes the first record of a partition of the transfer, after the transfer has read it.
    async fn delete_during_transfer(self, partition_manager: Arc<PartitionManager>) {
        sleep(self.first_round_time()).await;
        let first_partition = 0;
        let mut consumer = Consumer::new(partition_manager, TOPIC, first_partition, StartAt::Earliest);
        let deletion = async {
            consumer.delete_before(Offset::new(1)).await.expect("a deletion is committed");
        };
        self.assert_latency("deleted", EMPTY_RECORD_BYTES, deletion).await;
    }

    /// Returns the time in which each partition of the transfer has moved its first batch, with a margin.
    fn first_round_time(&self) -> Duration {
        self.case.transmission_time(self.case.one_batch_per_partition_bytes() * 3 / 2)
            + self.case.round_trip * 10
    }
}

/// Opens a consumer of the quiet topic at offset 0.
fn open_consumer(partition_manager: Arc<PartitionManager>, partition: u32) -> Consumer {
    Consumer::new(partition_manager, NEIGHBOR_TOPIC, partition, StartAt::Offset(Offset::default()))
}

async fn write(producer: &Producer, partition: u32, record_bytes: u64) {
    let record = Record { key: None, value: vec![FILLER_BYTE; to_usize(record_bytes)].into() };
    producer.send_to(partition, record).await.expect("a quiet topic takes a record");
}

/// Waits until the consumer receives at least one record.
async fn read(consumer: &mut Consumer) {
    while consumer.next().await.expect("a quiet topic can be read").is_empty() {}
}
