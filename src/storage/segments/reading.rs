//! Reading the batches of a partition. Payloads that lie close together are read with one system call.
//!
//! An [`Entry`] is the header of a batch, with the location of its payload in the field `records`. An *extent* is a range of
//! a partition's offsets that lie in one segment. The *positions* of a segment are the entries of its batches. They come
//! from a scan of the segment, or from its [trailer], which has one *section* for each partition.

use core::ops::Range;
use std::io;

use bytes::Bytes;

use super::content::{Correction, read_with_bad_blocks_zeroed};
use super::current::SegmentInfo;
use super::folder::DynFile;
use super::logs::{Fingerprint, PayloadLocation};
use super::positions::BatchPositions;
use super::segment_log::{OpenSegment, SegmentLog};
use super::spares::segment_name;
use super::trailer;
use crate::base::id::{Offset, PartitionId};
use crate::base::knobs::Knob;
use crate::base::primitives::to_usize;
use crate::partition::log::{BATCHES_PER_READ_MAX, Entry, Read};
use crate::partition::records;
use crate::partition::replica::io::Batch;

/// Maximum number of unneeded bytes between two payloads that are read together. Copying them costs less than a system call.
const SKIPPED_BYTES_MAX: usize = 4096;
/// Maximum by which the unneeded bytes may exceed the length of the next payload. It covers the headers of one write.
const SKIP_ALLOWANCE_BYTES: usize = 128;
/// Maximum number of trailers that one read consults. Writes wait until the read has ended.
const TRAILERS_PER_READ_MAX: usize = 16;
/// Number of failed reads after which a damaged segment is scanned again. A bad sector can take seconds, but may recover.
const FAILED_READS_PER_RESCAN: u64 = 16;

/// The result of a read that had no I/O error.
pub(super) enum ReadOutcome {
    /// The intact batches. There are none if the read begins after the end of the log.
    Batches(Vec<Batch>),
    /// The disk has lost the first records of the read, which have these offsets.
    Lost(Range<Offset>),
}

impl SegmentLog {
    /// Reads batches, up to the first one that is damaged.
    pub(super) fn read_batches(&mut self, read: &Read) -> io::Result<ReadOutcome> {
        let Some(extent) = self.index.extents_from(read.partition, read.from).next() else {
            return Ok(ReadOutcome::Batches(Vec::new()));
        };
        // A read from before the first extent begins at that extent's first offset.
        let read = Read { from: read.from.max(extent.first), ..*read };
        let was_cached = self.position_cache.contains(extent.segment);
        let mut batches = self.read_intact_prefix(&read)?;
        // Without a batch, the read has met damage. Dropping the cached positions causes a new scan below.
        if batches.is_empty() && was_cached {
            self.failed_read_count += 1;
            let is_damage_known = self.position_cache.has_damage(extent.segment);
            let is_rescan_due = self.failed_read_count.is_multiple_of(FAILED_READS_PER_RESCAN);
            if !is_damage_known || is_rescan_due {
                self.position_cache.remove(extent.segment);
            }
        }
        if batches.is_empty() && !self.position_cache.contains(extent.segment) {
            // A scan finds out what is damaged, and corrects a flipped bit.
            self.load_positions(extent.segment)?;
            batches = self.read_intact_prefix(&read)?;
        }
        if !batches.is_empty() {
            return Ok(ReadOutcome::Batches(batches));
        }
        metrics::counter!("rivven_damage_found_total").increment(1);
        let positions = self.load_positions(extent.segment)?;
        let lost_end_offset = match positions.batches_from(read.partition, &extent, read.from).first() {
            Some(damaged_batch) => damaged_batch.end(),
            None => positions.end_of_missing_records(read.partition, &extent, read.from),
        };
        Ok(ReadOutcome::Lost(read.from..lost_end_offset))
    }

    /// Reads batches, up to the first one that is damaged. Unlike `read_batches`, it does not rescan and retry.
    pub(super) fn read_intact_prefix(&mut self, read: &Read) -> io::Result<Vec<Batch>> {
        let entries = self.select_batches(read)?;
        let groups = entries.chunk_by(|previous, next| can_read_together(previous.records, next.records));
        let mut batches = Vec::with_capacity(entries.len());
        for nearby_entries in groups {
            let mut payloads = self.read_payloads(nearby_entries)?;
            for entry in nearby_entries {
                let payload = payloads.split_to(entry.records.byte_range().len());
                // The fingerprint detects a stale payload with a valid checksum, which a recycled file may contain.
                let is_intact =
                    records::is_sound(&payload) && Fingerprint::of(&payload) == entry.records.fingerprint;
                if !is_intact {
                    return Ok(batches);
                }
                batches.push(entry.batch(payload));
            }
        }
        Ok(batches)
    }

