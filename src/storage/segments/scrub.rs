//! The store's part of the [scrub and the repair](crate::partition::upkeep).
//!
//! A step of the scrub verifies one segment, and a chunk of the snapshot. A pass begins at a random segment, so that a node which
//! restarts often still reads all of them. Segments in which a read has failed come first.
//!
//! | damage | remedy |
//! |---|---|
//! | a flipped bit in a payload, or a damaged header | The right bytes are written back. |
//! | other damage to a payload | The batch of another replica is appended, as if it was moved. The old bytes are dead. |
//! | a hole: anything else | The same for the batches in the hole. Then a [gap](super::gap) replaces the segment. |
//! | any damage to a gap | It is written again. |
//! | any damage to the snapshot | The node saves it again. |

use core::ops::Range;
use std::io;

use super::current::SegmentInfo;
use super::logs::LogWrites;
use super::position_cache::scan_segment;
use super::positions::BatchPositions;
use super::segment_log::SegmentLog;
use super::spares::segment_name;
use crate::base::id::{Offset, PartitionId};
use crate::base::primitives::{saturating_u32, to_usize};
use crate::node::WriteBatch;
use crate::partition::log::Read;
use crate::partition::replica::io::Batch;
use crate::partition::upkeep::{Scrubbed, UpkeepResult};

/// Maximum number of damaged ranges in the result of a step. The next pass finds the others.
const DAMAGED_RANGES_MAX: usize = 4096;

impl SegmentLog {
    /// Verifies the next segment. Fails only if a write fails.
    pub(super) fn scrub_next(&mut self) -> io::Result<Scrubbed> {
        let mut report = Scrubbed::default();
        let segment_number = match self.scrub.suspect_queue.pop_first() {
            Some(suspect) => Some(suspect),
            None => self.advance_pass(&mut report),
        };
        let next_segment = segment_number.and_then(|segment_number| self.segment_info(segment_number));
        // The background job may have verified the segment already. That does not count if a read has found damage in it.
        let is_intact = segment_number.is_some_and(|segment_number| {
            self.scrub_ahead.confirms_intact(segment_number)
                && !self.scrub.suspected_in_pass.contains(&segment_number)
        });
        match next_segment {
            Some(segment) if segment.is_gap() => self.scrub_gap(segment.number)?,
            Some(segment) if is_intact => report.bytes += segment.length,
            Some(segment) => {
                report.bytes += segment.length;
                match scan_segment(&*self.folder, self.owner_hash, &segment) {
                    Ok(positions) => report.damaged = self.handle_scan(&segment, &positions)?,
                    Err(error) => {
                        tracing::warn!(%error, "the scrub cannot read {}", segment_name(segment.number))
                    }
                }
            }
            None => {}
        }
        if self.scrub.has_holes(self.current.header.number) {
            // Only a full segment can be replaced. Any write ends a segment with holes, even an empty one.
            if self.try_ensure_next_file()? {
                self.append(&WriteBatch::default())?;
            }
        }
        self.replace_segments_with_holes()?;
        let remaining_segments = self
            .scrub
            .pending_segments
            .iter()
            .filter_map(|segment_number| self.segment_info(*segment_number));
        report.remaining_bytes += remaining_segments.map(|segment| segment.length).sum::<u64>();
        report.has_suspects = !self.scrub.suspect_queue.is_empty();
        report.wants_snapshot = self
            .scrub
            .segments_with_holes
            .keys()
            .next_back()
            .is_some_and(|last_number| self.has_uncompacted_entries_up_to(*last_number));
        self.verify_ahead();
        Ok(report)
    }

    /// Starts to verify the segment of the next step, unless it can still change.
    fn verify_ahead(&mut self) {
        if let Some(&segment_number) = self.scrub.pending_segments.front()
            && segment_number < self.current.header.number
            && let Some(segment) = self.segment_info(segment_number)
            && !segment.is_gap()
        {
            self.scrub_ahead.start(self.owner_hash, segment);
        }
    }

