//! Index of the segments that contain each part of a partition's log.
//!
//! ```text
//!   log of a partition    0 ─── segment 3 ─── 410 ─ segment 4 ─ 598 ─── segment 7 ─── 912      extents
//!   segment 4             byte positions of its batches: see the module `positions`
//! ```
//!
//! The positions of all batches may not fit into memory. So the index only knows in which segment a batch is.
//! Its position there is read from the segment's [trailer](super::trailer).
//!
//! Data is *live* until it is trimmed, truncated, removed or moved. A segment without live data can be released.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::logs::{LocatedChange, LogBounds, PayloadLocation};
use crate::base::id::{LeaderEpoch, Offset, PartitionId};
use crate::base::primitives::to_u64;
use crate::base::sorted_map::SortedMap;
use crate::partition::log::{Entry, What};

/// Approximate size of a batch in a segment without its payload, in bytes.
const BATCH_OVERHEAD_BYTES: u64 = 64;
/// Maximum number of extents that are sampled to estimate the size of a log.
const SAMPLED_EXTENTS_MAX: usize = 256;

/// Location of all parts of all logs, and the live bytes in each segment.
#[derive(Debug, Default, Deserialize, Serialize)]
pub(super) struct Index {
    logs: SortedMap<PartitionId, IndexedLog>,
    /// The live data, by segment number. Segments without any are absent.
    live: SortedMap<u64, LiveData>,
}

/// The log of one partition, which has the offsets `start..end`.
#[derive(Debug, Deserialize, Serialize)]
struct IndexedLog {
    start: Offset,
    end: Offset,
    high_watermark: Offset,
    /// Extents of the log, in order and without gaps.
    extents: VecDeque<LogExtent>,
}

/// The offsets `first..end` of a log, which are all in one segment and of one leader epoch.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct LogExtent {
    pub(super) first: Offset,
    pub(super) end: Offset,
    pub(super) epoch: LeaderEpoch,
    pub(super) segment: u64,
    /// Bytes that the extent takes in the segment. Approximate if some of it was deleted.
    bytes: u64,
}

/// The amount of live data in a segment.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
struct LiveData {
    /// Number of extents.
    extents: u64,
    bytes: u64,
}

/// The result of [`Index::live_bytes`].
#[derive(Debug, Eq, PartialEq)]
pub(super) struct LiveBytes {
    /// Live bytes in the oldest segments, up to and including `last_segment`.
    pub(super) up_to_last_segment: u64,
    /// Live bytes in all segments.
    pub(super) total: u64,
}

impl LogExtent {
    /// Returns the extent of a single batch. An [`Entry`] is the batch's header, and its `records` locate the payload.
    fn from_batch(batch: &Entry<PayloadLocation>) -> LogExtent {
        let bytes = u64::from(batch.length) + BATCH_OVERHEAD_BYTES;
        LogExtent {
            first: batch.first,
            end: batch.end(),
            epoch: batch.epoch,
            segment: batch.records.segment,
            bytes,
        }
    }

    fn continues_with(&self, next: &LogExtent) -> bool {
        self.segment == next.segment && self.epoch == next.epoch && self.end == next.first
    }

    /// Returns the intersection with `first..end`. Its size in bytes is estimated from its share of the records.
    fn intersection(&self, first: Offset, end: Offset) -> LogExtent {
        let first = self.first.max(first);
        let end = self.end.min(end);
        let kept_records = u128::from(end.value().saturating_sub(first.value()));
        let all_records = u128::from(self.end.value().saturating_sub(self.first.value()));
        let estimated_bytes =
            if self.is_empty() { 0 } else { u128::from(self.bytes) * kept_records / all_records };
        LogExtent { first, end, bytes: u64::try_from(estimated_bytes).unwrap_or(self.bytes), ..*self }
    }

    fn is_empty(&self) -> bool {
        self.end <= self.first
    }
}

impl IndexedLog {
    fn new(start: Offset) -> IndexedLog {
        IndexedLog { start, end: start, high_watermark: start, extents: VecDeque::new() }
    }
}

impl Index {
    /// Sets the bounds of a log during recovery. If its earlier segments were released, only the store's state record has them.
    ///
    /// The log may then lack extents. The replay adds them when it reaches the later segments to which their batches were moved.
    pub(super) fn set_bounds(&mut self, bounds: LogBounds) {
        let LogBounds { partition, start, end, high_watermark } = bounds;
        let log = self.logs.entry(partition).or_insert_with(|| IndexedLog::new(start));
        log.start = start;
        log.end = end;
        log.high_watermark = high_watermark;
        log.clip_extents_to_bounds(&mut self.live);
    }

