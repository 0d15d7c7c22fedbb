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

use super::audit::lost;
use super::progress::print_above;
use super::timeouts::{CLIENT_TIMEOUT, within, within_time};
use crate::cluster::Cluster;
use crate::output::Failure;

/// Name of the topic.
const TOPIC: &str = "demo";
/// Number of its partitions.
const PARTITIONS: u32 = 6;
/// Number of callers that produce at the same time. Each sends its next record when the last one is acknowledged.
const CALLERS: u64 = 96;
/// Pause of a caller between two records if there are several rounds, so that records are produced in all of them.
const SEND_INTERVAL: Duration = Duration::from_millis(20);
/// Time for which a node is paused. It is long enough for other nodes to become leaders.
const PAUSE_DURATION: Duration = Duration::from_secs(5);
/// Time between killing a node and restarting it.
const DOWNTIME: Duration = Duration::from_millis(500);
/// Time after which the cluster has detected that a node was killed and restarted.
const DETECTION_TIME: Duration = Duration::from_millis(2500);
/// Maximum time for producing, and for checking.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Result of an audit that found no loss.
pub struct Audited {
    pub acknowledged: usize,
    pub unknown: usize,
    /// Number of records of unknown outcome that were written.
    pub unknown_found: usize,
    /// Time that the slowest record took.
    pub slowest: Duration,
}

/// Answers that the callers received.
#[derive(Default)]
struct ProduceResults {
    /// In the order of each caller.
    acknowledged: Vec<Acknowledged>,
    /// Serial numbers of the records of unknown outcome.
    unknown: Vec<u64>,
    slowest: Duration,
}

