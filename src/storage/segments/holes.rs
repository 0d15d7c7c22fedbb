//! Replaces segments that have holes by [gaps](super::gap).
//!
//! A *hole* is damage outside of payloads, which a replay cannot pass. The background [scrub](super::scrub) finds holes. A *gap*
//! is a small file that stands in for such a segment, once its live batches have been moved to the end of the log.

use std::io;

use super::content::SegmentError;
use super::current::SegmentInfo;
use super::gap::{self, Gap, quarantine};
use super::segment_log::SegmentLog;
use super::spares::{is_disk_full, segment_name};
use crate::base::sorted_map::SortedMap;
use crate::storage::folder::is_bad_block;

impl SegmentLog {
    /// Replaces the segments that have holes, oldest first.
    ///
    /// Stops at the first segment that is still needed, and starts to move its live batches if possible.
    pub(super) fn replace_segments_with_holes(&mut self) -> io::Result<()> {
        // A replay needs a state record after each gap, and a crash may have left the current segment without one.
        if self.current.lacks_state_record() {
            return Ok(());
        }
        while self.move_progress.is_idle()
            && let Some(segment_number) = self.scrub.next_to_replace()
        {
            let must_wait_for_snapshot = self.has_uncompacted_entries_up_to(segment_number);
            let is_current_segment = segment_number == self.current.header.number;
            if must_wait_for_snapshot || is_current_segment {
                break;
            }
            if self.index.has_live_data(segment_number) {
                // The moved batches must not use up the spare files that are reserved for a full disk.
                let has_space = self.try_ensure_next_segment_file()?;
                if has_space {
                    self.start_moving(segment_number);
                }
                break;
            }
            match self.write_gap(segment_number) {
                Err(error) if is_disk_full(&error) => break,
                result => result?,
            }
            // The gap must be durable before the segment disappears.
            self.folder.sync()?;
            self.discard_damaged_segment(segment_number)?;
            self.folder.sync()?;
        }
        Ok(())
    }

    /// Returns whether the segments up to `segment_number`, inclusive, have Raft entries that no snapshot covers.
    pub(super) fn has_uncompacted_entries_up_to(&self, segment_number: u64) -> bool {
        let segments = self.closed_segments.iter().copied().chain([self.current.info()]);
        segments
            .take_while(|segment| segment.number <= segment_number)
            .any(|segment| segment.highest_index > self.state.snapshot_index())
    }

    /// Verifies the file of a gap, and writes it again if it is damaged or missing.
    pub(super) fn scrub_gap(&mut self, segment_number: u64) -> io::Result<()> {
        match Gap::load(&*self.folder, segment_number, self.owner_hash) {
            Ok(Some(_)) => return Ok(()),
            // This error may be transient, and does not show that the file is damaged.
            Err(SegmentError::Io(error)) if !is_bad_block(&error) => {
                tracing::warn!(%error, "the scrub cannot read {}", gap::file_name(segment_number));
                return Ok(());
            }
            // The file is missing or damaged.
            Ok(None) | Err(_) => {}
        }
        tracing::error!(
            "{} in {} is damaged, and will be replaced; check the disk",
            gap::file_name(segment_number),
            self.folder.place()
        );
        metrics::counter!("rivven_damage_found_total").increment(1);
        match self.write_gap(segment_number) {
            Ok(()) => self.folder.sync(),
            // The next pass of the scrub tries again.
            Err(error) if is_disk_full(&error) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Saves a gap for one of the closed segments, and marks that segment as replaced.
    fn write_gap(&mut self, segment_number: u64) -> io::Result<()> {
        let list_position = self.closed_segments.partition_point(|segment| segment.number < segment_number);
        // For each partition, the offset after its last live batch in the earlier segments.
        let mut live_ends = SortedMap::new();
        for (partition, extent) in self.index.all_extents() {
            // An extent is a run of batches in one segment. They come in the order of their offsets, so the highest end is last.
            if extent.segment < segment_number {
                live_ends.insert(partition, extent.end);
            }
        }
        let gap = Gap {
            // The byte offset at which the previous segment ends, which a replay verifies, or 0 if that is not known.
            previous_end: self.segment_info(segment_number - 1).map_or(0, |previous| previous.end),
            highest_index: self.closed_segments[list_position].highest_index,
            live_ends,
        };
        gap.save(&*self.folder, segment_number, self.owner_hash)?;
        self.closed_segments[list_position] = SegmentInfo::gap(segment_number, gap.highest_index);
        Ok(())
    }

    /// Removes the file of a damaged segment instead of recycling it, or quarantines it if it has records that were not repaired.
    pub(super) fn discard_damaged_segment(&mut self, segment_number: u64) -> io::Result<()> {
        self.forget_segment(segment_number);
        let result = if self.move_progress.has_lost_records_in(segment_number) {
            quarantine(&*self.folder, segment_number)
        } else {
            self.folder.remove(&segment_name(segment_number))
        };
        match result {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }
}