    /// Returns whether the segments from `first_segment` on contain every record of every log.
    pub(super) fn is_complete_from(&self, first_segment: u64) -> bool {
        let has_no_gaps = |log: &IndexedLog| {
            let mut covered_end = log.start;
            for extent in &log.extents {
                if extent.first > covered_end {
                    return false;
                }
                covered_end = extent.end;
            }
            covered_end == log.end
        };
        let needs_earlier_segment = self.live.range(..first_segment).next().is_some();
        !needs_earlier_segment && self.logs.values().all(has_no_gaps)
    }

    /// Returns whether the live data of each segment is the sum of its extents.
    pub(super) fn is_consistent(&self) -> bool {
        let mut sums = SortedMap::<u64, LiveData>::new();
        for (_, extent) in self.all_extents() {
            let sum = sums.entry(extent.segment).or_default();
            sum.extents += 1;
            sum.bytes = sum.bytes.saturating_add(extent.bytes);
        }
        sums == self.live
    }

    pub(super) fn has_logs(&self) -> bool {
        !self.logs.is_empty()
    }

    pub(super) fn partitions(&self) -> impl Iterator<Item = PartitionId> {
        self.logs.keys().copied()
    }

    /// Returns the offset of the first record of a log.
    pub(super) fn log_start(&self, partition: PartitionId) -> Option<Offset> {
        self.logs.get(&partition).map(|log| log.start)
    }

    /// Returns the offset before which the records of a log are known to be committed.
    pub(super) fn high_watermark(&self, partition: PartitionId) -> Option<Offset> {
        self.logs.get(&partition).map(|log| log.high_watermark)
    }

    /// Returns whether a batch begins at the end of its log, in an epoch that is not older than that of the log's last batch.
    pub(super) fn can_append(&self, partition: PartitionId, batch: &Entry<PayloadLocation>) -> bool {
        let Some(log) = self.logs.get(&partition) else {
            // A new log begins at offset 0.
            return batch.first == Offset::new(0);
        };
        let is_epoch_in_order = log.extents.back().is_none_or(|last_extent| last_extent.epoch <= batch.epoch);
        batch.first == log.end && is_epoch_in_order
    }

    /// Returns the bounds of all logs.
    pub(super) fn all_log_bounds(&self) -> Vec<LogBounds> {
        let bounds_of = |(partition, log): (&PartitionId, &IndexedLog)| LogBounds {
            partition: *partition,
            start: log.start,
            end: log.end,
            high_watermark: log.high_watermark,
        };
        self.logs.iter().map(bounds_of).collect()
    }

    /// Returns the extents of a log that end after the offset `from`. An unknown log has none.
    pub(super) fn extents_from(
        &self,
        partition: PartitionId,
        from: Offset,
    ) -> impl Iterator<Item = LogExtent> {
        let log = self.logs.get(&partition);
        log.into_iter().flat_map(move |log| {
            let extent_index = log.extents.partition_point(|extent| extent.end <= from);
            log.extents.range(extent_index..).copied()
        })
    }

    /// Returns the bytes that a log takes in the segments. For a long log, they are estimated from a sample of its extents.
    pub(super) fn estimated_bytes_of(&self, partition: PartitionId) -> u64 {
        let Some(IndexedLog { extents, .. }) = self.logs.get(&partition) else { return 0 };
        if extents.is_empty() {
            return 0;
        }
        let sample = extents.iter().step_by(extents.len().div_ceil(SAMPLED_EXTENTS_MAX));
        let sample_count = to_u64(sample.len());
        let sample_bytes: u64 = sample.map(|extent| extent.bytes).sum();
        sample_bytes * to_u64(extents.len()) / sample_count
    }

    /// Returns the extents of all logs.
    pub(super) fn all_extents(&self) -> impl Iterator<Item = (PartitionId, &LogExtent)> {
        self.logs.iter().flat_map(|(partition, log)| log.extents.iter().map(|extent| (*partition, extent)))
    }

    /// Applies a change of a log that was written.
    pub(super) fn apply(&mut self, change: &LocatedChange<'_>) {
        match change {
            LocatedChange::Appended(partition, batch) => self.append(*partition, batch),
            LocatedChange::Moved(partition, batch) => self.relocate(*partition, batch),
            LocatedChange::Changed(partition, operation) => self.apply_other_change(*partition, operation),
        }
    }

