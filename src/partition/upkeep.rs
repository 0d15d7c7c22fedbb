//! The work that a node asks of its store in order to find and repair damaged records, and to measure its space.
//!
//! ```text
//!   node ── task of the store ───► driver ── Storage::upkeep ──► store
//!        ◄─ Input::upkeep_done ──        ◄─ UpkeepResult ─────
//! ```
//!
//! A node has one task in progress at a time. The task must run after all earlier writes, and before all later ones.
//! `docs/internals/durability.md#scrub-and-repair` describes the scrub and the repair.

use core::ops::Range;

use serde::{Deserialize, Serialize};

use super::replica::io::Batch;
use crate::base::id::{Offset, PartitionId};
use crate::base::sorted_map::SortedMap;

/// Default limit of the scrub, in bytes per second.
pub(crate) const SCRUB_RATE: u64 = 8 * 1024 * 1024;

/// A task for a store. Answer one that you do not know with [`UpkeepResult::Declined`].
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub enum Upkeep {
    /// Verify the next few megabytes of the store. Begin with the places where reads have failed.
    Scrub,
    /// Durably replace those of these batches that the store cannot read.
    Repair {
        /// Partition of the batches.
        partition: PartitionId,
        /// Consecutive batches of another replica. Their checksums and leader epochs were checked.
        batches: Vec<Batch>,
    },
    /// Measure the space for records. The node of a store that declines this halts when records fill its disk.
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
    /// The store can read all batches of the task now, and had to replace this many.
    Repaired(u64),
    /// The store does not support the task, or cannot do it now. The node asks again later.
    Declined,
    /// The segment log has measured its space.
    Measured(Space),
}

/// The space that a segment log has for records.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Space {
    /// Bytes of records that the node may write without another measurement.
    pub(crate) writable_bytes: u64,
    /// Bytes of records after which the node measures again.
    pub(crate) step_bytes: u64,
    /// `None` if the free space of the disk is unknown.
    pub(crate) capacity: Option<Capacity>,
    /// `None` unless the disk is full.
    pub(crate) shortage: Option<Shortage>,
    /// Bytes that each of the requested logs takes.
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
    /// Bytes that Raft entries may take, if the store knows that.
    #[serde(rename = "room_for_entries")]
    pub(crate) space_for_entries: Option<u64>,
}

/// What one step of a scrub has found.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Scrubbed {
    /// Bytes that were read. The node pauses in proportion to them.
    pub bytes: u64,
    /// Bytes that are left of this pass over the store.
    pub remaining_bytes: u64,
    /// Whether this step has completed a pass.
    pub ends_pass: bool,
    /// Offsets of the records that are unreadable.
    pub damaged: Vec<(PartitionId, Range<Offset>)>,
    /// Whether the store knows of other places that may be damaged, so that the next step is urgent.
    pub has_suspects: bool,
    /// Whether the store needs a snapshot before it can discard a damaged file.
    pub wants_snapshot: bool,
    /// Whether the current snapshot is unreadable. The node saves it again.
    pub is_snapshot_damaged: bool,
}

/// Disjoint ranges of offsets in the logs of partitions. The map holds the end of each range, by partition and start.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Ranges(SortedMap<(PartitionId, Offset), Offset>);

impl Ranges {
    /// Adds a range, in place of what it overlaps. Adjacent ranges stay separate.
    pub(crate) fn insert(&mut self, partition: PartitionId, offsets: Range<Offset>) {
        self.remove(partition, offsets.clone());
        if !offsets.is_empty() {
            self.0.insert((partition, offsets.start), offsets.end);
        }
    }

    /// Removes these offsets.
    pub(crate) fn remove(&mut self, partition: PartitionId, offsets: Range<Offset>) {
        let Range { start, end } = offsets;
        while start < end
            && let Some(range) = self.last_starting_before(partition, end)
            && start < range.end
        {
            self.0.remove(&(partition, range.start));
            let remainders = [range.start..start, end..range.end].into_iter().filter(|part| !part.is_empty());
            self.0.extend(remainders.map(|part| ((partition, part.start), part.end)));
        }
    }

    /// Returns the last range that starts before `end`.
    fn last_starting_before(&self, partition: PartitionId, end: Offset) -> Option<Range<Offset>> {
        let ((_, start), end) = self.0.range((partition, Offset::default())..(partition, end)).next_back()?;
        Some(*start..*end)
    }

    /// Returns whether a range has one of these offsets.
    pub(crate) fn overlaps(&self, partition: PartitionId, offsets: Range<Offset>) -> bool {
        self.last_starting_before(partition, offsets.end).is_some_and(|range| offsets.start < range.end)
    }

    /// Iterates over the ranges that begin at `from` or later.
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
        let mut ranges = Ranges::default();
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