    /// Locates the batches of a read, from cached positions or from trailers.
    ///
    /// A segment that has neither is scanned if the read begins in it. Otherwise the read ends before that segment.
    fn select_batches(&mut self, read: &Read) -> io::Result<Vec<Entry<PayloadLocation>>> {
        let mut selected = Vec::new();
        let mut next_offset = read.from;
        let mut remaining_bytes = read.bytes;
        let mut trailer_count = 0;
        loop {
            let Some(extent) = self.index.extents_from(read.partition, next_offset).next() else {
                return Ok(selected);
            };
            let next_entries = if self.position_cache.contains(extent.segment) {
                self.load_positions(extent.segment)?.batches_from(read.partition, &extent, next_offset)
            } else if trailer_count < TRAILERS_PER_READ_MAX
                && let Some(positions) = self.load_trailer_section(extent.segment, read.partition)
            {
                trailer_count += 1;
                positions.batches_from(read.partition, &extent, next_offset)
            } else if selected.is_empty() {
                self.load_positions(extent.segment)?.batches_from(read.partition, &extent, next_offset)
            } else {
                return Ok(selected);
            };
            if next_entries.is_empty() {
                return Ok(selected);
            }
            for entry in next_entries {
                let payload_bytes = entry.records.byte_range().len();
                // The limit is `BATCHES_PER_READ_MAX`, unless the simulator has lowered it.
                let batch_count_max = Knob::BatchesPerRead.or(BATCHES_PER_READ_MAX);
                let fits = entry.end() <= read.until
                    && payload_bytes <= remaining_bytes
                    && selected.len() < batch_count_max;
                // The first batch is returned even if it does not fit.
                if !fits && !selected.is_empty() {
                    return Ok(selected);
                }
                next_offset = entry.end();
                remaining_bytes = remaining_bytes.saturating_sub(payload_bytes);
                selected.push(entry);
            }
        }
    }

    /// Reads the payloads of batches that lie close together in one segment, and returns their concatenation.
    fn read_payloads(&mut self, nearby_entries: &[Entry<PayloadLocation>]) -> io::Result<Bytes> {
        let first = nearby_entries.first().expect("a chunk is not empty");
        let last = nearby_entries.last().expect("a chunk is not empty");
        let PayloadLocation { segment, offset: start_offset, .. } = first.records;
        let mut buffer = vec![0; last.records.byte_range().end - to_usize(start_offset)];
        read_with_bad_blocks_zeroed(self.segment_file(segment)?, start_offset, &mut buffer)?;
        if let Some(positions) = self.position_cache.get(segment) {
            apply_corrections(&positions.corrections, start_offset, &mut buffer);
        }
        // Moves the payloads to the front of the buffer, over the skipped bytes.
        let mut compacted_length = 0;
        for entry in nearby_entries {
            let file_range = entry.records.byte_range();
            let start_in_buffer = file_range.start - to_usize(start_offset);
            buffer.copy_within(start_in_buffer..start_in_buffer + file_range.len(), compacted_length);
            compacted_length += file_range.len();
        }
        buffer.truncate(compacted_length);
        // The conversion to a box frees the memory of the skipped bytes.
        Ok(buffer.into_boxed_slice().into())
    }

    /// Returns the file of a segment. The file of a full segment stays open until another one is read.
    fn segment_file(&mut self, segment_number: u64) -> io::Result<&dyn DynFile> {
        if segment_number == self.current.header.number {
            return Ok(&*self.current.file);
        }
        let open_segment = match self.last_read_segment.take() {
            Some(open_segment) if open_segment.number == segment_number => open_segment,
            Some(_) | None => {
                OpenSegment { number: segment_number, file: self.folder.open(&segment_name(segment_number))? }
            }
        };
        Ok(&*self.last_read_segment.insert(open_segment).file)
    }

    /// Returns the positions of a partition's batches from the trailer of a segment, and caches them.
    ///
    /// Returns `None` if the segment has no usable trailer, and must be scanned.
    fn load_trailer_section(
        &mut self,
        segment_number: u64,
        partition: PartitionId,
    ) -> Option<&BatchPositions> {
        // The current segment has no trailer yet. A hole is damage outside of payloads.
        if segment_number == self.current.header.number || self.scrub.has_holes(segment_number) {
            return None;
        }
        if self.position_cache.section(segment_number, partition).is_none() {
            let info = self.segment_info(segment_number)?;
            let owner_hash = self.owner_hash;
            let file = self.segment_file(segment_number).ok()?;
            let positions = trailer::read(file, owner_hash, &info, partition)?;
            self.position_cache.add_section(segment_number, partition, positions);
        }
        self.position_cache.section(segment_number, partition)
    }

    /// Returns the positions of all batches in a segment, and scans it if necessary.
    fn load_positions(&mut self, segment_number: u64) -> io::Result<&BatchPositions> {
        let info = self.segment_info(segment_number).unwrap_or_else(|| self.current.info());
        self.position_cache.get_or_scan(&*self.folder, self.owner_hash, &info)
    }

    /// Returns the description of a segment, unless it was released.
    pub(super) fn segment_info(&self, number: u64) -> Option<SegmentInfo> {
        let older_segment_count = self.closed_segments.partition_point(|info| info.number < number);
        // The current segment follows the last full one.
        let candidate =
            self.closed_segments.get(older_segment_count).copied().unwrap_or_else(|| self.current.info());
        (candidate.number == number).then_some(candidate)
    }
}

/// Returns whether `next` follows `previous` so closely that one system call should read both.
fn can_read_together(previous: PayloadLocation, next: PayloadLocation) -> bool {
    let follows_in_file =
        previous.segment == next.segment && previous.byte_range().end <= next.byte_range().start;
    let skipped_bytes_max = SKIPPED_BYTES_MAX.min(next.byte_range().len() + SKIP_ALLOWANCE_BYTES);
    follows_in_file && next.byte_range().start <= previous.byte_range().end + skipped_bytes_max
}

/// Corrects the flipped bits that a scan has found in `buffer`, which has a segment's bytes from `start_offset` on.
///
/// Corrections before or after the buffer are skipped.
fn apply_corrections(corrections: &[Correction], start_offset: u64, buffer: &mut [u8]) {
    for correction in corrections {
        if let Some(offset_in_buffer) = correction.offset.checked_sub(start_offset)
            && let Some(byte) = buffer.get_mut(to_usize(offset_in_buffer))
        {
            *byte = correction.byte;
        }
    }
}
