//! Requests of a [`Consumer`] that do not move it: offsets, searches and deletions.
//!
//! A [`Question`] is a request to a partition's leader. [`ConsumeFailure::TooLate`] is a timeout, which is safe to retry.
//! A position is *validated*, or *checked*, once the leader's log is known not to have diverged before it.

use core::time::Duration;
use std::sync::Arc;

use super::offsets::Offsets;
use super::{ConsumeFailure, Consumer, ONE_BATCH_BYTES, PendingSkip, decode_whole_batch, fetcher};
use crate::base::id::{LeaderEpoch, Offset};
use crate::base::time::WallSeconds;
use crate::client::{ClientError, Discontinuity, PartitionError, RecordPosition, Unanswered};
use crate::partition::replica::io::Batch;
use crate::partition::replicas::exchange::Question;
use crate::partition::replicas::io::{Answer, Consume, PartitionRequest, PartitionRequestError};
use crate::quic::PartitionManager;
use crate::quic::client::leader_request::{ExpectedLog, RequestOutcome};

/// Time for which the read of a committed record waits until a new leader's high watermark has passed it.
const HIGH_WATERMARK_WAIT: Duration = Duration::from_secs(3);

impl PartitionManager {
    /// Deletes the records before a position for all consumers, and returns the new start of the log.
    ///
    /// Pass the position of a consumer, of a group's batch or from [`GroupPositions`](crate::client::GroupPositions). The call
    /// deletes nothing unless the log is the one in which that position was read. Otherwise it works like
    /// [`Consumer::delete_before`].
    ///
    /// # Errors
    ///
    /// Fails like [`Consumer::delete_before`].
    #[doc(alias("truncate", "trim"))]
    pub async fn delete_records(
        self: &Arc<Self>,
        topic: &str,
        before: &RecordPosition,
    ) -> Result<Offset, ConsumeFailure> {
        Consumer::resume(Arc::clone(self), topic, before.clone()).delete_before(before.offset()).await
    }
}

impl Consumer {
    /// Fetches the start, the high watermark and the end of the partition's log from its leader.
    ///
    /// # Errors
    ///
    /// Fails like [`Consumer::next`]: with [`PartitionError::TopicReplaced`] if the consumer's position belongs to another topic
    /// or cluster, and with [`ConsumeFailure::TooLate`] for as long as a new leader does not know the high watermark.
    pub async fn offsets(&mut self) -> Result<Offsets, ConsumeFailure> {
        into_offsets(self.ask_leader(Question::Plain(PartitionRequest::Offsets)).await?)
    }

    /// Returns an offset from which the consumer gets all records that were written at or after `time`.
    ///
    /// Pass the result to [`seek`](Self::seek). It is the high watermark if there is no such record. The time is that of the
    /// leader's clock. The result errs on the early side: it can include up to two seconds before `time`, and adjacent records
    /// whose timestamps are missing or were taken from a slower clock than earlier ones.
    ///
    /// # Errors
    ///
    /// Fails like [`Consumer::next`].
    #[doc(alias("offsets_for_times", "timestamp"))]
    #[expect(clippy::disallowed_types, reason = "the time is an argument")]
    pub async fn offset_at_time(&mut self, time: std::time::SystemTime) -> Result<Offset, ConsumeFailure> {
        let since_unix_epoch = time.duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
        self.offset_at(WallSeconds::from_unix(since_unix_epoch.as_secs())).await
    }

    /// Like [`Consumer::offset_at_time`], for the [timestamp](crate::client::Consumed::time) of a record.
    ///
    /// These seconds count from 2020. [`WallSeconds::from_unix`] converts those that `consume --json` prints.
    ///
    /// # Errors
    ///
    /// Fails like [`Consumer::next`].
    pub async fn offset_at(&mut self, time: WallSeconds) -> Result<Offset, ConsumeFailure> {
        // A leader adds whole seconds to its last reading of the clock, so a timestamp can be one second too early.
        let WallSeconds(seconds) = time;
        let earliest_timestamp = WallSeconds(seconds.saturating_sub(1));
        // With `Question::Search`, the leader narrows the range to bisect. The feature level of batch fencing introduced it, too.
        let can_search = self.target.manager.supports_batch_fencing();
        let search_range = if can_search {
            into_offsets(self.ask_leader(Question::Search(earliest_timestamp)).await?)?
        } else {
            self.offsets().await?
        };
        self.bisect(search_range, |batch| earliest_timestamp <= batch.time).await
    }

    /// Returns the offset of the first batch that satisfies `is_late_enough`, or the high watermark if there is none.
    ///
    /// Use it to search by the timestamps in your own [format](crate::proto::partition::records::OpaqueBatch). This is a binary
    /// search that reads one batch per step, so the condition must also hold for all later batches.
    ///
    /// # Errors
    ///
    /// Fails like [`Consumer::next`].
    pub async fn find_offset(
        &mut self,
        is_late_enough: impl FnMut(&Batch) -> bool,
    ) -> Result<Offset, ConsumeFailure> {
        let whole_log = self.offsets().await?;
        self.bisect(whole_log, is_late_enough).await
    }

