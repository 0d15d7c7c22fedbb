//! [`Consumer`]: reads the committed records of a partition in order.
//!
//! The sans-IO [`Reader`] tracks the position and decides what to ask next. The consumer sends that as a [`Question`] to the
//! partition's leader through its [`Fetcher`], and decodes the [`Answer`].
//!
//! A position is *validated* ([`Consumer::is_checked`]) once the leader's log is known to match what was read. An *exchange*
//! bundles the requests for one node. Only an exchange supports ranges and reading ahead, and only its reply has a cluster ID.

mod budgeted;
mod fetcher;
mod lookup;
mod offsets;

use core::time::Duration;
use std::sync::Arc;

use tokio::time::Instant;

use self::fetcher::Fetcher;
pub use self::offsets::Offsets;
use super::budget::{MemoryShare, READ_BYTES_MAX};
use super::leader_request::{RequestOutcome, TargetPartition};
use super::lifecycle::Stage;
use crate::application::access::DenialKind;
use crate::application::state_machine::catch_panic;
use crate::base::id::{ClusterId, Offset, PartitionId, PeerName};
use crate::base::primitives::saturating_u32;
use crate::client::{Consumed, Discontinuity, Reader, ReaderStep, RecordPosition, StartAt, Unanswered};
use crate::node::protocol::request::Direction;
use crate::node::{Reply, Request};
use crate::partition::records::{self, OpaqueBatch, RecordsError};
use crate::partition::replica::io::Batch;
use crate::partition::replicas::exchange::Question;
use crate::partition::replicas::io::{Answer, Consume, PartitionRequest, PartitionRequestError};
use crate::quic::{PartitionError, PartitionManager, Route};

/// Time that a node waits for new records before it returns an empty answer.
const FETCH_WAIT: Duration = Duration::from_millis(500);
/// Longest wait for new records that a caller can request.
const FETCH_WAIT_MAX: Duration = Duration::from_secs(30);
/// Size limit for a read of a single batch. A leader returns the first batch whatever its size.
const ONE_BATCH_BYTES: u32 = 1;

/// Decodes a batch from an offset on, and appends the items: either its records, or the whole batch.
type DecodeBatch<T> = fn(&PartitionManager, &Batch, Offset, &mut Vec<T>) -> Result<(), ConsumeFailure>;

/// The reason why a consumer could not read records.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
#[doc(alias = "ConsumeError")]
pub enum ConsumeFailure {
    /// The topic or partition does not exist, or the cluster does not allow the request.
    #[error(transparent)]
    Partition(#[from] PartitionError),
    /// The leader rejected the read, usually because the offset is out of range.
    ///
    /// If retention has deleted the records, call [`Consumer::skip_to_valid`]. If the offset is beyond the end of the
    /// log, call [`Consumer::seek`].
    #[error(transparent)]
    Refused(#[from] PartitionRequestError),
    /// No leader answered before the timeout. It is safe to retry.
    #[error("no leader answered in time; last reason: {0}")]
    #[doc(alias = "Timeout")]
    TooLate(String),
    /// A batch is corrupt, and no in-sync replica returned an intact copy.
    ///
    /// The leader logs the offset after the damaged records, to which you can [seek](Consumer::seek).
    #[error("cannot decode the records at offset {offset}: {error}")]
    Damaged {
        /// Offset of the first record of the damaged batch.
        offset: Offset,
        /// Reason why the batch cannot be decoded.
        error: RecordsError,
    },
    /// An [`OpaqueBatch`] cannot be returned as records. The position is unchanged.
    ///
    /// [Register a decoder](PartitionManager::register_format) for its format, or call [`Consumer::next_batches`].
    #[error(
        "cannot decode the batch at offset {offset}, which has the application's format {format}: {reason}"
    )]
    Undecodable {
        /// Offset of the first record of the batch.
        offset: Offset,
        /// Format of the batch.
        format: u8,
        /// The decoder's error, or a message that no decoder is registered.
        reason: String,
    },
    /// The log has diverged: after a restore or an unclean election, it lacks records that the consumer has read.
    ///
    /// Undo their effects if necessary, and call [`Consumer::skip_to_valid`].
    #[error("{}", Discontinuity::Differs { had: *had, from: *from })]
    #[doc(alias = "Diverged")]
    Differs {
        /// The offset up to which the consumer had read.
        had: Offset,
        /// The offset of the first record that differs, or `None` if the position's leader epochs do not reach back
        /// that far.
        from: Option<Offset>,
    },
}

