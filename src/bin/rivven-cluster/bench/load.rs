//! The load generator: many callers that share a few connections.
//!
//! A *caller* is a task that has one request in flight at a time. `--clients` sets their number.

use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use hdrhistogram::Histogram;
use rivven_cluster::id::Offset;
use rivven_cluster::kv::Command;
use rivven_cluster::partition::records::Record;
use rivven_cluster::primitives::{lock, unpoisoned};
use rivven_cluster::quic::{
    Client, ConsumeFailure, Consumer, NewTopic, PartitionManager, PartitionSettings, Producer,
    ProducerSettings, StartAt, system_entropy,
};
use rivven_cluster::rng::{Seed, Stream};
use rivven_cluster::sorted_map::SortedMap;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::host;
use super::pace::{Pacer, Pacing};
use crate::cluster::NODE_COUNT;
use crate::output::Failure;

/// Number of records in a topic that consumers read. They fit into the memory that a node has for recent records.
const RECORD_COUNT: u64 = 100_000;
/// Size of a value in bytes.
const VALUE_BYTES: usize = 256;
/// Number of callers that write the keys and records that a workload later reads.
const PRELOAD_CALLER_COUNT: u64 = 256;

/// Operation of the callers.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Workload {
    /// Set keys.
    Write,
    /// Read keys.
    Read,
    /// Write records to the topic with this number of partitions.
    Produce { partition_count: u32 },
    /// Read a separate, preloaded topic with this number of partitions.
    Consume { partition_count: u32 },
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Workload::Write => f.write_str("write"),
            Workload::Read => f.write_str("read"),
            Workload::Produce { partition_count } => write!(f, "produce/{partition_count}"),
            Workload::Consume { partition_count } => write!(f, "consume/{partition_count}"),
        }
    }
}

/// Runs workloads over a fixed set of connections.
pub struct LoadGenerator {
    connections: Vec<Client>,
    /// Partition manager of each connection; empty before the first topic is created.
    managers: Vec<Arc<PartitionManager>>,
    /// For each workload whose topic exists, one producer per connection.
    producers: SortedMap<Workload, Vec<Arc<Producer>>>,
    /// Seed of the random keys, values and partitions.
    seed: Seed,
    /// Number of runs so far, which gives each its own random streams.
    run_count: u64,
    key_count: u64,
}

/// Operations that all callers completed.
pub struct RunStats {
    /// Latencies in microseconds: one for each request.
    pub latencies: Histogram<u64>,
    /// Number of operations. One request of a consumer reads many records.
    pub operation_count: u64,
}

/// Counts what the callers complete. They share one histogram, because a histogram for each would not fit in the CPU cache.
#[derive(Clone)]
struct StatsCollector {
    stats: Arc<Mutex<RunStats>>,
}

impl StatsCollector {
    fn new() -> Result<StatsCollector, Failure> {
        let stats = RunStats { latencies: host::new_histogram()?, operation_count: 0 };
        Ok(StatsCollector { stats: Arc::new(Mutex::new(stats)) })
    }

    /// Like [`Self::add_request`], for a request that is a single operation.
    fn add_operation(&self, sent_at: Instant) -> Result<Instant, Failure> {
        self.add_request(sent_at, 1)
    }

    /// Adds a request that was answered just now. Returns the time of the answer.
    fn add_request(&self, sent_at: Instant, operation_count: u64) -> Result<Instant, Failure> {
        let answered_at = Instant::now();
        let mut stats = lock(&self.stats);
        stats.latencies.record(u64::try_from((answered_at - sent_at).as_micros())?)?;
        stats.operation_count += operation_count;
        Ok(answered_at)
    }

    /// Returns the statistics, once all callers have ended.
    fn finish(self) -> Result<RunStats, Failure> {
        let stats_mutex =
            Arc::into_inner(self.stats).ok_or_else(|| Failure("a caller has not ended".to_owned()))?;
        Ok(unpoisoned(stats_mutex.into_inner()))
    }
}

/// Result of [`LoadGenerator::run`].
pub struct RunResult {
    pub stats: RunStats,
    pub elapsed: Duration,
}

impl LoadGenerator {
    pub fn new(connections: Vec<Client>, key_count: u64) -> Result<LoadGenerator, Failure> {
        Ok(LoadGenerator {
            connections,
            managers: Vec::new(),
            producers: SortedMap::new(),
            seed: system_entropy()?,
            run_count: 0,
            key_count,
        })
    }

