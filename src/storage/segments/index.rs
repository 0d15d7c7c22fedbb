//! Index of the segments that contain each part of a partition's log.
//!
//! ```text
//!   log of a partition    0 ─── segment 3 ─── 410 ─ segment 4 ─ 598 ─── segment 7 ─── 912      extents
//!   segment 4             positions of its batches: see `positions`
//! ```
//!
//! The positions of all batches may not fit into memory. So the index only knows in which segment a batch is.
//! Its position there is read from the segment's [trailer](super::trailer).

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::logs::{LocatedChange, LogState, PayloadLocation};
use crate::base::id::{LeaderEpoch, Offset, PartitionId};
use crate::base::primitives::to_u64;
use crate::base::sorted_map::SortedMap;
use crate::partition::log::{Entry, What};

/// Approximate size of a batch in a segment without its payload, in bytes.
const BATCH_OVERHEAD_BYTES: u64 = 64;
/// Maximum number of parts from which the size of a log is computed.
const SAMPLED_MAX: usize = 256;

/// Location of all parts of all logs, and the live bytes in each segment.
#[derive(Debug, Default, Deserialize, Serialize)]
pub(super) struct Index {
    logs: SortedMap<PartitionId, Log>,
    live: SortedMap<u64, LiveData>,
}

#[derive(Debug, Deserialize, Serialize)]
struct Log {
    start: Offset,
    end: Offset,
    high_watermark: Offset,
    /// Parts of the log, in order and without gaps.
    extents: VecDeque<LogExtent>,
}

/// A contiguous part of a log in one segment, of one leader epoch.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct LogExtent {
    pub(super) first: Offset,
    pub(super) end: Offset,
    pub(super) epoch: LeaderEpoch,
    pub(super) segment: u64,
    /// Bytes that the part takes in the segment. Approximate if some of it was deleted.
    bytes: u64,
}

/// Data in a segment that is not deleted.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
struct LiveData {
    extents: u64,
    bytes: u64,
}

/// The result of [`Index::live_bytes`].
#[derive(Debug, Eq, PartialEq)]
pub(super) struct LiveBytes {
    pub(super) up_to_last: u64,
    pub(super) total: u64,
}

impl LogExtent {
    fn of(entry: &Entry<PayloadLocation>) -> LogExtent {
        let bytes = u64::from(entry.length) + BATCH_OVERHEAD_BYTES;
        LogExtent {
            first: entry.first,
            end: entry.end(),
            epoch: entry.epoch,
            segment: entry.records.segment,
            bytes,
        }
    }

    fn continues_with(&self, next: &LogExtent) -> bool {
        (self.segment, self.epoch, self.end) == (next.segment, next.epoch, next.first)
    }

    /// Returns the part between these offsets. Its size in bytes is estimated.
    fn between(&self, first: Offset, end: Offset) -> LogExtent {
        let first = self.first.max(first);
        let end = self.end.min(end);
        let length = |first: Offset, end: Offset| u128::from(end.value().saturating_sub(first.value()));
        let share = u128::from(self.bytes) * length(first, end) / length(self.first, self.end).max(1);
        LogExtent { first, end, bytes: u64::try_from(share).unwrap_or(self.bytes), ..*self }
    }

    fn is_empty(&self) -> bool {
        self.end <= self.first
    }
}

impl Log {
    fn new(start: Offset) -> Log {
        Log { start, end: start, high_watermark: start, extents: VecDeque::new() }
    }
}

impl Index {
    /// Gives a log this extent. The batches that it lacks are still to be found, where they were moved.
    pub(super) fn extend_to(&mut self, LogState { partition, start, end, high_watermark }: LogState) {
        let log = self.logs.entry(partition).or_insert_with(|| Log::new(start));
        log.start = start;
        log.end = end;
        log.high_watermark = high_watermark;
        log.cut(&mut self.live);
    }

    /// Returns whether the segments from `first` on contain every record of every log.
    pub(super) fn is_complete_from(&self, first: u64) -> bool {
        let follow = |at: Offset, next: &LogExtent| (next.first <= at).then_some(next.end);
        let is_complete = |log: &Log| log.extents.iter().try_fold(log.start, follow) == Some(log.end);
        self.live.range(..first).next().is_none() && self.logs.values().all(is_complete)
    }

    /// Returns whether the live data of each segment is the sum of its extents.
    pub(super) fn adds_up(&self) -> bool {
        let mut sums = SortedMap::<u64, LiveData>::new();
        for (_, extent) in self.all_extents() {
            let sum = sums.entry(extent.segment).or_default();
            sum.extents += 1;
            sum.bytes = sum.bytes.saturating_add(extent.bytes);
        }
        sums == self.live
    }

