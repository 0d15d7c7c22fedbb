//! [`Producer`]: writes records to the partitions of a topic, each record once.
//!
//! ```text
//!   send ─► partition of the key ─► queue of the partition ─► batch ─► its leader ─► acknowledged
//!                                          ▲                    │
//!                                          └── records that arrive meanwhile form the next batch
//! ```
//!
//! Each partition has at most one batch in flight, so its records are written in the order in which they were sent.
//! Records that arrive meanwhile wait and form the next batch. Batches for one node leave [together](super::rounds).
//!
//! With [`Acks::All`] a batch carries a stamp: the producer's ID and a sequence number. The producer resends the batch
//! to the current leader until it is known to be written. However often it was sent, it is written once. If the
//! deadline passes first, the producer reports that the outcome is unknown. It then continues under a new producer ID,
//! since the old batch may still arrive.
//!
//! Each record has its own deadline. Either its sender or the writer of its partition [claims](Claim) it. A record that
//! the writer has not claimed before the deadline is certainly not written.

use core::time::Duration;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout_at};
use tracing::Instrument as _;

use super::leader_request::{Question, ask};
use super::rounds::Rounds;
use crate::client::{Stamps, Unanswered};
use crate::id::{Offset, PartitionId, ProducerId};
use crate::partition::records::{self, Record};
use crate::partition::replica::io::Acks;
use crate::partition::replicas::io::{Answer, PartitionRequest, PartitionRequestError, Produce};
use crate::quic::{PartitionError, PartitionManager, RouteBy};
use crate::rng::Stream;

/// Maximum number of records that wait for one partition. Beyond it, senders wait.
const QUEUED_MAX: usize = 16 * 1024;

/// Maximum of [`ProducerSettings::timeout`]. Leaders keep all records for longer, even if the topic's retention is
/// shorter.
const TIMEOUT_MAX: Duration = Duration::from_secs(60);
/// Maximum of [`ProducerSettings::patience`]. A longer one would overflow a deadline.
const PATIENCE_MAX: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// Configuration of a [`Producer`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct ProducerSettings {
    /// Replicas that must have a record before it counts as written.
    pub acks: Acks,
    /// Time limit for writing a record, including retries. At most one minute: retention may remove a record after
    /// that, and a leader cannot recognize a copy of a removed record.
    pub timeout: Duration,
    /// Additional time for a record that has certainly not been written yet, for example because its partition has no
    /// leader. Zero by default.
    pub patience: Duration,
    /// Maximum size of a batch in bytes. A single larger record makes a batch of its own.
    pub batch_bytes: usize,
    /// Maximum number of records in a batch, at least 1.
    pub batch_records: usize,
}

impl Default for ProducerSettings {
    fn default() -> ProducerSettings {
        let timeout = Duration::from_secs(30);
        let (patience, batch_bytes, batch_records) = (Duration::ZERO, 256 * 1024, 10_000);
        ProducerSettings { acks: Acks::All, timeout, patience, batch_bytes, batch_records }
    }
}

/// Partition and offset of a written record.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Written {
    /// The partition.
    pub partition: PartitionId,
    /// Offset of the record. `None` without acknowledgements.
    pub offset: Option<Offset>,
}

