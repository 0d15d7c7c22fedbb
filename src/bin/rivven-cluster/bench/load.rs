//! The load generator: callers that share a few connections.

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

use super::machine;
use super::pace::{Pacer, Plan};
use crate::cluster::NODE_COUNT;
use crate::output::Failure;

/// Number of records in a topic that consumers read. They fit into the memory that a node has for recent records.
const RECORD_COUNT: u64 = 100_000;
/// Size of a value in bytes.
const VALUE_BYTES: usize = 256;
/// Number of callers that write the keys and the records to be read.
const PRELOAD_CALLERS: u64 = 256;

/// Operation of the callers.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Workload {
    /// Set keys.
    Write,
    /// Read keys.
    Read,
    /// Write records to the topic with this number of partitions.
    Produce { partitions: u32 },
    /// Read the records of another topic with this number of partitions.
    Consume { partitions: u32 },
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Workload::Write => f.write_str("write"),
            Workload::Read => f.write_str("read"),
            Workload::Produce { partitions } => write!(f, "produce/{partitions}"),
            Workload::Consume { partitions } => write!(f, "consume/{partitions}"),
        }
    }
}

/// The connections, which any number of callers share.
pub struct Load {
    connections: Vec<Client>,
    /// Partition manager of each connection; empty before the first topic is created.
    managers: Vec<Arc<PartitionManager>>,
    /// Producers of each topic, one for each connection.
    producers: SortedMap<Workload, Vec<Arc<Producer>>>,
    /// Seed of the random keys, values and partitions.
    entropy: Seed,
    /// Number of runs so far, which gives each its own random streams.
    run_count: u64,
    /// Number of keys.
    key_count: u64,
}

/// Operations that all callers completed.
pub struct Completed {
    /// Latencies in microseconds: one for each request.
    pub latencies: Histogram<u64>,
    /// Number of operations. One request of a consumer reads many records.
    pub operations: u64,
}

/// Counts what the callers complete. They share one histogram, because a histogram for each would not fit in the CPU cache.
#[derive(Clone)]
struct Tally(Arc<Mutex<Completed>>);

impl Tally {
    fn new() -> Result<Tally, Failure> {
        let completed = Completed { latencies: machine::new_histogram()?, operations: 0 };
        Ok(Tally(Arc::new(Mutex::new(completed))))
    }

    /// Adds a request that was answered just now. Returns the current time.
    fn record_request(&self, sent_at: Instant, operations: u64) -> Result<Instant, Failure> {
        let answered_at = Instant::now();
        let mut completed = lock(&self.0);
        completed.latencies.record(u64::try_from((answered_at - sent_at).as_micros())?)?;
        completed.operations += operations;
        Ok(answered_at)
    }

    /// Returns the sums, once all callers have ended.
    fn finish(self) -> Result<Completed, Failure> {
        let completed_mutex =
            Arc::into_inner(self.0).ok_or_else(|| Failure("a caller has not ended".to_owned()))?;
        Ok(unpoisoned(completed_mutex.into_inner()))
    }
}

/// Result of a measurement.
pub struct Measured {
    pub completed: Completed,
    pub elapsed: Duration,
}

impl Load {
    pub fn new(connections: Vec<Client>, key_count: u64) -> Result<Load, Failure> {
        let managers = Vec::new();
        let producers = SortedMap::new();
        Ok(Load { connections, managers, producers, entropy: system_entropy()?, run_count: 0, key_count })
    }

    /// Writes every key once.
    pub async fn fill(&self) -> Result<(), Failure> {
        let mut callers = JoinSet::new();
        let key_count = self.key_count;
        for caller_index in 0..PRELOAD_CALLERS {
            let client = item_for_caller(&self.connections, caller_index)?;
            let mut rng = self.entropy.stream("fill", caller_index);
            callers.spawn(async move {
                for key_index in (caller_index..key_count).step_by(usize::try_from(PRELOAD_CALLERS)?) {
                    write(&client, key_index, &mut rng).await?;
                }
                Ok::<(), Failure>(())
            });
        }
        join_callers(callers).await
    }

    /// Runs `caller_count` callers. The first run with a topic creates it before the callers start.
    pub async fn run(
        &mut self,
        workload: Workload,
        caller_count: u64,
        plan: Plan,
    ) -> Result<Measured, Failure> {
        self.prepare(workload).await?;
        self.run_count += 1;
        let pacer = Pacer::start(plan);
        let mut callers = JoinSet::new();
        let tally = Tally::new()?;
        for caller_index in 0..caller_count {
            let pacer = Arc::clone(&pacer);
            let tally = tally.clone();
            let rng = self.entropy.child("run", self.run_count).stream("caller", caller_index);
            match workload {
                Workload::Write | Workload::Read => {
                    callers.spawn(run_key_caller(
                        item_for_caller(&self.connections, caller_index)?,
                        workload,
                        self.key_count,
                        rng,
                        pacer,
                        tally,
                    ));
                }
                Workload::Produce { partitions } => {
                    let producers = self.producers.get(&workload).map(Vec::as_slice).unwrap_or_default();
                    callers.spawn(produce(
                        item_for_caller(producers, caller_index)?,
                        partitions,
                        rng,
                        pacer,
                        tally,
                    ));
                }
                Workload::Consume { partitions } => {
                    let manager = item_for_caller(&self.managers, caller_index)?;
                    callers.spawn(consume(
                        manager,
                        topic_name(workload),
                        partitions,
                        caller_index,
                        pacer,
                        tally,
                    ));
                }
            }
        }
        join_callers(callers).await?;
        Ok(Measured { elapsed: pacer.began.elapsed(), completed: tally.finish()? })
    }

