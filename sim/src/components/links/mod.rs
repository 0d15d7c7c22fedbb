//! Moves records over one slow or long link, with the production nodes, clients and QUIC.
//!
//! ```text
//!   node 1 ─┐                                   ┌─ node 3
//!           ├───── bandwidth, delay, queue ─────┤
//!   node 2 ─┘                                   └─ client
//! ```
//!
//! Nodes 1 and 2 lead the partitions. The client produces or consumes, or node 3 catches up. Raft and the client's other requests
//! share the link with the records. The first 36 seeds are all combinations of three transfers, two partition counts, two
//! round trips and three bandwidths, with records of 1 KB and a queue of 50 ms. Later seeds also draw the round trip, the size
//! of the records, a queue of 10 ms to 5 s, and a *neighbor*: another user of the client's `PartitionManager`.
//!
//! Nodes 1 and 2 are on the *near* side of the link, and node 3 is the *far* node. The *payload* is the values of the
//! transferred records. Before some catch-ups, node 3 has led, has deleted its records, and has been replaced in an unclean
//! election.
//!
//! | Invariant | Limit |
//! |---|---|
//! | The payload fills the link. A catch-up counts from the time when each leader has sent records. | at least 70%, or 50% if the link's queue holds 20 ms or less |
//! | A node that catches up gets all records of its leaders. | |
//! | Each leader sends records to a node that has restarted. | within the *restart timeout*: 2 s + 15 round trips + the transmission time of 512 KiB |
//! | After another restart, the node returns to the ISR while records are written and deleted. | within three restart timeouts |
//! | All bytes sent over the link, including headers and dropped packets. | at most 1.2 times the payload |
//! | A partial batch reaches its leader while the full one before it cannot commit. | within a third of its timeout |
//! | Raft holds no election. | |
//! | A write to the key-value store succeeds meanwhile. | within 3 s |
//! | A record of a quiet topic, small or large, is written and read. A record of a backlog is deleted. | each within 350 ms + 3 round trips + the transmission time of 1.1 × (2 × the record + 768 KiB) and of the bytes that the connection of node 2 carries meanwhile |
//! | Partitions that accept no records cost next to nothing. | the transfer still meets the limits above |
//! | The records that a stalled member of a group receives. | less than the memory budget of its `PartitionManager` |

mod case;
pub(super) mod cluster;
mod disk;
mod neighbors;
mod quiet;
mod rejoin;

use core::fmt;
use core::time::Duration;
use std::sync::Arc;

use bytes::Bytes;
use rivven_cluster::client::{ProducerSettings, StartAt};
use rivven_cluster::partition::records::Record;
use rivven_cluster::primitives::{saturating_u64, to_usize};
use rivven_cluster::rng::Seed;
use rivven_cluster::{Client, Consumer, PartitionManager, Producer};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

pub use self::case::{Case, FIXED_CASE_COUNT};
use self::case::{Neighbor, Transfer};
use self::cluster::{
    Cluster, FAR_NODE, FILLER_BYTE, FIRST_NODE, NEIGHBOR_TOPIC, OVERLOADED_NODE, TOPIC,
    open_partition_manager, propagate_panics,
};
use super::Outcome;
use super::wire::{Wire, run_with_paused_clock};
use crate::kit::runtime::panics::catch_panic;

/// Bytes of the records that a producer has in flight.
const IN_FLIGHT_BYTES: u64 = 24 * 1024 * 1024;
/// Number of records that a node has written and deleted before an unclean election.
const DIVERGED_RECORD_COUNT: u64 = 20;
/// Time limit for a write to the key-value store.
const WRITE_TIMEOUT: Duration = Duration::from_secs(3);

/// Upper bound of [`Measurement::sent_percent`].
const SENT_PERCENT_MAX: u64 = 120;

/// What a transfer has achieved.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Measurement {
    /// Share of the link's bandwidth that the payload has filled, in percent.
    pub utilization_percent: u64,
    /// Bytes sent over the link in the direction of the records, in percent of the payload.
    pub sent_percent: u64,
    /// Time of the slowest write to the key-value store.
    pub slowest_write: Duration,
}

impl Measurement {
    fn meets_limits(&self, case: Case) -> bool {
        self.utilization_percent >= case.utilization_percent_min() && self.sent_percent <= SENT_PERCENT_MAX
    }
}

impl fmt::Display for Measurement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Measurement { utilization_percent, sent_percent, slowest_write } = self;
        write!(
            f,
            "{utilization_percent}% of the link used, {sent_percent}% of the payload sent, slowest write {slowest_write:?}"
        )
    }
}

