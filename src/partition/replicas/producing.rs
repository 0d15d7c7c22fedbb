//! Dispatches the requests of clients, and handles produce requests, including the deduplication of retried batches.
//!
//! A [`Question`] is a request for one partition. It arrives alone, or with others in an [exchange](super::exchange): a long
//! poll for many partitions. A [`Stamp`] is the producer ID and the sequence number of a batch. A [`Sequel`] is the result of
//! checking that number.

use core::cmp::Ordering;
use core::time::Duration;

use super::Replicas;
use super::exchange::{Addressed, Exchange, Question};
use super::hosted::WaitCondition;
use super::io::{Answer, PartitionRequest, PartitionRequestError, Produce};
use crate::base::id::{LeaderEpoch, Offset, PartitionId, RequestId};
use crate::base::primitives::{to_u64, to_usize};
use crate::base::time::Instant;
use crate::partition::records;
use crate::partition::replica;
use crate::partition::replica::io::{Acks, ProduceError, Stamp};
use crate::partition::replica::producers::{Producers, Sequel};

/// Minimum and maximum time that a producer waits for an acknowledgment.
const PRODUCE_TIMEOUT_MIN: Duration = Duration::from_millis(1);
const PRODUCE_TIMEOUT_MAX: Duration = Duration::from_secs(300);

/// The response to a produce request whose base offset is not reported: a dry run, or one with [`Acks::None`].
const PRODUCED_WITHOUT_OFFSET: Answer = Answer::Produced { first: None };

/// The checks that a batch must pass before it is appended.
struct AppendChecks {
    /// A batch that the log must already contain.
    preceding_batch: Option<Stamp>,
    /// Classifies a batch as next in sequence, a duplicate or out of sequence, given its stamp and its record count.
    ///
    /// [`Producers::judge`] requires consecutive sequence numbers. [`Producers::check_with_fencing`] allows gaps, and rejects a
    /// batch that a later batch of its producer has overtaken.
    check_sequence: fn(&Producers, Stamp, u32) -> Sequel,
}

impl Replicas {
    /// Handles a request of a producer or a consumer, which gets exactly one [`Output::Reply`].
    ///
    /// If the request carries a leader epoch, it fails unless this node knows the same epoch (KIP-320).
    ///
    /// [`Output::Reply`]: super::io::Output::Reply
    pub fn handle_ask(
        &mut self,
        now: Instant,
        request_id: RequestId,
        (partition_id, expected_epoch): (PartitionId, Option<LeaderEpoch>),
        request: PartitionRequest,
    ) {
        self.handle_question(now, request_id, partition_id, expected_epoch, Question::Plain(request));
    }

    /// Handles an exchange, and returns whether it was admitted. If so, it gets one reply from
    /// [`poll_exchange_reply`](Self::poll_exchange_reply).
    ///
    /// An exchange is rejected if too many requests are pending or the feature level is too low. `authorize` may reject single
    /// questions.
    pub(crate) fn handle_exchange(
        &mut self,
        now: Instant,
        request_id: RequestId,
        exchange: Exchange,
        authorize: impl Fn(&Addressed) -> Result<(), PartitionRequestError>,
    ) -> bool {
        if !self.supports_exchanges() {
            return false;
        }
        let node_epoch = self.session;
        let sessions_max = self.settings.waiting_max;
        // Each client session has a mailbox, which collects the answers to its questions.
        let is_admitted = self.mailboxes.try_admit(now, node_epoch, sessions_max, request_id, &exchange);
        if !is_admitted {
            return false;
        }
        for (tag, addressed) in exchange.questions {
            let question_id = self.mailboxes.register_question(exchange.session, tag, &addressed);
            if let Err(error) = authorize(&addressed) {
                self.reply(question_id, Err(error));
                continue;
            }
            let Addressed { partition: partition_id, epoch: expected_epoch, question } = addressed;
            self.handle_question(now, question_id, partition_id, Some(expected_epoch), question);
        }
        true
    }

    fn handle_question(
        &mut self,
        now: Instant,
        request_id: RequestId,
        partition_id: PartitionId,
        expected_epoch: Option<LeaderEpoch>,
        question: Question,
    ) {
        if let Err(error) = self.dispatch_question(now, request_id, partition_id, expected_epoch, question) {
            self.reply(request_id, Err(error));
        }
    }

