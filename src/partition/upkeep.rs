//! Maintenance tasks that a node gives its store: to find and repair damaged records, and to measure the free space.
//!
//! ```text
//!   node ── Upkeep ──────────────► driver ── Storage::upkeep ──► store
//!        ◄─ Input::upkeep_done ──        ◄─ UpkeepResult ─────
//! ```
//!
//! A *scrub* reads the whole store in the background to verify its checksums.
//!
//! A node has one task in progress at a time. The task must run after all earlier writes, and before all later ones.
//! `docs/internals/durability.md#scrub-and-repair` describes the scrub and the repair.

use core::ops::Range;

use serde::{Deserialize, Serialize};

use super::replica::io::Batch;
use crate::base::id::{Offset, PartitionId};
use crate::base::sorted_map::SortedMap;

/// Default rate limit of the scrub, in bytes per second.
pub(crate) const DEFAULT_SCRUB_RATE: u64 = 8 * 1024 * 1024;

/// A maintenance task for a store. A store answers a task that it does not support with [`UpkeepResult::Declined`].
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub enum Upkeep {
    /// One *step* of a scrub: verify the next few megabytes of the store, beginning with the regions where reads have failed.
    Scrub,
    /// Durably replace the store's unreadable batches with these copies.
    Repair {
        /// Partition of the batches.
        partition: PartitionId,
        /// Consecutive batches of another replica. Their checksums and leader epochs were checked.
        batches: Vec<Batch>,
    },
    /// Measure the space for records. If the store declines this task, the node halts when records fill its disk.
    #[non_exhaustive]
    Measure {
        /// Partitions whose sizes are needed.
        logs: Vec<PartitionId>,
    },
}

/// The result of an [`Upkeep`].
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub enum UpkeepResult {
    /// The store has verified a part of its data.
    Scrubbed(Scrubbed),
    /// The store can now read all batches of the task. The value is the number of batches that it replaced.
    Repaired(u64),
    /// The store does not support the task, or cannot do it now. The node asks again later.
    Declined,
    /// The store has measured its space.
    Measured(Space),
}

/// The disk space that a store has for records. Of this crate's stores, only the segment log measures it.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Space {
    /// Hard limit: the bytes of records that the node may write without another measurement.
    pub(crate) writable_bytes: u64,
    /// Measurement interval: the bytes of written records after which the node measures again.
    pub(crate) step_bytes: u64,
    /// `None` if the free space of the disk is unknown.
    pub(crate) capacity: Option<Capacity>,
    /// `None` unless the disk is full.
    pub(crate) shortage: Option<Shortage>,
    /// Size of each requested log, as `(partition, bytes)`.
    pub(crate) sizes: Vec<(PartitionId, u64)>,
}

/// The space of a disk for records. Deleted records that are not reclaimed yet count as free.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Capacity {
    pub(crate) free_bytes: u64,
    pub(crate) used_bytes: u64,
}

/// The state of a full disk.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Shortage {
    /// Bytes that must be deleted before the store accepts records again.
    pub(crate) missing_bytes: u64,
    /// Bytes that are still available for Raft entries, if known.
    #[serde(rename = "room_for_entries")]
    pub(crate) space_for_entries: Option<u64>,
}

/// What one step of a scrub has found.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Scrubbed {
    /// Bytes that this step has read. The node's pause before the next step is proportional to this number.
    pub bytes: u64,
    /// Bytes that the current pass over the whole store has yet to verify.
    pub remaining_bytes: u64,
    /// Whether this step has completed a pass.
    pub ends_pass: bool,
    /// Offsets of the records that are unreadable.
    pub damaged: Vec<(PartitionId, Range<Offset>)>,
    /// Whether the store knows of other regions that may be damaged, so that the next step is urgent.
    pub has_suspects: bool,
    /// Whether the store needs a snapshot before it can discard a damaged file.
    pub wants_snapshot: bool,
    /// Whether the current snapshot is unreadable. The node saves it again.
    pub is_snapshot_damaged: bool,
}

/// Disjoint offset ranges in the logs of partitions, stored as a map from `(partition, start)` to the exclusive end.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct OffsetRanges(SortedMap<(PartitionId, Offset), Offset>);

impl OffsetRanges {
    /// Adds a range, which replaces the overlapping parts of existing ranges. Adjacent ranges are not merged.
    pub(crate) fn insert(&mut self, partition: PartitionId, offsets: Range<Offset>) {
        self.remove(partition, offsets.clone());
        if !offsets.is_empty() {
            self.0.insert((partition, offsets.start), offsets.end);
        }
    }

    /// Removes these offsets, which may shorten or split existing ranges.
    pub(crate) fn remove(&mut self, partition: PartitionId, offsets: Range<Offset>) {
        if offsets.is_empty() {
            return;
        }
        // Works backward through the ranges that overlap `offsets`, and keeps their parts outside of it.
        while let Some(existing) = self.last_starting_before(partition, offsets.end)
            && offsets.start < existing.end
        {
            self.0.remove(&(partition, existing.start));
            let part_before = existing.start..offsets.start;
            let part_after = offsets.end..existing.end;
            for part in [part_before, part_after] {
                if !part.is_empty() {
                    self.0.insert((partition, part.start), part.end);
                }
            }
        }
    }

    /// Returns the last range of a partition that starts before `offset`.
    fn last_starting_before(&self, partition: PartitionId, offset: Offset) -> Option<Range<Offset>> {
        let keys = (partition, Offset::new(0))..(partition, offset);
        let ((_, start), end) = self.0.range(keys).next_back()?;
        Some(*start..*end)
    }

    /// Returns whether any range contains one of these offsets.
    pub(crate) fn overlaps(&self, partition: PartitionId, offsets: Range<Offset>) -> bool {
        self.last_starting_before(partition, offsets.end).is_some_and(|range| offsets.start < range.end)
    }

    /// Iterates over the ranges whose `(partition, start)` is at least `from`, or over all ranges if `from` is `None`.
    pub(crate) fn iter_from(
        &self,
        from: Option<(PartitionId, Offset)>,
    ) -> impl Iterator<Item = (PartitionId, Range<Offset>)> {
        let entries = match from {
            Some(from) => self.0.range(from..),
            None => self.0.range(..),
        };
        entries.map(|((partition, start), end)| (*partition, *start..*end))
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::id::TopicId;

    #[test]
    fn removal_splits_ranges_and_leaves_other_partitions_alone() {
        let [first, second] = [0, 1].map(|number| PartitionId { topic: TopicId::new(1), number });
        let mut ranges = OffsetRanges::default();
        let between = |start, end| Offset::new(start)..Offset::new(end);
        for (partition, start, end) in [(first, 0, 10), (second, 0, 4), (second, 4, 6), (second, 6, 20)] {
            ranges.insert(partition, between(start, end));
        }
        ranges.remove(second, between(2, 8));
        ranges.remove(second, between(10, 12));
        let left = [(first, 0, 10), (second, 0, 2), (second, 8, 10), (second, 12, 20)];
        assert!(ranges.iter_from(None).eq(left.map(|(id, start, end)| (id, between(start, end)))));
        assert!(ranges.overlaps(second, between(7, 9)) && !ranges.overlaps(second, between(2, 8)));
    }
}