impl ConsumeFailure {
    /// Returns why the client has no access, like [`ClientError::denial`](crate::ClientError::denial).
    #[must_use]
    pub fn denial(&self) -> Option<DenialKind> {
        if let ConsumeFailure::Partition(error) = self { error.denial() } else { None }
    }
}

impl From<Unanswered> for ConsumeFailure {
    fn from(unanswered: Unanswered) -> ConsumeFailure {
        match unanswered {
            Unanswered::Failed(error) => error.into(),
            Unanswered::Refused(error) => error.into(),
            Unanswered::TooLate(reason) | Unanswered::Unknown(reason) => ConsumeFailure::TooLate(reason),
        }
    }
}

/// Reads the committed records of one partition, in order.
///
/// The consumer follows the partition's leader through a failover. It stores nothing in the cluster: to continue after
/// a restart, save its [`position`](Self::position) and pass that to [`resume`](Self::resume). Use a
/// [`GroupConsumer`](crate::GroupConsumer) to have the cluster store positions and assign partitions.
///
/// The consumer validates its position against the log of each new leader. If the log has diverged, the topic was
/// recreated, the cluster is another one, or retention has deleted unread records, [`next`](Self::next) fails instead of
/// skipping records. Call [`skip_to_valid`](Self::skip_to_valid) to continue.
///
/// # Undetected divergence
///
/// A consumer compares logs by the last eight leader epochs that it has read. It cannot detect a divergence in these
/// cases:
///
/// - The log starts at or after its position, so that no record is left to compare.
/// - `restore` removed its partition, and `topic extend` added it again.
/// - The position comes from a different cluster, and was created below feature level 5, without a cluster ID.
/// - A group's position was restored together with the log, its members have restarted, and they supply no position of
///   their own.
///
/// # Examples
///
/// ```
/// use std::sync::Arc;
///
/// use rivven_cluster::client::{ConsumeFailure, StartAt};
/// use rivven_cluster::{Consumer, PartitionManager};
///
/// async fn print_orders(partitions: Arc<PartitionManager>) -> Result<(), ConsumeFailure> {
///     let mut consumer = Consumer::new(partitions, "orders", 0, StartAt::Earliest);
///     loop {
///         match consumer.next().await {
///             Ok(records) => {
///                 for read in records {
///                     println!("{}: {:?}", read.offset, read.record.value);
///                 }
///             }
///             Err(ConsumeFailure::TooLate(reason)) => eprintln!("retrying: {reason}"),
///             Err(failure) => match consumer.skip_to_valid() {
///                 Some(discontinuity) => eprintln!("{discontinuity}"),
///                 None => return Err(failure),
///             },
///         }
///     }
/// }
/// ```
pub struct Consumer {
    target: TargetPartition,
    fetcher: Fetcher,
    /// The memory for the records that the consumer reads ahead.
    memory_share: MemoryShare,
    /// Memory that the records of the last [`next_in`](Self::next_in) have used; `None` unless it has returned records.
    last_read_bytes: Option<usize>,
    /// The last high watermark that a leader has reported.
    high_watermark: Offset,
    /// ID of the partition, known after the first request.
    partition_id: Option<PartitionId>,
    /// Tracks the position, and validates it against each leader's log.
    reader: Reader,
    /// Set if the last read has failed with a discontinuity.
    pending_skip: Option<PendingSkip>,
}

/// The result of [`Consumer::probe`].
pub(super) enum ProbeOutcome {
    /// The leader has answered the read. If the position is still not validated, back off before the next probe.
    Answered,
    /// Another request has to follow at once.
    NeedsFollowUp,
}

/// What [`Consumer::skip_to_valid`] would do.
struct PendingSkip {
    cause: Discontinuity,
    /// The reader that continues after the discontinuity.
    next_reader: Reader,
}

impl PendingSkip {
    /// Returns the skip to the start of a topic that has replaced the consumer's.
    fn to_new_topic() -> PendingSkip {
        PendingSkip { cause: Discontinuity::Replaced, next_reader: Reader::new(StartAt::Earliest) }
    }
}

impl Consumer {
    /// Creates a consumer for the partition with this number. It sends no request until the first read.
    #[must_use]
    pub fn new(
        manager: Arc<PartitionManager>,
        topic: impl Into<String>,
        partition: u32,
        start: StartAt,
    ) -> Consumer {
        let partition_count = 1;
        Consumer {
            memory_share: manager.memory_share(partition_count),
            last_read_bytes: None,
            target: TargetPartition { manager, topic: topic.into(), number: partition },
            fetcher: Fetcher::default(),
            high_watermark: Offset::default(),
            partition_id: None,
            reader: Reader::new(start),
            pending_skip: None,
        }
    }

