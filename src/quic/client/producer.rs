//! [`Producer`]: an idempotent, batching writer for the partitions of a topic.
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
//! With [`Acks::All`], a batch carries a producer ID and a sequence number. The producer retries it at the current
//! leader until it is acknowledged, and the leader drops duplicates. If the deadline passes first, the producer reports
//! an unknown outcome. It then continues under a new producer ID, because the old batch may still arrive.
//!
//! Each record has its own deadline, and either its sender or the writer of its partition [claims](Claim) it. A record
//! that the writer has not claimed before the deadline is never written.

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

/// The configuration of a [`Producer`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[doc(alias = "ProducerConfig")]
pub struct ProducerSettings {
    /// When a record is acknowledged. Defaults to [`Acks::All`], the only setting that makes the producer idempotent.
    pub acks: Acks,
    /// The timeout for writing a record, including retries. Defaults to 30 s.
    ///
    /// It is capped at 60 s, because a leader cannot detect a duplicate of a record that retention has deleted.
    pub timeout: Duration,
    /// Extra time beyond `timeout` for a record that has certainly not been written yet. Defaults to zero.
    ///
    /// Use it to wait through longer outages, such as a partition without a leader.
    pub patience: Duration,
    /// The maximum size of a batch, in bytes. A larger record is sent alone. Defaults to 256 KiB.
    pub batch_bytes: usize,
    /// The maximum number of records in a batch. Defaults to 10,000.
    pub batch_records: usize,
}

impl Default for ProducerSettings {
    fn default() -> ProducerSettings {
        let timeout = Duration::from_secs(30);
        let (patience, batch_bytes, batch_records) = (Duration::ZERO, 256 * 1024, 10_000);
        ProducerSettings { acks: Acks::All, timeout, patience, batch_bytes, batch_records }
    }
}

/// The partition and offset of a record that a [`Producer`] has written.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[doc(alias = "RecordMetadata")]
pub struct Written {
    /// The partition of the record.
    pub partition: PartitionId,
    /// The offset of the record, or `None` with [`Acks::None`].
    pub offset: Option<Offset>,
}

/// The reason why a record was not acknowledged.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
#[doc(alias = "ProduceError")]
pub enum ProduceFailure {
    /// The topic or partition does not exist, or the cluster does not allow the request. The record was not written.
    #[error(transparent)]
    Partition(#[from] PartitionError),
    /// The leader rejected the record. It was not written.
    #[error(transparent)]
    Refused(#[from] PartitionRequestError),
    /// No leader accepted the record before the timeout. It was not written and never will be, so it is safe to retry.
    #[error("no leader wrote the record in time; last reason: {0}")]
    #[doc(alias = "Timeout")]
    TooLate(String),
    /// The record may or may not have been written. Sending it again can create a duplicate.
    #[error("it is unknown whether the record was written: {0}")]
    Unknown(String),
    /// The producer's background task has stopped. The record may or may not have been written.
    #[error("the producer has stopped")]
    Ended,
}

/// Writes records to a topic.
///
/// [`send`](Self::send) selects the partition by the record's key, and returns when the record is acknowledged. The
/// producer finds the leader of each partition, and retries through a failover. With the default [`Acks::All`], it is
/// idempotent: its retries never create duplicates.
///
/// # Batching and ordering
///
/// Each partition has at most one batch in flight, and the records that arrive in the meantime form the next one. For
/// high throughput, keep many calls of `send` in flight, for example from several tasks that share the producer in an
/// `Arc`. Records are written to a partition in the order in which they were queued, but concurrent calls can be queued
/// in any order. When 16,384 records are queued for one partition, further calls wait.
///
/// Dropping the future of `send` does not withdraw a record that is already queued.
///
/// # Examples
///
/// ```
/// use std::sync::Arc;
///
/// use rivven_cluster::client::{ProduceFailure, ProducerSettings};
/// use rivven_cluster::proto::partition::records::Record;
/// use rivven_cluster::{PartitionManager, Producer};
///
/// async fn place_order(partitions: Arc<PartitionManager>) -> Result<(), ProduceFailure> {
///     let producer = Producer::new(partitions, "orders", ProducerSettings::default());
///     let record = Record { key: Some("customer 17".into()), value: "a bicycle".into() };
///     let written = producer.send(record).await?;
///     println!("partition {}, offset {:?}", written.partition.number, written.offset);
///     Ok(())
/// }
/// ```
///
/// [`PartitionManager`] shows how to create the topic.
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

/// Claim on a record: either the writer puts it into a batch, or its sender times out.
#[derive(Clone, Default)]
struct Claim(Arc<AtomicBool>);

impl Claim {
    /// Returns whether this was the first claim.
    fn take(&self) -> bool {
        !self.0.swap(true, Ordering::AcqRel)
    }
}

impl Producer {
    /// Creates a producer for a topic. It sends no request until the first record.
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

    /// Writes a record to the partition of its key, and waits for the acknowledgement.
    ///
    /// Records without a key are distributed round-robin.
    ///
    /// # Errors
    ///
    /// After [`ProduceFailure::Unknown`] or [`ProduceFailure::Ended`], the record may have been written. After any
    /// other error, it was not.
    pub async fn send(&self, record: Record) -> Result<Written, ProduceFailure> {
        let by = match &record.key {
            Some(key) => RouteBy::Key(key),
            None => RouteBy::Partition(self.next_turn()?),
        };
        let partition = self.partitions.partition_for(&self.topic, by)?;
        self.send_to(partition, record).await
    }

    /// Writes a record to the partition with this number, regardless of its key.
    ///
    /// # Errors
    ///
    /// Fails like [`Producer::send`].
    pub async fn send_to(&self, partition: u32, record: Record) -> Result<Written, ProduceFailure> {
        let (answer, written) = oneshot::channel();
        let deadline = Instant::now() + self.settings.timeout + self.settings.patience;
        let claim = Claim::default();
        let waiting = QueuedRecord { record, deadline, claim: claim.clone(), answer };
        let queue = self.queue(partition);
        let queued = timeout_at(deadline, queue.send(waiting)).await;
        let too_late = || ProduceFailure::TooLate("the record timed out in the queue".to_owned());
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
