//! The in-memory cache of the most recent batches, which serves followers and consumers that are caught up.
//!
//! ```text
//!   Tail of one log     4 ───────── 7 ─ 8          The batches of all logs share one series of sequence numbers.
//!   Tails, of all logs  4 ─ 5 ─ 6 ─ 7 ─ 8 ─ 9      The batch with the lowest number is evicted first.
//! ```

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use crate::base::effort;
use crate::base::id::{Offset, PartitionId};
use crate::base::knobs::Knob;
use crate::base::sorted_map::SortedMap;
use crate::partition::log::BATCHES_PER_READ_MAX;
use crate::partition::replica::io::Batch;

/// Approximate memory for a batch without its records, in bytes.
pub(super) const BATCH_OVERHEAD_BYTES: usize = 256;
/// Number of batches in a response that are not charged [`BATCH_OVERHEAD_BYTES`] each.
const UNCHARGED_BATCHES: usize = 16;

/// Returns the size with which a response counts against the limits on message size, flow control and work.
///
/// This is the size of its records, or the overhead of its batches if that is larger.
pub(super) fn charged_bytes(batches: &[Batch]) -> usize {
    let record_bytes: usize = batches.iter().map(|batch| batch.records.len()).sum();
    let overhead_bytes = batches.len().saturating_sub(UNCHARGED_BATCHES) * BATCH_OVERHEAD_BYTES;
    record_bytes.max(overhead_bytes)
}

/// The total size and the eviction order of the cached batches of all logs. The batches themselves are in each log's [`Tail`].
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Tails {
    /// The partition of each batch, by the batch's sequence number.
    partition_by_sequence: SortedMap<u64, PartitionId>,
    /// Sequence number of the next batch.
    next_sequence: u64,
    /// Bytes of records in all batches.
    bytes: usize,
    /// Number of removals of a batch. Tests check that no batch is visited twice.
    #[cfg(test)]
    #[serde(skip)]
    pub(super) steps: usize,
}

impl Tails {
    /// Counts a new batch, and returns its sequence number.
    fn register_batch(&mut self, partition: PartitionId, record_bytes: usize) -> u64 {
        effort::spend(1);
        let sequence = self.next_sequence;
        self.partition_by_sequence.insert(sequence, partition);
        self.next_sequence += 1;
        self.bytes += record_bytes;
        sequence
    }

    fn unregister_batch(&mut self, sequence: u64, record_bytes: usize) {
        effort::spend(1);
        self.partition_by_sequence.remove(&sequence);
        self.bytes -= record_bytes;
        #[cfg(test)]
        {
            self.steps += 1;
        }
    }

    /// Returns the partition of the oldest cached batch.
    pub(super) fn oldest_partition(&self) -> Option<PartitionId> {
        self.partition_by_sequence.first_key_value().map(|(_, partition)| *partition)
    }

    /// Returns the bytes of records in all batches, without overhead.
    pub(super) fn record_bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the approximate memory that all batches take, in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        self.bytes + self.batch_count() * BATCH_OVERHEAD_BYTES
    }

    pub(super) fn batch_count(&self) -> usize {
        self.partition_by_sequence.len()
    }
}

/// The cached last batches of one log.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Tail {
    /// Each batch as `(sequence, batch)` with its sequence number in [`Tails`], in the order of the log.
    batches: VecDeque<(u64, Batch)>,
}

impl Tail {
    pub(super) fn push(&mut self, tails: &mut Tails, partition: PartitionId, batch: Batch) {
        let sequence = tails.register_batch(partition, batch.records.len());
        self.batches.push_back((sequence, batch));
    }

    /// Removes everything from `log_end` on, after the log was truncated.
    pub(super) fn truncate(&mut self, tails: &mut Tails, log_end: Offset) {
        while let Some((sequence, mut batch)) = self.batches.pop_back_if(|(_, batch)| batch.end() > log_end) {
            // A batch that spans the new end stays. Its record count shrinks, but its bytes do not.
            if batch.first < log_end {
                let kept_count = log_end.value() - batch.first.value();
                batch.count = u32::try_from(kept_count).unwrap_or(batch.count);
                self.batches.push_back((sequence, batch));
                return;
            }
            tails.unregister_batch(sequence, batch.records.len());
        }
    }

    pub(super) fn clear(&mut self, tails: &mut Tails) {
        for (sequence, batch) in self.batches.drain(..) {
            tails.unregister_batch(sequence, batch.records.len());
        }
    }

    /// Evicts the first batch if it is on the disk, which means that it ends at or before `durable_end`. Returns whether it did.
    pub(super) fn try_evict_first(&mut self, tails: &mut Tails, durable_end: Offset) -> bool {
        let evicted = self.batches.pop_front_if(|(_, batch)| batch.end() <= durable_end);
        let Some((sequence, batch)) = evicted else { return false };
        tails.unregister_batch(sequence, batch.records.len());
        true
    }