    /// Writes every key once.
    pub async fn preload_keys(&self) -> Result<(), Failure> {
        let mut callers = JoinSet::new();
        let key_count = self.key_count;
        for caller_index in 0..PRELOAD_CALLER_COUNT {
            let client = pick_round_robin(&self.connections, caller_index)?;
            let mut rng = self.seed.stream("fill", caller_index);
            callers.spawn(async move {
                for key_index in (caller_index..key_count).step_by(usize::try_from(PRELOAD_CALLER_COUNT)?) {
                    write_key(&client, key_index, &mut rng).await?;
                }
                Ok::<(), Failure>(())
            });
        }
        join_callers(callers).await
    }

    /// Runs `caller_count` callers. The first run of a workload creates its topic, if it needs one.
    pub async fn run(
        &mut self,
        workload: Workload,
        caller_count: u64,
        pacing: Pacing,
    ) -> Result<RunResult, Failure> {
        self.prepare_topic(workload).await?;
        self.run_count += 1;
        let pacer = Pacer::start(pacing);
        let mut callers = JoinSet::new();
        let collector = StatsCollector::new()?;
        for caller_index in 0..caller_count {
            let pacer = Arc::clone(&pacer);
            let collector = collector.clone();
            let rng = self.seed.child("run", self.run_count).stream("caller", caller_index);
            match workload {
                Workload::Write | Workload::Read => {
                    callers.spawn(run_key_caller(
                        pick_round_robin(&self.connections, caller_index)?,
                        workload,
                        self.key_count,
                        rng,
                        pacer,
                        collector,
                    ));
                }
                Workload::Produce { partition_count } => {
                    let producers = self.producers.get(&workload).map(Vec::as_slice).unwrap_or_default();
                    callers.spawn(run_producer(
                        pick_round_robin(producers, caller_index)?,
                        partition_count,
                        rng,
                        pacer,
                        collector,
                    ));
                }
                Workload::Consume { partition_count } => {
                    let manager = pick_round_robin(&self.managers, caller_index)?;
                    callers.spawn(run_consumer(
                        manager,
                        topic_name(workload),
                        partition_count,
                        caller_index,
                        pacer,
                        collector,
                    ));
                }
            }
        }
        join_callers(callers).await?;
        Ok(RunResult { elapsed: pacer.started_at.elapsed(), stats: collector.finish()? })
    }

    /// Creates the topic of this workload if it does not exist, and writes the records that consumers read.
    async fn prepare_topic(&mut self, workload: Workload) -> Result<(), Failure> {
        let (Workload::Produce { partition_count } | Workload::Consume { partition_count }) = workload else {
            return Ok(());
        };
        if self.producers.contains_key(&workload) {
            return Ok(());
        }
        if self.managers.is_empty() {
            for client in &self.connections {
                let manager = PartitionManager::open(client.clone(), PartitionSettings::default()).await?;
                manager.wait_for_nodes(NODE_COUNT).await;
                self.managers.push(Arc::new(manager));
            }
        }
        let mut producers = Vec::new();
        for manager in &self.managers {
            manager.create_topic(NewTopic::new(topic_name(workload), partition_count)).await?;
            let producer = Producer::new(manager.clone(), topic_name(workload), ProducerSettings::default());
            producers.push(Arc::new(producer));
        }
        if matches!(workload, Workload::Consume { .. }) {
            preload_records(&producers, partition_count, self.seed).await?;
        }
        self.producers.insert(workload, producers);
        Ok(())
    }
}

/// Returns the connection, manager or producer of a caller. They are assigned round-robin.
fn pick_round_robin<T: Clone>(items: &[T], caller_index: u64) -> Result<T, Failure> {
    if items.is_empty() {
        return Err(Failure("the benchmark has no connection".to_owned()));
    }
    Ok(items[usize::try_from(caller_index)? % items.len()].clone())
}

/// Returns the name of the topic. Names of topics contain no slash.
fn topic_name(workload: Workload) -> String {
    workload.to_string().replace('/', "-")
}

/// Waits until all callers have ended, or one has failed.
async fn join_callers(mut callers: JoinSet<Result<(), Failure>>) -> Result<(), Failure> {
    while let Some(joined) = callers.join_next().await {
        // `joined` is an error if the caller has panicked.
        let caller_result = joined?;
        caller_result?;
    }
    Ok(())
}

