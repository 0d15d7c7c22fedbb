//! Reading the batches of a partition. Payloads that lie close together are read with one call.

use core::ops::Range;
use std::io;

use bytes::Bytes;

use super::content::read_with_bad_blocks_zeroed;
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
use crate::partition::log::{BATCHES_PER_READ, Entry, Read};
use crate::partition::records;
use crate::partition::replica::io::Batch;

/// Maximum number of other bytes between two payloads that are read together. Copying them costs less than a call.
const SKIPPED_BYTES_MAX: usize = 4096;
/// The other bytes may not exceed the length of the next payload by more than this, which is enough for the headers of a record.
const SKIP_ALLOWANCE_BYTES: usize = 128;
/// Maximum number of trailers that one read consults, because writes wait for it.
const TRAILERS_PER_READ_MAX: usize = 16;
/// Number of failed reads after which a damaged segment is scanned again. A bad sector can take seconds, but may recover.
const FAILED_READS_PER_RESCAN: u64 = 16;

/// The batches that were read, or the offsets of records that the disk has lost.
pub(super) type ReadOutcome = Result<Vec<Batch>, Range<Offset>>;

impl SegmentLog {
    /// Reads batches, up to the first one that is damaged.
    pub(super) fn read_batches(&mut self, read: &Read) -> io::Result<ReadOutcome> {
        let Some(extent) = self.index.extents(read.partition, read.from).next() else {
            return Ok(Ok(Vec::new()));
        };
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
            return Ok(Ok(batches));
        }
        metrics::counter!("rivven_damage_found_total").increment(1);
        let positions = self.load_positions(extent.segment)?;
        let damaged_end = positions.batches_from(read.partition, &extent, read.from).first().map(Entry::end);
        let lost_end = damaged_end
            .unwrap_or_else(|| positions.end_of_missing_records(read.partition, &extent, read.from));
        Ok(Err(read.from..lost_end))
    }

    /// Reads batches, up to the first one that is damaged. Does not look for the cause.
    pub(super) fn read_intact_prefix(&mut self, read: &Read) -> io::Result<Vec<Batch>> {
        let entries = self.select_batches(read)?;
        let are_close = |previous: &Entry<PayloadLocation>, next: &Entry<PayloadLocation>| {
            let gap = next.records.range().start.checked_sub(previous.records.range().end);
            let gap_max = SKIPPED_BYTES_MAX.min(next.records.range().len() + SKIP_ALLOWANCE_BYTES);
            previous.records.segment == next.records.segment && gap.is_some_and(|gap| gap <= gap_max)
        };
        let mut batches = Vec::with_capacity(entries.len());
        for nearby_entries in entries.chunk_by(are_close) {
            let mut payloads = self.read_payloads(nearby_entries)?;
            for entry in nearby_entries {
                let payload = payloads.split_to(entry.records.range().len());
                if !records::is_sound(&payload) || Fingerprint::of(&payload) != entry.records.fingerprint {
                    return Ok(batches);
                }
                batches.push(entry.batch(payload));
            }
        }
        Ok(batches)
    }

    /// Finds the batches of a read, from cached positions or from trailers. Only the first batch is worth a scan of its segment.
    fn select_batches(&mut self, read: &Read) -> io::Result<Vec<Entry<PayloadLocation>>> {
        let mut selected = Vec::new();
        let mut from = read.from;
        let mut remaining_bytes = read.bytes;
        let mut trailer_count = 0;
        loop {
            let Some(extent) = self.index.extents(read.partition, from).next() else { return Ok(selected) };
            let next_entries = if self.position_cache.contains(extent.segment) {
                self.load_positions(extent.segment)?.batches_from(read.partition, &extent, from)
            } else if trailer_count < TRAILERS_PER_READ_MAX
                && let Some(positions) = self.load_section(extent.segment, read.partition)
            {
                trailer_count += 1;
                positions.batches_from(read.partition, &extent, from)
            } else if selected.is_empty() {
                self.load_positions(extent.segment)?.batches_from(read.partition, &extent, from)
            } else {
                return Ok(selected);
            };
            if next_entries.is_empty() {
                return Ok(selected);
            }
            for entry in next_entries {
                let payload_bytes = entry.records.range().len();
                let fits = entry.end() <= read.until
                    && payload_bytes <= remaining_bytes
                    && selected.len() < Knob::BatchesPerRead.or(BATCHES_PER_READ);
                if !fits && !selected.is_empty() {
                    return Ok(selected);
                }
                from = entry.end();
                remaining_bytes = remaining_bytes.saturating_sub(payload_bytes);
                selected.push(entry);
            }
        }
    }

    /// Reads the payloads of batches that follow each other in one segment. Returns them without what lies between.
    fn read_payloads(&mut self, nearby_entries: &[Entry<PayloadLocation>]) -> io::Result<Bytes> {
        let first = nearby_entries.first().expect("a chunk is not empty");
        let last = nearby_entries.last().expect("a chunk is not empty");
        let PayloadLocation { segment, offset, .. } = first.records;
        let mut bytes = vec![0; last.records.range().end - to_usize(offset)];
        read_with_bad_blocks_zeroed(self.open_file(segment)?, offset, &mut bytes)?;
        for correction in self.position_cache.get(segment).iter().flat_map(|positions| &positions.corrections)
        {
            if let Some(position) = correction.offset.checked_sub(offset)
                && let Some(byte) = bytes.get_mut(to_usize(position))
            {
                *byte = correction.byte;
            }
        }
        let mut compacted_length = 0;
        for payload in nearby_entries.iter().map(|entry| entry.records.range()) {
            bytes.copy_within(
                payload.start - to_usize(offset)..payload.end - to_usize(offset),
                compacted_length,
            );
            compacted_length += payload.len();
        }
        bytes.truncate(compacted_length);
        Ok(bytes.into_boxed_slice().into())
    }

    fn open_file(&mut self, segment: u64) -> io::Result<&dyn DynFile> {
        if segment == self.current.header.number {
            return Ok(&*self.current.file);
        }
        let open_segment = match self.last_read_segment.take() {
            Some(open_segment) if open_segment.number == segment => open_segment,
            Some(_) | None => {
                OpenSegment { number: segment, file: self.folder.open(&segment_name(segment))? }
            }
        };
        Ok(&*self.last_read_segment.insert(open_segment).file)
    }

    /// Returns the positions of a partition's batches from the trailer of a segment, unless the segment must be scanned.
    fn load_section(&mut self, segment_number: u64, partition: PartitionId) -> Option<&BatchPositions> {
        if segment_number == self.current.header.number || self.scrub.has_holes(segment_number) {
            return None;
        }
        if self.position_cache.section(segment_number, partition).is_none() {
            let info = self.segment_info(segment_number)?;
            let owner_hash = self.owner_hash;
            let positions =
                trailer::read(self.open_file(segment_number).ok()?, owner_hash, &info, partition)?;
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
        let position = self.full_segments.partition_point(|info| info.number < number);
        let candidate = self.full_segments.get(position).copied().unwrap_or_else(|| self.current.info());
        (candidate.number == number).then_some(candidate)
    }
}