/// Reason why a record is not known to be written.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum ProduceFailure {
    /// The topic or partition does not exist, or the cluster does not allow the request. The record was not written.
    #[error(transparent)]
    Partition(#[from] PartitionError),
    /// The leader rejected the record. It was not written.
    #[error(transparent)]
    Refused(#[from] PartitionRequestError),
    /// No leader accepted the record in time. It was not written, and never will be.
    #[error("no leader wrote the record in time; last reason: {0}")]
    TooLate(String),
    /// The record may or may not be written. Read the partition before you send it again.
    #[error("it is unknown whether the record was written: {0}")]
    Unknown(String),
    /// The producer was dropped first. The record may or may not be written.
    #[error("the producer has ended")]
    Ended,
}

/// Writes records to a topic.
///
/// ```
/// use std::sync::Arc;
/// use rivven_cluster::node::Partitioning;
/// use rivven_cluster::partition::records::Record;
/// use rivven_cluster::quic::{
///     Consumer, NewTopic, PartitionManager, PartitionSettings, Producer, ProducerSettings, RaftConfig, RaftNode, StartAt,
/// };
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # tokio::runtime::Runtime::new()?.block_on(async {
/// let partitioning = Some(Partitioning::default());
/// let node = RaftNode::new(RaftConfig { node_id: 8, partitioning, ..Default::default() }).await?;
/// let settings = PartitionSettings { replication_factor: 1, ..Default::default() };
/// let partitions = Arc::new(PartitionManager::open(node.client().clone(), settings).await?);
/// partitions.has_nodes(1).await;
/// partitions.create_topic(NewTopic::new("orders", 1)).await?;
///
/// let producer = Producer::new(partitions.clone(), "orders", ProducerSettings::default());
/// let written = producer.send(Record { key: None, value: "a bicycle".into() }).await?;
///
/// let mut consumer = Consumer::new(partitions, "orders", written.partition.number, StartAt::Earliest);
/// let records = consumer.next().await?;
/// assert_eq!(records[0].record.value, "a bicycle");
/// # node.shutdown().await?;
/// # Ok(())
/// # })
/// # }
/// ```
pub struct Producer {
    partitions: Arc<PartitionManager>,
    topic: String,
    settings: ProducerSettings,
    queues: Mutex<Queues>,
    rounds: Arc<Rounds>,
}

struct Queues {
    of: BTreeMap<u32, mpsc::Sender<QueuedRecord>>,
    /// Random stream from which producer IDs are drawn.
    names: Stream,
    /// Partition of the last record without a key.
    turn: u32,
}

/// A record that waits to be written.
struct QueuedRecord {
    record: Record,
    deadline: Instant,
    claim: Claim,
    answer: oneshot::Sender<Result<Written, ProduceFailure>>,
}

/// Claim on a record: either the writer puts it into a batch, or its sender gives it up.
#[derive(Clone, Default)]
struct Claim(Arc<AtomicBool>);

impl Claim {
    /// Returns whether this was the first claim.
    fn take(&self) -> bool {
        !self.0.swap(true, Ordering::AcqRel)
    }
}

impl Producer {
    /// Creates a producer. It sends no request before the first record.
    #[must_use]
    pub fn new(
        partitions: Arc<PartitionManager>,
        topic: impl Into<String>,
        settings: ProducerSettings,
    ) -> Producer {
        let names = partitions.client().stream("producer");
        let queues = Mutex::new(Queues { of: BTreeMap::new(), names, turn: 0 });
        let (timeout, patience) = (settings.timeout.min(TIMEOUT_MAX), settings.patience.min(PATIENCE_MAX));
        let settings = ProducerSettings { timeout, patience, ..settings };
        Producer { partitions, topic: topic.into(), settings, queues, rounds: Arc::default() }
    }

    /// Writes a record to the partition of its key. Records without a key go to the partitions in turn.
    ///
    /// # Errors
    ///
    /// [`ProduceFailure`]; only [`ProduceFailure::Unknown`] and [`ProduceFailure::Ended`] leave open whether the record
    /// is written.
    pub async fn send(&self, record: Record) -> Result<Written, ProduceFailure> {
        let by = match &record.key {
            Some(key) => RouteBy::Key(key),
            None => RouteBy::Partition(self.next_turn()?),
        };
        let partition = self.partitions.partition_for(&self.topic, by)?;
        self.send_to(partition, record).await
    }

    /// Writes a record to one partition.
    ///
    /// # Errors
    ///
    /// As [`Producer::send`].
    pub async fn send_to(&self, partition: u32, record: Record) -> Result<Written, ProduceFailure> {
        let (answer, written) = oneshot::channel();
        let deadline = Instant::now() + self.settings.timeout + self.settings.patience;
        let claim = Claim::default();
        let waiting = QueuedRecord { record, deadline, claim: claim.clone(), answer };
        let queue = self.queue(partition);
        let queued = timeout_at(deadline, queue.send(waiting)).await;
        let too_late = || ProduceFailure::TooLate("earlier records used up the time limit".to_owned());
        queued.map_err(|_| too_late())?.map_err(|_| ProduceFailure::Ended)?;
        match timeout_at(deadline, written).await {
            Ok(written) => written.map_err(|_| ProduceFailure::Ended)?,
            Err(_) if claim.take() => Err(too_late()),
            Err(_) => Err(ProduceFailure::Unknown("no answer in time".to_owned())),
        }
    }

    fn next_turn(&self) -> Result<u32, PartitionError> {
        let partitions = self.partitions.partitions(&self.topic)?;
        let mut queues = self.queues.lock().unwrap_or_else(PoisonError::into_inner);
        queues.turn = (queues.turn + 1) % partitions.max(1);
        Ok(queues.turn)
    }

    /// Returns the queue of a partition. Starts its writer if there is none.
    fn queue(&self, partition: u32) -> mpsc::Sender<QueuedRecord> {
        let mut queues = self.queues.lock().unwrap_or_else(PoisonError::into_inner);
        let Queues { of, names, .. } = &mut *queues;
        let begin = || {
            let (sender, receiver) = mpsc::channel(QUEUED_MAX);
            let name = ProducerId::new(names.draw());
            let names = stream_of_a_writer(names);
            let writer = Writer {
                partitions: self.partitions.clone(),
                topic: self.topic.clone(),
                partition,
                settings: self.settings,
                stamps: Stamps::new(name, names),
                rounds: Arc::clone(&self.rounds),
            };
            let span = tracing::error_span!("produce", topic = self.topic, partition);
            tokio::spawn(writer.run(receiver).instrument(span));
            sender
        };
        of.entry(partition).or_insert_with(begin).clone()
    }
}

/// Opens a separate random stream for one writer.
fn stream_of_a_writer(names: &mut Stream) -> Stream {
    crate::rng::Seed::new(names.draw()).stream("producer of a partition", 0)
}

/// Task that writes to one partition, one batch after the other.
struct Writer {
    partitions: Arc<PartitionManager>,
    topic: String,
    partition: u32,
    settings: ProducerSettings,
    stamps: Stamps,
    rounds: Arc<Rounds>,
}

impl Writer {
    async fn run(mut self, mut queue: mpsc::Receiver<QueuedRecord>) {
        let mut next = None;
        loop {
            let first = match next.take() {
                Some(first) => first,
                None => match queue.recv().await {
                    Some(first) => first,
                    None => return,
                },
            };
            let _round = match self.partitions.route(&self.topic, RouteBy::Partition(self.partition)) {
                Ok(route) => Some(self.rounds.wait(route.leader).await),
                Err(_) => None,
            };
            if !first.claim.take() {
                continue;
            }
            let mut batch = vec![first];
            let mut bytes = records::length(&batch[0].record);
            while batch.len() < self.settings.batch_records {
                let Ok(waiting) = queue.try_recv() else { break };
                bytes += records::length(&waiting.record);
                if bytes > self.settings.batch_bytes {
                    next = Some(waiting);
                    break;
                }
                if waiting.claim.take() {
                    batch.push(waiting);
                }
            }
            self.write(batch).await;
        }
    }

    async fn write(&mut self, batch: Vec<QueuedRecord>) {
        let deadline = batch.iter().map(|waiting| waiting.deadline).max().unwrap_or_else(Instant::now);
        let (records, answers): (Vec<Record>, Vec<_>) =
            batch.into_iter().map(|waiting| (waiting.record, waiting.answer)).unzip();
        let count = u32::try_from(records.len()).unwrap_or(u32::MAX);
        let acks = self.settings.acks;
        let produce = Produce {
            acks,
            timeout: deadline.saturating_duration_since(Instant::now()).min(self.settings.timeout),
            count,
            stamp: (acks == Acks::All).then_some(self.stamps.next()),
            records: records::encode(&records),
        };
        let question = Question {
            topic: &self.topic,
            partition: self.partition,
            id: None,
            ask: PartitionRequest::Produce(produce),
            repeats_for: self.settings.timeout,
        };
        let (route, outcome) = ask(&self.partitions, &question, deadline).await;
        self.stamps.ended(&outcome, count);
        let result = match (route.map(|route| route.partition), outcome) {
            (Some(partition), Ok(Answer::Produced { first })) => Ok((partition, first)),
            (_, Ok(_)) => Err(ProduceFailure::Unknown("unexpected answer".to_owned())),
            (_, Err(Unanswered::Failed(error))) => Err(error.into()),
            (_, Err(Unanswered::TooLate(reason))) => Err(ProduceFailure::TooLate(reason)),
            (_, Err(Unanswered::Refused(error))) => Err(error.into()),
            (_, Err(Unanswered::Unknown(reason))) => Err(ProduceFailure::Unknown(reason)),
        };
        if let Err(error) = &result {
            tracing::debug!("a batch of {count} records: {error}");
        }
        for (answer, index) in answers.into_iter().zip(0..) {
            let written = result.clone().map(|(partition, first)| Written {
                partition,
                offset: first.map(|first| first.plus(index)),
            });
            // The sender may have given up.
            let _ = answer.send(written);
        }
    }
}
