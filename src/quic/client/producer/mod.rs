//! [`Producer`]: an idempotent, batching writer for the partitions of a topic.
//!
//! ```text
//!   send ─► partition of the key ─► queue of the partition ─► batch ─► its leader ─► acknowledged
//!                                          ▲                    │
//!                                          └── records that arrive meanwhile form the next batch
//! ```
//!
//! The records of a partition are written in the order in which they were sent. Records that arrive while a batch is in flight
//! form the next one. Batches are sent [together](super::rounds), in one request for each node.
//!
//! With [`Acks::All`], a batch carries a producer ID and a sequence number. The producer retries it at the current
//! leader until it is acknowledged, and the leader drops duplicates. If the deadline passes first, the producer reports
//! an unknown outcome. The old batch may still arrive, but not after the next one, which
//! [fences](crate::partition::replica::producers#fencing) it.
//!
//! Each record has its own deadline, and either its caller or the writer of its partition [claims](Claim) it. A record
//! that the writer has not claimed before the deadline is never written. The writer reports the outcome of the others.

mod in_flight;
mod queued;
mod settings;
mod writer;

use core::time::Duration;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use tokio::runtime::Handle;
use tokio::sync::{RwLock, RwLockWriteGuard, mpsc, oneshot};
use tokio::task::unconstrained;
use tokio::time::{Instant, timeout_at};
use tracing::Instrument as _;

use self::queued::{Caller, Claim, Content, QueuedRecord};
use self::writer::Writer;
use super::connections::CLOSED_REASON;
use super::leader_request::TargetPartition;
use super::lifecycle::Stage;
use super::partition_manager::NO_METADATA_REASON;
use super::rounds::Rounds;
use crate::base::primitives::{lock, to_usize};
use crate::base::rng::{Seed, Stream};
use crate::base::sorted_map::SortedMap;
use crate::client::ClientError;
use crate::partition::metadata::Partition;
use crate::partition::records::{OpaqueBatch, Record};
use crate::partition::replica::io::Acks;
use crate::quic::{PartitionError, PartitionManager, RouteBy};

pub use self::queued::{ProduceFailure, Written};
pub use self::settings::ProducerSettings;

/// Maximum number of records that wait for one partition. Beyond it, callers wait.
const QUEUED_RECORDS_MAX: usize = 16 * 1024;

/// Maximum of [`ProducerSettings::timeout`]. Leaders keep all records for longer, even if the topic's retention is
/// shorter.
const TIMEOUT_MAX: Duration = Duration::from_secs(60);
/// Maximum of [`ProducerSettings::patience`], the extra time for an unwritten record. More could overflow a deadline.
const PATIENCE_MAX: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// Writes records to a topic.
///
/// [`send`](Self::send) selects the partition by the record's key, and returns when the record is acknowledged. The
/// producer finds the leader of each partition, and retries through a failover. With the default [`Acks::All`], it is
/// idempotent: its retries never create duplicates.
///
/// # Batching and ordering
///
/// The records that arrive while a batch is in flight form the next one. With [`Acks::All`], full batches are pipelined. For
/// high throughput, keep many calls of `send` in flight, for example from several tasks that share the producer in an
/// `Arc`. Records are written to a partition in the order in which they were queued, but concurrent calls can be queued
/// in any order. When 16,384 records are queued for one partition, further calls wait.
///
/// Dropping the future of `send` does not withdraw a record that is already queued. A
/// [shutdown](crate::Client::shutdown) waits for such records, too.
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
    manager: Arc<PartitionManager>,
    topic: String,
    settings: ProducerSettings,
    queues: Mutex<Queues>,
    /// Makes the writers of all partitions send their partial batches together.
    rounds: Arc<Rounds>,
    /// Write-locked by a call that waits for the metadata, until its record is queued. The lock is fair, which preserves the order
    /// of the records. It is an `RwLock` so that concurrent calls can test it without excluding each other.
    metadata_lock: RwLock<()>,
}

/// The queues of the partitions, and the state for selecting and creating one.
struct Queues {
    /// The queue of each partition that has been written to, by partition number.
    by_partition: SortedMap<u32, PartitionQueue>,
    /// Random stream from which producer IDs are drawn.
    rng: Stream,
    /// Partition of the last record without a key.
    last_round_robin_partition: u32,
}

struct PartitionQueue {
    sender: mpsc::Sender<QueuedRecord>,
    /// Set by the writer while its attempts fail. Records without a key then avoid the partition.
    is_failing: Arc<AtomicBool>,
}

