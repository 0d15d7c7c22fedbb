//! Requests of consumers, which wait at their partition until it has committed records for them.
//!
//! A request to [delete](super::deleting) records waits as a consumer, too: first for the read that finds the batch boundary
//! before its offset, and then for the commit of the deletion.
//!
//! A request arrives alone, or in an [exchange](super::exchange) of a client's session. In an exchange, its answer goes through
//! the session's [mailbox](super::mailboxes), and its read is queued until the client has granted enough bytes. Such a read
//! gets its *turn* when it leaves that queue.
//!
//! Inserting a partition into `touched` schedules it for processing, which looks at its waiting consumers again.

use core::ops::Range;
use core::time::Duration;

use bytes::Bytes;

use super::Replicas;
use super::due::Due as _;
use super::hosted::{HostedReplica, Reader, Turn, WaitCondition, WaitingConsumer};
use super::io::{Answer, Consume, PartitionRequestError, convert_offset_error};
use super::reading::RecordSource;
use super::tail::charged_bytes;
use crate::base::id::{Offset, PartitionId, RequestId};
use crate::base::primitives::to_usize;
use crate::base::time::{Instant, WallSeconds};
use crate::partition::records::RecordsError;
use crate::partition::replica::io::{Acks, Batch, OffsetError};

/// Minimum and maximum time that a consumer waits for records.
const WAIT_MIN: Duration = Duration::from_millis(1);
const WAIT_MAX: Duration = Duration::from_secs(30);
/// Factor by which the limit on waiting reads is higher for reads in exchanges, which take far less memory.
const EXCHANGE_LIMIT_FACTOR: usize = 32;

impl Replicas {
    /// Registers a consumer to wait for `condition`, unless too many are waiting or its request cannot succeed.
    pub(super) fn register_consumer(
        &mut self,
        now: Instant,
        partition_id: PartitionId,
        request_id: RequestId,
        consume: Consume,
        condition: WaitCondition,
    ) -> Result<(), PartitionRequestError> {
        // Reads in exchanges have a higher limit, and do not count against the limit of the other reads.
        let is_in_exchange = self.mailboxes.exchange_origin(request_id).is_some();
        let mut waiting_count = self.consumer_deadlines.len();
        let mut waiting_max = self.settings.waiting_max;
        if is_in_exchange {
            waiting_max = waiting_max.saturating_mul(EXCHANGE_LIMIT_FACTOR);
        } else {
            let in_exchanges_count = self.mailboxes.unanswered_count();
            waiting_count = waiting_count.saturating_sub(in_exchanges_count);
        }
        let disk_read_count = self.reads.len();
        if waiting_count + disk_read_count >= waiting_max {
            return Err(PartitionRequestError::Busy);
        }
        let hosted = self
            .hosted
            .get_mut(&partition_id)
            .ok_or(PartitionRequestError::PartitionUnknown(partition_id))?;
        let deadline = now + consume.wait.clamp(WAIT_MIN, WAIT_MAX);
        let consumer = WaitingConsumer {
            consume,
            condition,
            deadline,
            pending_read: None,
            is_queued: false,
            high_watermark_at_read: None,
        };
        hosted.check_consumer(&consumer)?;
        hosted.consumers.insert(request_id, consumer);
        self.consumer_deadlines.insert((deadline, (request_id, partition_id)));
        self.touched.insert(partition_id);
        Ok(())
    }

    /// Sends committed records to the waiting consumers of a partition. Returns the bytes of records that it sent.
    pub(super) fn answer_consumers(&mut self, partition_id: PartitionId) -> usize {
        let Some(hosted) = self.hosted.get(&partition_id) else { return 0 };
        let request_ids: Vec<RequestId> = hosted.consumers.keys().copied().collect();
        request_ids
            .into_iter()
            .map(|request_id| self.answer_consumer(partition_id, request_id, Turn::NotGranted))
            .sum()
    }

