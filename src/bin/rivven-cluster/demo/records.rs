//! Records: a topic on all three nodes, a killed leader, and a check of every replica.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use indicatif::ProgressBar;
use rivven_cluster::id::{Offset, PartitionId, PeerName};
use rivven_cluster::node::{Caller, Reply, Request};
use rivven_cluster::partition::metadata::{Metadata, NodeState, Partition};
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

/// Name of the topic.
const TOPIC: &str = "demo";
/// Number of its partitions.
const PARTITION_COUNT: u32 = 6;
/// Number of callers that produce at the same time. Each sends its next record when the last one is acknowledged.
const WORKER_COUNT: u64 = 96;
/// Pause of a caller between two records if there are several rounds, so that records are produced in all of them.
const SEND_INTERVAL: Duration = Duration::from_millis(20);
/// Time for which a node is paused. It is long enough for other nodes to become leaders.
const PAUSE_DURATION: Duration = Duration::from_secs(5);
/// Time between killing a node and restarting it.
const DOWNTIME: Duration = Duration::from_millis(500);
/// Time after which the cluster has detected that a node was killed and restarted.
const DETECTION_TIME: Duration = Duration::from_millis(2500);
/// Maximum time for producing, and for checking.
const PHASE_TIMEOUT: Duration = Duration::from_secs(60);

/// Result of an audit that found no loss.
pub struct AuditSummary {
    /// Number of acknowledged records.
    pub acknowledged: usize,
    /// Number of records of unknown outcome.
    pub unknown: usize,
    /// Number of records of unknown outcome that were written.
    pub unknown_written_count: usize,
    /// Time that the slowest record took.
    pub max_latency: Duration,
}

/// Answers that the callers received.
#[derive(Default)]
struct ProduceResults {
    /// The records of each caller are in the order in which it sent them.
    acknowledged: Vec<AcknowledgedRecord>,
    /// Serial numbers of the records of unknown outcome.
    unknown: Vec<u64>,
    max_latency: Duration,
}

struct AcknowledgedRecord {
    partition: u32,
    worker_index: u64,
    /// Serial number of the record, which is also its value.
    serial_number: u64,
    offset: Offset,
}

/// Load and failures for the topic.
#[derive(Clone, Copy)]
pub struct Plan {
    /// Number of records to produce in each round.
    pub records: u64,
    /// Number of nodes to kill or pause: first the leader of partition 0, then random nodes.
    pub rounds: u64,
}