    pub(super) fn partitions(&self) -> impl Iterator<Item = PartitionId> {
        self.logs.keys().copied()
    }

    /// Returns the offset of the first record of a log.
    pub(super) fn start(&self, partition: PartitionId) -> Option<Offset> {
        self.logs.get(&partition).map(|log| log.start)
    }

    /// Returns the offset before which the records of a log are known to be committed.
    pub(super) fn high_watermark(&self, partition: PartitionId) -> Option<Offset> {
        self.logs.get(&partition).map(|log| log.high_watermark)
    }

    /// Returns whether a batch begins at the end of its log, in an epoch that is not older than the last one.
    pub(super) fn is_continued_by(&self, partition: PartitionId, entry: &Entry<PayloadLocation>) -> bool {
        let log = self.logs.get(&partition);
        let last = log.and_then(|log| log.extents.back());
        entry.first == log.map_or(Offset::default(), |log| log.end)
            && last.is_none_or(|last| last.epoch <= entry.epoch)
    }

    /// Returns the extents of all logs.
    pub(super) fn states(&self) -> Vec<LogState> {
        let state = |(partition, log): (&PartitionId, &Log)| LogState {
            partition: *partition,
            start: log.start,
            end: log.end,
            high_watermark: log.high_watermark,
        };
        self.logs.iter().map(state).collect()
    }

    /// Returns the parts of a log from the offset `from` on.
    pub(super) fn extents(&self, partition: PartitionId, from: Offset) -> impl Iterator<Item = LogExtent> {
        let all = self.logs.get(&partition).map(|log| &log.extents);
        let position = all.map_or(0, |all| all.partition_point(|extent| extent.end <= from));
        all.into_iter().flatten().skip(position).copied()
    }

    /// Returns the bytes that a log takes in the segments. For a long log, they are estimated from a sample of its parts.
    pub(super) fn bytes_of(&self, partition: PartitionId) -> u64 {
        let Some(Log { extents, .. }) = self.logs.get(&partition) else { return 0 };
        let sample = extents.iter().step_by(extents.len().div_ceil(SAMPLED_MAX).max(1));
        let sampled = to_u64(sample.len()).max(1);
        sample.map(|extent| extent.bytes).sum::<u64>() * to_u64(extents.len()) / sampled
    }

    /// Returns the parts of all logs.
    pub(super) fn all_extents(&self) -> impl Iterator<Item = (PartitionId, &LogExtent)> {
        self.logs.iter().flat_map(|(partition, log)| log.extents.iter().map(|extent| (*partition, extent)))
    }

    /// Applies a change of a log that was written.
    pub(super) fn apply(&mut self, change: &LocatedChange<'_>) {
        match change {
            LocatedChange::Appended(partition, entry) => self.append(*partition, entry),
            LocatedChange::Moved(partition, entry) => self.relocate(*partition, entry),
            LocatedChange::Changed(partition, what) => self.change(*partition, what),
        }
    }

    fn append(&mut self, partition: PartitionId, entry: &Entry<PayloadLocation>) {
        let log = self.logs.entry(partition).or_insert_with(|| Log::new(Offset::default()));
        log.end = entry.end();
        let new = LogExtent::of(entry);
        let live = self.live.entry(new.segment).or_default();
        live.bytes += new.bytes;
        match log.extents.back_mut() {
            Some(last) if last.continues_with(&new) => {
                last.end = new.end;
                last.bytes += new.bytes;
            }
            Some(_) | None => {
                live.extents += 1;
                log.extents.push_back(new);
            }
        }
    }

    /// Records that a batch was moved to another segment.
    fn relocate(&mut self, partition: PartitionId, entry: &Entry<PayloadLocation>) {
        let Some(log) = self.logs.get_mut(&partition) else { return };
        let from = entry.first.max(log.start);
        let position = log.extents.partition_point(|extent| extent.end <= from);
        let new = LogExtent { first: from, ..LogExtent::of(entry) };
        // At a start, the earlier place of the batch may be in a segment that was released.
        let is_known = log.extents.get(position).is_some_and(|old| old.first <= from);
        let old = if is_known && let Some(old) = log.extents.remove(position) {
            subtract_live(&mut self.live, &old);
            old
        } else {
            new
        };
        let before = old.between(old.first, from);
        // The size of the moved batch is known, so the size of the rest is a difference, not an estimate.
        let after = LogExtent {
            bytes: old.bytes.saturating_sub(before.bytes + new.bytes),
            ..old.between(new.end, old.end)
        };
        let mut next = position;
        for part in [before, new, after].into_iter().filter(|part| !part.is_empty()) {
            let live = self.live.entry(part.segment).or_default();
            live.bytes += part.bytes;
            if next > 0
                && let Some(last) = log.extents.get_mut(next - 1)
                && last.continues_with(&part)
            {
                last.end = part.end;
                last.bytes += part.bytes;
            } else {
                live.extents += 1;
                log.extents.insert(next, part);
                next += 1;
            }
        }
    }