/// Runs one seed. With `verbose`, it prints the events of the run.
#[must_use]
pub fn run_seed(seed: u64, verbose: bool) -> Outcome {
    let case = Case::from_seed(seed);
    let seed = Seed::new(seed);
    // This limit is generous, and only ends a run that hangs.
    let time_limit = case.transmission_time(case.payload_bytes()) * 5 + Duration::from_secs(300);
    let result = catch_panic(|| {
        run_with_paused_clock(seed, async { timeout(time_limit, measure_transfer(case, seed)).await })
    });
    let has_passed = matches!(&result, Ok(Ok(measurement)) if measurement.meets_limits(case));
    let summary = match result {
        Ok(Ok(measurement)) => measurement.to_string(),
        Ok(Err(_elapsed)) => "the transfer does not end".to_owned(),
        Err(panic_message) => panic_message,
    };
    if verbose {
        println!("{case}: {summary}");
    }
    let violation = if has_passed { None } else { Some(format!("{case}: {summary}")) };
    Outcome { violation, ..Outcome::default() }
}

/// Starts the cluster, and brings it into the state from which the transfer begins.
async fn prepare_cluster(case: Case, seed: Seed) -> Cluster {
    let overloaded_node = (case.neighbor == Some(Neighbor::Overloaded)).then_some(OVERLOADED_NODE);
    let wire = Wire::new(case.bandwidth_mbps, case.round_trip, case.queue_delay_max, seed);
    let mut cluster = Cluster::start(wire, overloaded_node).await;
    let is_replicated = case.transfer == Transfer::CatchUp;
    cluster.create_transfer_topic(case.partition_count, is_replicated).await;
    if case.has_far_node_diverged {
        diverge_far_node(&mut cluster).await;
    } else if case.transfer == Transfer::CatchUp {
        cluster.stop_node(FAR_NODE).await;
    }
    if let Some(neighbor) = case.neighbor {
        neighbor.prepare(&mut cluster).await;
    }
    // The other transfers need records that already exist.
    if case.transfer != Transfer::Produce {
        produce(open_partition_manager(cluster.near_client()).await, case).await;
    }
    cluster
}

async fn measure_transfer(case: Case, seed: Seed) -> Measurement {
    let mut cluster = prepare_cluster(case, seed).await;
    let client = cluster.far_client();
    let partition_manager = open_partition_manager(client.clone()).await;
    client.put("key", "value").await.expect("an idle cluster takes a write");
    let mut neighbor_tasks = match case.neighbor {
        Some(neighbor) => neighbor.start(&cluster, &partition_manager, case).await,
        None => JoinSet::new(),
    };
    let term_before = cluster.raft_term().await;
    let sent_bytes_before = cluster.wire.sent_bytes(case.record_direction());
    // The part of the payload that crosses the link while the time is measured.
    let mut measured_payload_bytes = case.payload_bytes();
    if case.transfer == Transfer::CatchUp {
        let early_record_count = restart_far_node(&mut cluster, case).await;
        measured_payload_bytes -= early_record_count * case.record_bytes;
    }
    let started_at = Instant::now();
    let transfer = async {
        match case.transfer {
            Transfer::Produce => produce(partition_manager, case).await,
            Transfer::Consume => consume(partition_manager, case).await,
            Transfer::CatchUp => cluster.wait_for_records(FAR_NODE, case.record_count()).await,
        }
    };
    let mut slowest_write = Duration::ZERO;
    // Only the transfer ends. The other branches run beside it, and panic at a violation.
    tokio::select! {
        biased;
        () = transfer => {}
        () = keep_writing(&client, &mut slowest_write) => {}
        () = propagate_panics(&mut neighbor_tasks) => {}
    }
    let elapsed = started_at.elapsed();
    let sent_bytes = cluster.wire.sent_bytes(case.record_direction()) - sent_bytes_before;
    assert_eq!(cluster.raft_term().await, term_before, "Raft has held an election");
    if case.transfer == Transfer::CatchUp {
        rejoin::check_return_to_isr(&mut cluster, case, &mut seed.stream("rejoin", 0)).await;
        check_partial_batch_is_sent(&mut cluster).await;
    }
    let time_at_full_bandwidth = case.transmission_time(measured_payload_bytes);
    Measurement {
        utilization_percent: saturating_u64(time_at_full_bandwidth.as_micros() * 100 / elapsed.as_micros()),
        sent_percent: (sent_bytes * 100).div_ceil(case.payload_bytes()),
        slowest_write,
    }
}

/// Starts the far node, and waits until each leader has sent it records. Returns the number of records that it has by then.
async fn restart_far_node(cluster: &mut Cluster, case: Case) -> u64 {
    cluster.start_node(FAR_NODE).await;
    let first_records = cluster.wait_for_records_from_all_leaders(FAR_NODE, case.partition_count);
    timeout(case.restart_timeout(), first_records)
        .await
        .expect("each leader sends records soon after the restart")
}

