//! [`Consumer`]: reads the committed records of a partition in order.

use core::time::Duration;
use std::sync::Arc;

use tokio::time::Instant;

use super::leader_request::{self, Question};
use crate::client::{Consumed, Discontinuity, Reader, ReaderStep, RecordPosition, StartAt, Unanswered};
use crate::id::{NodeId, Offset, PartitionId, PeerName};
use crate::node::{Reply, Request};
use crate::partition::records::RecordsError;
use crate::partition::replicas::io::{Answer, Consume, PartitionRequest, PartitionRequestError};
use crate::quic::{PartitionError, PartitionManager, Route, RouteBy};

/// Time that a node waits for new records before it returns an empty answer.
const WAIT: Duration = Duration::from_millis(500);
/// Longest time that a node waits.
const WAIT_MAX: Duration = Duration::from_secs(30);
/// Maximum size of one fetch in bytes.
pub(super) const BYTES: u32 = 1024 * 1024;
/// Time limit for a follower that is asked instead of a leader with a damaged disk.
const FOLLOWER_TIMEOUT: Duration = Duration::from_secs(3);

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
        /// Reason why they cannot be decoded.
        error: RecordsError,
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

impl From<Unanswered> for ConsumeFailure {
    fn from(unanswered: Unanswered) -> ConsumeFailure {
        match unanswered {
            Unanswered::Failed(error) => error.into(),
            Unanswered::Refused(error) => error.into(),
            Unanswered::TooLate(reason) | Unanswered::Unknown(reason) => ConsumeFailure::TooLate(reason),
        }
    }
}

/// The offsets of a partition's log and its replicas, returned by [`Consumer::offsets`].
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Offsets {
    /// Offset of the first record.
    pub start: Offset,
    /// Offset after the last committed record.
    pub high_watermark: Offset,
    /// Offset after the last record in the leader's log.
    pub end: Offset,
    /// End of each follower's log, as last reported to the leader.
    pub followers: Vec<(NodeId, Offset)>,
}

/// Reads the committed records of one partition, in order.
///
/// The consumer follows the partition's leader through a failover. It stores nothing in the cluster: to continue after
/// a restart, save its [`position`](Self::position) and pass that to [`resume`](Self::resume). Use a
/// [`GroupConsumer`](crate::GroupConsumer) to have the cluster store positions and assign partitions.
///
/// The consumer validates its position against the log of each new leader. If the log has diverged, the topic was
/// recreated, or retention has deleted unread records, [`next`](Self::next) fails instead of skipping them. Call
/// [`skip_to_valid`](Self::skip_to_valid) to continue.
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
///             Ok(records) => records
///                 .iter()
///                 .for_each(|read| println!("{}: {:?}", read.offset, read.record.value)),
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
    partitions: Arc<PartitionManager>,
    topic: String,
    number: u32,
    /// ID of the partition, known after the first request.
    id: Option<PartitionId>,
    reader: Reader,
    /// Reason why the last read has failed, and the reader that continues after it.
    stopped: Option<(Discontinuity, Reader)>,
}

impl Consumer {
    /// Creates a consumer for the partition with this number. It sends no request until the first read.
    #[must_use]
    pub fn new(
        partitions: Arc<PartitionManager>,
        topic: impl Into<String>,
        partition: u32,
        from: StartAt,
    ) -> Consumer {
        Consumer {
            partitions,
            topic: topic.into(),
            number: partition,
            id: None,
            reader: Reader::new(from),
            stopped: None,
        }
    }