struct Acknowledged {
    partition: u32,
    caller: u64,
    /// Serial number of the record, which is also its value.
    number: u64,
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
) -> Result<Audited, Failure> {
    let client = cluster.client(Caller::Client, CLIENT_TIMEOUT)?;
    let partitions = PartitionManager::open(client.clone(), PartitionSettings::default()).await?;
    within("all nodes to hold partitions", partitions.wait_for_nodes(3)).await?;
    partitions.create_topic(NewTopic::new(TOPIC, PARTITIONS)).await?;
    let partitions = Arc::new(partitions);
    let producer = Arc::new(Producer::new(partitions.clone(), TOPIC, ProducerSettings::default()));
    let next = Arc::new(AtomicU64::new(0));
    let outcomes = Arc::new(Mutex::new(ProduceResults::default()));
    let mut callers: JoinSet<Result<(), Failure>> = JoinSet::new();
    for caller in 0..CALLERS {
        let next = next.clone();
        let outcomes = outcomes.clone();
        let bar = bar.clone();
        callers.spawn(produce(producer.clone(), caller, *plan, next, outcomes, bar));
    }
    for round in 0..plan.rounds {
        let half = plan.records * round + plan.records / 2;
        while next.load(Ordering::Relaxed) < half {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let leader = partitions.route(TOPIC, RouteBy::Partition(0)).map(|route| route.leader.value());
        let victim = match leader {
            Ok(leader) if round == 0 => leader,
            _ => rng.between(1, 4),
        };
        let should_pause = round > 0 && rng.chance(1, 2);
        inject_fault(cluster, victim, should_pause, bar).await?;
        let in_sync = wait_until_in_sync(&partitions);
        within_time(TIMEOUT, "a node to be in sync again", in_sync).await?;
    }
    let rest = async {
        while let Some(joined) = callers.join_next().await {
            let caller_result = joined?;
            caller_result?;
        }
        Ok::<(), Failure>(())
    };
    within_time(TIMEOUT, "the rest of the records", rest).await??;
    let outcomes = std::mem::take(&mut *lock(&outcomes));
    let audited = audit(cluster, &client, &partitions, outcomes);
    within_time(TIMEOUT, "all replicas to have all records", audited).await?
}

/// Kills and restarts a node, or pauses it until other nodes lead its partitions.
async fn inject_fault(
    cluster: &mut Cluster,
    victim: u64,
    should_pause: bool,
    bar: &ProgressBar,
) -> Result<(), Failure> {
    if should_pause {
        print_above(bar, &format!("paused node {victim} with SIGSTOP for {} s", PAUSE_DURATION.as_secs()));
        cluster.pause(victim).await?;
        tokio::time::sleep(PAUSE_DURATION).await;
        cluster.resume(victim).await
    } else {
        print_above(bar, &format!("killed node {victim} with SIGKILL"));
        cluster.kill(victim).await?;
        tokio::time::sleep(DOWNTIME).await;
        cluster.restart(victim).await
    }
}

/// Waits until all nodes are active, and every replica is in sync.
async fn wait_until_in_sync(partitions: &PartitionManager) {
    let is_in_sync = |metadata: &Metadata| {
        let is_fully_replicated =
            |(_, record): (_, &Partition)| record.in_sync.len() == record.replicas.len();
        metadata.nodes().all(|(_, record)| record.state == NodeState::Active)
            && metadata.all_partitions().all(is_fully_replicated)
    };
    // The cluster needs some time to detect the latest failure.
    tokio::time::sleep(DETECTION_TIME).await;
    while !partitions.with_metadata(is_in_sync) {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// One caller: the next record when the last one is acknowledged.
async fn produce(
    producer: Arc<Producer>,
    caller: u64,
    plan: Plan,
    next: Arc<AtomicU64>,
    outcomes: Arc<Mutex<ProduceResults>>,
    bar: ProgressBar,
) -> Result<(), Failure> {
    let partition = u32::try_from(caller % u64::from(PARTITIONS))?;
    loop {
        let number = next.fetch_add(1, Ordering::Relaxed);
        if number >= plan.records * plan.rounds {
            return Ok(());
        }
        if plan.rounds > 1 {
            tokio::time::sleep(SEND_INTERVAL).await;
        }
        let began = tokio::time::Instant::now();
        let record = Record { key: None, value: number.to_string().into() };
        let written = producer.send_to(partition, record).await;
        let mut outcomes = lock(&outcomes);
        outcomes.slowest = outcomes.slowest.max(began.elapsed());
        match written {
            Ok(written) => {
                let offset =
                    written.offset.ok_or_else(|| lost("a record was acknowledged without an offset"))?;
                outcomes.acknowledged.push(Acknowledged { partition, caller, number, offset });
            }
            Err(ProduceFailure::Unknown(_)) => outcomes.unknown.push(number),
            Err(error) => return Err(error.into()),
        }
        bar.inc(1);
    }
}

/// Checks that every acknowledged record is at its offset on every replica, and that no record was written twice.
async fn audit(
    cluster: &Cluster,
    client: &Client,
    partitions: &PartitionManager,
    outcomes: ProduceResults,
) -> Result<Audited, Failure> {
    let mut found = SortedMap::new();
    for number in 0..PARTITIONS {
        let records_of_partition = outcomes.acknowledged.iter().filter(|record| record.partition == number);
        let end = records_of_partition.map(|record| record.offset.plus(1)).max().unwrap_or_default();
        let mut logs = Vec::new();
        for name in cluster.peer_names().values() {
            let id = partitions.route(TOPIC, RouteBy::Partition(number))?.partition;
            logs.push(read(client, name, id, end).await?);
        }
        if logs.iter().any(|log| *log != logs[0]) {
            return Err(lost(&format!("the replicas of partition {number} differ")));
        }
        for (offset, value) in logs.swap_remove(0) {
            let before = found.insert(value, (number, offset));
            if let Some(before) = before {
                return Err(lost(&format!(
                    "a record is at {before:?}, and again at offset {offset} of partition {number}"
                )));
            }
        }
    }
    let mut last = SortedMap::new();
    for Acknowledged { partition, caller, number, offset } in &outcomes.acknowledged {
        if found.get(number.to_string().as_bytes()) != Some(&(*partition, *offset)) {
            return Err(lost(&format!("record {number} is not at offset {offset} of partition {partition}")));
        }
        let previous_offset = last.insert(*caller, *offset);
        if previous_offset.is_some_and(|previous_offset| previous_offset >= *offset) {
            return Err(lost(&format!("record {number} comes before an earlier record of the same caller")));
        }
    }
    let is_found = |number: &&u64| found.contains_key(number.to_string().as_bytes());
    Ok(Audited {
        acknowledged: outcomes.acknowledged.len(),
        unknown: outcomes.unknown.len(),
        unknown_found: outcomes.unknown.iter().filter(is_found).count(),
        slowest: outcomes.slowest,
    })
}

/// Reads the records of a partition from one replica up to `end`. Waits until the replica knows that they are
/// committed.
async fn read(
    client: &Client,
    name: &PeerName,
    partition: PartitionId,
    end: Offset,
) -> Result<Vec<(Offset, Vec<u8>)>, Failure> {
    let mut log: Vec<(Offset, Vec<u8>)> = Vec::new();
    loop {
        let from = log.last().map_or(Offset::default(), |(offset, _)| offset.plus(1));
        if from >= end {
            log.retain(|(offset, _)| *offset < end);
            return Ok(log);
        }
        let consume = Consume { from, bytes: 1 << 20, wait: Duration::from_millis(100), from_anybody: true };
        let ask = PartitionRequest::Consume(consume);
        match client.request(name, Request::Ask { partition, epoch: None, ask }).await {
            Ok(Reply::Told(Ok(Answer::Consumed { batches, .. }))) => {
                for batch in batches {
                    let all = records::decode(&batch.records, batch.count)?.into_iter().zip(0..);
                    log.extend(all.map(|(record, index)| (batch.first.plus(index), record.value.to_vec())));
                }
            }
            Ok(Reply::Told(Err(PartitionRequestError::OutOfRange { .. }))) => {
                return Err(lost("a replica has lost the beginning of a partition"));
            }
            // The node may have just started.
            Ok(_) | Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
        }
    }
}
