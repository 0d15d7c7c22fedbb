//! What the [scrub](super::scrub) remembers between its steps.
//!
//! A *pass* verifies all segments and the snapshot. A *suspect* is a segment in which damage was noticed outside of the pass, for
//! example by a read. A *hole* is damage outside of payloads, for which a [gap](super::gap) file replaces the whole segment.

use std::collections::{BTreeSet, VecDeque};

use super::snapshots::SnapshotCheck;
use crate::base::sorted_map::SortedMap;

/// Progress of the scrub, and the segments that it has found to be damaged.
#[derive(Debug, Default)]
pub(super) struct ScrubState {
    /// Numbers of the segments that this pass has yet to verify.
    pub(super) pending_segments: VecDeque<u64>,
    /// Progress through the snapshot, or `None` if this pass has no part of it left to verify.
    pub(super) snapshot_check: Option<SnapshotCheck>,
    /// Numbers of the segments that are verified before the rest of the pass.
    pub(super) suspect_queue: BTreeSet<u64>,
    /// Numbers of all suspects during this pass. Each is queued only once, so that failing reads cannot stall the pass.
    pub(super) suspected_in_pass: BTreeSet<u64>,
    /// The segments with holes, by number.
    segments_with_holes: SortedMap<u64, Replacement>,
}

/// When a gap may replace a segment with holes.
#[derive(Debug, Eq, PartialEq)]
enum Replacement {
    /// After the next scan. Until then, the node can repair the lost batches from other replicas.
    AwaitingRepair,
    /// Now. Batches that are still lost become placeholders without a payload.
    Due,
}

impl ScrubState {
    pub(super) fn is_pass_finished(&self) -> bool {
        self.pending_segments.is_empty() && self.snapshot_check.is_none()
    }

    /// Queues a segment ahead of the pass, unless it was a suspect in this pass already.
    pub(super) fn mark_suspect(&mut self, segment_number: u64) {
        if self.suspected_in_pass.insert(segment_number) {
            self.suspect_queue.insert(segment_number);
        }
    }

    pub(super) fn has_holes(&self, segment_number: u64) -> bool {
        self.segments_with_holes.contains_key(&segment_number)
    }

    /// Returns the number of the newest segment with holes.
    pub(super) fn newest_with_holes(&self) -> Option<u64> {
        self.segments_with_holes.keys().next_back().copied()
    }

    /// Returns the number of the oldest segment whose replacement by a gap is due.
    pub(super) fn next_to_replace(&self) -> Option<u64> {
        for (segment_number, replacement) in self.segments_with_holes.iter() {
            if *replacement == Replacement::Due {
                return Some(*segment_number);
            }
        }
        None
    }

    /// Forgets a segment that was released.
    pub(super) fn forget(&mut self, segment_number: u64) {
        self.suspect_queue.remove(&segment_number);
        self.segments_with_holes.remove(&segment_number);
    }

    /// Records that a scan has found holes in a segment.
    ///
    /// If the holes are new and have cost batches, the segment is queued for a second scan, which gives the repair time.
    pub(super) fn record_holes(&mut self, segment_number: u64, has_lost_batches: bool) {
        let is_first_finding = !self.has_holes(segment_number);
        let awaits_repair = has_lost_batches && is_first_finding;
        let replacement = if awaits_repair { Replacement::AwaitingRepair } else { Replacement::Due };
        self.segments_with_holes.insert(segment_number, replacement);
        if awaits_repair {
            self.suspect_queue.insert(segment_number);
        }
    }
}
