//! A conformance test suite for implementations of [`Storage`].
//!
//! Implement [`Rig`] for your store and its simulated disk. `storage_suite!` then generates one test for each part of
//! the contract. The tests compare the store with the reference model, [`Durable::apply`].
//!
//! The write batches are generated from a seed and cover everything that a node writes: the initial snapshot, votes,
//! entries, overwritten log suffixes, and snapshots that the node took or received from a leader. They also append
//! to, truncate, trim, restart and remove partition logs.
//!
//! ```text
//! rivven_sim::storage_suite!(my_store, MyRig);
//! ```

#[cfg(feature = "cluster")]
mod redb_rig;
mod rig;
mod segment_rig;

use bytes::Bytes;
use rivven_cluster::driver::{Owner, Storage, StorageError};
use rivven_cluster::formation::{FormationState, VoterSet};
use rivven_cluster::id::{LeaderEpoch, LogIndex, Offset, PartitionId, ProducerId, Term, TopicId, WriteId};
use rivven_cluster::node::{Durable, WriteBatch};
use rivven_cluster::partition::log::{Change, Logs, Read, What};
use rivven_cluster::partition::records::{self, Record};
use rivven_cluster::partition::replica::io::{Batch, Stamp};
use rivven_cluster::primitives::to_usize;
use rivven_cluster::raft::{BIRTH, Entry, HardState, Membership, Position, Snapshot};
use rivven_cluster::rng::{Seed, Stream};
use rivven_cluster::time::WallSeconds;

#[cfg(feature = "cluster")]
pub use self::redb_rig::RedbRig;
use self::rig::node;
pub use self::rig::{Rig, owner};
pub(crate) use self::segment_rig::SEGMENT_BYTES;
pub use self::segment_rig::SegmentRig;

use crate::kit::runtime::choice::below;

/// An operation that a node performs on its store.
#[derive(Clone, Debug)]
pub enum Step {
    /// Writes a batch.
    Write(WriteBatch),
    /// Saves a snapshot.
    Save(Snapshot),
}

/// A generator of random store operations that the contract allows, with a model of the expected state.
#[derive(Clone)]
pub struct Life {
    rng: Stream,
    /// Durable state according to the contract.
    pub durable: Durable,
    /// Logs of the partitions, with their records, according to the contract.
    pub records: Logs<Bytes>,
    /// A snapshot that was saved, and to which no batch refers yet.
    saved: Option<Snapshot>,
    batches: u64,
}

/// Number of partitions.
const PARTITIONS: u64 = 3;

impl Life {
    /// Creates a generator from a seed.
    pub fn new(seed: u64) -> Life {
        Life::of(Seed::new(seed).stream("storage suite", 0))
    }

    /// Creates a generator that takes its randomness from `rng`.
    pub fn of(rng: Stream) -> Life {
        Life { rng, durable: Durable::default(), records: Logs::default(), saved: None, batches: 0 }
    }

    /// Generates the next operation.
    pub fn step(&mut self) -> Step {
        self.batches += 1;
        let mut batch = WriteBatch { id: WriteId::new(self.batches), ..WriteBatch::default() };
        if self.batches == 1 {
            batch.boot = Some(self.durable.boot.next());
            return Step::Write(batch);
        }
        if self.durable.snapshot.is_none() {
            let voters = VoterSet::new([node(1), node(2)].into()).expect("two");
            let state = self.bytes(900);
            batch.snapshot = Some(Snapshot {
                at: BIRTH,
                membership: Membership::of_voters(voters.voters().iter().copied()),
                state,
            });
            batch.standing = Some(FormationState::Formed(voters));
            batch.hard_state = Some(HardState { term: BIRTH.term, vote: None, commit: BIRTH.index });
            return Step::Write(batch);
        }
        if let Some(snapshot) = self.saved.take() {
            // The node compacts its log up to its own snapshot, and replaces its log by that of a leader.
            let is_own = snapshot.at.index <= self.last().index;
            if is_own {
                batch.compact = Some(snapshot);
            } else {
                batch.snapshot = Some(snapshot);
            }
            return Step::Write(batch);
        }
        match self.rng.below(8) {
            0 => return self.save(),
            1 => batch.boot = Some(self.durable.boot.next()),
            2 => self.vote(&mut batch),
            _ => self.entries(&mut batch),
        }
        if self.rng.chance(1, 2) {
            batch.logs = self.changes();
        }
        Step::Write(batch)
    }

