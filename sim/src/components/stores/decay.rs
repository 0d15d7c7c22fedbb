//! The processes of a node whose records decay on the disk.
//!
//! A start may reject the store only while a segment with a damaged header is still there. Otherwise it must find all state of
//! Raft and the extent of every log. No read may return a damaged record. After a scrub and the repair of all that it has
//! found, a full read must find every batch.

use rivven_cluster::driver::{Folder, ReadOnly, SegmentStorage, Storage, StorageError};
use rivven_cluster::id::LeaderEpoch;
use rivven_cluster::node::{Durable, WriteBatch};
use rivven_cluster::partition::log::{Change, Logs, Read, What};
use rivven_cluster::partition::upkeep::{Upkeep, UpkeepResult};
use rivven_cluster::rng::{Seed, Stream};

use super::marks::Mark;
use super::process::difference;
use crate::cluster::storage::folder::SimFolder;
use crate::cluster::storage::resumed::has_extents;
use crate::cluster::storage::suite::{Life, SEGMENT_BYTES, Step, carry_out, owner};
use crate::components;
use crate::kit::runtime::choice::below;

/// Number of processes in a run.
const PROCESSES: u64 = 6;
/// Length from which on a payload occurs only in its own batch, in bytes.
const UNIQUE_BYTES: usize = 32;

/// The disk of a node, and what it must hold.
pub(super) struct Decay {
    choices: Stream,
    disk: SimFolder,
    life: Life,
    /// Whether headers decay, too.
    makes_holes: bool,
    /// Epoch of the last batch of records.
    epoch: LeaderEpoch,
    /// Segments in which a header may have decayed.
    holes: Vec<String>,
    narrates: bool,
    pub(super) marks: components::Counts,
}

impl Decay {
    pub(super) fn new(seed: Seed, narrates: bool) -> Decay {
        let mut choices = seed.stream("processes", 0);
        Decay {
            makes_holes: choices.chance(1, 2),
            choices,
            disk: SimFolder::default(),
            life: Life::of(seed.stream("operations", 0)),
            epoch: LeaderEpoch::default(),
            holes: Vec::new(),
            narrates,
            marks: components::Counts::default(),
        }
    }

    /// Runs processes until one rejects the store. Returns the broken rule, if any.
    pub(super) fn run(&mut self) -> Result<(), String> {
        for number in 0..PROCESSES {
            self.narrate(format_args!("process {number} starts"));
            let opened =
                SegmentStorage::resume_sized(self.disk.attach(), &owner(), number, SEGMENT_BYTES, |_| {});
            let worked = match opened {
                Err(StorageError::Damaged { .. }) if self.has_holes() => {
                    self.marks.add(Mark::Rejected, 1);
                    return Ok(());
                }
                Err(error) => Err(format!("the start fails, although only records are damaged: {error}")),
                Ok(store) => self.work(store),
            };
            worked.map_err(|what| format!("process {number}: {what}"))?;
            if self.choices.chance(1, 2) {
                self.narrate(format_args!("the checkpoint is lost"));
                let _ = self.disk.attach().remove("checkpoint");
            }
            self.disk.settle();
        }
        Ok(())
    }

    fn work(&mut self, mut store: impl Storage) -> Result<(), String> {
        let failed = |error: StorageError| format!("the store fails: {error}");
        let found = store.recover().map_err(failed)?;
        self.marks.add(Mark::StartedWithDamage, u64::from(found.logs.damage().is_some()));
        let expected = &self.life.durable;
        let of_raft = |durable: &Durable| Durable { logs: Logs::default(), ..durable.clone() };
        if of_raft(&found) != of_raft(expected) || !has_extents(&found, &expected.logs) {
            return Err(difference(&found, expected));
        }
        self.life.take_saved();
        for _ in 0..self.choices.between(5, 60) {
            let step = self.step();
            self.narrate(format_args!("{step:?}"));
            carry_out(&mut store, &step).map_err(failed)?;
            self.disk.settle();
            self.life.done(&step);
            if let Step::Write(batch) = &step
                && self.choices.chance(1, 10)
            {
                self.damage(batch);
            }
            if self.choices.chance(1, 6) {
                self.scrub(&mut store, false).map_err(failed)?;
            }
            match self.life.try_records(&mut store) {
                Ok(()) | Err(StorageError::Damaged { .. }) => {}
                Err(error) => return Err(failed(error)),
            }
        }
        // Only a later write proves that a damaged one was not torn.
        let last =
            Step::Write(WriteBatch { boot: Some(self.life.durable.boot.next()), ..WriteBatch::default() });
        carry_out(&mut store, &last).map_err(failed)?;
        self.life.done(&last);
        if self.choices.chance(3, 4) {
            self.mend(&mut store).map_err(failed)?;
        }
        store.finish().map_err(failed)
    }