/// Produces records while nodes are killed and paused, and checks the records on each replica.
pub async fn run(
    cluster: &mut Cluster,
    plan: &Plan,
    rng: &mut Stream,
    bar: &ProgressBar,
) -> Result<AuditSummary, Failure> {
    let client = cluster.client(Caller::Client, CLIENT_TIMEOUT)?;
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
    for round in 0..plan.rounds {
        let round_midpoint = plan.records * round + plan.records / 2;
        while next_serial_number.load(Ordering::Relaxed) < round_midpoint {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let leader = manager.route(TOPIC, RouteBy::Partition(0)).map(|route| route.leader.value());
        let victim = match leader {
            Ok(leader) if round == 0 => leader,
            _ => random_node(rng),
        };
        let should_pause = round > 0 && rng.chance(1, 2);
        inject_fault(cluster, victim, should_pause, bar).await?;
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
    let results = std::mem::take(&mut *lock(&results));
    let audit_future = audit(cluster, &client, &manager, results);
    with_timeout(PHASE_TIMEOUT, "all replicas to have all records", audit_future).await?
}

/// Kills and restarts a node, or pauses it until other nodes lead its partitions.
async fn inject_fault(
    cluster: &mut Cluster,
    victim: u64,
    should_pause: bool,
    bar: &ProgressBar,
) -> Result<(), Failure> {
    if should_pause {
        print_above_bar(
            bar,
            &format!("paused node {victim} with SIGSTOP for {} s", PAUSE_DURATION.as_secs()),
        );
        cluster.pause(victim).await?;
        tokio::time::sleep(PAUSE_DURATION).await;
        cluster.resume(victim).await
    } else {
        print_above_bar(bar, &format!("killed node {victim} with SIGKILL"));
        cluster.kill(victim).await?;
        tokio::time::sleep(DOWNTIME).await;
        cluster.start_node(victim).await
    }
}

/// Waits until all nodes are active, and every replica is in sync.
async fn wait_until_in_sync(manager: &PartitionManager) {
    let is_in_sync = |metadata: &Metadata| {
        let is_fully_replicated =
            |(_, record): (_, &Partition)| record.in_sync.len() == record.replicas.len();
        metadata.nodes().all(|(_, record)| record.state == NodeState::Active)
            && metadata.all_partitions().all(is_fully_replicated)
    };
    // The cluster needs some time to detect the latest failure.
    tokio::time::sleep(DETECTION_TIME).await;
    while !manager.with_metadata(is_in_sync) {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Runs one caller, which sends its next record when the previous one has a result.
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
        if serial_number >= plan.records * plan.rounds {
            return Ok(());
        }
        if plan.rounds > 1 {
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
            Err(ProduceFailure::Unknown(_)) => results.unknown.push(serial_number),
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
        let records_of_partition = results.acknowledged.iter().filter(|record| record.partition == partition);
        let end_offset = records_of_partition.map(|record| record.offset.plus(1)).max().unwrap_or_default();
        let mut logs = Vec::new();
        for address in cluster.addresses_by_node().values() {
            let id = manager.route(TOPIC, RouteBy::Partition(partition))?.partition;
            logs.push(read_replica(client, address, id, end_offset).await?);
        }
        if logs.iter().any(|log| *log != logs[0]) {
            return Err(audit_failure(&format!("the replicas of partition {partition} differ")));
        }
        for (offset, value) in logs.swap_remove(0) {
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
    let is_written = |number: &&u64| locations_by_value.contains_key(number.to_string().as_bytes());
    Ok(AuditSummary {
        acknowledged: results.acknowledged.len(),
        unknown: results.unknown.len(),
        unknown_written_count: results.unknown.iter().filter(is_written).count(),
        max_latency: results.max_latency,
    })
}

/// Reads the records of a partition from one replica up to `end_offset`. Waits until the replica knows that they are
/// committed.
async fn read_replica(
    client: &Client,
    address: &PeerName,
    partition: PartitionId,
    end_offset: Offset,
) -> Result<Vec<(Offset, Vec<u8>)>, Failure> {
    let mut log: Vec<(Offset, Vec<u8>)> = Vec::new();
    loop {
        let next_offset = log.last().map_or(Offset::default(), |(offset, _)| offset.plus(1));
        if next_offset >= end_offset {
            log.retain(|(offset, _)| *offset < end_offset);
            return Ok(log);
        }
        // `from_anybody` lets a follower serve the read.
        let consume = Consume {
            from: next_offset,
            bytes: 1 << 20,
            wait: Duration::from_millis(100),
            from_anybody: true,
        };
        let consume_request = PartitionRequest::Consume(consume);
        match client.request(address, Request::Ask { partition, epoch: None, ask: consume_request }).await {
            Ok(Reply::Told(Ok(Answer::Consumed { batches, .. }))) => {
                for batch in batches {
                    let indexed_records = records::decode(&batch.records, batch.count)?.into_iter().zip(0..);
                    log.extend(
                        indexed_records
                            .map(|(record, index)| (batch.first.plus(index), record.value.to_vec())),
                    );
                }
            }
            Ok(Reply::Told(Err(PartitionRequestError::OutOfRange { .. }))) => {
                return Err(audit_failure("a replica has lost the beginning of a partition"));
            }
            // The node may have just started.
            Ok(_) | Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
        }
    }
}
