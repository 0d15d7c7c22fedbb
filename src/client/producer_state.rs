//! The state of a producer in one partition, from which each batch in flight gets its producer ID and sequence number.
//!
//! Together, these two are the batch's [`Stamp`]. A producer ID has at most one batch in flight, so a producer that pipelines batches
//! needs several IDs, its *slots*. With [fencing](crate::partition::replica::producers#fencing), the slots are consecutive IDs that
//! share their sequence numbers. In a cluster whose feature level is too low for that, each slot is an unrelated ID with its own.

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
    /// Sequence number of the next batch with fencing, whichever slot it gets.
    next_sequence: u64,
    /// The producer IDs of the fencing slots without a batch in flight. The last one is used next.
    idle_ids: Vec<ProducerId>,
    /// The unfenced slots without a batch in flight.
    idle_unfenced_stamps: Vec<Stamps>,
    /// Source of random producer IDs.
    id_rng: Stream,
}

/// The producer ID and the sequence number of one batch in flight.
pub(crate) enum ProducerSlot {
    /// One of the consecutive IDs. Once its batch is in the log, the leader rejects the producer's batches with lower
    /// sequence numbers.
    Fencing(Stamp),
    /// An unrelated ID, which counts its own sequence numbers.
    Unfenced(Box<Stamps>),
}

impl ProducerState {
    pub(crate) fn new(mut id_rng: Stream) -> ProducerState {
        // The first of the consecutive IDs must be a multiple of `PRODUCER_SLOTS`.
        let random_id = id_rng.draw();
        let first_id = random_id - random_id % PRODUCER_SLOTS;
        // In descending order, so that the lowest ID is used first.
        let idle_ids =
            (0..PRODUCER_SLOTS).rev().map(|slot_index| ProducerId::new(first_id + slot_index)).collect();
        ProducerState { next_sequence: 0, idle_ids, idle_unfenced_stamps: Vec::new(), id_rng }
    }

    /// Reserves a slot for a batch of `record_count` records.
    ///
    /// The slot is unfenced if the cluster does not support fencing, or if all [`PRODUCER_SLOTS`] fencing slots are in use.
    pub(crate) fn reserve_slot(&mut self, record_count: u32, supports_fencing: bool) -> ProducerSlot {
        if supports_fencing && let Some(producer) = self.idle_ids.pop() {
            let sequence = self.next_sequence;
            self.next_sequence += u64::from(record_count);
            return ProducerSlot::Fencing(Stamp { producer, sequence });
        }
        let stamps = self.idle_unfenced_stamps.pop().unwrap_or_else(|| {
            // An unfenced slot replaces its ID after a batch with an unknown outcome.
            let replacement_id_rng = Seed::new(self.id_rng.draw()).stream("producer of a partition", 0);
            Stamps::new(ProducerId::new(self.id_rng.draw()), replacement_id_rng)
        });
        ProducerSlot::Unfenced(Box::new(stamps))
    }

    /// Releases the slot of a batch that no leader has written, or ever will.
    pub(crate) fn release_unwritten_slot(&mut self, slot: ProducerSlot) {
        match slot {
            ProducerSlot::Fencing(stamp) => self.idle_ids.push(stamp.producer),
            // The slot is dropped. A later batch in flight may name this stamp as its predecessor, so no other batch may get it.
            ProducerSlot::Unfenced(_) => {}
        }
    }

    /// Releases the slot of a batch of `record_count` records that has its final outcome.
    pub(crate) fn release_slot(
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

    /// Returns the partition request that appends `produce` with the stamp of this slot.
    pub(crate) fn question(&self, produce: Produce) -> Question {
        let produce = Produce { stamp: Some(self.stamp()), ..produce };
        match self {
            ProducerSlot::Fencing(_) => {
                let required_predecessor = None;
                Question::Fencing(required_predecessor, produce)
            }
            ProducerSlot::Unfenced(_) => Question::Plain(PartitionRequest::Produce(produce)),
        }
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn batch_beyond_the_last_slot_gets_an_unrelated_producer_id() {
        let mut producer_state = ProducerState::new(Seed::new(1).stream("producers", 0));
        let busy: Vec<ProducerId> =
            (0..PRODUCER_SLOTS).map(|_| producer_state.reserve_slot(1, true).stamp().producer).collect();
        let surplus = producer_state.reserve_slot(1, true);
        assert!(matches!(surplus, ProducerSlot::Unfenced(_)));
        assert!(!busy.contains(&surplus.stamp().producer));
    }
}
