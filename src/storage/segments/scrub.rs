//! The store's part of the [scrub and the repair](crate::partition::upkeep).
//!
//! The scrub is a background verification of all checksums. A *step* verifies one segment, and a part of the snapshot. A *pass*
//! covers all segments. It begins at a random one, so that a node which restarts often still reads all of them. *Suspects*,
//! which are segments in which a read has failed, come first.
//!
//! | damage | remedy |
//! |---|---|
//! | a flipped bit in a payload, or a damaged header | The right bytes are written back. |
//! | other damage to a payload | Another replica's copy is appended like a [moved](super::mover) batch. |
//! | a *hole*: other damage to a segment | Its batches are repaired like that. Then a [gap](super::gap) replaces the segment. |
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
    /// Takes one step of the scrub. Fails only if a write fails.
    pub(super) fn scrub_step(&mut self) -> io::Result<Scrubbed> {
        let mut report = Scrubbed::default();
        let next_segment_number = match self.scrub.suspect_queue.pop_first() {
            Some(suspect_number) => Some(suspect_number),
            None => self.advance_pass(&mut report),
        };
        if let Some(segment_number) = next_segment_number {
            self.scrub_segment(segment_number, &mut report)?;
        }
        // A gap cannot replace the current segment. If that has holes, an empty write makes the log rotate to the next one.
        if self.scrub.has_holes(self.current.header.number) && self.try_ensure_next_segment_file()? {
            self.append(&WriteBatch::default())?;
        }
        self.replace_segments_with_holes()?;
        let remaining_segments =
            self.scrub.pending_segments.iter().filter_map(|number| self.segment_info(*number));
        report.remaining_bytes += remaining_segments.map(|segment| segment.length).sum::<u64>();
        report.has_suspects = !self.scrub.suspect_queue.is_empty();
        // A gap can replace a segment only after a snapshot has covered the Raft entries up to it.
        if let Some(segment_number) = self.scrub.newest_with_holes() {
            report.wants_snapshot = self.has_uncompacted_entries_up_to(segment_number);
        }
        self.verify_ahead();
        Ok(report)
    }

    /// Verifies a segment or a gap, unless the log no longer has it.
    fn scrub_segment(&mut self, segment_number: u64, report: &mut Scrubbed) -> io::Result<()> {
        // The background job may have verified the segment already. That does not count if a read has found damage in it.
        let is_verified = self.scrub_ahead.wait_and_confirm_intact(segment_number)
            && !self.scrub.suspected_in_pass.contains(&segment_number);
        let Some(segment) = self.segment_info(segment_number) else { return Ok(()) };
        if segment.is_replaced_by_gap() {
            return self.scrub_gap(segment_number);
        }
        report.bytes += segment.length;
        if is_verified {
            return Ok(());
        }
        match scan_segment(&*self.folder, self.owner_hash, &segment) {
            Ok(scan) => report.damaged = self.handle_scan(&segment, &scan)?,
            Err(error) => tracing::warn!(%error, "the scrub cannot read {}", segment_name(segment.number)),
        }
        Ok(())
    }

    /// Starts to verify the segment of the next step in the background, unless it is the current one, which can still change.
    fn verify_ahead(&mut self) {
        if let Some(&segment_number) = self.scrub.pending_segments.front()
            && segment_number < self.current.header.number
            && let Some(segment) = self.segment_info(segment_number)
            && !segment.is_replaced_by_gap()
        {
            self.scrub_ahead.start(self.owner_hash, segment);
        }
    }

    /// Verifies the next part of the snapshot, and returns the number of the next segment of the pass, if one is left.
    fn advance_pass(&mut self, report: &mut Scrubbed) -> Option<u64> {
        if self.scrub.is_pass_finished() {
            self.begin_pass();
        }
        let next_segment_number = self.scrub.pending_segments.pop_front();
        if let Some(check) = self.scrub.snapshot_check.take() {
            self.scrub.snapshot_check = self.snapshot_files.continue_check(check, report);
        }
        report.ends_pass = self.scrub.is_pass_finished();
        next_segment_number
    }

    /// Queues all segments and the snapshot for verification.
    fn begin_pass(&mut self) {
        let last_number = self.current.header.number;
        let first_number = self.closed_segments.front().map_or(last_number, |segment| segment.number);
        let segment_count = last_number - first_number + 1;
        // The salt is random, and differs with each start.
        let random_start = to_usize(self.salt % segment_count);
        self.scrub.pending_segments = (first_number..=last_number).collect();
        self.scrub.pending_segments.rotate_left(random_start);
        self.scrub.suspected_in_pass.clear();
        self.scrub.snapshot_check = self.snapshot_files.begin_check();
    }

    /// Writes back the corrections of a scan, and records the holes that it has found. Returns the live records that are lost.
    fn handle_scan(
        &mut self,
        segment: &SegmentInfo,
        scan: &BatchPositions,
    ) -> io::Result<Vec<(PartitionId, Range<Offset>)>> {
        let name = segment_name(segment.number);
        // A segment with holes will be replaced anyway.
        if !scan.corrections.is_empty() && !scan.has_holes {
            let mut file = self.folder.open(&name)?;
            for correction in &scan.corrections {
                file.write(correction.offset, &[correction.byte])?;
            }
            file.sync()?;
        }
        // A placeholder is a batch whose payload is lost.
        if !scan.has_damage && !scan.has_placeholders {
            return Ok(Vec::new());
        }
        let extents = self.index.all_extents().filter(|(_, extent)| extent.segment == segment.number);
        let lost_ranges = extents.flat_map(|(partition, extent)| {
            scan.lost_ranges(partition, extent).into_iter().map(move |offsets| (partition, offsets))
        });
        let lost_ranges: Vec<_> = lost_ranges.take(DAMAGED_RANGES_MAX).collect();
        if scan.has_holes && !self.scrub.has_holes(segment.number) {
            tracing::error!(
                "{name} in {} is damaged, and will be replaced; check the disk",
                self.folder.place()
            );
        }
        if scan.has_holes || !lost_ranges.is_empty() {
            metrics::counter!("rivven_damage_found_total").increment(1);
            // Reads and repairs must not rely on positions from before the damage.
            self.position_cache.remove(segment.number);
        }
        if scan.has_holes {
            let has_lost_batches = !lost_ranges.is_empty();
            self.scrub.record_holes(segment.number, has_lost_batches);
        }
        Ok(lost_ranges)
    }

    /// Appends each of `batches`, which come from another replica, if the local copy is unreadable. Fails only if a write fails.
    pub(super) fn repair(&mut self, partition: PartitionId, batches: &[Batch]) -> io::Result<UpkeepResult> {
        let mut log_writes = LogWrites::default();
        let mut repaired_count = 0;
        for batch in batches {
            // The first run of live local records that ends after the start of the batch.
            let Some(extent) = self.index.extents_from(partition, batch.first).next() else { continue };
            let is_trimmed = batch.end() <= extent.first;
            if is_trimmed {
                continue;
            }
            let from = batch.first.max(extent.first);
            // A read always returns its first batch if that is intact, even with an empty range and no bytes.
            let first_batch_only = Read { partition, from, until: from, bytes: 0 };
            let local_read = self.read_intact_prefix(&first_batch_only);
            // If the local log has another leader epoch at these offsets, it does not contain this batch.
            if extent.epoch != batch.epoch {
                return Ok(UpkeepResult::Declined);
            }
            let is_readable = local_read.is_ok_and(|intact_batches| !intact_batches.is_empty());
            if is_readable {
                continue;
            }
            // This log may have been truncated within the batch.
            let count_until_extent_end = saturating_u32(extent.end.value() - batch.first.value());
            let count = batch.count.min(count_until_extent_end);
            log_writes.push_moved(partition, Batch { count, ..batch.clone() });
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
