//! What the [scrub](super::scrub) remembers between its steps.

use std::collections::{BTreeSet, VecDeque};

use super::snapshots::SnapshotCheck;
use crate::base::sorted_map::SortedMap;

/// Progress of the scrub, and the segments that it has found to be damaged.
#[derive(Debug, Default)]
pub(super) struct ScrubState {
    /// Segments that are left of this pass.
    pub(super) pending_segments: VecDeque<u64>,
    /// The snapshot, if a part of it is left of this pass.
    pub(super) snapshot_check: Option<SnapshotCheck>,
    /// Segments that are read before the rest of the pass.
    pub(super) suspect_queue: BTreeSet<u64>,
    /// Segments that were suspects during this pass. Reads that keep failing must not stall it.
    pub(super) suspected_in_pass: BTreeSet<u64>,
    /// Segments with holes. The value says whether a gap may replace the segment now, because the repair has had its chance.
    pub(super) segments_with_holes: SortedMap<u64, bool>,
}

impl ScrubState {
    /// Makes the next steps read a segment first, unless it was a suspect in this pass already.
    pub(super) fn mark_suspect(&mut self, segment_number: u64) {
        if self.suspected_in_pass.insert(segment_number) {
            self.suspect_queue.insert(segment_number);
        }
    }

    pub(super) fn has_holes(&self, segment_number: u64) -> bool {
        self.segments_with_holes.contains_key(&segment_number)
    }

    /// Returns the first segment that a gap is to replace.
    pub(super) fn next_to_replace(&self) -> Option<u64> {
        self.segments_with_holes
            .iter()
            .find(|(_, is_due)| **is_due)
            .map(|(segment_number, _)| *segment_number)
    }

    /// Forgets a segment that was released.
    pub(super) fn forget(&mut self, segment_number: u64) {
        self.suspect_queue.remove(&segment_number);
        self.segments_with_holes.remove(&segment_number);
    }

    /// Records holes in a segment. Its lost batches have one more step to be repaired before placeholders stand for them.
    pub(super) fn record_holes(&mut self, segment_number: u64, has_lost_batches: bool) {
        let is_due = !has_lost_batches || self.has_holes(segment_number);
        self.segments_with_holes.insert(segment_number, is_due);
        if !is_due {
            self.suspect_queue.insert(segment_number);
        }
    }
}
