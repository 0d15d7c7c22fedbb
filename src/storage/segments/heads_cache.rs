//! Cache of the batch positions of recently read segments. Positions that were evicted are read again.

use std::collections::VecDeque;
use std::io;

use super::content::{Content, Fault};
use super::current::Full;
use super::folder::AnyFolder;
use super::heads::Heads;
use super::logs::PayloadLocation;
use super::spares::segment_name;
use crate::base::id::PartitionId;
use crate::base::sorted_map::SortedMap;
use crate::partition::log::Entry;
use crate::storage::folder::is_lost;

/// Maximum number of sections of trailers that are kept.
const SECTIONS_MAX: usize = 64;
/// Their maximum share of the cache's limit, as a divisor.
const SECTIONS_SHARE: usize = 8;

/// Batch positions of recently read segments.
#[derive(Debug)]
pub(super) struct HeadsCache {
    /// Positions in each segment, with the time of the last read.
    segments: SortedMap<u64, (u64, Heads)>,
    /// Positions of single partitions from [trailers](super::trailer), the oldest first.
    sections: VecDeque<(u64, PartitionId, Heads)>,
    time: u64,
    bytes_max: usize,
}

impl HeadsCache {
    pub(super) fn new(bytes_max: usize) -> HeadsCache {
        HeadsCache { segments: SortedMap::new(), sections: VecDeque::new(), time: 0, bytes_max }
    }

    /// Adds the segment that receives records from now on. It is not evicted, because its trailer is yet to be written.
    pub(super) fn begin(&mut self, segment: u64, heads: Heads) {
        self.segments.insert(segment, (self.time, heads));
        self.forget(segment);
    }

    /// Adds a batch that was just written.
    pub(super) fn note(&mut self, partition: PartitionId, entry: &Entry<PayloadLocation>, payload: &[u8]) {
        if let Some((_, heads)) = self.segments.get_mut(&entry.records.segment) {
            heads.note(partition, entry, payload);
        }
    }

    /// Forgets a segment.
    pub(super) fn remove(&mut self, segment: u64) {
        self.segments.remove(&segment);
        self.sections.retain(|(number, ..)| *number != segment);
    }

    /// Returns the positions of all batches in a segment, if they are cached.
    pub(super) fn get(&self, segment: u64) -> Option<&Heads> {
        self.segments.get(&segment).map(|(_, heads)| heads)
    }

    /// Returns the positions of a partition's batches from the trailer of a segment, if they are cached.
    pub(super) fn section(&self, segment: u64, partition: PartitionId) -> Option<&Heads> {
        let found = self.sections.iter().find(|(number, id, _)| *number == segment && *id == partition);
        found.map(|(.., heads)| heads)
    }

    pub(super) fn add_section(&mut self, segment: u64, partition: PartitionId, heads: Heads) {
        let mut bytes: usize = self.sections.iter().map(|(.., heads)| heads.bytes()).sum();
        while (self.sections.len() >= SECTIONS_MAX || bytes > self.bytes_max / SECTIONS_SHARE)
            && let Some((.., oldest)) = self.sections.pop_front()
        {
            bytes -= oldest.bytes();
        }
        self.sections.push_back((segment, partition, heads));
    }

    pub(super) fn has(&self, segment: u64) -> bool {
        self.segments.contains_key(&segment)
    }

    /// Returns whether the last scan of a segment has found invalid records.
    pub(super) fn has_damage(&self, segment: u64) -> bool {
        self.get(segment).is_some_and(|heads| heads.has_damage)
    }

    /// Returns the batch positions of a segment, and scans its file if necessary.
    pub(super) fn look(&mut self, folder: &dyn AnyFolder, owner: u64, full: &Full) -> io::Result<&Heads> {
        let segment = full.number;
        self.time += 1;
        if !self.has(segment) {
            let heads = scan(folder, owner, full)?;
            self.segments.insert(segment, (self.time, heads));
            self.forget(segment);
        }
        let (time, heads) = self.segments.entry(segment).or_default();
        *time = self.time;
        Ok(heads)
    }

    /// Evicts the least recently read segments until the cache fits, but never `wanted` or the newest one.
    fn forget(&mut self, wanted: u64) {
        let bytes =
            |all: &SortedMap<u64, (u64, Heads)>| all.values().map(|(_, heads)| heads.bytes()).sum::<usize>();
        let mut left = bytes(&self.segments);
        while left > self.bytes_max {
            let others = self.segments.iter().rev().skip(1).rev().filter(|(segment, _)| **segment != wanted);
            let Some(oldest) = others.min_by_key(|(_, (time, _))| *time).map(|(segment, _)| *segment) else {
                break;
            };
            left -= self.segments.remove(&oldest).map_or(0, |(_, heads)| heads.bytes());
        }
        metrics::gauge!("rivven_record_index_bytes").set(u32::try_from(left).map_or(f64::MAX, f64::from));
    }
}

/// Reads a segment, and finds its batches.
pub(super) fn scan(folder: &dyn AnyFolder, owner: u64, full: &Full) -> io::Result<Heads> {
    let mut loaded = Content::load(folder, full.number, owner);
    let has_lost_sectors = matches!(&loaded, Err(Fault::System(error)) if is_lost(error));
    if has_lost_sectors {
        loaded = Content::load_readable(folder, &segment_name(full.number), full.number, owner);
    }
    let mut heads = Heads::default();
    match loaded {
        Ok(content) => heads = scan_content(content, full.end),
        Err(Fault::System(error)) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        Err(Fault::System(_) | Fault::Owner | Fault::Header(_) | Fault::Body(_)) => heads.has_holes = true,
    }
    heads.has_holes |= has_lost_sectors;
    heads.has_damage |= heads.has_holes;
    Ok(heads)
}

/// Finds the batches in the confirmed records before `end`. Those with a damaged payload become placeholders.
pub(super) fn scan_content(mut content: Content, end: u64) -> Heads {
    let mut heads = Heads::default();
    let hole = content.scan(end, |decoded, bytes| {
        heads.has_damage |= !decoded.damaged.is_empty();
        for found in decoded.changes() {
            let Some((partition, entry)) = found.batch() else { continue };
            let length = if decoded.has_lost(entry) { 0 } else { entry.length };
            let payload = bytes.get(entry.records.range()).unwrap_or_default();
            heads.note(partition, &Entry { length, ..entry.clone() }, payload);
        }
    });
    heads.has_holes = hole.is_some();
    heads.has_damage |= heads.has_holes;
    heads.corrections = content.corrections;
    heads
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::id::{LeaderEpoch, Offset, TopicId};
    use crate::base::time::WallSeconds;

    #[test]
    fn cache_stays_within_its_memory_limit() {
        // The positions of a segment take 1274 bytes.
        let mut heads_cache = HeadsCache::new(3000);
        for segment in 1..=5 {
            heads_cache.begin(segment, Heads::default());
            for first in 0..90 {
                let first = Offset::new(segment * 90 + first);
                let epoch = LeaderEpoch::new(1);
                let records = PayloadLocation::new(segment, 0, 100);
                let entry =
                    Entry { first, epoch, count: 1, stamp: None, time: WallSeconds(1), length: 100, records };
                let partition = PartitionId { topic: TopicId::new(1), number: 0 };
                heads_cache.note(partition, &entry, &[]);
            }
        }
        heads_cache.begin(6, Heads::default());
        let kept: Vec<u64> = heads_cache.segments.keys().copied().collect();
        assert_eq!(kept, [4, 5, 6]);
    }
}
