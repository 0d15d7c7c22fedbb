//! The producer IDs and sequence numbers that make a producer idempotent.

use super::partition_call::Unanswered;
use crate::base::id::ProducerId;
use crate::base::rng::Stream;
use crate::partition::replica::io::Stamp;
use crate::partition::replicas::io::{Answer, PartitionRequestError};

/// Tracks the [`Stamp`] (producer ID and sequence number) for the next batch of one partition.
///
/// Each retry of a batch carries the same values, so the leader can drop duplicates. If the outcome of a batch remains
/// unknown, the producer continues under a new ID, because the old batch may still arrive.
#[derive(Clone, Debug)]
#[doc(alias = "ProducerSequence")]
pub struct Stamps {
    next_stamp: Stamp,
    /// Random stream from which new producer IDs are drawn.
    id_rng: Stream,
}

impl Stamps {
    /// Starts at sequence number 0 with a unique producer ID. Later IDs are drawn from `id_rng`.
    #[must_use]
    pub fn new(producer: ProducerId, id_rng: Stream) -> Stamps {
        Stamps { next_stamp: Stamp { producer, sequence: 0 }, id_rng }
    }

    /// Returns the producer ID and sequence number for the next batch.
    #[must_use]
    pub fn next(&self) -> Stamp {
        self.next_stamp
    }

    /// Handles the outcome of a batch of `record_count` records that was sent with [`next`](Self::next).
    pub fn ended(&mut self, outcome: &Result<Answer, Unanswered>, record_count: u32) {
        match outcome {
            Ok(Answer::Produced { .. }) => self.next_stamp.sequence += u64::from(record_count),
            // The leader has lost earlier batches, or this one may still arrive. An answer of the wrong kind leaves the
            // outcome unknown, too.
            Err(
                Unanswered::Refused(PartitionRequestError::OutOfSequence { .. }) | Unanswered::Unknown(_),
            )
            | Ok(Answer::Consumed { .. } | Answer::Offsets { .. }) => {
                self.next_stamp = Stamp { producer: ProducerId::new(self.id_rng.draw()), sequence: 0 };
            }
            // Nothing was written, and no copy of the batch is in flight, so the next batch reuses the stamp.
            Err(Unanswered::Refused(_) | Unanswered::Failed(_) | Unanswered::TooLate(_)) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::id::Offset;
    use crate::base::rng::Seed;

    #[test]
    fn a_producer_continues_under_a_new_id_after_a_batch_that_may_still_arrive() {
        let mut stamps = Stamps::new(ProducerId::new(1), Seed::new(1).stream("ids", 0));
        stamps.ended(&Ok(Answer::Produced { first: Some(Offset::default()) }), 3);
        stamps.ended(&Err(Unanswered::TooLate("no leader".to_owned())), 9);
        stamps.ended(&Err(Unanswered::Refused(PartitionRequestError::StampWithoutAll)), 9);
        assert_eq!(stamps.next(), Stamp { producer: ProducerId::new(1), sequence: 3 });
        stamps.ended(&Err(Unanswered::Unknown("no answer".to_owned())), 9);
        assert_eq!(stamps.next().sequence, 0);
        assert_ne!(stamps.next().producer, ProducerId::new(1));
    }
}
