//! Reads all partition logs in the order of the segments, with one segment in memory at a time.
//!
//! Each log must be read in the order of its offsets, but the [mover](super::mover) puts old batches into new segments. So the
//! segments are visited like the floors of an elevator: a log that continues in an earlier segment waits for the next round. A
//! store without moved batches needs one round.

use core::ops::Range;
use std::collections::BTreeMap;

use bytes::Bytes;

use super::SegmentLog;
use super::content::{Content, Fault};
use super::current::Full;
use super::heads::Heads;
use super::index::LogExtent;
use super::spares::segment_name;
use crate::base::id::{Offset, PartitionId};
use crate::base::primitives::{saturating_u32, to_u64};
use crate::base::sorted_map::SortedMap;
use crate::base::time::WallSeconds;
use crate::partition::records;
use crate::partition::replica::io::Batch;
use crate::storage::StorageError;

/// The result of reading a whole segment log: see [`SegmentStorage::survey`](super::SegmentStorage::survey).
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct Survey {
    /// Number of batches and bytes of records in each partition log that has any.
    pub sizes: BTreeMap<PartitionId, (u64, u64)>,
    /// Number of flipped bits that were corrected. They are not repaired on disk.
    pub corrected_bits: usize,
    /// Whether a segment has damaged bytes that no log needs any more, as after a repair. Releases before 0.1.3 reject them.
    pub has_dead_damage: bool,
}

/// A segment in memory, with the positions of its batches.
#[derive(Default)]
struct Loaded {
    bytes: Bytes,
    heads: Heads,
    damage: Option<StorageError>,
}

type Visit<'a> = &'a mut dyn FnMut(PartitionId, Batch) -> bool;

impl SegmentLog {
    pub(super) fn survey(&self) -> Result<Survey, StorageError> {
        let mut survey = Survey::default();
        let mut waiting = SortedMap::<u64, Vec<_>>::new();
        for partition in self.index.partitions() {
            for stretch in self.index.stretches(partition, Offset::default()) {
                waiting.entry(stretch.segment).or_default().push((partition, stretch));
            }
        }
        for full in self.full.iter().copied().filter(|full| !full.is_gap()).chain([self.current.fill()]) {
            let loaded = self.load(&full)?;
            let mut lost = None;
            for (partition, stretch) in waiting.remove(&full.number).unwrap_or_default() {
                loaded.read(partition, &stretch, &mut |partition, batch| {
                    if batch.records.is_empty() {
                        lost.get_or_insert((partition, batch.first..batch.end()));
                    }
                    let (batches, bytes) = survey.sizes.entry(partition).or_default();
                    *batches += 1;
                    *bytes += to_u64(batch.records.len());
                    true
                });
            }
            let lost = lost
                .map(|(partition, offsets)| super::recovery::lost(self.folder.place(), partition, offsets));
            loaded.damage.or(lost).map_or(Ok(()), Err)?;
            survey.corrected_bits += loaded.heads.corrections.len();
            survey.has_dead_damage |= loaded.heads.has_damage;
        }
        Ok(survey)
    }

    /// Passes every batch to `visit`, as [`Storage::read_all`](crate::storage::Storage::read_all) describes it.
    pub(super) fn sweep(&self, visit: Visit<'_>) -> Result<(), StorageError> {
        let next = |partition, from| self.index.stretches(partition, from).next();
        let mut waiting = SortedMap::<u64, Vec<(PartitionId, LogExtent)>>::new();
        for (partition, first) in
            self.index.partitions().filter_map(|id| Some((id, next(id, Offset::default())?)))
        {
            waiting.entry(first.segment).or_default().push((partition, first));
        }
        let mut segment = 0;
        while let Some((number, _)) = waiting.range(segment..).next().or_else(|| waiting.first_key_value()) {
            segment = *number;
            let place = self.full.partition_point(|full| full.number < segment);
            let loaded = self.load(&self.full.get(place).copied().unwrap_or_else(|| self.current.fill()))?;
            while let Some(here) = waiting.remove(&segment) {
                for (partition, stretch) in here {
                    if !loaded.read(partition, &stretch, visit) {
                        return Ok(());
                    }
                    if let Some(later) = next(partition, stretch.end) {
                        waiting.entry(later.segment).or_default().push((partition, later));
                    }
                }
            }
        }
        Ok(())
    }

    fn load(&self, full: &Full) -> Result<Loaded, StorageError> {
        let name = segment_name(full.number);
        let place = self.folder.place();
        let mut content = match Content::load_readable(&*self.folder, &name, full.number, self.owner) {
            Ok(content) => content,
            Err(Fault::System(error)) => return Err(self.failed(&error)),
            Err(fault @ (Fault::Owner | Fault::Header(_) | Fault::Body(_))) => {
                return Ok(Loaded { damage: Some(fault.at(&place, full.number)), ..Loaded::default() });
            }
        };
        let mut heads = Heads::default();
        let gap = content.scan(full.end, |decoded, bytes| {
            heads.has_damage |= !decoded.damaged.is_empty();
            for found in decoded.changes() {
                if let Some((partition, entry)) = found.batch() {
                    heads.note(partition, entry, bytes.get(entry.records.range()).unwrap_or_default());
                }
            }
        });
        heads.corrections = content.corrections;
        let damage = gap.map(|offset| StorageError::Damaged {
            place,
            record: format!("{name} at byte {offset}"),
            reason: "the record there is missing or damaged, but later records exist".to_owned(),
        });
        Ok(Loaded { bytes: content.bytes.into(), heads, damage })
    }
}

impl Loaded {
    /// Passes the batches of a stretch to `visit`. Returns whether it wants more.
    fn read(&self, partition: PartitionId, stretch: &LogExtent, visit: Visit<'_>) -> bool {
        let mut from = stretch.first;
        while from < stretch.end {
            let entries = self.heads.find(partition, stretch, from);
            let lost = entries.is_empty().then(|| from..self.heads.end_of_gap(partition, stretch, from));
            let placeholder = |Range { start: first, end }: Range<Offset>| {
                let count = saturating_u32(end.value() - first.value());
                let epoch = stretch.epoch;
                let time = WallSeconds::UNKNOWN;
                Batch { first, epoch, count, stamp: None, time, records: Bytes::new() }
            };
            // A copy, so that a batch which the visitor keeps does not hold the whole segment.
            let payload = |range| self.bytes.get(range).filter(|bytes| records::is_sound(bytes));
            let found = entries.iter().map(|entry| {
                entry.batch(payload(entry.records.range()).map(Bytes::copy_from_slice).unwrap_or_default())
            });
            for mut batch in found.chain(lost.map(placeholder)) {
                // The first of the lost records may have been repaired, and visited at their new place.
                if batch.records.is_empty() && batch.first < from {
                    batch = placeholder(from..batch.end());
                }
                from = batch.end();
                if !visit(partition, batch) {
                    return false;
                }
            }
        }
        true
    }
}
