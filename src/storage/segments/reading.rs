//! Reading the batches of a partition. Payloads that lie close together are read with one call.

use core::ops::Range;
use std::io;

use bytes::Bytes;

use super::content::read_zeroing_lost;
use super::current::FullSegment;
use super::folder::AnyFile;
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
const GAP_BYTES_MAX: usize = 4096;
/// Bytes by which such a gap may exceed the payload after it, which is enough for the headers of a record.
const GAP_ALLOWANCE: usize = 128;
/// Maximum number of trailers that one read consults, because writes wait for it.
const TRAILERS_PER_READ: usize = 16;
/// Number of failed reads after which a damaged segment is scanned again. A bad sector can take seconds, but may recover.
const FAILURES_PER_SCAN: u64 = 16;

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
        let mut batches = self.read_intact(&read)?;
        if batches.is_empty() && was_cached {
            self.failed_reads += 1;
            if !self.position_cache.has_damage(extent.segment)
                || self.failed_reads.is_multiple_of(FAILURES_PER_SCAN)
            {
                self.position_cache.remove(extent.segment);
            }
        }
        if batches.is_empty() && !self.position_cache.contains(extent.segment) {
            // A scan finds out what is damaged, and corrects a flipped bit.
            self.positions(extent.segment)?;
            batches = self.read_intact(&read)?;
        }
        if !batches.is_empty() {
            return Ok(Ok(batches));
        }
        metrics::counter!("rivven_damage_found_total").increment(1);
        let positions = self.positions(extent.segment)?;
        let damaged_end = positions.find(read.partition, &extent, read.from).first().map(Entry::end);
        let lost_end =
            damaged_end.unwrap_or_else(|| positions.end_of_gap(read.partition, &extent, read.from));
        Ok(Err(read.from..lost_end))
    }

    /// Reads batches, up to the first one that is damaged. Does not look for the cause.
    pub(super) fn read_intact(&mut self, read: &Read) -> io::Result<Vec<Batch>> {
        let entries = self.select(read)?;
        let are_close = |before: &Entry<PayloadLocation>, next: &Entry<PayloadLocation>| {
            let gap = next.records.range().start.checked_sub(before.records.range().end);
            let gap_max = GAP_BYTES_MAX.min(next.records.range().len() + GAP_ALLOWANCE);
            before.records.segment == next.records.segment && gap.is_some_and(|gap| gap <= gap_max)
        };
        let mut batches = Vec::with_capacity(entries.len());
        for adjacent in entries.chunk_by(are_close) {
            let mut payloads = self.read_payloads(adjacent)?;
            for entry in adjacent {
                let payload = payloads.split_to(entry.records.range().len());
                if !records::is_sound(&payload) || Fingerprint::of(&payload) != entry.records.fingerprint {
                    return Ok(batches);
                }
                batches.push(entry.batch(payload));
            }
        }
        Ok(batches)
    }

    /// Finds the batches of a read. Only the first segment is scanned for them, if that is necessary.
    fn select(&mut self, read: &Read) -> io::Result<Vec<Entry<PayloadLocation>>> {
        let mut selected = Vec::new();
        let mut from = read.from;
        let mut remaining_bytes = read.bytes;
        let mut trailers = 0;
        loop {
            let Some(extent) = self.index.extents(read.partition, from).next() else { return Ok(selected) };
            let next = if self.position_cache.contains(extent.segment) {
                self.positions(extent.segment)?.find(read.partition, &extent, from)
            } else if trailers < TRAILERS_PER_READ
                && let Some(positions) = self.section(extent.segment, read.partition)
            {
                trailers += 1;
                positions.find(read.partition, &extent, from)
            } else if selected.is_empty() {
                self.positions(extent.segment)?.find(read.partition, &extent, from)
            } else {
                return Ok(selected);
            };
            if next.is_empty() {
                return Ok(selected);
            }
            for entry in next {
                let bytes = entry.records.range().len();
                let fits = entry.end() <= read.until
                    && bytes <= remaining_bytes
                    && selected.len() < Knob::BatchesPerRead.or(BATCHES_PER_READ);
                if !fits && !selected.is_empty() {
                    return Ok(selected);
                }
                from = entry.end();
                remaining_bytes = remaining_bytes.saturating_sub(bytes);
                selected.push(entry);
            }
        }
    }

    /// Reads the payloads of batches that follow each other in one segment. Returns them without what lies between.
    fn read_payloads(&mut self, adjacent: &[Entry<PayloadLocation>]) -> io::Result<Bytes> {
        let first = adjacent.first().expect("a chunk is not empty");
        let last = adjacent.last().expect("a chunk is not empty");
        let PayloadLocation { segment, at, .. } = first.records;
        let mut bytes = vec![0; last.records.range().end - to_usize(at)];
        read_zeroing_lost(self.file(segment)?, at, &mut bytes)?;
        for correction in self.position_cache.get(segment).iter().flat_map(|positions| &positions.corrections)
        {
            if let Some(within) = correction.offset.checked_sub(at)
                && let Some(byte) = bytes.get_mut(to_usize(within))
            {
                *byte = correction.byte;
            }
        }
        let mut length = 0;
        for payload in adjacent.iter().map(|entry| entry.records.range()) {
            bytes.copy_within(payload.start - to_usize(at)..payload.end - to_usize(at), length);
            length += payload.len();
        }
        bytes.truncate(length);
        Ok(bytes.into_boxed_slice().into())
    }

    fn file(&mut self, segment: u64) -> io::Result<&dyn AnyFile> {
        if segment == self.current.segment.number {
            return Ok(&*self.current.file);
        }
        let open = match self.last_read.take() {
            Some(open) if open.number == segment => open,
            Some(_) | None => {
                OpenSegment { number: segment, file: self.folder.open(&segment_name(segment))? }
            }
        };
        Ok(&*self.last_read.insert(open).file)
    }

    /// Returns the positions of a partition's batches from the trailer of a segment, unless the segment must be scanned.
    fn section(&mut self, segment: u64, partition: PartitionId) -> Option<&BatchPositions> {
        if segment == self.current.segment.number || self.scrub.has_holes(segment) {
            return None;
        }
        if self.position_cache.section(segment, partition).is_none() {
            let full = self.segment(segment)?;
            let owner = self.owner;
            let positions = trailer::read(self.file(segment).ok()?, owner, &full, partition)?;
            self.position_cache.add_section(segment, partition, positions);
        }
        self.position_cache.section(segment, partition)
    }

    /// Returns the positions of all batches in a segment, and scans it if necessary.
    fn positions(&mut self, segment: u64) -> io::Result<&BatchPositions> {
        let full = self.segment(segment).unwrap_or_else(|| self.current.as_full());
        self.position_cache.get_or_scan(&*self.folder, self.owner, &full)
    }

    /// Returns the description of a segment, unless it was released.
    pub(super) fn segment(&self, number: u64) -> Option<FullSegment> {
        let position = self.full.partition_point(|full| full.number < number);
        let candidate = self.full.get(position).copied().unwrap_or_else(|| self.current.as_full());
        (candidate.number == number).then_some(candidate)
    }
}
