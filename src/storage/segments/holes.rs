//! Replaces a segment that has holes by a [gap](super::gap).

use std::io;

use super::content::SegmentError;
use super::current::SegmentInfo;
use super::gap::{self, Gap, quarantine};
use super::segment_log::SegmentLog;
use super::spares::{is_disk_full, segment_name};
use crate::storage::folder::is_bad_block;

impl SegmentLog {
    /// Takes the next step towards replacing the first segment with holes: empties it, or writes its gap.
    pub(super) fn replace_segments_with_holes(&mut self) -> io::Result<()> {
        // A replay needs a state after each gap.
        if self.current.lacks_state() {
            return Ok(());
        }
        while self.mover.is_idle()
            && let Some(segment_number) = self.scrub.next_to_replace()
        {
            if self.has_uncompacted_entries_up_to(segment_number)
                || segment_number == self.current.header.number
            {
                break;
            }
            if self.index.is_in_use(segment_number) {
                // The moved batches must not use up the reserve.
                if self.try_ensure_next_file()? {
                    self.start_moving(segment_number);
                }
                break;
            }
            match self.write_gap(segment_number) {
                Err(error) if is_disk_full(&error) => break,
                result => result?,
            }
            self.folder.sync()?;
            self.discard_damaged_segment(segment_number)?;
            self.folder.sync()?;
        }
        Ok(())
    }

    /// Returns whether the segments up to `segment_number` have entries that no snapshot covers.
    pub(super) fn has_uncompacted_entries_up_to(&self, segment_number: u64) -> bool {
        let segments = self.full_segments.iter().copied().chain([self.current.info()]);
        segments
            .take_while(|segment| segment.number <= segment_number)
            .any(|segment| segment.highest_index > self.state.snapshot_index())
    }

    /// Writes a gap again if its file is damaged or missing.
    pub(super) fn scrub_gap(&mut self, segment_number: u64) -> io::Result<()> {
        match Gap::load(&*self.folder, segment_number, self.owner_hash) {
            Ok(Some(_)) => return Ok(()),
            Err(SegmentError::Io(error)) if !is_bad_block(&error) => {
                tracing::warn!(%error, "the scrub cannot read {}", gap::file_name(segment_number));
                return Ok(());
            }
            Ok(None) | Err(_) => {}
        }
        tracing::error!(
            "{} in {} is damaged, and will be replaced; check the disk",
            gap::file_name(segment_number),
            self.folder.place()
        );
        metrics::counter!("rivven_damage_found_total").increment(1);
        match self.write_gap(segment_number) {
            Err(error) if is_disk_full(&error) => Ok(()),
            result => result.and_then(|()| self.folder.sync()),
        }
    }

    fn write_gap(&mut self, segment_number: u64) -> io::Result<()> {
        let position = self.full_segments.partition_point(|segment| segment.number < segment_number);
        let earlier_extents = self.index.all_extents().filter(|(_, extent)| extent.segment < segment_number);
        let gap = Gap {
            previous_end: self.segment(segment_number - 1).map_or(0, |previous| previous.end),
            highest_index: self.full_segments[position].highest_index,
            live_ends: earlier_extents.map(|(partition, extent)| (partition, extent.end)).collect(),
        };
        gap.save(&*self.folder, segment_number, self.owner_hash)?;
        self.full_segments[position] = SegmentInfo::gap(segment_number, gap.highest_index);
        Ok(())
    }

    /// Removes the file of a damaged segment instead of using it again. Keeps it if it has records that were not repaired.
    pub(super) fn discard_damaged_segment(&mut self, segment_number: u64) -> io::Result<()> {
        self.forget_segment(segment_number);
        let result = if self.mover.has_found_damage(segment_number) {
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
