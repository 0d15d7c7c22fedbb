//! Producer state for idempotent writes: a retried batch is appended exactly once.
//!
//! A producer that gets no response does not know whether its batch was written, so it retries, possibly with a
//! different leader. The batch carries a [`Stamp`]: the producer ID, and a sequence number that counts the records that
//! the producer sent before. Every replica derives the producer state from its log, so a new leader detects duplicates
//! as reliably as the previous one.
//!
//! ```text
//!   log of a partition:   │ 7: 0..3 │ 9: 0..2 │ 7: 3..5 │      each batch as `producer ID: sequence numbers`
//!
//!   next batch of producer 7 begins at:   5 ─► new          3 ─► duplicate: return the original offset
//!                                         4 ─► invalid      8 ─► gap: an earlier batch is missing
//! ```
//!
//! Each producer ID has one batch in flight per partition, and the next one follows when its outcome is known. Remembering the
//! last batch of each producer is therefore enough, unless the log is truncated. Uncommitted batches can be truncated,
//! so all of those are remembered too.
//!
//! # Fencing
//!
//! A producer that pipelines its batches needs one ID for each batch in flight. From feature level 6, these IDs are the *slots* of
//! one producer: 32 consecutive IDs that share one sequence. A sequence number is never used twice, even if its batch has failed,
//! so it also serves as a fencing token. A batch in the log fences all batches of its producer with lower numbers, so a delayed
//! copy of a batch that has timed out cannot follow a later one.
//!
//! ```text
//!   sent:   slot 0: 0..3    slot 1: 3..5, timed out    slot 0: 5..6
//!   log:  │ slot 0: 0..3 │ slot 0: 5..6 │            3..5 arrives now ─► fenced
//! ```
//!
//! # Bounds
//!
//! The state outlasts the deletion of a batch for as long as its producer may retry it. A partition remembers at most 4096
//! producer IDs. Beyond that, it evicts the one whose last batch is oldest, and accepts its next batch with any sequence number.

use core::ops::Range;
use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::io::{Batch, Stamp};
use crate::base::id::{Offset, ProducerId};
use crate::base::sorted_map::SortedMap;

/// Maximum number of producers that are remembered for a partition.
const PRODUCERS_MAX: usize = 4096;
/// Number of producer IDs of one pipelining producer. Its first ID is a multiple of this number.
pub(crate) const PRODUCER_SLOTS: u64 = 32;
/// Number of a producer's last batches that are kept in a *summary*: the state of a log as the storage records it.
const RECENT_BATCHES_KEPT: usize = 5;
/// Maximum number of a producer's uncommitted batches in a summary. Beyond it, the oldest batches are forgotten.
const UNCOMMITTED_BATCHES_MAX: usize = 1024;

/// The recent batches of each producer in a log, for detecting duplicates.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct Producers {
    /// The batches of each producer, the oldest first.
    #[serde(rename = "of")]
    by_producer: SortedMap<ProducerId, VecDeque<Written>>,
    /// Producers by the first offset of their last batch.
    #[serde(rename = "last")]
    by_last_offset: SortedMap<Offset, ProducerId>,
}

/// The metadata of a batch in the log: its sequence number and its offsets.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Written {
    /// Sequence number of the batch.
    pub sequence: u64,
    /// Offset of its first record.
    pub first: Offset,
    /// Number of its records.
    pub count: u32,
}

impl Written {
    /// Returns the offset after the batch's last record.
    #[must_use]
    pub fn end(&self) -> Offset {
        self.first.plus(self.count.into())
    }

    fn next_sequence(&self) -> u64 {
        self.sequence.saturating_add(self.count.into())
    }
}

/// The result of a sequence check: whether a batch is next in sequence, a duplicate, or out of order.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Sequel {
    /// The batch is the next one in sequence.
    Next,
    /// The batch is a duplicate of this batch in the log.
    Repeats(Written),
    /// The batch is out of sequence.
    Gap {
        /// Expected sequence number.
        expected: u64,
    },
}