    fn append(&mut self, partition: PartitionId, batch: &Entry<PayloadLocation>) {
        let log = self.logs.entry(partition).or_insert_with(|| IndexedLog::new(Offset::new(0)));
        log.end = batch.end();
        let new_extent = LogExtent::from_batch(batch);
        let live_data = self.live.entry(new_extent.segment).or_default();
        live_data.bytes += new_extent.bytes;
        match log.extents.back_mut() {
            Some(last_extent) if last_extent.continues_with(&new_extent) => {
                last_extent.end = new_extent.end;
                last_extent.bytes += new_extent.bytes;
            }
            Some(_) | None => {
                live_data.extents += 1;
                log.extents.push_back(new_extent);
            }
        }
    }

    /// Records that a batch was moved to another segment. This splits its old extent into a prefix, the batch and a suffix.
    fn relocate(&mut self, partition: PartitionId, batch: &Entry<PayloadLocation>) {
        let Some(log) = self.logs.get_mut(&partition) else { return };
        // A batch is moved whole, even if its first records were trimmed.
        let first_live_offset = batch.first.max(log.start);
        let new_extent = LogExtent { first: first_live_offset, ..LogExtent::from_batch(batch) };
        let extent_index = log.extents.partition_point(|extent| extent.end <= first_live_offset);
        let old_extent = match log.extents.get(extent_index).copied() {
            Some(old_extent) if old_extent.first <= first_live_offset => {
                log.extents.remove(extent_index);
                subtract_from_live_data(&mut self.live, &old_extent);
                old_extent
            }
            // During a replay, the batch may come from a segment that was released. The prefix and the suffix are then empty.
            Some(_) | None => new_extent,
        };
        let prefix = old_extent.intersection(old_extent.first, first_live_offset);
        // The suffix gets the remaining bytes instead of an estimate, because the size of the moved batch is known.
        let suffix = LogExtent {
            bytes: old_extent.bytes.saturating_sub(prefix.bytes + new_extent.bytes),
            ..old_extent.intersection(new_extent.end, old_extent.end)
        };
        let mut insert_index = extent_index;
        for part in [prefix, new_extent, suffix].into_iter().filter(|part| !part.is_empty()) {
            let live_data = self.live.entry(part.segment).or_default();
            live_data.bytes += part.bytes;
            if insert_index > 0
                && let Some(previous_extent) = log.extents.get_mut(insert_index - 1)
                && previous_extent.continues_with(&part)
            {
                previous_extent.end = part.end;
                previous_extent.bytes += part.bytes;
            } else {
                live_data.extents += 1;
                log.extents.insert(insert_index, part);
                insert_index += 1;
            }
        }
    }

    /// Applies a change that neither appends nor moves a batch.
    fn apply_other_change(&mut self, partition: PartitionId, operation: &What) {
        let Index { logs, live } = self;
        match operation {
            // An append always arrives as `LocatedChange::Appended`.
            What::Append(_) => {}
            // The log is replaced by an empty one that begins at `start`.
            What::Restart(start) => {
                let Some(old_log) = logs.insert(partition, IndexedLog::new(*start)) else { return };
                for removed_extent in &old_log.extents {
                    subtract_from_live_data(live, removed_extent);
                }
            }
            What::Remove => {
                let Some(old_log) = logs.remove(&partition) else { return };
                for removed_extent in &old_log.extents {
                    subtract_from_live_data(live, removed_extent);
                }
            }
            // `Truncate` deletes the records from `end` on, and `Trim` those before `start`.
            What::Truncate(end) => {
                let Some(log) = logs.get_mut(&partition) else { return };
                log.end = log.end.min(*end).max(log.start);
                log.high_watermark = log.high_watermark.min(log.end);
                log.clip_extents_to_bounds(live);
            }
            What::Trim(start) => {
                let Some(log) = logs.get_mut(&partition) else { return };
                log.start = log.start.max(*start);
                log.end = log.end.max(log.start);
                log.clip_extents_to_bounds(live);
            }
            What::Committed(high_watermark) => {
                if let Some(log) = logs.get_mut(&partition) {
                    log.high_watermark = *high_watermark;
                }
            }
        }
    }

    /// Returns whether `segment` contains a part of any log.
    pub(super) fn has_live_data(&self, segment: u64) -> bool {
        self.live.contains_key(&segment)
    }

    pub(super) fn live_bytes_in(&self, segment: u64) -> u64 {
        self.live.get(&segment).map_or(0, |live_data| live_data.bytes)
    }

    /// Returns the live bytes in the segments up to `last_segment`, and in all segments.
    pub(super) fn live_bytes(&self, last_segment: u64) -> LiveBytes {
        let up_to_last_segment: u64 =
            self.live.range(..=last_segment).map(|(_, live_data)| live_data.bytes).sum();
        let after_last_segment: u64 =
            self.live.range(last_segment + 1..).map(|(_, live_data)| live_data.bytes).sum();
        LiveBytes { up_to_last_segment, total: up_to_last_segment + after_last_segment }
    }

