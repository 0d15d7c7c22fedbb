//! The state of a producer in one partition, from which each batch in flight gets its producer ID and sequence number.

use super::partition_call::Unanswered;
use super::stamps::Stamps;
use crate::base::id::ProducerId;
use crate::base::rng::{Seed, Stream};
use crate::partition::replica::io::Stamp;
use crate::partition::replica::producers::PRODUCER_SLOTS;
use crate::partition::replicas::exchange::Question;
use crate::partition::replicas::io::{Answer, PartitionRequest, Produce};

/// The producer IDs of one producer in one partition.
pub(crate) struct ProducerState {
    /// Sequence number of the next batch, whichever slot it gets.
    sequence: u64,
    /// The IDs of the [slots](crate::partition::replica::producers#fencing) without a batch in flight. The last one is used next.
    idle_ids: Vec<ProducerId>,
    /// Unrelated IDs without a batch in flight, for a cluster below the feature level of fencing.
    idle_unfenced_stamps: Vec<Stamps>,
    id_rng: Stream,
}

/// The producer ID and the sequence number of one batch in flight.
pub(crate) enum ProducerSlot {
    Fencing(Stamp),
    Unfenced(Box<Stamps>),
}

impl ProducerState {
    pub(crate) fn new(mut id_rng: Stream) -> ProducerState {
        // The IDs of one producer form an aligned block.
        let first_id = id_rng.draw() / PRODUCER_SLOTS * PRODUCER_SLOTS;
        let idle_ids = (0..PRODUCER_SLOTS).rev().map(|slot| ProducerId::new(first_id + slot)).collect();
        ProducerState { sequence: 0, idle_ids, idle_unfenced_stamps: Vec::new(), id_rng }
    }

    /// Returns the slot for a batch of `record_count` records. At most [`PRODUCER_SLOTS`] batches may be in flight.
    pub(crate) fn begin(&mut self, record_count: u32, has_fencing: bool) -> ProducerSlot {
        if has_fencing && let Some(producer) = self.idle_ids.pop() {
            let sequence = self.sequence;
            self.sequence += u64::from(record_count);
            return ProducerSlot::Fencing(Stamp { producer, sequence });
        }
        let stamps = self.idle_unfenced_stamps.pop().unwrap_or_else(|| {
            let later_id_rng = Seed::new(self.id_rng.draw()).stream("producer of a partition", 0);
            Stamps::new(ProducerId::new(self.id_rng.draw()), later_id_rng)
        });
        ProducerSlot::Unfenced(Box::new(stamps))
    }

    /// Takes back the slot of a batch that no leader has written, or ever will.
    pub(crate) fn abandon(&mut self, slot: ProducerSlot) {
        match slot {
            ProducerSlot::Fencing(stamp) => self.idle_ids.push(stamp.producer),
            // A batch in flight may wait for this sequence number, so no other one may get it.
            ProducerSlot::Unfenced(_) => {}
        }
    }

    /// Takes back the slot of a batch of `record_count` records that is not sent again.
    pub(crate) fn end(
        &mut self,
        slot: ProducerSlot,
        outcome: &Result<Answer, Unanswered>,
        record_count: u32,
    ) {
        match slot {
            ProducerSlot::Fencing(stamp) => self.idle_ids.push(stamp.producer),
            ProducerSlot::Unfenced(mut stamps) => {
                stamps.ended(outcome, record_count);
                self.idle_unfenced_stamps.push(*stamps);
            }
        }
    }
}

impl ProducerSlot {
    pub(crate) fn stamp(&self) -> Stamp {
        match self {
            ProducerSlot::Fencing(stamp) => *stamp,
            ProducerSlot::Unfenced(stamps) => stamps.next(),
        }
    }

    /// Returns the question that appends the batch of this slot.
    pub(crate) fn question(&self, produce: Produce) -> Question {
        let produce = Produce { stamp: Some(self.stamp()), ..produce };
        match self {
            ProducerSlot::Fencing(_) => Question::Fencing(None, produce),
            ProducerSlot::Unfenced(_) => Question::Plain(PartitionRequest::Produce(produce)),
        }
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn batch_beyond_the_last_lane_gets_an_unrelated_producer_id() {
        let mut producer_state = ProducerState::new(Seed::new(1).stream("producers", 0));
        let busy: Vec<ProducerId> =
            (0..PRODUCER_SLOTS).map(|_| producer_state.begin(1, true).stamp().producer).collect();
        let surplus = producer_state.begin(1, true);
        assert!(matches!(surplus, ProducerSlot::Unfenced(_)));
        assert!(!busy.contains(&surplus.stamp().producer));
    }
}