impl Producer {
    /// Creates a producer for a topic. It sends no request until the first record.
    #[must_use]
    pub fn new(
        manager: Arc<PartitionManager>,
        topic: impl Into<String>,
        settings: ProducerSettings,
    ) -> Producer {
        let rng = manager.client().random_stream("producer");
        let queues =
            Mutex::new(Queues { by_partition: SortedMap::new(), rng, last_round_robin_partition: 0 });
        let timeout = settings.timeout.min(TIMEOUT_MAX);
        let patience = settings.patience.min(PATIENCE_MAX);
        if timeout < settings.timeout {
            tracing::warn!(
                "a producer's `timeout` is at most {timeout:?}; to retry for longer, raise `patience`"
            );
        }
        let settings = ProducerSettings { timeout, patience, ..settings };
        Producer {
            manager,
            topic: topic.into(),
            settings,
            queues,
            rounds: Arc::default(),
            metadata_lock: RwLock::default(),
        }
    }

    /// Writes a record to the partition of its key, and waits for the acknowledgement.
    ///
    /// Records without a key are distributed round-robin, among the partitions that accept records. A record stays with
    /// its partition if that fails later.
    ///
    /// # Errors
    ///
    /// After [`ProduceFailure::Unknown`] or [`ProduceFailure::Ended`], the record may have been written. After any
    /// other error, it was not.
    pub async fn send(&self, record: Record) -> Result<Written, ProduceFailure> {
        let requested_partition = None;
        self.enqueue_and_await_outcome(requested_partition, Content::Record(record)).await
    }

    /// Writes a record to the partition with this number, regardless of its key.
    ///
    /// # Errors
    ///
    /// Fails like [`Producer::send`].
    pub async fn send_to(&self, partition: u32, record: Record) -> Result<Written, ProduceFailure> {
        self.enqueue_and_await_outcome(Some(partition), Content::Record(record)).await
    }

    /// Writes a batch in your own format to the partition with this number, and returns the offset of its first record.
    ///
    /// The batch is retried and deduplicated like any other, and keeps its place among the records of this producer. This needs
    /// feature level 5. Read it with [`Consumer::next_batches`](crate::Consumer::next_batches), or
    /// [register its format](PartitionManager::register_format).
    ///
    /// # Errors
    ///
    /// Fails like [`Producer::send`].
    pub async fn send_batch(&self, partition: u32, batch: OpaqueBatch) -> Result<Written, ProduceFailure> {
        self.enqueue_and_await_outcome(Some(partition), Content::OpaqueBatch(batch)).await
    }

    /// Queues a record or batch, and waits for its outcome. Without a `requested_partition`, its key or round-robin decides.
    async fn enqueue_and_await_outcome(
        &self,
        requested_partition: Option<u32>,
        content: Content,
    ) -> Result<Written, ProduceFailure> {
        let client = self.manager.client();
        // A graceful shutdown of the client waits for this guard, which the queued record keeps.
        let _write_guard = client.begin_write().await.map_err(PartitionError::from)?;
        let (result_sender, mut result_receiver) = oneshot::channel();
        let deadline = Instant::now() + self.settings.timeout + self.settings.patience;
        // The fast path only tests the lock, because it must not overtake a record that waits for the metadata.
        let has_earlier_waiter = self.metadata_lock.try_read().is_err();
        let (partition, metadata_guard) = if !has_earlier_waiter
            && let Ok(partition) = self.select_partition(requested_partition, &content)
        {
            (partition, None)
        } else {
            // Boxing the rare path keeps the future of each call small.
            let (partition, metadata_guard) =
                Box::pin(self.select_partition_in_order(requested_partition, &content, deadline)).await?;
            (partition, Some(metadata_guard))
        };
        let claim = Claim::default();
        let caller = Caller { deadline, result_sender, _write_guard };
        let queued_record = QueuedRecord { content, claim: claim.clone(), caller };
        let queue = self.queue_sender(partition);
        let enqueue_result = timeout_at(deadline, queue.send(queued_record)).await;
        drop(metadata_guard);
        let queue_timeout_failure =
            || ProduceFailure::TooLate("the record timed out in the queue".to_owned());
        let writer_ended_failure = || {
            // Closing the client ends its writers. Any other end is unexpected.
            if !client.has_reached(Stage::Closed) {
                return ProduceFailure::Ended;
            }
            let is_withdrawn = claim.try_take();
            if is_withdrawn {
                // The writer had not claimed the record, so it was not written.
                PartitionError::from(ClientError::Closed).into()
            } else {
                ProduceFailure::Unknown(CLOSED_REASON.to_owned())
            }
        };
        match enqueue_result {
            Ok(Ok(())) => {}
            Ok(Err(_queue_closed)) => return Err(writer_ended_failure()),
            Err(_elapsed) => return Err(queue_timeout_failure()),
        }
        let receive_result = match timeout_at(deadline, &mut result_receiver).await {
            Ok(receive_result) => receive_result,
            Err(_elapsed) => {
                let is_withdrawn = claim.try_take();
                if is_withdrawn {
                    return Err(queue_timeout_failure());
                }
                // The writer has claimed the record, and reports its outcome.
                result_receiver.await
            }
        };
        receive_result.unwrap_or_else(|_sender_dropped| Err(writer_ended_failure()))
    }