    /// Applies a change that is not an append.
    fn change(&mut self, partition: PartitionId, change: &What) {
        let Index { logs, live } = self;
        match change {
            What::Append(_) => {}
            What::Restart(start) => {
                let before = logs.insert(partition, Log::new(*start));
                for removed in before.iter().flat_map(|log| &log.extents) {
                    subtract_live(live, removed);
                }
            }
            What::Remove => {
                let before = logs.remove(&partition);
                for removed in before.iter().flat_map(|log| &log.extents) {
                    subtract_live(live, removed);
                }
            }
            What::Truncate(end) => {
                let Some(log) = logs.get_mut(&partition) else { return };
                log.end = log.end.min(*end).max(log.start);
                log.high_watermark = log.high_watermark.min(log.end);
                log.cut(live);
            }
            What::Trim(start) => {
                let Some(log) = logs.get_mut(&partition) else { return };
                log.start = log.start.max(*start);
                log.end = log.end.max(log.start);
                log.cut(live);
            }
            What::Committed(end) => {
                if let Some(log) = logs.get_mut(&partition) {
                    log.high_watermark = *end;
                }
            }
        }
    }

    /// Returns whether `segment` contains a part of any log.
    pub(super) fn is_in_use(&self, segment: u64) -> bool {
        self.live.contains_key(&segment)
    }

    pub(super) fn live_bytes_in(&self, segment: u64) -> u64 {
        self.live.get(&segment).map_or(0, |live| live.bytes)
    }

    /// Returns the live bytes in the segments up to `last`, and in all segments.
    pub(super) fn live_bytes(&self, last: u64) -> LiveBytes {
        let up_to_last: u64 = self.live.range(..=last).map(|(_, live)| live.bytes).sum();
        let after_last: u64 = self.live.range(last + 1..).map(|(_, live)| live.bytes).sum();
        LiveBytes { up_to_last, total: up_to_last + after_last }
    }

    pub(super) fn total_live_bytes(&self) -> u64 {
        self.live.values().map(|live| live.bytes).sum()
    }
}

impl Log {
    /// Removes the parts before the start and after the end of the log.
    fn cut(&mut self, live: &mut SortedMap<u64, LiveData>) {
        let start = self.start;
        let end = self.end;
        let is_outside = |extent: &mut LogExtent| extent.first < start || end < extent.end;
        while let Some(first) = self.extents.pop_front_if(is_outside) {
            subtract_live(live, &first);
            if let Some(remainder) = add_live(live, first.between(start, end)) {
                self.extents.push_front(remainder);
                break;
            }
        }
        while let Some(last) = self.extents.pop_back_if(is_outside) {
            subtract_live(live, &last);
            if let Some(remainder) = add_live(live, last.between(start, end)) {
                self.extents.push_back(remainder);
                break;
            }
        }
    }
}

/// Adds what remains of an extent to the live data of its segment. Returns it, unless it is empty.
fn add_live(live: &mut SortedMap<u64, LiveData>, remainder: LogExtent) -> Option<LogExtent> {
    if remainder.is_empty() {
        return None;
    }
    let segment = live.entry(remainder.segment).or_default();
    segment.extents += 1;
    segment.bytes += remainder.bytes;
    Some(remainder)
}

/// Subtracts a removed extent from the live data of its segment.
fn subtract_live(live: &mut SortedMap<u64, LiveData>, removed: &LogExtent) {
    let Some(segment) = live.get_mut(&removed.segment) else { return };
    segment.extents -= 1;
    segment.bytes -= removed.bytes;
    if segment.extents == 0 {
        live.remove(&removed.segment);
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
        let all = index.extents(LOG, Offset::new(0));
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
            assert!(!index.adds_up());
        }
    }

    #[test]
    fn moved_or_deleted_batches_do_not_pin_a_segment() {
        let mut index = index();
        index.change(LOG, &What::Trim(Offset::new(485)));
        index.relocate(LOG, &batch(480, 3));
        assert_eq!(extents(&index), [(485, 490, 3), (490, 500, 1), (500, 1000, 2)]);
        index.relocate(LOG, &batch(490, 3));
        assert!(!index.is_in_use(1));
        assert!(index.adds_up());
        index.change(LOG, &What::Truncate(Offset::new(495)));
        assert_eq!((extents(&index), index.is_in_use(2)), (vec![(485, 495, 3)], false));
        index.change(LOG, &What::Remove);
        assert_eq!((index.is_in_use(3), index.live_bytes(9)), (false, LiveBytes { up_to_last: 0, total: 0 }));
    }
}