    /// Responds to a request, or parks it at its partition. If this returns an error, the caller must send it as the response.
    fn dispatch_question(
        &mut self,
        now: Instant,
        request_id: RequestId,
        partition_id: PartitionId,
        expected_epoch: Option<LeaderEpoch>,
        question: Question,
    ) -> Result<(), PartitionRequestError> {
        self.check_leader_epoch(partition_id, expected_epoch)?;
        match question {
            Question::Plain(PartitionRequest::Produce(produce)) => {
                let checks = AppendChecks { preceding_batch: None, check_sequence: Producers::judge };
                self.handle_produce(now, partition_id, request_id, checks, produce)?;
            }
            Question::After(preceding_batch, produce) => {
                let checks =
                    AppendChecks { preceding_batch: Some(preceding_batch), check_sequence: Producers::judge };
                self.handle_produce(now, partition_id, request_id, checks, produce)?;
            }
            Question::Fencing(preceding_batch, produce) => {
                let checks = AppendChecks { preceding_batch, check_sequence: Producers::check_with_fencing };
                self.handle_produce(now, partition_id, request_id, checks, produce)?;
            }
            // A dry run of a produce request.
            Question::Admits(acks, batch_bytes) => {
                self.check_can_produce(partition_id, acks, to_usize(batch_bytes))?;
                self.reply(request_id, Ok(PRODUCED_WITHOUT_OFFSET));
            }
            Question::Search(timestamp) => {
                let offsets = self.offsets_for_time(partition_id, timestamp)?;
                self.reply(request_id, Ok(offsets));
            }
            Question::Plain(PartitionRequest::Consume(consume)) => {
                let condition = WaitCondition::Records { range_end: None };
                self.register_consumer(now, partition_id, request_id, consume, condition)?;
            }
            Question::Range(consume, range_end) => {
                let condition = WaitCondition::Records { range_end: Some(range_end) };
                self.register_consumer(now, partition_id, request_id, consume, condition)?;
            }
            // A lookup of the leader epoch of a record.
            Question::Epoch(consume) => {
                self.register_consumer(now, partition_id, request_id, consume, WaitCondition::Epoch)?;
            }
            Question::Plain(PartitionRequest::Offsets) => {
                let offsets = self.offsets_answer(partition_id)?;
                self.reply(request_id, Ok(offsets));
            }
            Question::Delete(offset) => self.handle_delete_request(now, partition_id, request_id, offset)?,
        }
        Ok(())
    }

    /// Returns an error if the client expects a different leader epoch than the one that this node knows.
    fn check_leader_epoch(
        &self,
        partition_id: PartitionId,
        expected_epoch: Option<LeaderEpoch>,
    ) -> Result<(), PartitionRequestError> {
        let Some(expected_epoch) = expected_epoch else { return Ok(()) };
        // The handler of the request reports an unknown partition.
        let Some(replica) = self.replica(partition_id) else { return Ok(()) };
        let current_epoch = replica.view().partition.leader_epoch;
        match expected_epoch.cmp(&current_epoch) {
            Ordering::Less => Err(PartitionRequestError::EpochFenced { current: current_epoch }),
            Ordering::Equal => Ok(()),
            Ordering::Greater => Err(PartitionRequestError::EpochUnknown { current: current_epoch }),
        }
    }