    fn has_holes(&self) -> bool {
        self.holes.iter().any(|segment| self.disk.has(segment))
    }

    /// Does a step of the scrub, and repairs all or some of what it finds. Returns whether it has ended a pass.
    fn scrub(&mut self, store: &mut impl Storage, repairs_all: bool) -> Result<bool, StorageError> {
        let UpkeepResult::Scrubbed(found) = store.upkeep(&Upkeep::Scrub)? else {
            panic!("the log declines a scrub")
        };
        self.narrate(format_args!("{found:?}"));
        for (partition, offsets) in found.damaged {
            if repairs_all || self.choices.chance(1, 2) {
                let bytes = if repairs_all { usize::MAX } else { 0 };
                let batches = self.life.records.read(&Read {
                    partition,
                    from: offsets.start,
                    until: offsets.end,
                    bytes,
                });
                let result = store.upkeep(&Upkeep::Repair { partition, batches })?;
                self.narrate(format_args!("{offsets:?} of {partition}: {result:?}"));
                self.marks.add(Mark::Repaired, u64::from(matches!(result, UpkeepResult::Repaired(1..))));
            }
        }
        self.disk.settle();
        Ok(found.ends_pass)
    }

    /// Repairs all damage, and compares a full read with what was written.
    fn mend(&mut self, store: &mut impl Storage) -> Result<(), StorageError> {
        // The first pass has begun before the damage, and placeholders may be moved ahead of the second one.
        for _ in 0..3 {
            while !self.scrub(store, true)? {}
            while store.tidy()? {}
        }
        self.disk.settle();
        if !self.has_holes() {
            self.marks.add(
                Mark::Replaced,
                u64::from(self.holes.iter().any(|name| self.disk.has(&format!("{name}.gap")))),
            );
            let found = SegmentStorage::open(ReadOnly(self.disk.attach()), &owner(), 0)?.recover()?;
            assert!(found == self.life.durable, "a full read: {}", difference(&found, &self.life.durable));
        }
        self.life.try_records(store)
    }

    fn narrate(&self, event: core::fmt::Arguments<'_>) {
        if self.narrates {
            println!("{event}");
        }
    }

    /// Draws the next operation. As in a cluster, an epoch and an offset identify a record.
    fn step(&mut self) -> Step {
        let mut step = self.life.step();
        let Step::Write(batch) = &mut step else { return step };
        // The generator also lowers high watermarks, which a node never does.
        batch.logs.retain(|change| !matches!(change.what, What::Committed(_)));
        for change in &mut batch.logs {
            if let What::Append(appended) = &mut change.what {
                self.epoch = self.epoch.next();
                appended.epoch = self.epoch;
            }
        }
        step
    }

    /// Damages one of the payloads of a write, or what precedes it.
    fn damage(&mut self, batch: &WriteBatch) {
        let payload = |change: &Change| match &change.what {
            What::Append(appended) => Some(appended.records.clone()),
            What::Truncate(_) | What::Trim(_) | What::Restart(_) | What::Remove | What::Committed(_) => None,
        };
        let chosen = batch.logs.get(below(&mut self.choices, batch.logs.len().max(1))).and_then(payload);
        let Some(chosen) = chosen.filter(|chosen| chosen.len() >= UNIQUE_BYTES) else { return };
        let Some((segment, start)) = self.disk.locate(&chosen, 0) else { return };
        let is_hole = self.makes_holes && self.choices.chance(1, 3);
        let at = if is_hole { start - 3 - below(&mut self.choices, 30) } else { start + chosen.len() / 2 };
        self.narrate(format_args!("{segment} decays at byte {at}; the payload begins at {start}"));
        self.disk.garble(&segment, at);
        self.holes.extend(is_hole.then_some(segment));
    }
}