    /// Draws a few changes to the logs of partitions.
    fn changes(&mut self) -> Vec<Change> {
        let mut logs = self.records.clone();
        let mut changes = Vec::new();
        for _ in 0..self.rng.between(1, 6) {
            let number = u32::try_from(self.rng.below(PARTITIONS)).expect("a small number");
            let partition = PartitionId { topic: TopicId::new(7), number };
            let (start, end) =
                logs.get(partition).map_or((0, 0), |log| (log.start().value(), log.end().value()));
            let anywhere = Offset::new(self.rng.between(start, end + 1));
            let what = match self.rng.below(24) {
                0 => What::Remove,
                1 => What::Restart(Offset::new(self.rng.between(start, end + 10))),
                2 | 3 => What::Truncate(anywhere),
                4 | 5 => What::Trim(anywhere),
                6 | 7 => What::Committed(anywhere),
                _ => What::Append(self.batch(Offset::new(end))),
            };
            let change = Change { partition, what };
            logs.apply(&change);
            changes.push(change);
        }
        changes
    }

    fn batch(&mut self, first: Offset) -> Batch {
        let value = self.bytes(900);
        let count = u32::try_from(self.rng.between(1, 4)).expect("a small number");
        let all = vec![Record { key: None, value }; to_usize(count)];
        let producer = ProducerId::new(self.rng.below(3));
        let stamp = self.rng.chance(1, 2).then_some(Stamp { producer, sequence: first.value() });
        let epoch = LeaderEpoch::new(self.batches / 20);
        let time = WallSeconds(u32::try_from(self.rng.below(1 << 32)).expect("32 bits"));
        Batch { first, epoch, count, stamp, time, records: records::encode(&all) }
    }

    /// Checks that a store returns the records that were written to it.
    pub fn check_records(&mut self, store: &mut impl Storage) {
        self.try_records(store).expect("a sound disk");
    }

    /// Like [`check_records`](Life::check_records), but for a disk that may fail.
    ///
    /// # Errors
    ///
    /// Returns the store's error if a read fails.
    pub fn try_records(&mut self, store: &mut impl Storage) -> Result<(), StorageError> {
        for (partition, log) in self.records.iter() {
            let from = Offset::new(self.rng.between(log.start().value(), log.end().value() + 1));
            let until = Offset::new(self.rng.between(from.value(), log.end().value() + 1));
            let read = Read { partition, from, until, bytes: 1500 };
            let found = store.read(&read)?;
            let all = self.records.read(&read);
            assert!(all.starts_with(&found), "{read:?} of {log:?} gives {found:?}");
            assert_eq!(found.is_empty(), all.is_empty(), "{read:?} of {log:?}");
        }
        Ok(())
    }

    /// Takes the snapshot of the last [`Step::Save`], so that the next batch does not refer to it yet.
    pub fn take_saved(&mut self) -> Option<Snapshot> {
        self.saved.take()
    }

    /// Registers a saved snapshot. The next batch refers to it, unless the log has moved past it.
    pub fn give_saved(&mut self, snapshot: Snapshot) {
        if snapshot.at.index > self.start().index {
            self.saved = Some(snapshot);
        }
    }

    fn bytes(&mut self, length_max: u64) -> Bytes {
        let mut bytes = vec![0; to_usize(self.rng.below(length_max))];
        self.rng.fill(&mut bytes);
        Bytes::from(bytes)
    }

    fn start(&self) -> Position {
        self.durable.snapshot.as_ref().map(|snapshot| snapshot.at).unwrap_or_default()
    }

    fn last(&self) -> Position {
        self.durable.entries.last().map_or(self.start(), |entry| entry.at)
    }

    fn vote(&mut self, batch: &mut WriteBatch) {
        let HardState { term, commit, .. } = self.durable.hard_state;
        batch.hard_state = Some(HardState { term: term.next(), vote: Some(node(2)), commit });
    }

    /// Adds entries at the end of the log, or in place of its last entries.
    fn entries(&mut self, batch: &mut WriteBatch) {
        let start = self.start().index.value();
        let last = self.last().index.value();
        let first = if self.rng.chance(1, 4) { self.rng.between(start + 1, last + 2) } else { last + 1 };
        let term = self.durable.hard_state.term;
        for index in first..first + self.rng.between(1, 6) {
            let command = self.bytes(600);
            batch.entries.push(Entry::of_command(Position { index: LogIndex::new(index), term }, command));
        }
    }

