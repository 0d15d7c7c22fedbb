//! The rules for the replies to producers and consumers.

use rivven_cluster::id::{Offset, RequestId};
use rivven_cluster::partition::replica::io::{Acks, Batch};
use rivven_cluster::partition::replicas::io::{Answer, PartitionRequest, PartitionRequestError, Produce};

use super::{Mark, World};

impl World {
    pub(super) fn check_reply(&mut self, request: RequestId, answer: &Result<Answer, PartitionRequestError>) {
        let partition_request = self.pending.remove(&request).expect("a request gets one reply");
        match (partition_request, answer) {
            (PartitionRequest::Produce(produce), Ok(Answer::Produced { first })) => match first {
                Some(first) => self.check_acknowledged(&produce, *first),
                None => assert_eq!(produce.acks, Acks::None, "an acknowledgment has no offset"),
            },
            (PartitionRequest::Produce(produce), Err(PartitionRequestError::OutOfSequence { expected })) => {
                assert!(self.replica().leads().is_some(), "a follower has judged a sequence number");
                let known = produce.stamp.and_then(|stamp| self.log.sequences.get(&stamp.producer));
                assert!(
                    known.is_none_or(|next| next == expected),
                    "the leader expects {expected}, not {known:?}"
                );
            }
            (PartitionRequest::Consume(consume), Ok(Answer::Consumed { batches, .. })) => {
                self.check_consumed(consume.from, batches);
            }
            (_, Err(_)) => {}
            (partition_request, Ok(answer)) => panic!("{answer:?} does not answer {partition_request:?}"),
        }
    }

    fn check_acknowledged(&mut self, produce: &Produce, first: Offset) {
        // A retry is acknowledged even after its batch was deleted.
        if first < self.log.start {
            return;
        }
        let batch = self.log.at(first).expect("an acknowledged batch is in the log");
        assert_eq!(
            (batch.first, batch.count, batch.stamp),
            (first, produce.count, produce.stamp),
            "another batch was acknowledged"
        );
        if produce.acks == Acks::All {
            assert!(batch.end() <= self.replica().high_watermark(), "{batch:?} is not committed");
        }
        // A retry may find a batch that the peer has called committed without waiting for this node.
        if produce.stamp.is_none() {
            assert_eq!(
                self.durable.at(first).map(|it| &it.records),
                Some(&produce.records),
                "{batch:?} is not durable"
            );
        }
        self.marks.add(Mark::Acknowledged, 1);
    }

    fn check_consumed(&mut self, mut next: Offset, batches: &[Batch]) {
        for batch in batches {
            assert!((batch.first..batch.end()).contains(&next), "a consumer at {next} got {batch:?}");
            assert!(batch.end() <= self.replica().high_watermark(), "{batch:?} is not committed");
            if self.log.start <= next {
                assert_eq!(Some(batch), self.log.at(next), "a consumer got a batch that is not in the log");
            }
            next = batch.end();
            self.marks.add(Mark::Consumed, 1);
        }
    }
}