/// Runs one caller, which writes or reads random keys until the pacer ends the run.
async fn run_key_caller(
    client: Client,
    workload: Workload,
    key_count: u64,
    mut rng: Stream,
    pacer: Arc<Pacer>,
    collector: StatsCollector,
) -> Result<(), Failure> {
    let mut idle_since = Instant::now();
    while let Some(sent_at) = pacer.wait_to_send(idle_since).await? {
        let key_index = rng.below(key_count);
        if workload == Workload::Write {
            write_key(&client, key_index, &mut rng).await?;
        } else {
            read_key(&client, key_index).await?;
        }
        idle_since = collector.add_operation(sent_at)?;
    }
    Ok(())
}

/// Runs one caller, which sends one record at a time, each to a random partition.
async fn run_producer(
    producer: Arc<Producer>,
    partition_count: u32,
    mut rng: Stream,
    pacer: Arc<Pacer>,
    collector: StatsCollector,
) -> Result<(), Failure> {
    let mut idle_since = Instant::now();
    while let Some(sent_at) = pacer.wait_to_send(idle_since).await? {
        let partition = rng.below(partition_count.into());
        send_record(&producer, partition, &mut rng).await?;
        idle_since = collector.add_operation(sent_at)?;
    }
    Ok(())
}

/// Runs one consumer, which reads one partition after the other, each from its start to its end.
///
/// It knows how many records a partition has, so it never waits for more. Consumers start at different partitions.
async fn run_consumer(
    manager: Arc<PartitionManager>,
    topic: String,
    partition_count: u32,
    caller_index: u64,
    pacer: Arc<Pacer>,
    collector: StatsCollector,
) -> Result<(), Failure> {
    let partition_count = u64::from(partition_count);
    let mut partition = caller_index % partition_count;
    loop {
        let start = StartAt::Offset(Offset::new(0));
        let mut consumer = Consumer::new(manager.clone(), &topic, u32::try_from(partition)?, start);
        // `preload_records` puts record `i` into partition `i % partition_count`, so the first partitions may have one more.
        let mut remaining_records = (RECORD_COUNT - partition).div_ceil(partition_count);
        let mut sent_at = Instant::now();
        while remaining_records > 0 {
            let is_run_over = pacer.wait_to_send(Instant::now()).await?.is_none();
            if is_run_over {
                return Ok(());
            }
            match consumer.next().await {
                Ok(records) => {
                    let record_count = u64::try_from(records.len())?;
                    // The next poll is sent as soon as this one is answered.
                    sent_at = collector.add_request(sent_at, record_count)?;
                    remaining_records = remaining_records.saturating_sub(record_count);
                }
                // With very many consumers, a node may lack the memory for a response until the poll times out. The
                // poll is repeated, and its latency includes all attempts.
                Err(ConsumeFailure::TooLate(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        partition = (partition + 1) % partition_count;
    }
}

/// Writes the records that consumers read, evenly to all partitions. Each of [`PRELOAD_CALLER_COUNT`] callers has one record in
/// flight, as in the `produce` workload, so the batches have similar sizes.
async fn preload_records(
    producers: &[Arc<Producer>],
    partition_count: u32,
    seed: Seed,
) -> Result<(), Failure> {
    let mut callers = JoinSet::new();
    for caller_index in 0..PRELOAD_CALLER_COUNT {
        let producer = pick_round_robin(producers, caller_index)?;
        let mut rng = seed.stream("records", caller_index);
        callers.spawn(async move {
            for record_index in (caller_index..RECORD_COUNT).step_by(usize::try_from(PRELOAD_CALLER_COUNT)?) {
                send_record(&producer, record_index % u64::from(partition_count), &mut rng).await?;
            }
            Ok::<(), Failure>(())
        });
    }
    join_callers(callers).await
}

async fn send_record(producer: &Producer, partition: u64, rng: &mut Stream) -> Result<(), Failure> {
    let record = Record { key: None, value: random_value(rng) };
    producer.send_to(u32::try_from(partition)?, record).await?;
    Ok(())
}

async fn write_key(client: &Client, key_index: u64, rng: &mut Stream) -> Result<(), Failure> {
    let command = Command::Put { key: key_name(key_index), value: random_value(rng) };
    client.propose(command.encode()).await?;
    Ok(())
}

async fn read_key(client: &Client, key_index: u64) -> Result<(), Failure> {
    match client.get(key_name(key_index)).await? {
        Some(_) => Ok(()),
        None => Err(Failure(format!("key {key_index} was written, but is missing"))),
    }
}

/// Draws a value of random bytes.
fn random_value(rng: &mut Stream) -> Bytes {
    let mut value = vec![0; VALUE_BYTES];
    rng.fill(&mut value);
    value.into()
}

fn key_name(key_index: u64) -> Bytes {
    Bytes::from(format!("key-{key_index:05}"))
}