    /// Saves a snapshot: one of the node's own log, or one from a leader that is ahead of it.
    fn save(&mut self) -> Step {
        let start = self.start().index.value();
        let last = self.last().index.value();
        let index = LogIndex::new(self.rng.between(start + 1, last + 4));
        let term = self.durable.hard_state.term.max(Term::new(1));
        let membership = Membership::of_voters([node(1), node(2)]);
        let snapshot = Snapshot { at: Position { index, term }, membership, state: self.bytes(5000) };
        self.saved = Some(snapshot.clone());
        Step::Save(snapshot)
    }

    /// Records an operation as durable.
    pub fn done(&mut self, step: &Step) {
        if let Step::Write(batch) = step {
            self.durable.apply(batch);
            for change in &batch.logs {
                self.records.apply(change);
            }
        }
    }
}

/// Performs an operation on a store, followed by one step of the store's housekeeping.
///
/// # Errors
///
/// Returns any error from the store.
pub fn carry_out(store: &mut impl Storage, step: &Step) -> Result<(), StorageError> {
    match step {
        Step::Write(batch) => store.write(batch)?,
        Step::Save(snapshot) => store.save(snapshot)?,
    }
    store.tidy()?;
    Ok(())
}

/// Performs the next operation on a disk without faults, and records it as durable. Returns the operation.
fn advance<R: Rig>(rig: &R, store: &mut R::Store, life: &mut Life) -> Step {
    let step = life.step();
    carry_out(store, &step).expect("a sound disk");
    rig.settle();
    life.done(&step);
    step
}

/// Checks that a store returns what was written to it, including after it is reopened.
pub fn reads_back<R: Rig>(seed: u64, steps: u64) {
    let rig = R::empty();
    let mut life = Life::new(seed);
    let mut store = rig.open().expect("an empty disk");
    assert_eq!(store.recover(), Ok(Durable::default()));
    for number in 0..steps {
        let step = advance(&rig, &mut store, &mut life);
        if number % 7 == 0 {
            drop(store);
            rig.settle();
            store = rig.open().expect("a sound disk");
            assert_eq!(store.recover().expect("a sound disk"), life.durable, "after {step:?}");
        }
        life.check_records(&mut store);
    }
}

/// Checks that each operation is atomic under a power loss at any write, and that the store works afterward.
pub fn survives_every_cut<R: Rig>(seed: u64, steps: u64) {
    let rig = R::empty();
    let mut life = Life::new(seed);
    let mut random = Seed::new(seed).stream("fate", 0);
    for _ in 0..steps {
        let step = life.step();
        let before = life.durable.clone();
        let mut after = before.clone();
        if let Step::Write(batch) = &step {
            after.apply(batch);
        }
        at_each_cut(&rig, &step, |copy, store, crash_point| {
            copy.cut(crash_point, &mut random);
            drop(store);
            let mut store =
                copy.open().unwrap_or_else(|error| panic!("cut {crash_point} of {step:?}: {error}"));
            let found = store.recover().expect("it was opened");
            assert!(found == before || found == after, "cut {crash_point} of {step:?}: {found:?}");
            copy.settle();
            let is_done = found == after;
            check_continues(copy, store, &step, is_done, life.clone());
        });
        life.done(&step);
    }
}

/// Repeats the operation that was interrupted, then continues with others.
///
/// The records of partitions are not repeated if the operation `is_done`: they would be appended a second time.
fn check_continues<R: Rig>(rig: &R, mut store: R::Store, step: &Step, is_done: bool, mut life: Life) {
    let repeated_step = match step {
        Step::Write(batch) if is_done => Step::Write(WriteBatch { logs: Vec::new(), ..batch.clone() }),
        Step::Write(_) | Step::Save(_) => step.clone(),
    };
    carry_out(&mut store, &repeated_step).expect("a sound disk");
    rig.settle();
    life.done(step);
    for number in 0..25 {
        if number % 8 == 0 {
            let copy = rig.copy();
            let mut again =
                copy.open().unwrap_or_else(|error| panic!("{number} steps after {step:?}: {error}"));
            assert_eq!(
                again.recover().expect("it was opened"),
                life.durable,
                "{number} steps after {step:?}"
            );
            life.check_records(&mut again);
        }
        advance(rig, &mut store, &mut life);
    }
}