impl Producers {
    /// Returns the offset after the last batch of any producer, or 0 if there is none.
    pub(crate) fn end_offset(&self) -> Offset {
        let Some(last_producer) = self.by_last_offset.values().next_back() else { return Offset::default() };
        self.last_batch_of(*last_producer).map(Written::end).unwrap_or_default()
    }

    fn last_batch_of(&self, producer: ProducerId) -> Option<&Written> {
        self.by_producer.get(&producer)?.back()
    }

    /// Checks the sequence number of a batch of `record_count` records. An unknown producer may start with any number.
    #[must_use]
    pub fn judge(&self, stamp: Stamp, record_count: u32) -> Sequel {
        let Some(batches) = self.by_producer.get(&stamp.producer) else { return Sequel::Next };
        let is_original = |batch: &&Written| batch.sequence == stamp.sequence && batch.count == record_count;
        if let Some(original) = batches.iter().rev().find(is_original) {
            return Sequel::Repeats(*original);
        }
        let Some(last_batch) = batches.back() else { return Sequel::Next };
        let expected = last_batch.next_sequence();
        if expected == stamp.sequence { Sequel::Next } else { Sequel::Gap { expected } }
    }

    /// Checks the sequence number of a batch from a pipelining producer.
    ///
    /// Unlike in [`judge`](Producers::judge), the producer may skip the numbers of batches that have failed.
    pub(crate) fn check_with_fencing(&self, stamp: Stamp, record_count: u32) -> Sequel {
        if let duplicate @ Sequel::Repeats(_) = self.judge(stamp, record_count) {
            return duplicate;
        }
        // All slots of the producer: the aligned block of `PRODUCER_SLOTS` IDs that contains this one.
        let producer_id = stamp.producer.value();
        let first_slot = producer_id - producer_id % PRODUCER_SLOTS;
        let last_slot = first_slot + (PRODUCER_SLOTS - 1);
        let slots = self.by_producer.range(ProducerId::new(first_slot)..=ProducerId::new(last_slot));
        let last_batches = slots.filter_map(|(_, batches)| batches.back());
        match last_batches.map(Written::next_sequence).max() {
            // The batch is fenced. `Gap` stands for any batch that is out of sequence.
            Some(expected) if stamp.sequence < expected => Sequel::Gap { expected },
            Some(_) | None => Sequel::Next,
        }
    }

    /// Returns the remembered batches that lie entirely within `offsets`, in the order of the log.
    pub(crate) fn batches_within(&self, offsets: Range<Offset>) -> Vec<(ProducerId, Written)> {
        let mut found_batches = Vec::new();
        for (_, producer) in self.by_last_offset.range(offsets.start..) {
            let Some(batches) = self.by_producer.get(producer) else { continue };
            for batch in batches {
                if offsets.start <= batch.first && batch.end() <= offsets.end {
                    found_batches.push((*producer, *batch));
                }
            }
        }
        found_batches.sort_unstable_by_key(|(_, batch)| batch.first);
        found_batches
    }

    /// Returns whether the log contains the batch with this sequence number, or a later one of its producer.
    pub(crate) fn contains_batch_or_later(&self, stamp: Stamp) -> bool {
        self.last_batch_of(stamp.producer).is_some_and(|last_batch| stamp.sequence <= last_batch.sequence)
    }

    /// Records a batch that was appended to the log. Everything before `high_watermark` is safe from truncation.
    pub fn note(&mut self, batch: &Batch, high_watermark: Offset) {
        if let Some(stamp) = batch.stamp {
            self.add(stamp, batch.first, batch.count, high_watermark);
        }
    }