/// Lets the far node write and delete some records alone. Then it stops, and node 1 leads without them.
async fn diverge_far_node(cluster: &mut Cluster) {
    cluster.stop_node(FIRST_NODE).await;
    let partition_manager = open_partition_manager(cluster.far_client()).await;
    let producer = Producer::new(Arc::clone(&partition_manager), TOPIC, ProducerSettings::default());
    for _ in 0..DIVERGED_RECORD_COUNT {
        producer.send(Record::default()).await.expect("the far node takes a record");
    }
    let only_partition = 0;
    let mut consumer = Consumer::new(partition_manager, TOPIC, only_partition, StartAt::Earliest);
    let high_watermark = consumer.offsets().await.expect("the far node leads").high_watermark;
    consumer.delete_before(high_watermark).await.expect("the records are deleted");
    cluster.stop_node(FAR_NODE).await;
    cluster.start_node(FIRST_NODE).await;
    cluster.elect_uncleanly(FIRST_NODE).await;
}

/// Kills the follower, and checks that a partial batch reaches the leader although the full batch before it cannot commit.
///
/// It uses the topic that [`rejoin::check_return_to_isr`] has created, which node 1 leads and the far node follows.
async fn check_partial_batch_is_sent(cluster: &mut Cluster) {
    let settings =
        ProducerSettings { timeout: Duration::from_secs(4), batch_bytes: 100, ..ProducerSettings::default() };
    let producer =
        Producer::new(open_partition_manager(cluster.near_client()).await, NEIGHBOR_TOPIC, settings);
    producer.send(Record::default()).await.expect("a record is written");
    // The records and deletions of the rejoin check may still be on their way. Wait until the count is stable for a second.
    let mut stable_record_count = 0;
    while cluster.record_count(FIRST_NODE) != stable_record_count {
        stable_record_count = cluster.record_count(FIRST_NODE);
        sleep(Duration::from_secs(1)).await;
    }
    cluster.kill_node(FAR_NODE);
    let send_partial_batch = async {
        // Let the full batch go first.
        sleep(Duration::from_millis(100)).await;
        producer.send(Record::default()).await
    };
    let full_batch_record = Record { key: None, value: vec![FILLER_BYTE; settings.batch_bytes].into() };
    let both_sends = async { tokio::join!(producer.send(full_batch_record), send_partial_batch) };
    timeout(settings.timeout / 3, both_sends).await.expect_err("nothing commits without the follower");
    // Each of the two batches has one record.
    assert_eq!(
        cluster.record_count(FIRST_NODE) - stable_record_count,
        2,
        "a partial batch waits for the commit of the one before it"
    );
}

/// Writes to the key-value store twice a second, and records the longest latency.
async fn keep_writing(client: &Client, slowest_write: &mut Duration) {
    loop {
        let started_at = Instant::now();
        let result = timeout(WRITE_TIMEOUT, client.put("key", "value")).await;
        assert!(matches!(result, Ok(Ok(_))), "a write beside the records has failed: {result:?}");
        *slowest_write = started_at.elapsed().max(*slowest_write);
        sleep(Duration::from_millis(500)).await;
    }
}

async fn produce(partition_manager: Arc<PartitionManager>, case: Case) {
    // With unlimited patience, a record never times out while it waits to be sent.
    let settings = ProducerSettings { patience: Duration::MAX, ..ProducerSettings::default() };
    let producer = Arc::new(Producer::new(partition_manager, TOPIC, settings));
    let mut writers = JoinSet::new();
    let value = Bytes::from(vec![FILLER_BYTE; to_usize(case.record_bytes)]);
    let records_per_partition = case.records_per_partition();
    let in_flight_per_partition = IN_FLIGHT_BYTES / case.record_bytes / u64::from(case.partition_count);
    // Each writer has one record in flight at a time.
    let writers_per_partition = in_flight_per_partition.clamp(1, records_per_partition);
    for writer_index in 0..writers_per_partition {
        // The writers of a partition share its records evenly. The first writers take one more each, for the remainder.
        let record_count = (records_per_partition - writer_index).div_ceil(writers_per_partition);
        for partition in 0..case.partition_count {
            let producer = Arc::clone(&producer);
            let record = Record { key: None, value: value.clone() };
            writers.spawn(async move {
                for _ in 0..record_count {
                    producer.send_to(partition, record.clone()).await.expect("a record is written");
                }
            });
        }
    }
    writers.join_all().await;
}

async fn consume(partition_manager: Arc<PartitionManager>, case: Case) {
    let read_partition = |partition| {
        let mut consumer = Consumer::new(Arc::clone(&partition_manager), TOPIC, partition, StartAt::Earliest);
        async move {
            let mut next_offset = 0;
            while next_offset < case.records_per_partition() {
                for record in consumer.next().await.expect("records are read") {
                    assert_eq!(
                        record.offset.value(),
                        next_offset,
                        "a consumer gets each record once, in order"
                    );
                    next_offset += 1;
                }
            }
        }
    };
    (0..case.partition_count).map(read_partition).collect::<JoinSet<()>>().join_all().await;
}