    pub(super) fn batch_count(&self) -> usize {
        self.batches.len()
    }

    pub(super) fn record_bytes(&self) -> usize {
        self.batches.iter().map(|(_, batch)| batch.records.len()).sum()
    }

    /// Returns the offset of the first record in memory.
    pub(super) fn start_offset(&self) -> Option<Offset> {
        self.batches.front().map(|(_, batch)| batch.first)
    }

    /// Returns the offset after the last record.
    pub(super) fn end_offset(&self) -> Option<Offset> {
        self.batches.back().map(|(_, batch)| batch.end())
    }

    /// Returns the batch that contains `from`, and the following batches that end at or before `until` and fit into `bytes_max`.
    ///
    /// The first batch is returned even if it exceeds these limits. Returns `None` if the record at `from` is not in memory.
    pub(super) fn read(&self, from: Offset, until: Offset, bytes_max: usize) -> Option<Vec<Batch>> {
        let first_index = self.batches.partition_point(|(_, batch)| batch.end() <= from);
        let (_, first_batch) = self.batches.get(first_index)?;
        if from < first_batch.first {
            return None;
        }
        let mut remaining_bytes = bytes_max.saturating_sub(first_batch.records.len());
        let mut batches = Vec::new();
        // The simulator may lower the limit.
        let batches_max = Knob::BatchesPerRead.or(BATCHES_PER_READ_MAX);
        for (_, batch) in self.batches.range(first_index..).take(batches_max) {
            let is_first = batch.first == first_batch.first;
            if !is_first {
                if batch.records.len() > remaining_bytes || batch.end() > until {
                    break;
                }
                remaining_bytes -= batch.records.len();
            }
            batches.push(batch.clone());
        }
        Some(batches)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::base::id::{LeaderEpoch, TopicId};
    use crate::base::time::WallSeconds;

    fn batch(first: u64, count: u32) -> Batch {
        let first = Offset::new(first);
        let epoch = LeaderEpoch::new(1);
        let records = Bytes::from_static(&[0; 10]);
        Batch { first, epoch, count, stamp: None, time: WallSeconds::default(), records }
    }

    /// Batches at 3, 5, 9 and 10, ten bytes each; the log ends at 12.
    fn tail(tails: &mut Tails) -> Tail {
        let mut tail = Tail::default();
        let partition = PartitionId { topic: TopicId::new(1), number: 0 };
        for batch in [batch(3, 2), batch(5, 4), batch(9, 1), batch(10, 2)] {
            tail.push(tails, partition, batch);
        }
        tail
    }

    fn read(tail: &Tail, from: u64, until: u64, bytes_max: usize) -> Option<Vec<u64>> {
        let batches = tail.read(Offset::new(from), Offset::new(until), bytes_max)?;
        Some(batches.iter().map(|batch| batch.first.value()).collect())
    }

    #[test]
    fn read_returns_requested_batches_up_to_limit() {
        let tail = tail(&mut Tails::default());
        assert_eq!(read(&tail, 3, 12, 100), Some(vec![3, 5, 9, 10]));
        assert_eq!(read(&tail, 6, 12, 100), Some(vec![5, 9, 10]), "the batch that has it");
        assert_eq!(read(&tail, 5, 10, 100), Some(vec![5, 9]));
        assert_eq!(read(&tail, 5, 12, 29), Some(vec![5, 9]));
        assert_eq!(read(&tail, 5, 12, 0), Some(vec![5]), "one in any case");
        assert_eq!(read(&tail, 12, 12, 100), None);
        assert_eq!(read(&tail, 2, 12, 100), None, "that is on the disk only");
    }

    #[test]
    fn truncated_batches_are_dropped_and_unsynced_ones_are_not_evicted() {
        let mut tails = Tails::default();
        let mut tail = tail(&mut tails);
        tail.truncate(&mut tails, Offset::new(7));
        assert_eq!((read(&tail, 3, 12, 100), tails.record_bytes()), (Some(vec![3, 5]), 20));
        assert_eq!(tail.end_offset(), Some(Offset::new(7)));
        assert!(tail.try_evict_first(&mut tails, Offset::new(6)));
        assert!(!tail.try_evict_first(&mut tails, Offset::new(6)));
        assert_eq!((tail.start_offset(), tails.record_bytes()), (Some(Offset::new(5)), 10));
        tail.clear(&mut tails);
        assert_eq!((tail.start_offset(), tails.record_bytes(), tails.batch_count()), (None, 0, 0));
    }
}