    /// Creates a consumer that continues at a saved [position](Consumer::position).
    #[must_use]
    pub fn resume(
        manager: Arc<PartitionManager>,
        topic: impl Into<String>,
        position: RecordPosition,
    ) -> Consumer {
        let consumer = Consumer::new(manager, topic, position.partition().number, StartAt::Earliest);
        Consumer { reader: Reader::resume(position), ..consumer }
    }

    /// Returns the position after the last returned record, or `None` if the consumer has no position yet.
    #[must_use]
    pub fn position(&self) -> Option<&RecordPosition> {
        self.reader.position()
    }

    /// Returns whether the position has been validated against the log of the last leader that answered.
    #[must_use]
    pub fn is_checked(&self) -> bool {
        self.reader.is_checked()
    }

    /// Moves to the next valid position after a call has failed with a [`Discontinuity`], and returns that cause.
    ///
    /// | Cause | The consumer continues at |
    /// |---|---|
    /// | [`Discontinuity::Deleted`] | the start of the log |
    /// | [`Discontinuity::Differs`] | the first record that differs, or the start of the log if that is unknown |
    /// | [`Discontinuity::Replaced`] | the start of the new topic |
    ///
    /// Returns `None` and does nothing if the last read had any other result.
    pub fn skip_to_valid(&mut self) -> Option<Discontinuity> {
        let PendingSkip { cause, next_reader } = self.pending_skip.take()?;
        self.reader = next_reader;
        self.partition_id = None;
        self.fetcher = Fetcher::default();
        Some(cause)
    }

    /// Moves the consumer to another position.
    ///
    /// If the topic was deleted and recreated under the same name, the consumer then reads the new topic.
    pub fn seek(&mut self, start: StartAt) {
        self.reader = Reader::new(start);
        self.high_watermark = Offset::default();
        self.partition_id = None;
        self.pending_skip = None;
        self.fetcher = Fetcher::default();
    }

    /// Returns the ID of the partition, once the consumer has read from it.
    #[must_use]
    pub fn partition(&self) -> Option<PartitionId> {
        self.partition_id
    }

    /// Returns the next records, up to about 1 MiB, and advances the position past them.
    ///
    /// If no record arrives within 500 ms, this returns an empty list, which means that all committed records were read. A
    /// new leader that does not know the high watermark yet cannot confirm that, so the call waits up to the client's timeout.
    /// This method is cancel safe.
    ///
    /// # Errors
    ///
    /// Returns a [`ConsumeFailure`], and leaves the position unchanged.
    #[doc(alias = "poll")]
    pub async fn next(&mut self) -> Result<Vec<Consumed>, ConsumeFailure> {
        self.next_within(FETCH_WAIT).await
    }

    /// Like [`Consumer::next`], but waits up to `wait` for records. The wait is capped at 30 s.
    ///
    /// # Errors
    ///
    /// Fails like [`Consumer::next`].
    pub async fn next_within(&mut self, wait: Duration) -> Result<Vec<Consumed>, ConsumeFailure> {
        self.read_records(READ_BYTES_MAX, wait.min(FETCH_WAIT_MAX)).await
    }

    /// Like [`Consumer::next_within`], but returns whole batches as they are stored. Their checksums are verified.
    ///
    /// The first batch may begin before the position. [`OpaqueBatch::decode`] returns a batch in your own format, and
    /// [`Consumed::decode`] the records of any other.
    ///
    /// # Errors
    ///
    /// Fails like [`Consumer::next`].
    pub async fn next_batches(&mut self, wait: Duration) -> Result<Vec<Batch>, ConsumeFailure> {
        self.read(READ_BYTES_MAX, wait.min(FETCH_WAIT_MAX), decode_whole_batch).await
    }

    async fn read_records(
        &mut self,
        bytes_max: u32,
        wait: Duration,
    ) -> Result<Vec<Consumed>, ConsumeFailure> {
        self.read(bytes_max, wait, decode_records).await
    }

    /// Sends one request that establishes or validates the position.
    pub(super) async fn probe(&mut self) -> Result<ProbeOutcome, ConsumeFailure> {
        match self.read_step(ONE_BATCH_BYTES, Duration::ZERO, decode_whole_batch).await? {
            Some(_) => Ok(ProbeOutcome::Answered),
            None => Ok(ProbeOutcome::NeedsFollowUp),
        }
    }