    /// Like [`Consumer::find_offset`], between the start and the high watermark of `search_range`.
    async fn bisect(
        &mut self,
        search_range: Offsets,
        mut is_late_enough: impl FnMut(&Batch) -> bool,
    ) -> Result<Offset, ConsumeFailure> {
        let mut low = search_range.start;
        let mut high = search_range.high_watermark;
        while low < high {
            let middle = Offset::new(low.value().midpoint(high.value()));
            let consume = Consume {
                from: middle,
                bytes: ONE_BATCH_BYTES,
                wait: HIGH_WATERMARK_WAIT,
                // Only the leader may answer.
                from_anybody: false,
            };
            match self.ask_leader(Question::Plain(PartitionRequest::Consume(consume))).await {
                Ok(Answer::Consumed { batches, .. }) if !batches.is_empty() => {
                    // The batch contains `middle`. The `min` and `max` make the range shrink even if it does not.
                    let batch = &batches[0];
                    if is_late_enough(batch) {
                        high = batch.first.min(middle);
                    } else {
                        low = batch.end().max(middle.next());
                    }
                }
                // The record is committed, so an empty answer comes from a new leader that does not know that yet.
                Ok(_) => return Err(high_watermark_unknown_error()),
                // The start of the log was deleted during the search.
                Err(ConsumeFailure::Refused(PartitionRequestError::OutOfRange { start, .. }))
                    if middle < start =>
                {
                    low = start
                }
                Err(ConsumeFailure::Refused(PartitionRequestError::Malformed(error))) => {
                    return Err(ConsumeFailure::Damaged { offset: middle, error });
                }
                Err(failure) => return Err(failure),
            }
        }
        Ok(low)
    }

    /// Deletes the records before `offset` for all consumers, and returns the new start of the log.
    ///
    /// Only whole batches are deleted, so the log may start before `offset`. The call returns when the deletion is
    /// committed like a record, so it needs `min_in_sync` replicas. It also needs feature level 5, and is safe to repeat.
    ///
    /// If the consumer has a position, the offset refers to the log that it has read. The call validates the position like
    /// [`Consumer::next`], and deletes nothing in a log that has diverged from it, in a recreated topic or in another cluster.
    ///
    /// The leader deletes its own copy of the committed records in any case, so a deletion can free a full disk that
    /// keeps a follower out of the ISR.
    ///
    /// # Errors
    ///
    /// Returns [`PartitionRequestError::OutOfRange`] if `offset` is beyond the high watermark. Otherwise fails like
    /// [`Consumer::next`]; after [`ConsumeFailure::TooLate`], the records may have been deleted.
    #[doc(alias("truncate", "trim"))]
    pub async fn delete_before(&mut self, offset: Offset) -> Result<Offset, ConsumeFailure> {
        let client = self.target.manager.client().clone();
        let _write_guard = client.begin_write().await.map_err(PartitionError::from)?;
        // Only the leader against whose log the position was validated may delete. `None` allows any leader.
        let mut validated_epoch = match self.reader.validated_epoch() {
            Some(epoch) => Some(epoch),
            None => self.validate_position().await?,
        };
        // The validation has its own timeouts, which a slow link extends.
        let deadline = client.now() + client.request_timeout();
        loop {
            match self.ask_leader_in_epoch(validated_epoch, Question::Delete(offset)).await {
                // The leader has changed, so validate the position against the log of the new one.
                Err(ConsumeFailure::Refused(fenced_error @ PartitionRequestError::EpochFenced { .. })) => {
                    if client.now() >= deadline {
                        return Err(ConsumeFailure::TooLate(fenced_error.to_string()));
                    }
                    validated_epoch = self.validate_position().await.map_err(map_closed_to_timeout)?;
                }
                result => {
                    let answer = result.map_err(map_closed_to_timeout)?;
                    return Ok(into_offsets(answer)?.start);
                }
            }
        }
    }