    /// Records a batch like [`note`](Producers::note), given only its metadata.
    pub fn add(&mut self, stamp: Stamp, first_offset: Offset, record_count: u32, high_watermark: Offset) {
        let batches = self.by_producer.entry(stamp.producer).or_default();
        if let Some(previous_batch) = batches.back() {
            self.by_last_offset.remove(&previous_batch.first);
        }
        batches.push_back(Written { sequence: stamp.sequence, first: first_offset, count: record_count });
        // A batch can no longer be retried once its successor is committed.
        while let Some(successor) = batches.get(1)
            && successor.end() <= high_watermark
        {
            batches.pop_front();
        }
        self.by_last_offset.insert(first_offset, stamp.producer);
        if self.by_producer.len() > PRODUCERS_MAX
            && let Some((_, oldest_producer)) = self.by_last_offset.pop_first()
        {
            self.by_producer.remove(&oldest_producer);
        }
    }

    /// Keeps only the last few batches of a producer, and any batch that a truncation could make its last.
    pub(crate) fn keep_recent_batches(&mut self, producer: ProducerId, high_watermark: Offset) {
        if let Some(batches) = self.by_producer.get_mut(&producer) {
            forget_old_batches(batches, high_watermark);
        }
    }

    /// Applies [`keep_recent_batches`](Producers::keep_recent_batches) to the producers whose batches may lie in `newly_committed`.
    pub(crate) fn on_commit(&mut self, newly_committed: Range<Offset>) {
        for (_, producer) in self.by_last_offset.range(newly_committed.start..) {
            if let Some(batches) = self.by_producer.get_mut(producer) {
                forget_old_batches(batches, newly_committed.end);
            }
        }
    }

    /// Adds the batches of a later part of the log.
    pub(crate) fn extend(&mut self, later_producers: &Producers, high_watermark: Offset) {
        for producer in later_producers.by_last_offset.values() {
            let Some(batches) = later_producers.by_producer.get(producer) else { continue };
            for Written { sequence, first, count } in batches.iter().copied() {
                self.add(Stamp { producer: *producer, sequence }, first, count, high_watermark);
            }
        }
    }

    /// Forgets the producers that have no record from `log_start` on.
    pub(crate) fn forget_before(&mut self, log_start: Offset) {
        while let Some((_, oldest_producer)) = self.by_last_offset.first_key_value()
            && self.last_batch_of(*oldest_producer).is_none_or(|last_batch| last_batch.end() <= log_start)
        {
            self.by_producer.remove(oldest_producer);
            self.by_last_offset.pop_first();
        }
    }

    /// Removes the batches beyond `log_end`, after the log was truncated to `log_end`.
    pub fn truncate(&mut self, log_end: Offset) {
        let mut affected_producers: Vec<ProducerId> =
            self.by_last_offset.split_off(&log_end).into_values().collect();
        // The last batch that begins before `log_end` may reach beyond it.
        if let Some((_, producer)) = self.by_last_offset.pop_last() {
            affected_producers.push(producer);
        }
        for producer in affected_producers {
            let Some(batches) = self.by_producer.get_mut(&producer) else { continue };
            batches.retain(|batch| batch.end() <= log_end);
            if let Some(last_batch) = batches.back() {
                self.by_last_offset.insert(last_batch.first, producer);
            } else {
                self.by_producer.remove(&producer);
            }
        }
    }

    /// Removes everything, after the log was emptied.
    pub fn clear(&mut self) {
        *self = Producers::default();
    }
}

/// Removes the batches of one producer that a summary does not need.
fn forget_old_batches(batches: &mut VecDeque<Written>, high_watermark: Offset) {
    let committed_count = batches.partition_point(|batch| batch.end() <= high_watermark);
    // A slot is reused after a timeout, so it can have many uncommitted batches.
    let uncommitted_count = batches.len() - committed_count;
    // One more batch is needed, because a truncation can make the last committed batch the last one again.
    let needed_count = uncommitted_count.min(UNCOMMITTED_BATCHES_MAX) + 1;
    let kept_count = needed_count.max(RECENT_BATCHES_KEPT);
    batches.drain(..batches.len().saturating_sub(kept_count));
}

#[cfg(test)]
mod tests {
    use core::assert_matches;

    use super::*;

    fn stamp(producer: u64, sequence: u64) -> Stamp {
        Stamp { producer: ProducerId::new(producer), sequence }
    }