    /// Creates a consumer that continues at a saved [position](Consumer::position).
    #[must_use]
    pub fn resume(
        partitions: Arc<PartitionManager>,
        topic: impl Into<String>,
        position: RecordPosition,
    ) -> Consumer {
        let consumer = Consumer::new(partitions, topic, position.partition().number, StartAt::Earliest);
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

    /// Moves to the next valid position after a read has failed with a [`Discontinuity`], and returns that cause.
    ///
    /// | Cause | The consumer continues at |
    /// |---|---|
    /// | [`Discontinuity::Deleted`] | the start of the log |
    /// | [`Discontinuity::Differs`] | the first record that differs, or the start of the log if that is unknown |
    /// | [`Discontinuity::Replaced`] | the start of the new topic |
    ///
    /// Returns `None` and does nothing if the last read had any other result.
    pub fn skip_to_valid(&mut self) -> Option<Discontinuity> {
        let (discontinuity, reader) = self.stopped.take()?;
        (self.reader, self.id) = (reader, None);
        Some(discontinuity)
    }

    /// Moves the consumer to another position.
    ///
    /// If the topic was deleted and recreated under the same name, the consumer then reads the new topic.
    pub fn seek(&mut self, to: StartAt) {
        (self.reader, self.id, self.stopped) = (Reader::new(to), None, None);
    }

    /// Returns the ID of the partition, once the consumer has read from it.
    #[must_use]
    pub fn partition(&self) -> Option<PartitionId> {
        self.id
    }

    /// Returns the next records, up to about 1 MiB, and advances the position past them.
    ///
    /// If no record arrives within 500 ms, this returns an empty list.
    ///
    /// # Errors
    ///
    /// Returns a [`ConsumeFailure`], and leaves the position unchanged.
    #[doc(alias = "poll")]
    pub async fn next(&mut self) -> Result<Vec<Consumed>, ConsumeFailure> {
        self.next_within(WAIT).await
    }

    /// Like [`Consumer::next`], but waits up to `wait` for records. The wait is capped at 30 s.
    ///
    /// # Errors
    ///
    /// Fails like [`Consumer::next`].
    pub async fn next_within(&mut self, wait: Duration) -> Result<Vec<Consumed>, ConsumeFailure> {
        self.read(BYTES, wait.min(WAIT_MAX)).await
    }

    pub(super) async fn read(&mut self, bytes: u32, wait: Duration) -> Result<Vec<Consumed>, ConsumeFailure> {
        self.stopped = None;
        loop {
            if let Some(records) = self.step(bytes, wait).await? {
                return Ok(records);
            }
        }
    }

    /// Sends one request of the reader. Returns `None` if another one is to follow.
    pub(super) async fn step(
        &mut self,
        bytes: u32,
        wait: Duration,
    ) -> Result<Option<Vec<Consumed>>, ConsumeFailure> {
        let request = self.reader.request(bytes, wait);
        // A reader with a position recognizes another topic itself.
        let id = self.id.filter(|_| self.position().is_none());
        let (route, mut answer) = match self.ask(request.clone(), id).await {
            Err(Unanswered::Failed(PartitionError::TopicReplaced(_))) if id.is_none() => return Ok(None),
            asked => asked?,
        };
        if let (Err(PartitionRequestError::Malformed(_)), PartitionRequest::Consume(consume)) =
            (&answer, request)
        {
            answer = self.ask_followers(&route, consume).await.map_or(answer, Ok);
        }
        let refusal = answer.as_ref().err().cloned();
        let step = self.reader.answered(route.partition, route.epoch, answer);
        self.id = self.position().map(RecordPosition::partition).or(self.id);
        let (discontinuity, reader) = match step {
            ReaderStep::Records(records) => return Ok(Some(records)),
            ReaderStep::Again => return Ok(None),
            ReaderStep::Refused(PartitionRequestError::Malformed(error)) => {
                let offset = self.position().map(RecordPosition::offset).unwrap_or_default();
                return Err(ConsumeFailure::Damaged { offset, error });
            }
            ReaderStep::Refused(error) => return Err(error.into()),
            ReaderStep::Stopped(discontinuity, reader) => (discontinuity, reader),
        };
        let failure = match discontinuity {
            Discontinuity::Deleted { start, .. } => {
                refusal.unwrap_or(PartitionRequestError::OutOfRange { start, end: start }).into()
            }
            Discontinuity::Differs { .. } | Discontinuity::Replaced if !self.is_current(&route).await? => {
                return Ok(None);
            }
            Discontinuity::Differs { had, from } => ConsumeFailure::Differs { had, from },
            Discontinuity::Replaced => PartitionError::TopicReplaced(self.topic.clone()).into(),
        };
        self.stopped = Some((discontinuity, reader));
        Err(failure)
    }

    /// Checks with a quorum that a route still leads to the leader.
    async fn is_current(&self, route: &Route) -> Result<bool, ConsumeFailure> {
        self.partitions.refresh().await.map_err(|error| ConsumeFailure::TooLate(error.to_string()))?;
        let now = self.partitions.route(&self.topic, RouteBy::Partition(self.number));
        Ok(now.is_ok_and(|now| (now.partition, now.epoch) == (route.partition, route.epoch)))
    }

    /// Asks the in-sync followers for records that are corrupt on the leader's disk.
    async fn ask_followers(&self, route: &Route, consume: Consume) -> Option<Answer> {
        let followers: Vec<PeerName> = self.partitions.with_metadata(|metadata| {
            let others =
                metadata.partition(route.partition)?.in_sync.iter().filter(|node| **node != route.leader);
            others.map(|node| Some(metadata.node(*node)?.address.clone())).collect::<Option<_>>()
        })?;
        for address in followers {
            let ask = PartitionRequest::Consume(Consume { from_anybody: true, wait: WAIT, ..consume });
            let request = Request::Ask { partition: route.partition, epoch: Some(route.epoch), ask };
            let reply =
                self.partitions.client().attempt(&address, request, Instant::now() + FOLLOWER_TIMEOUT).await;
            if let Ok(Reply::Told(Ok(answer))) = reply
                && matches!(&answer, Answer::Consumed { batches, .. } if !batches.is_empty())
            {
                return Some(answer);
            }
        }
        None
    }

    /// Fetches the start, the high watermark and the end of the partition's log from its leader.
    ///
    /// # Errors
    ///
    /// Fails like [`Consumer::next`].
    pub async fn offsets(&mut self) -> Result<Offsets, ConsumeFailure> {
        let (route, answer) = self.ask(PartitionRequest::Offsets, self.id).await?;
        self.id = Some(route.partition);
        match answer? {
            Answer::Offsets { start, high_watermark, end, followers } => {
                Ok(Offsets { start, high_watermark, end, followers })
            }
            Answer::Produced { .. } | Answer::Consumed { .. } => {
                Err(ConsumeFailure::TooLate("unexpected answer".to_owned()))
            }
        }
    }

    /// Returns the answer or the refusal of the leader, with the route to it.
    async fn ask(
        &self,
        ask: PartitionRequest,
        id: Option<PartitionId>,
    ) -> Result<(Route, Result<Answer, PartitionRequestError>), Unanswered> {
        let waits = if let PartitionRequest::Consume(consume) = &ask {
            consume.wait.saturating_sub(WAIT)
        } else {
            Duration::ZERO
        };
        let repeats_for = self.partitions.client().patience() + waits;
        let question = Question { topic: &self.topic, partition: self.number, id, ask, repeats_for };
        match leader_request::ask(&self.partitions, &question, Instant::now() + repeats_for).await {
            (Some(route), Ok(answer)) => Ok((route, Ok(answer))),
            (Some(route), Err(Unanswered::Refused(error))) => Ok((route, Err(error))),
            (_, Err(unanswered)) => Err(unanswered),
            (None, Ok(_)) => unreachable!("an answer has a route"),
        }
    }
}
