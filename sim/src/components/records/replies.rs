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
            (PartitionRequest::Produce(produce), Ok(Answer::Produced { first: first_offset })) => {
                match first_offset {
                    Some(first_offset) => self.check_acknowledged(&produce, *first_offset),
                    None => assert_eq!(produce.acks, Acks::None, "an acknowledgment has no offset"),
                }
            }
            (PartitionRequest::Produce(produce), Err(PartitionRequestError::OutOfSequence { expected })) => {
                assert!(self.replica().leads().is_some(), "a follower has judged a sequence number");
                let modeled_next_sequence =
                    produce.stamp.and_then(|stamp| self.log.next_sequences.get(&stamp.producer));
                assert!(
                    modeled_next_sequence.is_none_or(|next_sequence| next_sequence == expected),
                    "the leader expects {expected}, not {modeled_next_sequence:?}"
                );
            }
            (PartitionRequest::Consume(consume), Ok(Answer::Consumed { batches, .. })) => {
                self.check_consumed(consume.from, batches);
            }
            (_, Err(_)) => {}
            (partition_request, Ok(answer)) => panic!("{answer:?} does not answer {partition_request:?}"),
        }
    }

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
        // A retry may find a batch that the peer has called committed without waiting for this node.
        if produce.stamp.is_none() {
            assert_eq!(
                self.durable_log.batch_at(first_offset).map(|durable_batch| &durable_batch.records),
                Some(&produce.records),
                "{batch:?} is not durable"
            );
        }
        self.marks.add(Mark::Acknowledged, 1);
    }

    fn check_consumed(&mut self, mut next_offset: Offset, batches: &[Batch]) {
        for batch in batches {
            assert!(
                (batch.first..batch.end()).contains(&next_offset),
                "a consumer at {next_offset} got {batch:?}"
            );
            assert!(batch.end() <= self.replica().high_watermark(), "{batch:?} is not committed");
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