    /// Answers a consumer if the partition has records for it, or else starts a disk read, queues it or lets it keep waiting.
    ///
    /// Returns the bytes of records that it sent, which is 0 unless they were in memory.
    pub(super) fn answer_consumer(
        &mut self,
        partition_id: PartitionId,
        request_id: RequestId,
        turn: Turn,
    ) -> usize {
        let Some(hosted) = self.hosted.get_mut(&partition_id) else { return 0 };
        let Some(consumer) = hosted.consumers.get_mut(&request_id) else { return 0 };
        if turn == Turn::Granted {
            consumer.is_queued = false;
        }
        let consumer = *consumer;
        let read_offset = consumer.consume.from;
        let high_watermark = hosted.replica.high_watermark();
        if let Err(error) = hosted.check_consumer(&consumer) {
            self.complete_consumer(partition_id, request_id, Err(error));
            return 0;
        }
        if self.mailboxes.is_mailbox_dropped(request_id) {
            self.complete_consumer(partition_id, request_id, Err(PartitionRequestError::Busy));
            return 0;
        }
        let is_read_underway = consumer.pending_read.is_some() || consumer.is_queued;
        let read_end = match consumer.condition {
            WaitCondition::DeletionCommit(requested_start) => {
                self.advance_deletion(partition_id, request_id, requested_start);
                return 0;
            }
            // All other conditions need a committed record.
            _ if !consumer.has_new_records(high_watermark) || is_read_underway => return 0,
            WaitCondition::Epoch => {
                let batches = hosted.epoch_only_batch(read_offset).into_iter().collect();
                let answer = Answer::Consumed { batches, high_watermark };
                self.complete_consumer(partition_id, request_id, Ok(answer));
                return 0;
            }
            WaitCondition::Records { range_end: Some(range_end) } => {
                // Read at least one record, and only committed ones.
                range_end.clamp(read_offset.next(), high_watermark)
            }
            WaitCondition::Records { range_end: None } | WaitCondition::BatchBoundary(_) => high_watermark,
        };
        let mut bytes_max = to_usize(consumer.consume.bytes).min(self.settings.answer_bytes);
        if turn == Turn::Granted {
            bytes_max = bytes_max.min(self.mailboxes.queued_read_bytes_max(request_id));
        } else if let WaitCondition::Records { range_end } = consumer.condition {
            // Clients request ranges only while they read a backlog.
            let has_backlog = range_end.is_some();
            let must_wait = self.mailboxes.queue_if_blocked(
                request_id,
                hosted.estimate_bytes(read_offset..read_end, bytes_max),
                has_backlog,
            );
            if must_wait {
                hosted.consumers.insert(request_id, WaitingConsumer { is_queued: true, ..consumer });
                return 0;
            }
        }
        match hosted.locate_records(partition_id, read_offset..read_end, bytes_max) {
            RecordSource::InMemory(batches) => {
                let sent_bytes = charged_bytes(&batches);
                self.deliver_batches(partition_id, request_id, batches);
                sent_bytes
            }
            RecordSource::OnDisk(read) => {
                self.queue_read(Reader::Consumer(request_id), read);
                0
            }
        }
    }

    /// Handles the batches that were read from the disk for a consumer.
    pub(super) fn on_consumer_read(
        &mut self,
        partition_id: PartitionId,
        request_id: RequestId,
        batches: Vec<Batch>,
    ) {
        let hosted = HostedReplica::expect_in(&mut self.hosted, partition_id);
        let consumer = hosted.consumers.get_mut(&request_id).expect("the consumer waits");
        if batches.first().is_some_and(|batch| consumer.consume.from < batch.first) {
            // The log was trimmed meanwhile. The consumer gets its error when the partition is next processed.
            return;
        }
        consumer.high_watermark_at_read = Some(hosted.replica.high_watermark());
        self.deliver_batches(partition_id, request_id, batches);
    }

    /// Handles a failure to read the records for a consumer.
    pub(super) fn on_consumer_read_failure(&mut self, partition_id: PartitionId, request_id: RequestId) {
        let consumer =
            self.hosted.get_mut(&partition_id).and_then(|hosted| hosted.consumers.get_mut(&request_id));
        // A deletion only needs to know whether a batch begins at its offset. If the record there is unreadable, it reads the
        // previous record instead, and checks whether that batch ends at the offset.
        if let Some(consumer) = consumer
            && let WaitCondition::BatchBoundary(deletion_offset) = consumer.condition
            && consumer.consume.from == deletion_offset
        {
            consumer.consume.from = Offset::new(consumer.consume.from.value().saturating_sub(1));
            self.touched.insert(partition_id);
        } else {
            self.complete_consumer(partition_id, request_id, Err(RecordsError::Checksum.into()));
        }
    }