    pub(super) fn total_live_bytes(&self) -> u64 {
        self.live.values().map(|live_data| live_data.bytes).sum()
    }
}

impl IndexedLog {
    /// Removes or shortens the extents that reach before the start or beyond the end of the log.
    fn clip_extents_to_bounds(&mut self, live: &mut SortedMap<u64, LiveData>) {
        let start = self.start;
        let end = self.end;
        let exceeds_bounds = |extent: &mut LogExtent| extent.first < start || end < extent.end;
        while let Some(first_extent) = self.extents.pop_front_if(exceeds_bounds) {
            subtract_from_live_data(live, &first_extent);
            let remainder = first_extent.intersection(start, end);
            if !remainder.is_empty() {
                add_to_live_data(live, &remainder);
                self.extents.push_front(remainder);
                break;
            }
        }
        while let Some(last_extent) = self.extents.pop_back_if(exceeds_bounds) {
            subtract_from_live_data(live, &last_extent);
            let remainder = last_extent.intersection(start, end);
            if !remainder.is_empty() {
                add_to_live_data(live, &remainder);
                self.extents.push_back(remainder);
                break;
            }
        }
    }
}

/// Adds a new extent to the live data of its segment.
fn add_to_live_data(live: &mut SortedMap<u64, LiveData>, new_extent: &LogExtent) {
    let live_data = live.entry(new_extent.segment).or_default();
    live_data.extents += 1;
    live_data.bytes += new_extent.bytes;
}

/// Subtracts a removed extent from the live data of its segment.
fn subtract_from_live_data(live: &mut SortedMap<u64, LiveData>, removed_extent: &LogExtent) {
    let Some(live_data) = live.get_mut(&removed_extent.segment) else { return };
    live_data.extents -= 1;
    live_data.bytes -= removed_extent.bytes;
    if live_data.extents == 0 {
        live.remove(&removed_extent.segment);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::id::TopicId;
    use crate::base::time::WallSeconds;

    const LOG: PartitionId = PartitionId { topic: TopicId::new(1), number: 0 };

    /// A batch of ten records.
    fn batch(first: u64, segment: u64) -> Entry<PayloadLocation> {
        let first = Offset::new(first);
        let epoch = LeaderEpoch::new(1);
        let records = PayloadLocation::new(segment, 0, 100);
        Entry { first, epoch, count: 10, stamp: None, time: WallSeconds(1), length: 100, records }
    }

    /// The batches from 0 to 500 are in segment 1, those up to 1000 in segment 2.
    fn index() -> Index {
        let mut index = Index::default();
        for first in (0..1000).step_by(10) {
            index.append(LOG, &batch(first, 1 + first / 500));
        }
        index
    }

    fn extents(index: &Index) -> Vec<(u64, u64, u64)> {
        let all = index.extents_from(LOG, Offset::new(0));
        all.map(|part| (part.first.value(), part.end.value(), part.segment)).collect()
    }

    #[test]
    fn index_keeps_one_range_per_log_and_segment() {
        assert_eq!(extents(&index()), [(0, 500, 1), (500, 1000, 2)]);
    }

    #[test]
    fn index_with_a_wrong_total_does_not_add_up() {
        let changes: [fn(&mut LiveData); 2] = [|live| live.extents -= 1, |live| live.bytes -= 1];
        for change in changes {
            let mut index = index();
            change(index.live.get_mut(&1).unwrap());
            assert!(!index.is_consistent());
        }
    }

    #[test]
    fn moved_or_deleted_batches_do_not_pin_a_segment() {
        let mut index = index();
        index.apply_other_change(LOG, &What::Trim(Offset::new(485)));
        index.relocate(LOG, &batch(480, 3));
        assert_eq!(extents(&index), [(485, 490, 3), (490, 500, 1), (500, 1000, 2)]);
        index.relocate(LOG, &batch(490, 3));
        assert!(!index.has_live_data(1));
        assert!(index.is_consistent());
        index.apply_other_change(LOG, &What::Truncate(Offset::new(495)));
        assert_eq!((extents(&index), index.has_live_data(2)), (vec![(485, 495, 3)], false));
        index.apply_other_change(LOG, &What::Remove);
        assert_eq!(
            (index.has_live_data(3), index.live_bytes(9)),
            (false, LiveBytes { up_to_last_segment: 0, total: 0 })
        );
    }
}
