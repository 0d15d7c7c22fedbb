//! The second part of the demo: produces to a topic while nodes fail, and then checks every replica.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use indicatif::ProgressBar;
use rivven_cluster::id::{Offset, PartitionId, PeerName};
use rivven_cluster::node::{Caller, Reply, Request};
use rivven_cluster::partition::metadata::{Metadata, NodeState};
use rivven_cluster::partition::records::{self, Record};
use rivven_cluster::partition::replicas::io::{Answer, Consume, PartitionRequest, PartitionRequestError};
use rivven_cluster::primitives::lock;
use rivven_cluster::quic::{
    Client, NewTopic, PartitionManager, PartitionSettings, ProduceFailure, Producer, ProducerSettings,
    RouteBy,
};
use rivven_cluster::rng::Stream;
use rivven_cluster::sorted_map::SortedMap;
use tokio::task::JoinSet;

use super::audit::audit_failure;
use super::progress::print_above_bar;
use super::timeouts::{CLIENT_TIMEOUT, with_step_timeout, with_timeout};
use crate::cluster::{Cluster, NODE_COUNT, random_node};
use crate::output::Failure;

const TOPIC: &str = "demo";
const PARTITION_COUNT: u32 = 6;
/// Number of concurrent workers. Each produces to one partition, one record at a time.
const WORKER_COUNT: u64 = 96;
/// Delay before each record if there are several rounds. Without it, all records would be written before the later faults.
const SEND_INTERVAL: Duration = Duration::from_millis(20);
/// Time for which a node is paused. It is long enough for other nodes to become leaders.
const PAUSE_DURATION: Duration = Duration::from_secs(5);
/// Time between killing a node and restarting it.
const DOWNTIME: Duration = Duration::from_millis(500);
/// Time after which the cluster has detected that a node was killed and restarted.
const DETECTION_TIME: Duration = Duration::from_millis(2500);
/// Time limit for each of: recovering from a fault, producing the remaining records, and the audit.
const PHASE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum size of the records that one request reads.
const FETCH_BYTES_MAX: u32 = 1024 * 1024;

/// Result of an audit that found no loss.
pub struct AuditSummary {
    pub acknowledged_count: usize,
    /// Number of records of unknown outcome.
    pub unknown_count: usize,
    /// Number of records of unknown outcome that were written.
    pub unknown_written_count: usize,
    /// Time that the slowest record took.
    pub max_latency: Duration,
}

/// The outcomes of the records that the workers have sent.
#[derive(Default)]
struct ProduceResults {
    /// The records of each worker are in the order in which it sent them.
    acknowledged: Vec<AcknowledgedRecord>,
    /// The records that may or may not have been written.
    unknown_serial_numbers: Vec<u64>,
    max_latency: Duration,
}

struct AcknowledgedRecord {
    partition: u32,
    worker_index: u64,
    /// Serial number of the record, which is also its value.
    serial_number: u64,
    offset: Offset,
}

/// A record that was read from a replica.
#[derive(PartialEq)]
struct StoredRecord {
    offset: Offset,
    value: Vec<u8>,
}

/// How many records to produce, and how many faults to inject.
#[derive(Clone, Copy)]
pub struct Plan {
    pub records_per_round: u64,
    /// Each round has one fault. Round 0 kills the leader of partition 0, and later rounds kill or pause a random node.
    pub round_count: u64,
}