    /// Returns the ID of the partition: from the position if there is one, and otherwise the last one that was known.
    fn known_partition_id(&self) -> Option<PartitionId> {
        self.position().map(RecordPosition::partition).or(self.partition_id)
    }

    pub(super) fn high_watermark(&self) -> Offset {
        self.high_watermark
    }

    /// Sends requests until one of them returns records, or confirms that there are none yet.
    async fn read<T>(
        &mut self,
        bytes_max: u32,
        wait: Duration,
        decode: DecodeBatch<T>,
    ) -> Result<Vec<T>, ConsumeFailure> {
        self.fail_if_shutting_down().await?;
        self.pending_skip = None;
        loop {
            if let Some(items) = self.read_step(bytes_max, wait, decode).await? {
                return Ok(items);
            }
        }
    }

    async fn fail_if_shutting_down(&self) -> Result<(), PartitionError> {
        Ok(self.target.manager.client().fail_if_shutdown_reached(Stage::Stopping).await?)
    }

    /// Returns the reader's next request, in the form that suits the position and the cluster's feature level.
    fn next_question(&self, bytes_max: u32, wait: Duration) -> Question {
        let PartitionRequest::Consume(mut consume) = self.reader.request(bytes_max, wait) else {
            // The reader's only other request is for the offsets of the log.
            return Question::Plain(PartitionRequest::Offsets);
        };
        // If the reader has no position, or reads a record before its position, it only wants that record's leader epoch.
        let needs_only_epoch = self.reader.next_offset().is_none_or(|offset| consume.from < offset);
        if needs_only_epoch {
            return Question::Epoch(consume);
        }
        if let Ok(route) = self.target.route()
            && self.target.manager.supports_exchanges()
        {
            let window_bytes =
                self.target.manager.exchanges().link_to(Direction::Read, &route.address).window_bytes();
            consume.bytes = consume.bytes.min(saturating_u32(window_bytes));
            // A backlog is read as a range, so that the leader can serve the consumers at the end of the log first.
            if self.is_checked() && consume.from < self.high_watermark {
                return Question::Range(consume, self.high_watermark);
            }
        }
        Question::Plain(PartitionRequest::Consume(consume))
    }

    /// Sends one request of the reader, and returns the decoded items. Returns `None` if another request has to follow.
    async fn read_step<T>(
        &mut self,
        bytes_max: u32,
        wait: Duration,
        decode: DecodeBatch<T>,
    ) -> Result<Option<Vec<T>>, ConsumeFailure> {
        let question = self.next_question(bytes_max, wait);
        let consume_request = question.as_consume().copied();
        // A reader with a position detects a recreated topic itself.
        let expected_partition = if self.position().is_none() { self.partition_id } else { None };
        let validated_offset = if self.is_checked() { self.reader.next_offset() } else { None };
        let RequestOutcome { route, cluster_id, result } =
            self.fetcher.fetch(&self.target, expected_partition, question, validated_offset).await?;
        let (route, mut answer) = match (route, result) {
            (Some(route), Ok(answer)) => (route, Ok(answer)),
            (Some(route), Err(Unanswered::Refused(error))) => (route, Err(error)),
            // The fetcher has reused an earlier call's request for the old topic. This call accepts the new topic, so retry.
            (_, Err(Unanswered::Failed(PartitionError::TopicReplaced(_))))
                if expected_partition.is_none() =>
            {
                return Ok(None);
            }
            (_, Err(Unanswered::Failed(replaced @ PartitionError::TopicReplaced(_)))) => {
                self.pending_skip = Some(PendingSkip::to_new_topic());
                return Err(replaced.into());
            }
            (_, Err(unanswered)) => return Err(unanswered.into()),
            (None, Ok(_)) => unreachable!("an answer has a route"),
        };
        if matches!(answer, Err(PartitionRequestError::Malformed(_)))
            && let Some(consume_request) = consume_request
            && let Some(intact_answer) = self.fetch_from_followers(&route, consume_request).await
        {
            answer = Ok(intact_answer);
        }
        let decode_result = self.decode_new_batches(&mut answer, decode);
        // Advance a copy, because the position must not move if the first new batch cannot be decoded.
        let mut advanced_reader = self.reader.clone();
        let step = advanced_reader.advance(cluster_id, route.partition, route.epoch, &answer);
        let items = if matches!(step, ReaderStep::Records(_)) { decode_result? } else { Vec::new() };
        self.reader = advanced_reader;
        self.partition_id = self.known_partition_id();
        if let Some(high_watermark) = high_watermark_of(&answer) {
            self.high_watermark = high_watermark;
        }
        match step {
            ReaderStep::Records(_) if self.is_checked() => {
                let came_in_exchange = cluster_id.is_some();
                let may_read_ahead = came_in_exchange && bytes_max > ONE_BATCH_BYTES;
                if may_read_ahead && let Ok(Answer::Consumed { batches, .. }) = &answer {
                    self.fetcher.read_ahead(
                        &self.target,
                        &self.memory_share,
                        &route,
                        batches,
                        self.high_watermark,
                    );
                }
                Ok(Some(items))
            }
            // No record is returned until the position is validated.
            ReaderStep::Records(_) => Ok(Some(Vec::new())),
            ReaderStep::Again => Ok(None),
            ReaderStep::Refused(PartitionRequestError::Malformed(error)) => Err(ConsumeFailure::Damaged {
                offset: consume_request.map(|request| request.from).unwrap_or_default(),
                error,
            }),
            ReaderStep::Refused(error) => Err(error.into()),
            ReaderStep::Stopped(cause, next_reader) => {
                let skip = PendingSkip { cause, next_reader };
                self.fail_on_discontinuity(cluster_id, &route, answer.err(), skip).await?;
                // The answer came from a stale leader, so read again.
                Ok(None)
            }
        }
    }