    /// Verifies the next chunk of the snapshot, and returns the next segment of the pass, if one is left.
    fn advance_pass(&mut self, report: &mut Scrubbed) -> Option<u64> {
        let next_number = self.pop_next_in_pass();
        if let Some(check) = self.scrub.snapshot_check.take() {
            self.scrub.snapshot_check = self.snapshot_files.continue_check(check, report);
        }
        report.ends_pass = self.scrub.pending_segments.is_empty() && self.scrub.snapshot_check.is_none();
        next_number
    }

    /// Returns the next segment of the pass. Begins a new pass if the last one has ended.
    fn pop_next_in_pass(&mut self) -> Option<u64> {
        if self.scrub.pending_segments.is_empty() && self.scrub.snapshot_check.is_none() {
            let last_number = self.current.header.number;
            let scrub = &mut self.scrub;
            let first_number = self.full_segments.front().map_or(last_number, |segment| segment.number);
            scrub.pending_segments = (first_number..=last_number).collect();
            // The salt is random, and differs with each start.
            scrub.pending_segments.rotate_left(to_usize(self.salt % (last_number - first_number + 1)));
            scrub.suspected_in_pass.clear();
            scrub.snapshot_check = self.snapshot_files.begin_check();
        }
        self.scrub.pending_segments.pop_front()
    }

    /// Acts on what a scan has found. Returns the live records that are lost.
    fn handle_scan(
        &mut self,
        segment: &SegmentInfo,
        positions: &BatchPositions,
    ) -> io::Result<Vec<(PartitionId, Range<Offset>)>> {
        let name = segment_name(segment.number);
        if !positions.corrections.is_empty() && !positions.has_holes {
            let mut file = self.folder.open(&name)?;
            for correction in &positions.corrections {
                file.write(correction.offset, &[correction.byte])?;
            }
            file.sync()?;
        }
        if !positions.has_damage && !positions.has_placeholders {
            return Ok(Vec::new());
        }
        let extents = self.index.all_extents().filter(|(_, extent)| extent.segment == segment.number);
        let lost_ranges = extents.flat_map(|(partition, extent)| {
            positions.lost_ranges(partition, extent).into_iter().map(move |offsets| (partition, offsets))
        });
        let lost_ranges: Vec<_> = lost_ranges.take(DAMAGED_RANGES_MAX).collect();
        if positions.has_holes && !self.scrub.has_holes(segment.number) {
            tracing::error!(
                "{name} in {} is damaged, and will be replaced; check the disk",
                self.folder.place()
            );
        }
        if positions.has_holes || !lost_ranges.is_empty() {
            metrics::counter!("rivven_damage_found_total").increment(1);
            // Reads and repairs must not rely on positions from before the damage.
            self.position_cache.remove(segment.number);
        }
        if positions.has_holes {
            self.scrub.record_holes(segment.number, !lost_ranges.is_empty());
        }
        Ok(lost_ranges)
    }

    /// Appends those of these batches that cannot be read. Fails only if a write fails.
    pub(super) fn repair(&mut self, partition: PartitionId, batches: &[Batch]) -> io::Result<UpkeepResult> {
        let mut log_writes = LogWrites::default();
        let mut repaired_count = 0;
        for batch in batches {
            let Some(extent) = self.index.extents(partition, batch.first).next() else { continue };
            let is_trimmed = batch.end() <= extent.first;
            if is_trimmed {
                continue;
            }
            let from = batch.first.max(extent.first);
            // A read without a budget returns just the first batch, if that is intact.
            let read_result = self.read_intact_prefix(&Read { partition, from, until: from, bytes: 0 });
            if extent.epoch != batch.epoch {
                return Ok(UpkeepResult::Declined);
            }
            if read_result.is_ok_and(|intact_batches| !intact_batches.is_empty()) {
                continue;
            }
            // This log may have been truncated within the batch.
            let kept_record_count = saturating_u32(extent.end.value() - batch.first.value());
            log_writes
                .push_moved(partition, Batch { count: batch.count.min(kept_record_count), ..batch.clone() });
            repaired_count += 1;
        }
        if repaired_count > 0 {
            if !self.try_ensure_space_for(batches.iter().map(|batch| batch.records.len()))? {
                return Ok(UpkeepResult::Declined);
            }
            self.append_with(&WriteBatch::default(), log_writes)?;
        }
        Ok(UpkeepResult::Repaired(repaired_count))
    }
}