/// Checks that the state recovered after a killed process survives an immediate power loss.
pub fn keeps_what_a_process_finds<R: Rig>(seed: u64, steps: u64) {
    let rig = R::empty();
    let mut life = Life::new(seed);
    let mut random = Seed::new(seed).stream("fate", 0);
    for _ in 0..steps {
        let step = life.step();
        at_each_cut(&rig, &step, |copy, store, crash_point| {
            copy.kill(crash_point, &mut random);
            drop(store);
            check_survives_power_loss(copy, &mut random, &format!("killed at {crash_point} of {step:?}"));
        });
        life.done(&step);
    }
}

/// Calls `interrupt` for each point at which the step can be cut, on a copy of the disk. Then completes it on `rig`.
fn at_each_cut<R: Rig>(rig: &R, step: &Step, mut interrupt: impl FnMut(&R, R::Store, usize)) {
    for crash_point in 0.. {
        let copy = rig.copy();
        let mut store = copy.open().expect("a sound disk");
        copy.settle();
        carry_out(&mut store, step).expect("a sound disk");
        if crash_point >= copy.cuts() {
            break;
        }
        interrupt(&copy, store, crash_point);
    }
    let mut store = rig.open().expect("a sound disk");
    carry_out(&mut store, step).expect("a sound disk");
    drop(store);
    rig.settle();
}

/// Checks that acknowledged writes survive a series of processes, each of which ends at a random point.
pub fn survives_its_ends<R: Rig>(seed: u64) {
    let rig = R::empty();
    let mut life = Life::new(seed);
    let mut random = Seed::new(seed).stream("fate", 0);
    let mut in_flight = None;
    for process in 0..6 {
        if random.chance(1, 2) {
            // The power fails right after a start.
            check_survives_power_loss(&rig, &mut random, &format!("process {process}"));
        }
        let mut store = rig.open().unwrap_or_else(|error| panic!("process {process}: {error}"));
        rig.settle();
        let found = store.recover().expect("it was opened");
        if let Some(step) = in_flight.take()
            && found != life.durable
        {
            life.done(&step);
        }
        assert!(found == life.durable, "process {process} finds another state");
        // No batch of this process refers to a snapshot that the last one has saved.
        life.take_saved();
        life.check_records(&mut store);
        for _ in 0..random.between(1, 12) {
            advance(&rig, &mut store, &mut life);
        }
        let step = life.step();
        if random.chance(1, 3) {
            rig.fail_next_sync();
            let _ = carry_out(&mut store, &step);
            rig.settle();
        } else {
            carry_out(&mut store, &step).expect("a sound disk");
        }
        let crash_point = below(&mut random, rig.cuts());
        if random.chance(1, 2) {
            rig.kill(crash_point, &mut random)
        } else {
            rig.cut(crash_point, &mut random)
        }
        in_flight = Some(step);
    }
}

/// Reads the contents, cuts the power, and checks that the next process reads the same. Returns the contents.
fn check_survives_power_loss<R: Rig>(rig: &R, random: &mut Stream, context: &str) -> Durable {
    let read = || rig.open().and_then(|mut store| store.recover().map(|found| (store, found)));
    let (store, found) = read().unwrap_or_else(|error| panic!("{context}: {error}"));
    rig.settle();
    rig.cut(0, random);
    drop(store);
    let (_, again) = read().unwrap_or_else(|error| panic!("{context}, then a power loss: {error}"));
    assert_eq!(again, found, "{context}, then a power loss");
    found
}

/// Checks that a store reports a failed sync, and that the next process recovers all of the batch or none of it.
///
/// The recovered state must also survive a power loss, even though every later sync succeeds.
pub fn reports_a_failed_sync<R: Rig>(seed: u64, drops_pages: bool) {
    let rig = R::empty();
    let mut life = Life::new(seed);
    let mut random = Seed::new(seed).stream("fate", 0);
    let mut store = rig.open().expect("an empty disk");
    for _ in 0..6 {
        advance(&rig, &mut store, &mut life);
    }
    let step = loop {
        let step = life.step();
        if matches!(step, Step::Write(_)) {
            break step;
        }
        carry_out(&mut store, &step).expect("a sound disk");
        rig.settle();
    };
    if drops_pages {
        rig.drop_pages();
    }
    rig.fail_next_sync();
    assert!(carry_out(&mut store, &step).is_err(), "the sync failed");
    rig.settle();
    rig.kill(0, &mut random);
    drop(store);
    let found = check_survives_power_loss(&rig, &mut random, "a failed sync");
    let before = life.durable.clone();
    life.done(&step);
    assert!(found == before || found == life.durable, "{found:?}");
}

