//! A batch in flight, and the callers that wait for its records.

use std::collections::VecDeque;
use std::sync::Arc;

use tokio::time::Instant;

use super::queued::{Caller, ProduceFailure, Written};

use crate::base::primitives::to_u64;
use crate::client::{ProducerSlot, Unanswered};
use crate::partition::replica::io::Stamp;
use crate::partition::replicas::io::Answer;
use crate::quic::client::leader_request::{LeaderRequest, RequestOutcome, TargetPartition};
use crate::quic::client::rounds::Round;

pub(super) struct InFlightBatch {
    pub(super) request: LeaderRequest,
    /// The producer ID and sequence number that the batch occupies. `None` unless the producer is idempotent.
    pub(super) producer_slot: Option<ProducerSlot>,
    /// Size of the batch when it was first sent.
    pub(super) payload_bytes: usize,
    /// The caller of each record that has not expired, in the order of the records.
    callers: VecDeque<Caller>,
    /// Number of expired records that are still in the batch. They precede those of `callers`.
    expired_record_count: u64,
    /// A guard for the *round*, the batches that were sent together with this one. The round completes when all guards are dropped.
    _round: Option<Arc<Round>>,
}

impl InFlightBatch {
    pub(super) fn new(
        request: LeaderRequest,
        producer_slot: Option<ProducerSlot>,
        payload_bytes: usize,
        callers: VecDeque<Caller>,
        round: Option<Arc<Round>>,
    ) -> InFlightBatch {
        InFlightBatch {
            request,
            producer_slot,
            payload_bytes,
            callers,
            expired_record_count: 0,
            _round: round,
        }
    }

    /// Returns the producer ID and sequence number of the batch, if the producer is idempotent.
    pub(super) fn stamp(&self) -> Option<Stamp> {
        self.producer_slot.as_ref().map(ProducerSlot::stamp)
    }

    /// Returns the time at which the next record expires, or `None` if all have expired.
    pub(super) fn next_expiry_at(&self) -> Option<Instant> {
        self.callers.front().map(|caller| caller.deadline)
    }

    /// Notifies the callers whose deadlines have passed. Their records stay in the batch if a leader may have written it.
    ///
    /// Returns whether the batch still has records.
    pub(super) fn expire_records(&mut self, target: &TargetPartition) -> bool {
        let now = Instant::now();
        let newly_expired_count = self.callers.iter().take_while(|caller| caller.deadline <= now).count();
        if newly_expired_count == 0 {
            return true;
        }
        let kept_count = self.callers.len() - newly_expired_count;
        // `Some` if no leader can have written the batch. The request has then dropped the expired records.
        let delay_reason = self.request.trim_if_unwritten(target, kept_count);
        let is_trimmed = delay_reason.is_some();
        let batch_result = match (delay_reason, self.request.outcome()) {
            (Some(reason), _) => Err(ProduceFailure::TooLate(reason)),
            // The batch has its outcome, and waits only for the batches before it.
            (None, Some(outcome)) => first_record_result(&outcome),
            (None, None) => Err(ProduceFailure::Unknown("no answer in time".to_owned())),
        };
        notify_callers(self.callers.drain(..newly_expired_count), self.expired_record_count, &batch_result);
        if is_trimmed {
            self.expired_record_count = 0;
            kept_count > 0
        } else {
            self.expired_record_count += to_u64(newly_expired_count);
            true
        }
    }

    /// Notifies the remaining callers, and returns the result of the request, which must have ended.
    pub(super) fn report_to_callers(self) -> Result<Answer, Unanswered> {
        let outcome = self.request.into_outcome();
        let batch_result = first_record_result(&outcome);
        if let Err(error) = &batch_result {
            tracing::debug!("a batch of {} bytes: {error}", self.payload_bytes);
        }
        notify_callers(self.callers.into_iter(), self.expired_record_count, &batch_result);
        outcome.result
    }
}

/// Returns the result for the first record of a batch. Those of the other records differ only in their offsets.
fn first_record_result(outcome: &RequestOutcome) -> Result<Written, ProduceFailure> {
    match (&outcome.route, outcome.result.clone()) {
        (Some(route), Ok(Answer::Produced { first: first_offset })) => {
            Ok(Written { partition: route.partition, offset: first_offset })
        }
        (_, Ok(_)) => Err(ProduceFailure::Unknown("unexpected answer".to_owned())),
        (_, Err(Unanswered::Failed(error))) => Err(error.into()),
        (_, Err(Unanswered::TooLate(reason))) => Err(ProduceFailure::TooLate(reason)),
        (_, Err(Unanswered::Refused(error))) => Err(error.into()),
        (_, Err(Unanswered::Unknown(reason))) => Err(ProduceFailure::Unknown(reason)),
    }
}

/// Sends each caller the result for its record. The records are consecutive, and start at `start_index` in the batch.
///
/// The offset in `batch_result` is that of the batch's first record.
fn notify_callers(
    callers: impl Iterator<Item = Caller>,
    start_index: u64,
    batch_result: &Result<Written, ProduceFailure>,
) {
    for (caller, index_in_batch) in callers.zip(start_index..) {
        let mut record_result = batch_result.clone();
        if let Ok(Written { offset: Some(offset), .. }) = &mut record_result {
            *offset = offset.plus(index_in_batch);
        }
        // The call may have been cancelled.
        let _ = caller.result_sender.send(record_result);
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use tokio::sync::oneshot;
    use tokio::time::sleep;

    use super::*;
    use crate::base::id::Offset;
    use crate::client::Payload;
    use crate::partition::replica::io::Acks;
    use crate::partition::replicas::exchange::Question;
    use crate::partition::replicas::io::{PartitionRequest, Produce};
    use crate::quic::client::leader_request::NewBatch;
    use crate::quic::client::tests::script::{Cluster, SECOND, record};

    #[tokio::test(start_paused = true)]
    async fn expired_record_leaves_its_batch_only_if_that_was_not_sent() {
        let first = Some(Offset::new(7));
        for (is_sent, answer, expected) in [
            (false, None, Err(ProduceFailure::TooLate("the batch was not sent in time".to_owned()))),
            (true, None, Err(ProduceFailure::Unknown("no answer in time".to_owned()))),
            (true, Some(Ok(Answer::Produced { first })), Ok(first)),
        ] {
            let manager = Cluster::at_level(6).answers(answer).manager().await;
            let target = TargetPartition { manager, topic: "t".to_owned(), number: 0 };
            let client = target.manager.client();
            let produce =
                Produce { acks: Acks::All, timeout: SECOND, count: 1, stamp: None, records: Bytes::new() };
            let question = Question::Plain(PartitionRequest::Produce(produce));
            let payload = Payload::of(vec![record()]);
            let batch = NewBatch {
                payload,
                predecessor: None,
                retry_window: SECOND,
                was_previous_batch_refused: false,
            };
            let request = LeaderRequest::begin_batch(&target, question, client.now() + SECOND, batch);
            let (result_sender, mut written) = oneshot::channel();
            let callers = [Caller {
                deadline: Instant::now(),
                result_sender,
                _write_guard: client.begin_write().await.unwrap(),
            }];
            let mut batch = InFlightBatch::new(request, None, 0, callers.into(), None);
            if is_sent {
                sleep(SECOND).await;
            }
            assert_eq!(batch.expire_records(&target), is_sent);
            assert_eq!(written.try_recv().unwrap().map(|written| written.offset), expected);
        }
    }
}