    /// Decodes the batches of an answer from the position on.
    ///
    /// Fails only if the first of them cannot be decoded. For a later one, this truncates the answer before that batch.
    fn decode_new_batches<T>(
        &self,
        answer: &mut Result<Answer, PartitionRequestError>,
        decode: DecodeBatch<T>,
    ) -> Result<Vec<T>, ConsumeFailure> {
        let mut items = Vec::new();
        let Ok(Answer::Consumed { batches, .. }) = answer else { return Ok(items) };
        let Some(next_offset) = self.reader.next_offset() else { return Ok(items) };
        let first_new_index = batches.partition_point(|batch| batch.end() <= next_offset);
        for index in first_new_index..batches.len() {
            match decode(&self.target.manager, &batches[index], next_offset, &mut items) {
                Ok(()) => {}
                Err(failure) if items.is_empty() => return Err(failure),
                Err(_) => {
                    batches.truncate(index);
                    break;
                }
            }
        }
        Ok(items)
    }

    /// Fails with the error for a discontinuity, and keeps `skip` for [`Consumer::skip_to_valid`].
    ///
    /// Returns `Ok` if a divergence or another topic was reported over a stale route, so that the caller reads again.
    async fn fail_on_discontinuity(
        &mut self,
        cluster_id: Option<ClusterId>,
        route: &Route,
        refusal: Option<PartitionRequestError>,
        skip: PendingSkip,
    ) -> Result<(), ConsumeFailure> {
        let failure = match skip.cause {
            Discontinuity::Deleted { start, .. } => {
                // Without a refusal of the leader, the end of the log is unknown.
                refusal.unwrap_or(PartitionRequestError::OutOfRange { start, end: start }).into()
            }
            Discontinuity::Differs { .. } | Discontinuity::Replaced
                if !self.is_route_current(cluster_id, route).await? =>
            {
                return Ok(());
            }
            Discontinuity::Differs { had, from } => ConsumeFailure::Differs { had, from },
            Discontinuity::Replaced => PartitionError::TopicReplaced(self.target.topic.clone()).into(),
        };
        self.pending_skip = Some(skip);
        Err(failure)
    }

    /// Returns whether the route of an answer is still current, according to a linearizable read of the metadata.
    ///
    /// An answer without a `cluster_id` is also stale if the cluster has since reached the feature level that adds the ID.
    async fn is_route_current(
        &self,
        cluster_id: Option<ClusterId>,
        route: &Route,
    ) -> Result<bool, ConsumeFailure> {
        self.refresh_metadata().await?;
        let has_same_leader = |current_route: Route| {
            current_route.partition == route.partition && current_route.epoch == route.epoch
        };
        if !self.target.route().is_ok_and(has_same_leader) {
            return Ok(false);
        }
        let predates_cluster_id = cluster_id.is_none() && self.target.manager.supports_exchanges();
        Ok(!predates_cluster_id)
    }