    /// Appends a batch if it passes `checks`. A duplicate is acknowledged without being appended again.
    fn handle_produce(
        &mut self,
        now: Instant,
        partition_id: PartitionId,
        request_id: RequestId,
        checks: AppendChecks,
        produce: Produce,
    ) -> Result<(), PartitionRequestError> {
        self.validate_produce(&produce)?;
        let AppendChecks { preceding_batch, check_sequence } = checks;
        let Produce { acks, timeout, count: record_count, stamp: producer_sequence, records } = produce;
        let wall_clock_time = self.timestamp_for_append(now);
        let hosted = self
            .hosted
            .get_mut(&partition_id)
            .ok_or(PartitionRequestError::PartitionUnknown(partition_id))?;
        let timestamp = hosted.chunks.next_timestamp(wall_clock_time);
        let deadline = now + timeout.clamp(PRODUCE_TIMEOUT_MIN, PRODUCE_TIMEOUT_MAX);
        let sequence_check = match producer_sequence {
            Some(producer_sequence) => check_sequence(&hosted.producers, producer_sequence, record_count),
            // Without a producer ID there is no sequence to check.
            None => Sequel::Next,
        };
        let is_leader = hosted.replica.leads().is_some();
        match sequence_check {
            // Only a leader knows which batch is missing. On any other replica, `Replica::produce` below fails with `NotLeader`.
            Sequel::Gap { expected } if is_leader => {
                return Err(PartitionRequestError::OutOfSequence { expected });
            }
            // A duplicate is acknowledged once the original batch satisfies `acks`.
            Sequel::Repeats(original_batch) => {
                hosted.replica.produced_before(request_id, acks, deadline, original_batch);
            }
            // The batch that must precede this one is not in the log.
            Sequel::Next
                if preceding_batch.is_some_and(|batch| !hosted.producers.contains_batch_or_later(batch)) =>
            {
                return Err(PartitionRequestError::NotAvailable);
            }
            Sequel::Next | Sequel::Gap { .. } => {
                let log = hosted.replica.log();
                // Followers reject a batch whose offsets overflow.
                let would_overflow = log.end.value().checked_add(record_count.into()).is_none();
                if is_leader && would_overflow {
                    return Err(PartitionRequestError::OutOfRange {
                        start: log.start,
                        end: hosted.replica.high_watermark(),
                    });
                }
                hosted.replica.produce(replica::Produce {
                    request: request_id,
                    acks,
                    until: deadline,
                    count: record_count,
                    stamp: producer_sequence,
                    time: timestamp,
                    records,
                });
            }
        }
        if acks == Acks::None {
            self.reply(request_id, Ok(PRODUCED_WITHOUT_OFFSET));
        } else {
            self.waiting_producer_count += 1;
            self.arrivals.record_arrival(request_id, now);
        }
        self.apply_effects(partition_id);
        Ok(())
    }

    /// Checks that a producer's records can be accepted.
    fn validate_produce(&self, produce: &Produce) -> Result<(), PartitionRequestError> {
        let batch_bytes = produce.records.len();
        let batch_bytes_max = self.settings.batch_bytes_max;
        if batch_bytes > batch_bytes_max {
            return Err(PartitionRequestError::TooLarge {
                length: to_u64(batch_bytes),
                limit: to_u64(batch_bytes_max),
            });
        }
        if produce.count == 0 {
            return Err(PartitionRequestError::Malformed(records::RecordsError::Count));
        }
        let is_idempotent = produce.stamp.is_some();
        if is_idempotent && produce.acks != Acks::All {
            return Err(PartitionRequestError::StampWithoutAll);
        }
        records::check_count(&produce.records, produce.count)?;
        if !self.supports_opaque_batches() && records::opaque_header(&produce.records).is_some() {
            // Nodes do not parse the records of an opaque batch. Until the cluster supports such batches, they count as malformed.
            return Err(records::RecordsError::Count.into());
        }
        self.check_capacity(batch_bytes)
    }

    /// Returns whether the producer state of a replica contains this batch, or a later one of the same producer.
    #[doc(hidden)]
    #[must_use]
    pub fn remembers(&self, partition_id: PartitionId, producer_sequence: Stamp) -> bool {
        self.hosted
            .get(&partition_id)
            .is_some_and(|hosted| hosted.producers.contains_batch_or_later(producer_sequence))
    }

    /// Checks whether a batch of this many bytes would be accepted now.
    fn check_can_produce(
        &self,
        partition_id: PartitionId,
        acks: Acks,
        batch_bytes: usize,
    ) -> Result<(), PartitionRequestError> {
        self.check_capacity(batch_bytes)?;
        let replica =
            self.replica(partition_id).ok_or(PartitionRequestError::PartitionUnknown(partition_id))?;
        Ok(replica.check_can_produce(acks)?)
    }

    fn check_capacity(&self, batch_bytes: usize) -> Result<(), PartitionRequestError> {
        let has_too_many_requests = self.waiting_producer_count >= self.settings.waiting_max;
        let is_busy = self.is_disk_busy_for_batch(batch_bytes) || has_too_many_requests;
        if is_busy { Err(PartitionRequestError::Busy) } else { Ok(()) }
    }

    /// Returns the arrival times of the produce requests that were answered since the last call, for latency metrics.
    pub(crate) fn drain_answered_arrival_times(&mut self) -> impl Iterator<Item = Instant> {
        self.arrivals.drain()
    }

    pub(super) fn reply_to_producer(&mut self, request_id: RequestId, result: Result<Offset, ProduceError>) {
        self.waiting_producer_count -= 1;
        self.arrivals.record_answer(request_id);
        let answer = result.map(|base_offset| Answer::Produced { first: Some(base_offset) });
        self.reply(request_id, answer.map_err(PartitionRequestError::from));
    }
}