    /// Answers a consumer with the committed batches of a read. For a deletion, the read determines the new log start instead.
    fn deliver_batches(&mut self, partition_id: PartitionId, request_id: RequestId, mut batches: Vec<Batch>) {
        let hosted = HostedReplica::expect_in(&mut self.hosted, partition_id);
        let consumer = hosted.consumers.get_mut(&request_id).expect("the consumer waits");
        let high_watermark = hosted.replica.high_watermark();
        // A read returns at least one batch, even if it is not committed. Such a batch may still be lost, so it is not sent.
        batches.retain(|batch| batch.end() <= high_watermark);
        let Some(first_batch) = batches.first() else { return };
        if let WaitCondition::BatchBoundary(offset) = consumer.condition {
            // A log starts at a batch boundary, so the batch that contains the offset stays. A batch ends at the offset only if
            // `on_consumer_read_failure` has moved the read to the previous record.
            let new_start = if first_batch.end() == offset { offset } else { first_batch.first };
            consumer.condition = WaitCondition::DeletionCommit(new_start);
            self.touched.insert(partition_id);
            return;
        }
        if let WaitCondition::Records { range_end: Some(range_end) } = consumer.condition {
            batches.retain(|batch| batch.end() <= range_end);
        }
        self.complete_consumer(partition_id, request_id, Ok(Answer::Consumed { batches, high_watermark }));
    }

    /// Answers a waiting consumer, and removes it.
    pub(super) fn complete_consumer(
        &mut self,
        partition_id: PartitionId,
        request_id: RequestId,
        answer: Result<Answer, PartitionRequestError>,
    ) {
        let hosted = HostedReplica::expect_in(&mut self.hosted, partition_id);
        let consumer = hosted.consumers.remove(&request_id).expect("the consumer waits");
        self.consumer_deadlines.remove(&(consumer.deadline, (request_id, partition_id)));
        self.reply(request_id, answer);
    }

    /// Answers at most `count_max` consumers whose deadline has passed, with an error or with no records.
    ///
    /// A consumer for which there are records gets a new deadline instead.
    pub(super) fn expire_consumers(&mut self, now: Instant, count_max: usize) {
        for _ in 0..count_max {
            let Some((_, (request_id, partition_id))) = self.consumer_deadlines.pop_first_if_due(now) else {
                return;
            };
            let Some(hosted) = self.hosted.get_mut(&partition_id) else { continue };
            let Some(consumer) = hosted.consumers.get_mut(&request_id) else { continue };
            let high_watermark = hosted.replica.high_watermark();
            let has_new_records = consumer.has_new_records(high_watermark);
            let is_high_watermark_unknown = hosted.replica.latest() == Err(OffsetError::NotAvailable);
            let answer = match consumer.condition {
                WaitCondition::BatchBoundary(_) => Err(PartitionRequestError::NotAvailable),
                // A deletion commits like a write, so report what would reject a write: a new leader, or too small an ISR.
                WaitCondition::DeletionCommit(_) => match hosted.replica.check_can_produce(Acks::All) {
                    Ok(()) => Err(PartitionRequestError::TimedOut),
                    Err(error) => Err(error.into()),
                },
                // Its records are only delayed by a disk read or by the queue of its mailbox.
                _ if has_new_records && !self.mailboxes.is_mailbox_dropped(request_id) => {
                    consumer.deadline = now + WAIT_MAX;
                    self.consumer_deadlines.insert((consumer.deadline, (request_id, partition_id)));
                    self.touched.insert(partition_id);
                    continue;
                }
                // A new leader does not know the high watermark yet. An empty answer would tell the consumer that it has
                // read all committed records.
                _ if consumer.consume.from >= high_watermark && is_high_watermark_unknown => {
                    Err(PartitionRequestError::NotAvailable)
                }
                WaitCondition::Records { .. } | WaitCondition::Epoch => {
                    Ok(Answer::Consumed { batches: Vec::new(), high_watermark })
                }
            };
            self.complete_consumer(partition_id, request_id, answer);
        }
    }

    /// Sends an error to all waiting consumers of a replica that is being stopped.
    pub(super) fn fail_consumers(&mut self, partition_id: PartitionId, hosted: &mut HostedReplica) {
        let partition = &hosted.replica.view().partition;
        // Do not redirect a consumer back to this node.
        let leader = partition.leader.filter(|leader| *leader != self.own);
        let epoch = partition.leader_epoch;
        for (request_id, consumer) in core::mem::take(&mut hosted.consumers) {
            self.consumer_deadlines.remove(&(consumer.deadline, (request_id, partition_id)));
            self.reply(request_id, Err(PartitionRequestError::NotLeader { leader, address: None, epoch }));
        }
    }