    fn offset(offset: u64) -> Offset {
        Offset::new(offset)
    }

    /// Producer 7 has records 0..3 at offset 0 and 3..5 at offset 4. Producer 8 has record 0 at offset 3.
    fn written() -> Producers {
        let mut producers = Producers::default();
        producers.add(stamp(7, 0), offset(0), 3, offset(0));
        producers.add(stamp(8, 0), offset(3), 1, offset(0));
        producers.add(stamp(7, 3), offset(4), 2, offset(0));
        producers
    }

    #[test]
    fn batch_is_next_duplicate_or_out_of_sequence() {
        let producers = written();
        assert_eq!(producers.judge(stamp(7, 5), 1), Sequel::Next);
        let last = Written { sequence: 3, first: offset(4), count: 2 };
        assert_eq!(producers.judge(stamp(7, 3), 2), Sequel::Repeats(last));
        let first = Written { sequence: 0, first: offset(0), count: 3 };
        assert_eq!(producers.judge(stamp(7, 0), 3), Sequel::Repeats(first), "nothing of it is committed");
        for (sequence, count) in [(3, 1), (3, 3), (4, 1), (6, 1)] {
            assert_eq!(producers.judge(stamp(7, sequence), count), Sequel::Gap { expected: 5 });
        }
        assert_eq!(producers.judge(stamp(9, 77), 1), Sequel::Next, "that producer is unknown");
    }

    #[test]
    fn batch_of_any_lane_fences_the_lower_numbers_of_its_identity() {
        let mut producers = Producers::default();
        producers.add(stamp(64, 0), offset(0), 3, offset(0));
        assert_eq!(producers.check_with_fencing(stamp(65, 3), 2), Sequel::Next);
        assert_eq!(producers.check_with_fencing(stamp(64, 5), 1), Sequel::Next, "it may skip a failed batch");
        producers.add(stamp(95, 5), offset(3), 1, offset(3));
        assert_eq!(producers.check_with_fencing(stamp(65, 3), 2), Sequel::Gap { expected: 6 });
        assert_matches!(producers.check_with_fencing(stamp(64, 0), 3), Sequel::Repeats(_));
        for other in [63, 96] {
            assert_eq!(producers.check_with_fencing(stamp(other, 3), 2), Sequel::Next);
        }
    }

    #[test]
    fn truncated_batch_can_be_written_again() {
        let mut producers = written();
        producers.truncate(offset(4));
        assert_eq!(producers.judge(stamp(7, 3), 2), Sequel::Next);
        assert_matches!(producers.judge(stamp(7, 0), 3), Sequel::Repeats(_));
        producers.truncate(offset(2));
        assert_eq!(producers.judge(stamp(7, 0), 3), Sequel::Next);
        assert_eq!(producers, Producers::default());
    }

    #[test]
    fn only_last_committed_batch_is_remembered() {
        let mut producers = written();
        producers.add(stamp(7, 5), offset(6), 1, offset(6));
        assert_eq!(producers.judge(stamp(7, 0), 3), Sequel::Gap { expected: 6 });
        assert_matches!(producers.judge(stamp(7, 3), 2), Sequel::Repeats(_));
        assert_matches!(producers.judge(stamp(7, 5), 1), Sequel::Repeats(_));
    }

    #[test]
    fn producer_with_oldest_last_batch_is_evicted() {
        let mut producers = Producers::default();
        for number in 0..5000 {
            producers.add(stamp(number, 0), offset(number), 1, offset(number));
            producers.add(stamp(7, number + 1), offset(10_000 + number), 1, offset(0));
        }
        assert!(producers.by_producer.len() <= PRODUCERS_MAX);
        assert_eq!(producers.by_producer.len(), producers.by_last_offset.len());
        assert_eq!(producers.judge(stamp(0, 9), 1), Sequel::Next);
        assert_matches!(producers.judge(stamp(4999, 0), 1), Sequel::Repeats(_));
        assert_matches!(producers.judge(stamp(7, 5000), 1), Sequel::Repeats(_));
    }
}
