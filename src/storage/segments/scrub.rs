//! The store's part of the [scrub and the repair](crate::partition::upkeep).
//!
//! A step of the scrub verifies one segment, and a piece of the snapshot. A pass begins at a random segment, so that a node which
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

use super::SegmentLog;
use super::current::Full;
use super::heads::Heads;
use super::heads_cache::scan;
use super::logs::LogWrites;
use super::spares::segment_name;
use crate::base::id::{Offset, PartitionId};
use crate::base::primitives::{saturating_u32, to_usize};
use crate::node::WriteBatch;
use crate::partition::log::Read;
use crate::partition::replica::io::Batch;
use crate::partition::upkeep::{Scrubbed, UpkeepResult};

/// Maximum number of damaged ranges in the result of a step. The next pass finds the others.
const DAMAGED_MAX: usize = 4096;

impl SegmentLog {
    /// Verifies the next segment. The error is that of a write.
    pub(super) fn scrub_next(&mut self) -> io::Result<Scrubbed> {
        let mut found = Scrubbed::default();
        let number = self.scrub.suspects.pop_first().or_else(|| {
            let next = self.next_of_pass();
            let check = self.scrub.snapshot.take();
            self.scrub.snapshot = check.and_then(|check| self.snapshots.continue_check(check, &mut found));
            found.ends_pass = self.scrub.pass.is_empty() && self.scrub.snapshot.is_none();
            next
        });
        let segment = number.and_then(|number| self.segment(number));
        // A read may have found damage since the job has passed it.
        let is_intact = number.is_some_and(|number| {
            self.scrub_ahead.finds_intact(number) && !self.scrub.suspected.contains(&number)
        });
        if let Some(gap) = segment.filter(Full::is_gap) {
            self.verify_gap(gap.number)?;
        } else if let Some(full) = segment.filter(|_| is_intact) {
            found.bytes += full.length;
        } else if let Some(full) = segment {
            found.bytes += full.length;
            match scan(&*self.folder, self.owner, &full) {
                Ok(heads) => found.damaged = self.examine(&full, &heads)?,
                Err(error) => tracing::warn!(%error, "the scrub cannot read {}", segment_name(full.number)),
            }
        }
        if self.scrub.has_holes(self.current.segment.number) {
            // Any write begins a new segment now.
            if self.restock(0)? {
                self.append(&WriteBatch::default())?;
            }
        }
        self.replace_holes()?;
        let left = self.scrub.pass.iter().filter_map(|number| self.segment(*number));
        found.remaining_bytes += left.map(|full| full.length).sum::<u64>();
        found.has_suspects = !self.scrub.suspects.is_empty();
        found.wants_snapshot =
            self.scrub.holes.keys().next_back().is_some_and(|last| self.needs_snapshot(*last));
        self.verify_ahead();
        Ok(found)
    }

    /// Starts to verify the segment of the next step, unless it can still change.
    fn verify_ahead(&mut self) {
        let next = self.scrub.pass.front().filter(|number| **number < self.current.segment.number);
        if let Some(full) = next.and_then(|number| self.segment(*number)).filter(|full| !full.is_gap()) {
            self.scrub_ahead.begin(self.owner, full);
        }
    }

    fn next_of_pass(&mut self) -> Option<u64> {
        if self.scrub.pass.is_empty() && self.scrub.snapshot.is_none() {
            let last = self.current.segment.number;
            let scrub = &mut self.scrub;
            let first = self.full.front().map_or(last, |full| full.number);
            scrub.pass = (first..=last).collect();
            scrub.pass.rotate_left(to_usize(self.salt % (last - first + 1)));
            scrub.suspected.clear();
            scrub.snapshot = self.snapshots.begin_check();
        }
        self.scrub.pass.pop_front()
    }

    /// Acts on what a scan has found. Returns the live records that are lost.
    fn examine(&mut self, full: &Full, heads: &Heads) -> io::Result<Vec<(PartitionId, Range<Offset>)>> {
        let name = segment_name(full.number);
        if !heads.corrections.is_empty() && !heads.has_holes {
            let mut file = self.folder.open(&name)?;
            heads.corrections.iter().try_for_each(|(at, byte)| file.write(*at, &[*byte]))?;
            file.sync()?;
        }
        if !heads.has_damage && !heads.has_placeholders {
            return Ok(Vec::new());
        }
        let stretches = self.index.all_stretches().filter(|(_, stretch)| stretch.segment == full.number);
        let lost = stretches.flat_map(|(partition, stretch)| {
            heads.lost(partition, stretch).into_iter().map(move |offsets| (partition, offsets))
        });
        let lost: Vec<_> = lost.take(DAMAGED_MAX).collect();
        if heads.has_holes && !self.scrub.has_holes(full.number) {
            tracing::error!(
                "{name} in {} is damaged, and will be replaced; check the disk",
                self.folder.place()
            );
        }
        if heads.has_holes || !lost.is_empty() {
            metrics::counter!("rivven_damage_found_total").increment(1);
            // Reads and repairs must not rely on positions from before the damage.
            self.heads_cache.remove(full.number);
        }
        if heads.has_holes {
            self.scrub.note_holes(full.number, !lost.is_empty());
        }
        Ok(lost)
    }

    /// Appends those of these batches that cannot be read. The error is that of the write.
    pub(super) fn repair(&mut self, partition: PartitionId, batches: &[Batch]) -> io::Result<UpkeepResult> {
        let mut writing = LogWrites::default();
        let mut repaired = 0;
        for batch in batches {
            let stretch = self.index.stretches(partition, batch.first).next();
            let Some(stretch) = stretch.filter(|stretch| stretch.first < batch.end()) else { continue };
            let from = batch.first.max(stretch.first);
            let read = self.read_sound(&Read { partition, from, until: from, bytes: 0 });
            if stretch.epoch != batch.epoch {
                return Ok(UpkeepResult::Declined);
            }
            if read.is_ok_and(|found| !found.is_empty()) {
                continue;
            }
            // This log may have been truncated within the batch.
            let left = saturating_u32(stretch.end.value() - batch.first.value());
            writing.moved(partition, Batch { count: batch.count.min(left), ..batch.clone() });
            repaired += 1;
        }
        if repaired > 0 {
            if !self.has_room_for(batches.iter().map(|batch| batch.records.len()))? {
                return Ok(UpkeepResult::Declined);
            }
            self.append_with(&WriteBatch::default(), writing)?;
        }
        Ok(UpkeepResult::Repaired(repaired))
    }
}