    /// Updates the client's metadata with a linearizable read.
    async fn refresh_metadata(&self) -> Result<(), ConsumeFailure> {
        let result = self.target.manager.refresh().await;
        self.fail_if_shutting_down().await?;
        result.map_err(|error| match error.denial() {
            Some(_) => PartitionError::from(error).into(),
            None => ConsumeFailure::TooLate(error.to_string()),
        })
    }

    /// Asks the in-sync followers for records that are corrupt on the leader's disk.
    async fn fetch_from_followers(&self, route: &Route, consume_request: Consume) -> Option<Answer> {
        let client = self.target.manager.client();
        let follower_addresses: Vec<PeerName> = self.target.manager.with_metadata(|metadata| {
            let partition = metadata.partition(route.partition)?;
            let mut addresses = Vec::new();
            for &node in &partition.in_sync {
                if node != route.leader {
                    addresses.push(metadata.node(node)?.address.clone());
                }
            }
            Some(addresses)
        })?;
        for address in follower_addresses {
            // `from_anybody` allows a follower to serve the read.
            let partition_request = PartitionRequest::Consume(Consume {
                from_anybody: true,
                wait: FETCH_WAIT,
                ..consume_request
            });
            let request =
                Request::Ask { partition: route.partition, epoch: Some(route.epoch), ask: partition_request };
            let deadline = Instant::now() + FETCH_WAIT + client.request_timeout();
            let reply = client.request_once(&address, request, deadline).await;
            // `Told` is the reply to `Ask`.
            if let Ok(Reply::Told(Ok(answer))) = reply
                && matches!(&answer, Answer::Consumed { batches, .. } if !batches.is_empty())
            {
                return Some(answer);
            }
        }
        None
    }
}

fn high_watermark_of(answer: &Result<Answer, PartitionRequestError>) -> Option<Offset> {
    match answer {
        Ok(Answer::Consumed { high_watermark, .. } | Answer::Offsets { high_watermark, .. }) => {
            Some(*high_watermark)
        }
        Err(PartitionRequestError::OutOfRange { end: high_watermark, .. }) => Some(*high_watermark),
        Ok(Answer::Produced { .. }) | Err(_) => None,
    }
}

/// A [`DecodeBatch`] that verifies the checksum, and appends the batch as it is stored.
fn decode_whole_batch(
    _manager: &PartitionManager,
    batch: &Batch,
    _next_offset: Offset,
    items: &mut Vec<Batch>,
) -> Result<(), ConsumeFailure> {
    let has_valid_checksum = records::is_sound(&batch.records);
    if !has_valid_checksum {
        return Err(ConsumeFailure::Damaged { offset: batch.first, error: RecordsError::Checksum });
    }
    items.push(batch.clone());
    Ok(())
}

/// A [`DecodeBatch`] that appends the records from `next_offset` on.
fn decode_records(
    manager: &PartitionManager,
    batch: &Batch,
    next_offset: Offset,
    items: &mut Vec<Consumed>,
) -> Result<(), ConsumeFailure> {
    let offset = batch.first;
    let decoded_records = match records::decode(&batch.records, batch.count) {
        Ok(decoded_records) => decoded_records,
        Err(RecordsError::Opaque(format)) => decode_opaque(manager, batch, format)
            .map_err(|reason| ConsumeFailure::Undecodable { offset, format, reason })?,
        Err(error) => return Err(ConsumeFailure::Damaged { offset, error }),
    };
    items.extend(Consumed::with_offsets(batch, decoded_records, next_offset));
    Ok(())
}

/// Decodes a batch in the application's own format, with the decoder that is registered for it.
fn decode_opaque(
    manager: &PartitionManager,
    batch: &Batch,
    format: u8,
) -> Result<Vec<records::Record>, String> {
    let no_decoder_error = || "no decoder is registered for it".to_owned();
    let decoder = manager.decoder(format).ok_or_else(no_decoder_error)?;
    let Ok(Some(opaque_batch)) = OpaqueBatch::decode(&batch.records) else { return Err(no_decoder_error()) };
    let decoded_records = match catch_panic(|| decoder(&opaque_batch)) {
        Ok(decode_result) => decode_result?,
        Err(message) => return Err(format!("its decoder panicked: {message}")),
    };
    if u32::try_from(decoded_records.len()) != Ok(batch.count) {
        return Err(format!(
            "its decoder returned {} records instead of {}",
            decoded_records.len(),
            batch.count
        ));
    }
    Ok(decoded_records)
}