/// Produces records while nodes are killed and paused, and checks the records on each replica.
pub async fn run(
    cluster: &mut Cluster,
    plan: &Plan,
    rng: &mut Stream,
    bar: &ProgressBar,
) -> Result<AuditSummary, Failure> {
    let client = cluster.open_client(Caller::Client, CLIENT_TIMEOUT)?;
    let manager = PartitionManager::open(client.clone(), PartitionSettings::default()).await?;
    with_step_timeout("all nodes to hold partitions", manager.wait_for_nodes(NODE_COUNT)).await?;
    manager.create_topic(NewTopic::new(TOPIC, PARTITION_COUNT)).await?;
    let manager = Arc::new(manager);
    let producer = Arc::new(Producer::new(manager.clone(), TOPIC, ProducerSettings::default()));
    let next_serial_number = Arc::new(AtomicU64::new(0));
    let results = Arc::new(Mutex::new(ProduceResults::default()));
    let mut workers: JoinSet<Result<(), Failure>> = JoinSet::new();
    for worker_index in 0..WORKER_COUNT {
        let next_serial_number = next_serial_number.clone();
        let results = results.clone();
        let bar = bar.clone();
        workers.spawn(run_worker(producer.clone(), worker_index, *plan, next_serial_number, results, bar));
    }
    for round in 0..plan.round_count {
        let round_midpoint = plan.records_per_round * round + plan.records_per_round / 2;
        while next_serial_number.load(Ordering::Relaxed) < round_midpoint {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        // The first round hits the leader of partition 0, if that is known.
        let victim = match manager.route(TOPIC, RouteBy::Partition(0)) {
            Ok(route) if round == 0 => route.leader.value(),
            _ => random_node(rng),
        };
        let fault = if round > 0 && rng.chance(1, 2) { Fault::Pause } else { Fault::Kill };
        inject_fault(cluster, victim, fault, bar).await?;
        let in_sync = wait_until_in_sync(&manager);
        with_timeout(PHASE_TIMEOUT, "a node to be in sync again", in_sync).await?;
    }
    let join_workers = async {
        while let Some(joined) = workers.join_next().await {
            let worker_result = joined?;
            worker_result?;
        }
        Ok::<(), Failure>(())
    };
    with_timeout(PHASE_TIMEOUT, "the rest of the records", join_workers).await??;
    let final_results = std::mem::take(&mut *lock(&results));
    let audit_future = audit(cluster, &client, &manager, final_results);
    with_timeout(PHASE_TIMEOUT, "all replicas to have all records", audit_future).await?
}

enum Fault {
    /// Pause the node until other nodes lead its partitions.
    Pause,
    /// Kill the node, and restart it.
    Kill,
}

async fn inject_fault(
    cluster: &mut Cluster,
    victim: u64,
    fault: Fault,
    bar: &ProgressBar,
) -> Result<(), Failure> {
    match fault {
        Fault::Pause => {
            print_above_bar(
                bar,
                &format!("paused node {victim} with SIGSTOP for {} s", PAUSE_DURATION.as_secs()),
            );
            cluster.pause(victim).await?;
            tokio::time::sleep(PAUSE_DURATION).await;
            cluster.resume(victim).await
        }
        Fault::Kill => {
            print_above_bar(bar, &format!("killed node {victim} with SIGKILL"));
            cluster.kill(victim).await?;
            tokio::time::sleep(DOWNTIME).await;
            cluster.start_node(victim).await
        }
    }
}

/// Waits until all nodes are active, and every replica is in sync.
async fn wait_until_in_sync(manager: &PartitionManager) {
    let is_in_sync = |metadata: &Metadata| {
        metadata.nodes().all(|(_, node)| node.state == NodeState::Active)
            && metadata
                .all_partitions()
                .all(|(_, partition)| partition.in_sync.len() == partition.replicas.len())
    };
    // The cluster needs some time to detect the latest failure.
    tokio::time::sleep(DETECTION_TIME).await;
    while !manager.with_metadata(is_in_sync) {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Runs one worker, which sends its next record when the previous one has a result.
async fn run_worker(
    producer: Arc<Producer>,
    worker_index: u64,
    plan: Plan,
    next_serial_number: Arc<AtomicU64>,
    results: Arc<Mutex<ProduceResults>>,
    bar: ProgressBar,
) -> Result<(), Failure> {
    let partition = u32::try_from(worker_index % u64::from(PARTITION_COUNT))?;
    loop {
        let serial_number = next_serial_number.fetch_add(1, Ordering::Relaxed);
        if serial_number >= plan.records_per_round * plan.round_count {
            return Ok(());
        }
        if plan.round_count > 1 {
            tokio::time::sleep(SEND_INTERVAL).await;
        }
        let sent_at = tokio::time::Instant::now();
        let record = Record { key: None, value: serial_number.to_string().into() };
        let send_result = producer.send_to(partition, record).await;
        let mut results = lock(&results);
        results.max_latency = results.max_latency.max(sent_at.elapsed());
        match send_result {
            Ok(written) => {
                let offset = written
                    .offset
                    .ok_or_else(|| audit_failure("a record was acknowledged without an offset"))?;
                results.acknowledged.push(AcknowledgedRecord {
                    partition,
                    worker_index,
                    serial_number,
                    offset,
                });
            }
            Err(ProduceFailure::Unknown(_)) => results.unknown_serial_numbers.push(serial_number),
            Err(error) => return Err(error.into()),
        }
        bar.inc(1);
    }
}

/// Checks that every acknowledged record is at its offset on every replica, and that no record was written twice.
async fn audit(
    cluster: &Cluster,
    client: &Client,
    manager: &PartitionManager,
    results: ProduceResults,
) -> Result<AuditSummary, Failure> {
    // A location is a partition and an offset.
    let mut locations_by_value = SortedMap::new();
    for partition in 0..PARTITION_COUNT {
        let acknowledged = results.acknowledged.iter().filter(|record| record.partition == partition);
        // The offset after the last acknowledged record.
        let end_offset = acknowledged.map(|record| record.offset.plus(1)).max().unwrap_or_default();
        let mut replica_logs = Vec::new();
        for address in cluster.addresses_by_node().values() {
            let partition_id = manager.route(TOPIC, RouteBy::Partition(partition))?.partition;
            replica_logs.push(read_replica(client, address, partition_id, end_offset).await?);
        }
        if replica_logs.iter().any(|log| *log != replica_logs[0]) {
            return Err(audit_failure(&format!("the replicas of partition {partition} differ")));
        }
        let common_log = replica_logs.swap_remove(0);
        for StoredRecord { offset, value } in common_log {
            let earlier_location = locations_by_value.insert(value, (partition, offset));
            if let Some(earlier_location) = earlier_location {
                return Err(audit_failure(&format!(
                    "a record is at {earlier_location:?}, and again at offset {offset} of partition {partition}"
                )));
            }
        }
    }
    let mut last_offset_by_worker = SortedMap::new();
    for AcknowledgedRecord { partition, worker_index, serial_number, offset } in &results.acknowledged {
        if locations_by_value.get(serial_number.to_string().as_bytes()) != Some(&(*partition, *offset)) {
            return Err(audit_failure(&format!(
                "record {serial_number} is not at offset {offset} of partition {partition}"
            )));
        }
        let previous_offset = last_offset_by_worker.insert(*worker_index, *offset);
        if previous_offset.is_some_and(|previous_offset| previous_offset >= *offset) {
            return Err(audit_failure(&format!(
                "record {serial_number} comes before an earlier record of the same caller"
            )));
        }
    }
    let is_written =
        |serial_number: &&u64| locations_by_value.contains_key(serial_number.to_string().as_bytes());
    Ok(AuditSummary {
        acknowledged_count: results.acknowledged.len(),
        unknown_count: results.unknown_serial_numbers.len(),
        unknown_written_count: results.unknown_serial_numbers.iter().filter(is_written).count(),
        max_latency: results.max_latency,
    })
}

/// Reads the records below `end_offset` from one replica. Waits until the replica knows that they are committed.
async fn read_replica(
    client: &Client,
    address: &PeerName,
    partition: PartitionId,
    end_offset: Offset,
) -> Result<Vec<StoredRecord>, Failure> {
    let mut log: Vec<StoredRecord> = Vec::new();
    let mut next_offset = Offset::new(0);
    while next_offset < end_offset {
        // `from_anybody` lets a follower serve the read.
        let consume = Consume {
            from: next_offset,
            bytes: FETCH_BYTES_MAX,
            wait: Duration::from_millis(100),
            from_anybody: true,
        };
        // `Ask` is a request to a partition, and `Told` is its response. Without an epoch, any leader epoch is accepted.
        let request = Request::Ask { partition, epoch: None, ask: PartitionRequest::Consume(consume) };
        match client.request(address, request).await {
            Ok(Reply::Told(Ok(Answer::Consumed { batches, .. }))) => {
                for batch in batches {
                    let batch_records = records::decode(&batch.records, batch.count)?;
                    for (index, record) in (0..).zip(batch_records) {
                        let offset = batch.first.plus(index);
                        log.push(StoredRecord { offset, value: record.value.to_vec() });
                        next_offset = offset.plus(1);
                    }
                }
            }
            Ok(Reply::Told(Err(PartitionRequestError::OutOfRange { .. }))) => {
                return Err(audit_failure("a replica has lost the beginning of a partition"));
            }
            // The node may have just started.
            Ok(_) | Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
        }
    }
    log.retain(|record| record.offset < end_offset);
    Ok(log)
}