    /// Creates the topic of this workload if it does not exist, and writes the records that consumers read.
    async fn prepare(&mut self, workload: Workload) -> Result<(), Failure> {
        let (Workload::Produce { partitions } | Workload::Consume { partitions }) = workload else {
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
            manager.create_topic(NewTopic::new(topic_name(workload), partitions)).await?;
            let producer = Producer::new(manager.clone(), topic_name(workload), ProducerSettings::default());
            producers.push(Arc::new(producer));
        }
        if matches!(workload, Workload::Consume { .. }) {
            write_records(&producers, partitions, self.entropy).await?;
        }
        self.producers.insert(workload, producers);
        Ok(())
    }
}

/// Returns the item of this caller. Callers share the items evenly.
fn item_for_caller<T: Clone>(items: &[T], caller: u64) -> Result<T, Failure> {
    if items.is_empty() {
        return Err(Failure("the benchmark has no connection".to_owned()));
    }
    Ok(items[usize::try_from(caller)? % items.len()].clone())
}

/// Returns the name of the topic. Names of topics contain no slash.
fn topic_name(workload: Workload) -> String {
    workload.to_string().replace('/', "-")
}

/// Waits until all callers have ended, or one has failed.
async fn join_callers(mut callers: JoinSet<Result<(), Failure>>) -> Result<(), Failure> {
    while let Some(joined) = callers.join_next().await {
        let caller_result = joined?;
        caller_result?;
    }
    Ok(())
}

/// Runs one caller, which has one operation in flight at a time.
async fn run_key_caller(
    client: Client,
    workload: Workload,
    key_count: u64,
    mut rng: Stream,
    pacer: Arc<Pacer>,
    tally: Tally,
) -> Result<(), Failure> {
    let mut now = Instant::now();
    while let Some(sent_at) = pacer.next(now).await? {
        let key_index = rng.below(key_count);
        if workload == Workload::Write {
            write(&client, key_index, &mut rng).await?;
        } else {
            read(&client, key_index).await?;
        }
        now = tally.record_request(sent_at, 1)?;
    }
    Ok(())
}

/// Runs one caller, which sends one record at a time, each to a random partition.
async fn produce(
    producer: Arc<Producer>,
    partition_count: u32,
    mut rng: Stream,
    pacer: Arc<Pacer>,
    tally: Tally,
) -> Result<(), Failure> {
    let mut now = Instant::now();
    while let Some(sent_at) = pacer.next(now).await? {
        let partition = rng.below(partition_count.into());
        send_record(&producer, partition, &mut rng).await?;
        now = tally.record_request(sent_at, 1)?;
    }
    Ok(())
}

/// Runs one consumer, which reads one partition after the other, each from its start to its end.
///
/// It knows how many records a partition has, so it never waits for more. Consumers start at different partitions.
async fn consume(
    manager: Arc<PartitionManager>,
    topic: String,
    partition_count: u32,
    caller_index: u64,
    pacer: Arc<Pacer>,
    tally: Tally,
) -> Result<(), Failure> {
    let partition_count = u64::from(partition_count);
    let mut partition = caller_index % partition_count;
    loop {
        let start = StartAt::Offset(Offset::default());
        let mut consumer = Consumer::new(manager.clone(), &topic, u32::try_from(partition)?, start);
        // `write_records` puts record `i` into partition `i % partition_count`, so the first partitions may have one more.
        let mut remaining_records = (RECORD_COUNT - partition).div_ceil(partition_count);
        let mut sent_at = Instant::now();
        while remaining_records > 0 {
            if pacer.next(Instant::now()).await?.is_none() {
                return Ok(());
            }
            match consumer.next().await {
                Ok(records) => {
                    let record_count = u64::try_from(records.len())?;
                    sent_at = tally.record_request(sent_at, record_count)?;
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

/// Writes the records that consumers read, evenly to all partitions. Each of [`PRELOAD_CALLERS`] callers has one record in
/// flight, as in the `produce` workload, so the batches have similar sizes.
async fn write_records(
    producers: &[Arc<Producer>],
    partition_count: u32,
    entropy: Seed,
) -> Result<(), Failure> {
    let mut callers = JoinSet::new();
    for caller_index in 0..PRELOAD_CALLERS {
        let producer = item_for_caller(producers, caller_index)?;
        let mut rng = entropy.stream("records", caller_index);
        callers.spawn(async move {
            for record_index in (caller_index..RECORD_COUNT).step_by(usize::try_from(PRELOAD_CALLERS)?) {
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

async fn write(client: &Client, key_index: u64, rng: &mut Stream) -> Result<(), Failure> {
    let command = Command::Put { key: key_name(key_index), value: random_value(rng) };
    client.propose(command.encode()).await?;
    Ok(())
}

async fn read(client: &Client, key_index: u64) -> Result<(), Failure> {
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