    /// Validates the position without moving it, and returns the leader epoch in which it was validated.
    ///
    /// Returns `None` if there is no position, or no record to compare it with.
    async fn validate_position(&mut self) -> Result<Option<LeaderEpoch>, ConsumeFailure> {
        let Some(position) = self.position().cloned() else { return Ok(None) };
        let has_no_record_to_compare = position.has_no_epochs() || position.offset().value() == 0;
        if has_no_record_to_compare {
            // This probe only checks that the topic and the cluster are still the same. Its answer does not matter.
            return match self.ask_leader(Question::Epoch(Consume::LOG_START_PROBE)).await {
                Ok(_) | Err(ConsumeFailure::Refused(PartitionRequestError::OutOfRange { .. })) => Ok(None),
                Err(failure) => Err(failure),
            };
        }
        // Validation reads records, so a second consumer does it, and this one keeps its position.
        let mut scratch_consumer =
            Consumer::resume(self.target.manager.clone(), &self.target.topic, position);
        while !scratch_consumer.is_checked() {
            match scratch_consumer.read_step(ONE_BATCH_BYTES, HIGH_WATERMARK_WAIT, decode_whole_batch).await {
                // The read has completed without the record to compare.
                Ok(Some(_)) if !scratch_consumer.is_checked() => return Err(high_watermark_unknown_error()),
                Ok(_) => {}
                Err(failure) => match scratch_consumer.pending_skip.take() {
                    // The log starts after the position, so the records before it are gone already.
                    Some(PendingSkip { cause: Discontinuity::Deleted { .. }, next_reader }) => {
                        scratch_consumer.reader = next_reader
                    }
                    // The caller can skip any other discontinuity with `skip_to_valid`.
                    pending_skip => {
                        self.pending_skip = pending_skip;
                        return Err(failure);
                    }
                },
            }
        }
        Ok(scratch_consumer.reader.validated_epoch())
    }

    /// Sends a request to the current leader, whatever its epoch.
    async fn ask_leader(&mut self, question: Question) -> Result<Answer, ConsumeFailure> {
        self.ask_leader_in_epoch(None, question).await
    }

    /// Sends a request to the partition's leader. If `epoch` is set, a leader of any other epoch refuses it.
    ///
    /// Fails if the topic or the cluster is not the one that the consumer has read.
    async fn ask_leader_in_epoch(
        &mut self,
        epoch: Option<LeaderEpoch>,
        question: Question,
    ) -> Result<Answer, ConsumeFailure> {
        self.fail_if_shutting_down().await?;
        let expected_partition_id = self.known_partition_id();
        let expected_log = ExpectedLog { partition: expected_partition_id, epoch };
        if let Ok(route) = self.target.route()
            && expected_partition_id.is_some_and(|partition| partition != route.partition)
        {
            // The position may be newer than the client's metadata.
            self.refresh_metadata().await?;
        }
        let mut request = fetcher::begin_read(&self.target, expected_log, question);
        fetcher::wait_for_read(&self.target, &mut request).await?;
        let outcome = request.into_outcome();
        if self.is_from_other_topic_or_cluster(&outcome) {
            self.pending_skip = Some(PendingSkip::to_new_topic());
            return Err(PartitionError::TopicReplaced(self.target.topic.clone()).into());
        }
        if has_leader_answered(&outcome)
            && let Some(route) = &outcome.route
        {
            self.partition_id = Some(route.partition);
        }
        Ok(outcome.result?)
    }

    /// Returns whether a request has found another topic or another cluster than the consumer knows.
    fn is_from_other_topic_or_cluster(&self, outcome: &RequestOutcome) -> bool {
        if !has_leader_answered(outcome) {
            return matches!(outcome.result, Err(Unanswered::Failed(PartitionError::TopicReplaced(_))));
        }
        let Some(expected_cluster_id) = self.position().and_then(RecordPosition::cluster) else {
            return false;
        };
        match outcome.cluster_id {
            Some(cluster_id) => cluster_id != expected_cluster_id,
            // The feature level that introduced exchanges (bundled requests) also gave each cluster an ID. The position has a
            // cluster ID, so it cannot come from a cluster below that level.
            None => !self.target.manager.supports_exchanges(),
        }
    }
}

/// Returns whether a leader has answered. Despite its type, `Unanswered::Refused` is an answer of the leader.
fn has_leader_answered(outcome: &RequestOutcome) -> bool {
    matches!(outcome.result, Ok(_) | Err(Unanswered::Refused(_)))
}

/// Replaces `Closed` with `TooLate`, which tells the caller of a deletion that an attempt may have deleted the records.
fn map_closed_to_timeout(failure: ConsumeFailure) -> ConsumeFailure {
    if failure == ConsumeFailure::Partition(ClientError::Closed.into()) {
        ConsumeFailure::TooLate("the client was closed before the answer".to_owned())
    } else {
        failure
    }
}

fn high_watermark_unknown_error() -> ConsumeFailure {
    ConsumeFailure::TooLate(PartitionRequestError::NotAvailable.to_string())
}

fn into_offsets(answer: Answer) -> Result<Offsets, ConsumeFailure> {
    match answer {
        Answer::Offsets { start, high_watermark, end, followers } => {
            Ok(Offsets { start, high_watermark, end, followers })
        }
        Answer::Produced { .. } | Answer::Consumed { .. } => {
            Err(ConsumeFailure::TooLate("unexpected answer".to_owned()))
        }
    }
}
