//! The rules for the replies to producers and consumers.

use rivven_cluster::id::{Offset, RequestId};
use rivven_cluster::partition::replica::io::{Acks, Batch};
use rivven_cluster::partition::replicas::io::{Answer, PartitionRequest, PartitionRequestError, Produce};

use super::{Mark, World};

impl World {
    pub(super) fn check_reply(
        &mut self,
        request_id: RequestId,
        answer: &Result<Answer, PartitionRequestError>,
    ) {
        let partition_request = self.pending_requests.remove(&request_id).expect("a request gets one reply");
        match (partition_request, answer) {
            (PartitionRequest::Produce(produce), Ok(Answer::Produced { first: Some(first_offset) })) => {
                self.check_acknowledged(&produce, *first_offset);
            }
            (PartitionRequest::Produce(produce), Ok(Answer::Produced { first: None })) => {
                assert_eq!(produce.acks, Acks::None, "an acknowledgment has no offset");
            }
            (PartitionRequest::Produce(produce), Err(PartitionRequestError::OutOfSequence { expected })) => {
                self.check_out_of_sequence(&produce, *expected);
            }
            (PartitionRequest::Consume(consume), Ok(Answer::Consumed { batches, .. })) => {
                self.check_consumed(consume.from, batches);
            }
            // Any request may fail with one of the other errors.
            (_, Err(_)) => {}
            (partition_request, Ok(answer)) => panic!("{answer:?} does not answer {partition_request:?}"),
        }
    }

    /// Checks the sequence number that the leader expects against the model, if the model knows the producer.
    fn check_out_of_sequence(&self, produce: &Produce, expected_sequence: u64) {
        assert!(self.is_leader(), "a follower has judged a sequence number");
        // A stamp is the ID and the sequence number of an idempotent producer.
        let Some(stamp) = produce.stamp else { return };
        let modeled_sequence = self.log.next_sequences.get(&stamp.producer);
        assert!(
            modeled_sequence.is_none() || modeled_sequence == Some(&expected_sequence),
            "the leader expects {expected_sequence}, not {modeled_sequence:?}"
        );
    }

    /// Checks that the acknowledged batch is in the log at `first_offset`, and as safe as its `acks` require.
    fn check_acknowledged(&mut self, produce: &Produce, first_offset: Offset) {
        // A retry is acknowledged even after its batch was deleted.
        if first_offset < self.log.start {
            return;
        }
        let batch = self.log.batch_at(first_offset).expect("an acknowledged batch is in the log");
        assert_eq!(
            (batch.first, batch.count, batch.stamp),
            (first_offset, produce.count, produce.stamp),
            "another batch was acknowledged"
        );
        if produce.acks == Acks::All {
            assert!(batch.end() <= self.replica().high_watermark(), "{batch:?} is not committed");
        }
        // A retry may be acknowledged for a batch that the node has fetched as a follower. That batch need not be durable
        // yet, because the faulty peer commits without waiting for the node.
        let may_be_retry = produce.stamp.is_some();
        if !may_be_retry {
            assert_eq!(
                self.durable_log.batch_at(first_offset).map(|durable_batch| &durable_batch.records),
                Some(&produce.records),
                "{batch:?} is not durable"
            );
        }
        self.marks.add(Mark::Acknowledged, 1);
    }

    /// Checks that a consumer gets consecutive, committed batches of the log from `requested_offset` on.
    fn check_consumed(&mut self, requested_offset: Offset, batches: &[Batch]) {
        let mut next_offset = requested_offset;
        for batch in batches {
            assert!(
                (batch.first..batch.end()).contains(&next_offset),
                "a consumer at {next_offset} got {batch:?}"
            );
            assert!(batch.end() <= self.replica().high_watermark(), "{batch:?} is not committed");
            // Retention may have deleted the batch since it was read.
            if self.log.start <= next_offset {
                assert_eq!(
                    Some(batch),
                    self.log.batch_at(next_offset),
                    "a consumer got a batch that is not in the log"
                );
            }
            next_offset = batch.end();
            self.marks.add(Mark::Consumed, 1);
        }
    }
}