    /// Selects the partition by the local copy of the metadata. A partition that the caller names is checked by its writer.
    fn select_partition(
        &self,
        requested_partition: Option<u32>,
        content: &Content,
    ) -> Result<u32, PartitionError> {
        match (requested_partition, content) {
            // Opaque batches need the same feature level as exchanges, which bundle the requests for one node.
            (_, Content::OpaqueBatch(_)) if !self.manager.supports_exchanges() => {
                Err(ClientError::NotUpgraded("opaque batches need feature level 5".to_owned()).into())
            }
            (Some(partition), _) => Ok(partition),
            (None, Content::Record(Record { key: Some(key), .. })) => {
                self.manager.partition_for(&self.topic, RouteBy::Key(key))
            }
            (None, _) => self.next_round_robin_partition(),
        }
    }

    /// Selects the partition after all earlier records are queued. If that fails, it refreshes the metadata and tries again.
    ///
    /// Also returns the guard of `metadata_lock`, which the caller holds until the record is queued.
    async fn select_partition_in_order(
        &self,
        requested_partition: Option<u32>,
        content: &Content,
        deadline: Instant,
    ) -> Result<(u32, RwLockWriteGuard<'_, ()>), ProduceFailure> {
        let called_at = Instant::now();
        let selection = async {
            // `unconstrained` keeps tokio from yielding before this call is in the lock's queue, which would let a later call overtake it.
            let metadata_guard = unconstrained(self.metadata_lock.write()).await;
            if let Ok(partition) = self.select_partition(requested_partition, content) {
                return Ok((partition, metadata_guard));
            }
            self.manager.refresh_with_retries(called_at).await?;
            let partition = self.select_partition(requested_partition, content)?;
            Ok::<_, PartitionError>((partition, metadata_guard))
        };
        match timeout_at(deadline, selection).await {
            Ok(selected) => Ok(selected?),
            Err(_elapsed) => Err(ProduceFailure::TooLate(NO_METADATA_REASON.to_owned())),
        }
    }

    /// Advances the round-robin to the next partition that accepts records, or simply to the next one if none does.
    fn next_round_robin_partition(&self) -> Result<u32, PartitionError> {
        // The count is used as a divisor, so it must not be zero.
        let partition_count = self.manager.partitions(&self.topic)?.max(1);
        let mut queues = lock(&self.queues);
        let is_failing = |number| {
            queues.by_partition.get(&number).is_some_and(|queue| queue.is_failing.load(Ordering::Relaxed))
        };
        let accepting_partition = self.manager.with_metadata(|metadata| {
            let (_topic_id, topic) = metadata.topic_named(&self.topic)?;
            let accepts_records = |partition: &Partition| {
                let has_min_isr = partition.in_sync.len() >= partition.min_in_sync(topic.spec.min_in_sync);
                let needs_min_isr = self.settings.acks == Acks::All;
                partition.leader.is_some() && (has_min_isr || !needs_min_isr)
            };
            // Each partition once, starting after the last one that was used.
            let mut candidates = (1..=partition_count)
                .map(|step| (queues.last_round_robin_partition + step) % partition_count);
            candidates.find(|&number| {
                topic.partitions.get(to_usize(number)).is_some_and(accepts_records) && !is_failing(number)
            })
        });
        let following_partition = (queues.last_round_robin_partition + 1) % partition_count;
        queues.last_round_robin_partition = accepting_partition.unwrap_or(following_partition);
        Ok(queues.last_round_robin_partition)
    }

    /// Returns the queue of a partition. Starts its writer if there is none.
    fn queue_sender(&self, partition: u32) -> mpsc::Sender<QueuedRecord> {
        let mut queues = lock(&self.queues);
        let Queues { by_partition, rng, .. } = &mut *queues;
        let start_writer = || {
            let (sender, receiver) = mpsc::channel(QUEUED_RECORDS_MAX);
            let target = TargetPartition {
                manager: self.manager.clone(),
                topic: self.topic.clone(),
                number: partition,
            };
            // Each writer has a seed of its own, so the index of its stream can be 0.
            let writer_rng = Seed::new(rng.draw()).stream("producer of a partition", 0);
            let writer = Writer::new(target, self.settings, Arc::clone(&self.rounds), writer_rng);
            let span = tracing::error_span!("produce", topic = self.topic, partition);
            let is_failing = writer.failure_flag();
            self.manager.client().spawn(&Handle::current(), writer.run(receiver).instrument(span));
            PartitionQueue { sender, is_failing }
        };
        by_partition.entry(partition).or_insert_with(start_writer).sender.clone()
    }
}