/// Checks that a store either rejects a corrupt disk or recovers its state.
///
/// Only the last batch may be missing, because damage to it looks like a torn write.
pub fn makes_nothing_up<R: Rig>(seed: u64, steps: u64, tries: u64) {
    let rig = R::empty();
    let mut life = Life::new(seed);
    let mut store = rig.open().expect("an empty disk");
    let mut before_last = Durable::default();
    for _ in 0..steps {
        let before = life.durable.clone();
        if matches!(advance(&rig, &mut store, &mut life), Step::Write(_)) {
            before_last = before;
        }
    }
    drop(store);
    rig.settle();
    let mut refused = 0;
    for number in 0..tries {
        let copy = rig.copy();
        copy.rot(&mut Seed::new(seed).stream("rot", number));
        match copy.open().and_then(|mut store| store.recover()) {
            Ok(found) => assert!(
                found == life.durable || found == before_last,
                "corruption must be an error, but damaged disk {number} was read as {found:?}"
            ),
            Err(_) => refused += 1,
        }
    }
    assert!(refused > 0, "{tries} damaged disks, and none was refused");
}

/// Checks that a store cannot be opened by a node other than its owner.
pub fn knows_its_owner(open_as: impl Fn(&Owner) -> Result<(), StorageError>) {
    open_as(&owner()).expect("an empty disk");
    open_as(&owner()).expect("its own disk");
    let other = Owner { node: node(2), ..owner() };
    assert!(open_as(&other).is_err(), "another node's disk");
}

/// Checks that two stores have the same contents after each operation of the same sequence.
pub fn agree<A: Rig, B: Rig>(seed: u64, steps: u64) {
    let a = A::empty();
    let b = B::empty();
    let mut life = Life::new(seed);
    let mut store_a = a.open().expect("empty");
    let mut store_b = b.open().expect("empty");
    for _ in 0..steps {
        let step = life.step();
        for result in [carry_out(&mut store_a, &step), carry_out(&mut store_b, &step)] {
            result.expect("a sound disk");
        }
        a.settle();
        b.settle();
        life.done(&step);
        let copy_a = a.copy();
        let copy_b = b.copy();
        let found_a = copy_a.open().and_then(|mut store| store.recover()).expect("a sound disk");
        let found_b = copy_b.open().and_then(|mut store| store.recover()).expect("a sound disk");
        assert_eq!(found_a, found_b, "after {step:?}");
    }
}

/// Generates a module that runs the [storage suite](crate::cluster::storage::suite) on a [`Rig`].
#[macro_export]
macro_rules! storage_suite {
    ($name:ident, $rig:ty) => {
        mod $name {
            use super::*;
            use $crate::storage::suite;

            #[test]
            fn written_data_is_read_back() {
                for seed in 1..=4 {
                    suite::reads_back::<$rig>(seed, 120);
                }
            }

            #[test]
            fn batch_is_atomic_at_every_power_loss_point() {
                for seed in 1..=3 {
                    suite::survives_every_cut::<$rig>(seed, 40);
                }
            }

            #[test]
            fn data_recovered_after_a_kill_survives_a_power_loss() {
                for seed in 1..=3 {
                    suite::keeps_what_a_process_finds::<$rig>(seed, 40);
                }
            }

            #[test]
            fn acknowledged_writes_survive_every_restart() {
                for seed in 1..=10 {
                    suite::survives_its_ends::<$rig>(seed);
                }
            }

            #[test]
            fn failed_sync_is_reported_and_data_recovered_afterwards_is_durable() {
                for drops_pages in [false, true] {
                    for seed in 1..=5 {
                        suite::reports_a_failed_sync::<$rig>(seed, drops_pages);
                    }
                }
            }

            #[test]
            fn corrupt_disk_is_rejected_or_yields_an_earlier_valid_state() {
                for seed in 1..=3 {
                    suite::makes_nothing_up::<$rig>(seed, 40, 60);
                }
            }
        }
    };
}
