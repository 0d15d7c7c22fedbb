//! Reading the batches of a partition. Payloads that lie close together are read with one call.

use core::ops::Range;
use std::io;

use bytes::Bytes;

use super::SegmentLog;
use super::content::read_readable;
use super::current::Full;
use super::heads::Heads;
use super::index::LogExtent;
use super::logs::PayloadLocation;
use super::spares::segment_name;
use crate::base::id::Offset;
use crate::base::knobs::Knob;
use crate::base::primitives::to_usize;
use crate::partition::log::{BATCHES_PER_READ, Entry, Read};
use crate::partition::records;
use crate::partition::replica::io::Batch;

/// Maximum number of other bytes between two payloads that are read together. Copying them costs less than a call.
const GAP_BYTES_MAX: usize = 4096;
/// Number of failed reads after which a damaged segment is scanned again. A bad sector can take seconds, but may recover.
const FAILURES_PER_SCAN: u64 = 16;

/// The batches that were read, or the offsets of records that the disk has lost.
pub(super) type Outcome = Result<Vec<Batch>, Range<Offset>>;

impl SegmentLog {
    /// Reads batches, up to the first one that is damaged.
    pub(super) fn read_batches(&mut self, read: &Read) -> io::Result<Outcome> {
        let Some(stretch) = self.index.stretches(read.partition, read.from).next() else {
            return Ok(Ok(Vec::new()));
        };
        let read = Read { from: read.from.max(stretch.first), ..*read };
        let was_cached = self.heads_cache.has(stretch.segment);
        let mut batches = self.read_sound(&read)?;
        if batches.is_empty() && was_cached {
            // A scan finds out what is damaged, and corrects a flipped bit.
            self.failed_reads += 1;
            if !self.heads_cache.has_damage(stretch.segment)
                || self.failed_reads.is_multiple_of(FAILURES_PER_SCAN)
            {
                self.heads_cache.remove(stretch.segment);
                batches = self.read_sound(&read)?;
            }
        }
        if !batches.is_empty() {
            return Ok(Ok(batches));
        }
        metrics::counter!("rivven_damage_found_total").increment(1);
        let heads = self.heads(stretch.segment)?;
        let unsound = heads.find(read.partition, &stretch, read.from).first().map(Entry::end);
        Ok(Err(read.from..unsound.unwrap_or_else(|| heads.end_of_gap(read.partition, &stretch, read.from))))
    }

    /// Reads batches, up to the first one that is damaged. Does not look for the cause.
    pub(super) fn read_sound(&mut self, read: &Read) -> io::Result<Vec<Batch>> {
        let entries = self.select(read)?;
        let are_close = |before: &Entry<PayloadLocation>, next: &Entry<PayloadLocation>| {
            let gap = next.records.range().start.checked_sub(before.records.range().end);
            before.records.segment == next.records.segment && gap.is_some_and(|gap| gap <= GAP_BYTES_MAX)
        };
        let mut batches = Vec::with_capacity(entries.len());
        for close in entries.chunk_by(are_close) {
            let mut payloads = self.read_payloads(close)?;
            for entry in close {
                let payload = payloads.split_to(entry.records.range().len());
                if !records::is_sound(&payload) {
                    return Ok(batches);
                }
                batches.push(entry.batch(payload));
            }
        }
        Ok(batches)
    }

    /// Finds the batches of a read in all segments whose positions are in memory, but in at least one segment.
    fn select(&mut self, read: &Read) -> io::Result<Vec<Entry<PayloadLocation>>> {
        let (mut found, mut from, mut left) = (Vec::new(), read.from, read.bytes);
        loop {
            let is_at_hand = |stretch: &LogExtent| found.is_empty() || self.heads_cache.has(stretch.segment);
            let Some(stretch) = self.index.stretches(read.partition, from).next().filter(is_at_hand) else {
                return Ok(found);
            };
            let next = self.heads(stretch.segment)?.find(read.partition, &stretch, from);
            if next.is_empty() {
                return Ok(found);
            }
            for entry in next {
                let bytes = entry.records.range().len();
                let fits = entry.end() <= read.until
                    && bytes <= left
                    && found.len() < Knob::BatchesPerRead.or(BATCHES_PER_READ);
                if !fits && !found.is_empty() {
                    return Ok(found);
                }
                from = entry.end();
                left = left.saturating_sub(bytes);
                found.push(entry);
            }
        }
    }

    /// Reads the payloads of batches that follow each other in one segment. Returns them without what lies between.
    fn read_payloads(&mut self, close: &[Entry<PayloadLocation>]) -> io::Result<Bytes> {
        let (first, last) = close.first().zip(close.last()).expect("a chunk is not empty");
        let PayloadLocation { segment, at, .. } = first.records;
        let mut bytes = vec![0; last.records.range().end - to_usize(at)];
        if segment == self.current.segment.number {
            read_readable(&*self.current.file, at, &mut bytes)?;
        } else {
            let file = match self.reader.take() {
                Some((open, file)) if open == segment => file,
                Some(_) | None => self.folder.open(&segment_name(segment))?,
            };
            read_readable(&*file, at, &mut bytes)?;
            self.reader = Some((segment, file));
        }
        for (wrong, right) in &self.heads(segment)?.corrections {
            if let Some(byte) = wrong.checked_sub(at).and_then(|within| bytes.get_mut(to_usize(within))) {
                *byte = *right;
            }
        }
        let mut length = 0;
        for payload in close.iter().map(|entry| entry.records.range()) {
            bytes.copy_within(payload.start - to_usize(at)..payload.end - to_usize(at), length);
            length += payload.len();
        }
        bytes.truncate(length);
        Ok(bytes.into_boxed_slice().into())
    }

    fn heads(&mut self, segment: u64) -> io::Result<&Heads> {
        let full = self.segment(segment).unwrap_or_else(|| self.current.fill());
        self.heads_cache.look(&*self.folder, self.owner, &full)
    }

    /// Returns the description of a segment, unless it was released.
    pub(super) fn segment(&self, number: u64) -> Option<Full> {
        let place = self.full.partition_point(|full| full.number < number);
        Some(self.full.get(place).copied().unwrap_or_else(|| self.current.fill()))
            .filter(|full| full.number == number)
    }
}