    /// Builds an [`Answer::Offsets`] with the start, the high watermark and the end of a log.
    pub(super) fn offsets_answer(&self, partition_id: PartitionId) -> Result<Answer, PartitionRequestError> {
        let replica =
            self.replica(partition_id).ok_or(PartitionRequestError::PartitionUnknown(partition_id))?;
        self.offsets_answer_with_start(partition_id, replica.log().start)
    }

    /// Builds an [`Answer::Offsets`] that reports `start` as the start of the log.
    pub(super) fn offsets_answer_with_start(
        &self,
        partition_id: PartitionId,
        start: Offset,
    ) -> Result<Answer, PartitionRequestError> {
        // The end of the range is capped, so the answer has the real high watermark.
        let unbounded_end = Offset::new(u64::MAX);
        self.offsets_with_range(partition_id, start..unbounded_end)
    }

    /// Builds an [`Answer::Offsets`] with the range in which the client continues its search for `time`.
    ///
    /// See [`Chunks::search_by_timestamp`](crate::partition::retention::Chunks::search_by_timestamp).
    pub(super) fn offsets_for_time(
        &self,
        partition_id: PartitionId,
        time: WallSeconds,
    ) -> Result<Answer, PartitionRequestError> {
        let hosted =
            self.hosted.get(&partition_id).ok_or(PartitionRequestError::PartitionUnknown(partition_id))?;
        let search_range = hosted.chunks.search_by_timestamp(time);
        let start = hosted.replica.log().start;
        self.offsets_with_range(partition_id, search_range.start.max(start)..search_range.end.max(start))
    }

    /// Builds an [`Answer::Offsets`] with `reported_range` in place of the start and the high watermark.
    ///
    /// Both bounds are capped at the real high watermark.
    fn offsets_with_range(
        &self,
        partition_id: PartitionId,
        reported_range: Range<Offset>,
    ) -> Result<Answer, PartitionRequestError> {
        let hosted =
            self.hosted.get(&partition_id).ok_or(PartitionRequestError::PartitionUnknown(partition_id))?;
        let replica = &hosted.replica;
        let partition = &replica.view().partition;
        let high_watermark = replica
            .latest()
            .map_err(|error| convert_offset_error(error, partition.leader, partition.leader_epoch))?;
        Ok(Answer::Offsets {
            start: reported_range.start.min(high_watermark),
            high_watermark: reported_range.end.min(high_watermark),
            end: replica.log().end,
            followers: replica.followers(),
        })
    }
}

impl HostedReplica {
    /// Checks that a consumer can read from its offset, now or after the next commit.
    fn check_consumer(&self, consumer: &WaitingConsumer) -> Result<(), PartitionRequestError> {
        let WaitingConsumer { consume, condition, .. } = consumer;
        let replica = &self.replica;
        let partition = &replica.view().partition;
        let allows_follower_read = consume.from_anybody;
        if replica.leads().is_none() && !allows_follower_read {
            return Err(convert_offset_error(
                OffsetError::NotLeader,
                partition.leader,
                partition.leader_epoch,
            ));
        }
        let start = replica.log().start;
        let high_watermark = replica.high_watermark();
        let is_before_start = consume.from < start;
        // Only an established leader knows that nothing is committed beyond its high watermark.
        let is_established_leader = replica.latest().is_ok();
        let is_beyond_end = consume.from > high_watermark && is_established_leader;
        match condition {
            WaitCondition::DeletionCommit(_) => Ok(()),
            // Retention has deleted the records while the boundary was being read. A retry finds nothing to delete.
            WaitCondition::BatchBoundary(_) if is_before_start => Err(PartitionRequestError::NotAvailable),
            _ if is_before_start || is_beyond_end => {
                Err(PartitionRequestError::OutOfRange { start, end: high_watermark })
            }
            WaitCondition::Records { .. } | WaitCondition::Epoch | WaitCondition::BatchBoundary(_) => Ok(()),
        }
    }

    /// Returns a batch without records that has the leader epoch of the record at `offset`.
    fn epoch_only_batch(&self, offset: Offset) -> Option<Batch> {
        // The record at `offset` is the last one of a log that ends right after it.
        let epoch = self.replica.epochs().of_last_record(offset.next())?;
        Some(Batch {
            first: offset,
            epoch,
            count: 1,
            stamp: None,
            time: WallSeconds::UNKNOWN,
            records: Bytes::new(),
        })
    }
}
