//! A conformance test suite for implementations of [`Storage`].
//!
//! Implement [`Rig`] for your store and its simulated disk. `storage_suite!` then generates one test for each part of
//! the contract. The tests compare the store with a model, [`StoreModel`], which is built on [`Durable::apply`].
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
use self::rig::node_id;
pub use self::rig::{Rig, owner};
// The names of earlier releases.
pub(crate) use self::segment_rig::SEGMENT_BYTES;
pub use self::segment_rig::SegmentRig;
#[doc(hidden)]
pub use self::{
    check_corruption_is_detected as makes_nothing_up, check_failed_sync_is_reported as reports_a_failed_sync,
    check_recovered_state_is_durable as keeps_what_a_process_finds,
    check_rejects_other_owner as knows_its_owner, check_steps_are_atomic as survives_every_cut,
    check_stores_agree as agree, check_writes_survive_restarts as survives_its_ends,
};

use crate::kit::runtime::choice::below;

/// An operation that a node performs on its store.
#[derive(Clone, Debug)]
pub enum Step {
    /// Writes a batch of changes atomically.
    Write(WriteBatch),
    /// Saves a snapshot. It takes effect only when a later write refers to it.
    Save(Snapshot),
}

/// The expected state of a store, and a generator of the random steps that the contract allows in that state.
///
/// [`Stream::between`] and [`Stream::below`] exclude their upper bound.
#[derive(Clone)]
pub struct StoreModel {
    rng: Stream,
    /// Durable state according to the contract.
    pub durable: Durable,
    /// Logs of the partitions, with their records, according to the contract.
    pub partition_logs: Logs<Bytes>,
    /// The snapshot of the last [`Step::Save`], until a batch refers to it.
    pending_snapshot: Option<Snapshot>,
    step_count: u64,
}

/// The topic of all partitions. Its ID is arbitrary.
const TOPIC: TopicId = TopicId::new(7);
const PARTITION_COUNT: u64 = 3;
const PRODUCER_COUNT: u64 = 3;
/// Number of steps after which the leader epoch of new record batches rises.
const STEPS_PER_EPOCH: u64 = 20;
/// Size limit of a read. Some record batches are larger, so some reads end early.
const READ_BYTES_MAX: usize = 1500;

// Exclusive upper bounds of the random lengths, in bytes.
const INITIAL_SNAPSHOT_BYTES_BOUND: u64 = 900;
const SNAPSHOT_BYTES_BOUND: u64 = 5000;
const COMMAND_BYTES_BOUND: u64 = 600;
const RECORD_BYTES_BOUND: u64 = 900;

/// Number of steps after which [`reads_back`] reopens the store.
const STEPS_PER_REOPEN: u64 = 7;
/// Number of steps with which a store must continue after a crash.
const STEPS_AFTER_CRASH: u64 = 25;
/// Number of steps after which [`check_continues_after_crash`] reads a copy of the disk.
const STEPS_PER_COPY: u64 = 8;
/// Number of processes that open the store in [`check_writes_survive_restarts`], one after the other.
const PROCESS_COUNT: u64 = 6;
/// Number of steps that fill a store before a sync fails.
const STEPS_BEFORE_FAILED_SYNC: u64 = 6;
/// The first *crash point*, which is a position among the pending disk operations. After [`Rig::settle`], no operation
/// is left to interrupt, so only unsynced data is at risk.
const FIRST_CRASH_POINT: usize = 0;

impl StoreModel {
    /// Creates a generator from a seed.
    pub fn new(seed: u64) -> StoreModel {
        StoreModel::with_rng(Seed::new(seed).stream("storage suite", 0))
    }

    /// Creates a generator that takes its randomness from `rng`.
    pub fn with_rng(rng: Stream) -> StoreModel {
        StoreModel {
            rng,
            durable: Durable::default(),
            partition_logs: Logs::default(),
            pending_snapshot: None,
            step_count: 0,
        }
    }

    /// Generates the next step.
    pub fn next_step(&mut self) -> Step {
        self.step_count += 1;
        let mut batch = WriteBatch { id: WriteId::new(self.step_count), ..WriteBatch::default() };
        // A node first writes its boot number. Then it writes the bootstrap of its cluster: the initial snapshot at the
        // log position `BIRTH`, and its formation state (`standing`).
        if self.step_count == 1 {
            batch.boot = Some(self.durable.boot.next());
            return Step::Write(batch);
        }
        if self.durable.snapshot.is_none() {
            let voters = VoterSet::new([node_id(1), node_id(2)].into()).expect("two voters are a valid set");
            let state = self.random_bytes(INITIAL_SNAPSHOT_BYTES_BOUND);
            batch.snapshot = Some(Snapshot {
                at: BIRTH,
                membership: Membership::of_voters(voters.voters().iter().copied()),
                state,
            });
            batch.standing = Some(FormationState::Formed(voters));
            batch.hard_state = Some(HardState { term: BIRTH.term, vote: None, commit: BIRTH.index });
            return Step::Write(batch);
        }
        if let Some(snapshot) = self.pending_snapshot.take() {
            // The node's own snapshot compacts its log. A snapshot from a leader replaces the log.
            let is_own_snapshot = snapshot.at.index <= self.last_position().index;
            if is_own_snapshot {
                batch.compact = Some(snapshot);
            } else {
                batch.snapshot = Some(snapshot);
            }
            return Step::Write(batch);
        }
        // One in eight steps each is a snapshot, a restart or a vote. The rest add entries.
        match self.rng.below(8) {
            0 => return self.random_snapshot_save(),
            1 => batch.boot = Some(self.durable.boot.next()),
            2 => self.add_vote(&mut batch),
            _ => self.add_entries(&mut batch),
        }
        if self.rng.chance(1, 2) {
            batch.logs = self.random_log_changes();
        }
        Step::Write(batch)
    }

    /// Draws a few changes to the logs of partitions.
    fn random_log_changes(&mut self) -> Vec<Change> {
        let mut changed_logs = self.partition_logs.clone();
        let mut changes = Vec::new();
        for _ in 0..self.rng.between(1, 6) {
            let partition_number = u32::try_from(self.rng.below(PARTITION_COUNT)).expect("a small number");
            let partition = PartitionId { topic: TOPIC, number: partition_number };
            // `end` is exclusive. A log that does not exist is empty, at offset 0.
            let start = changed_logs.get(partition).map_or(0, |log| log.start().value());
            let end = changed_logs.get(partition).map_or(0, |log| log.end().value());
            let random_offset = Offset::new(self.rng.between(start, end + 1));
            // Two thirds of the changes are appends, so that the logs grow. `Restart` empties a log and moves it to an
            // offset, `Truncate` removes a suffix, `Trim` a prefix, and `Committed` raises the high watermark.
            let operation = match self.rng.below(24) {
                0 => What::Remove,
                1 => What::Restart(Offset::new(self.rng.between(start, end + 10))),
                2 | 3 => What::Truncate(random_offset),
                4 | 5 => What::Trim(random_offset),
                6 | 7 => What::Committed(random_offset),
                _ => What::Append(self.random_record_batch(Offset::new(end))),
            };
            let change = Change { partition, what: operation };
            changed_logs.apply(&change);
            changes.push(change);
        }
        changes
    }

    fn random_record_batch(&mut self, first_offset: Offset) -> Batch {
        let value = self.random_bytes(RECORD_BYTES_BOUND);
        let record_count = u32::try_from(self.rng.between(1, 4)).expect("a small number");
        let plain_records = vec![Record { key: None, value }; to_usize(record_count)];
        let producer = ProducerId::new(self.rng.below(PRODUCER_COUNT));
        // Half of the batches are from an idempotent producer, whose stamp is its ID and a sequence number.
        let stamp = self.rng.chance(1, 2).then_some(Stamp { producer, sequence: first_offset.value() });
        let epoch = LeaderEpoch::new(self.step_count / STEPS_PER_EPOCH);
        let time = WallSeconds(u32::try_from(self.rng.below(1 << 32)).expect("32 bits"));
        Batch {
            first: first_offset,
            epoch,
            count: record_count,
            stamp,
            time,
            records: records::encode(&plain_records),
        }
    }

    /// Checks that a store returns the records that were written to it.
    pub fn check_records(&mut self, store: &mut impl Storage) {
        self.try_check_records(store).expect("a sound disk");
    }

    /// Like [`check_records`](StoreModel::check_records), but for a disk that may fail.
    ///
    /// # Errors
    ///
    /// Returns the store's error if a read fails.
    pub fn try_check_records(&mut self, store: &mut impl Storage) -> Result<(), StorageError> {
        for (partition, log) in self.partition_logs.iter() {
            let from = Offset::new(self.rng.between(log.start().value(), log.end().value() + 1));
            let until = Offset::new(self.rng.between(from.value(), log.end().value() + 1));
            let read = Read { partition, from, until, bytes: READ_BYTES_MAX };
            let batches = store.read(&read)?;
            let expected = self.partition_logs.read(&read);
            // A store may return fewer batches than the model, but at least one.
            assert!(expected.starts_with(&batches), "{read:?} of {log:?} gives {batches:?}");
            assert_eq!(batches.is_empty(), expected.is_empty(), "{read:?} of {log:?}");
        }
        Ok(())
    }

    /// Takes the snapshot of the last [`Step::Save`], so that the next batch does not refer to it yet.
    pub fn take_snapshot_to_save(&mut self) -> Option<Snapshot> {
        self.pending_snapshot.take()
    }

    /// Registers a saved snapshot. The next batch refers to it, unless the log has moved past it.
    pub fn register_saved_snapshot(&mut self, snapshot: Snapshot) {
        if snapshot.at.index > self.snapshot_position().index {
            self.pending_snapshot = Some(snapshot);
        }
    }

    fn random_bytes(&mut self, length_bound: u64) -> Bytes {
        let mut bytes = vec![0; to_usize(self.rng.below(length_bound))];
        self.rng.fill(&mut bytes);
        Bytes::from(bytes)
    }

    fn snapshot_position(&self) -> Position {
        self.durable.snapshot.as_ref().map(|snapshot| snapshot.at).unwrap_or_default()
    }

    fn last_position(&self) -> Position {
        self.durable.entries.last().map_or(self.snapshot_position(), |entry| entry.at)
    }

    fn add_vote(&mut self, batch: &mut WriteBatch) {
        let HardState { term, commit, .. } = self.durable.hard_state;
        batch.hard_state = Some(HardState { term: term.next(), vote: Some(node_id(2)), commit });
    }

    /// Adds entries at the end of the log, or in place of its last entries.
    fn add_entries(&mut self, batch: &mut WriteBatch) {
        let snapshot_index = self.snapshot_position().index.value();
        let last_index = self.last_position().index.value();
        let may_overwrite_suffix = self.rng.chance(1, 4);
        let first_index = if may_overwrite_suffix {
            self.rng.between(snapshot_index + 1, last_index + 2)
        } else {
            last_index + 1
        };
        let term = self.durable.hard_state.term;
        let entry_count = self.rng.between(1, 6);
        for index in first_index..first_index + entry_count {
            let command = self.random_bytes(COMMAND_BYTES_BOUND);
            batch.entries.push(Entry::of_command(Position { index: LogIndex::new(index), term }, command));
        }
    }

    /// Returns a step that saves a snapshot: one of the node's own log, or one from a leader that is ahead of it.
    fn random_snapshot_save(&mut self) -> Step {
        let snapshot_index = self.snapshot_position().index.value();
        let last_index = self.last_position().index.value();
        // An index up to `last_index` is that of the node's own snapshot. A leader's is up to three entries beyond it.
        let index = LogIndex::new(self.rng.between(snapshot_index + 1, last_index + 4));
        let first_term = Term::new(1);
        let term = self.durable.hard_state.term.max(first_term);
        let membership = Membership::of_voters([node_id(1), node_id(2)]);
        let snapshot = Snapshot {
            at: Position { index, term },
            membership,
            state: self.random_bytes(SNAPSHOT_BYTES_BOUND),
        };
        self.pending_snapshot = Some(snapshot.clone());
        Step::Save(snapshot)
    }

    /// Applies a step that has become durable to the expected state.
    pub fn apply(&mut self, step: &Step) {
        if let Step::Write(batch) = step {
            self.durable.apply(batch);
            for change in &batch.logs {
                self.partition_logs.apply(change);
            }
        }
    }
}

/// Performs a step on a store, and then lets the store do some maintenance (`tidy`), such as compaction.
///
/// # Errors
///
/// Returns any error from the store.
pub fn perform_step(store: &mut impl Storage, step: &Step) -> Result<(), StorageError> {
    match step {
        Step::Write(batch) => store.write(batch)?,
        Step::Save(snapshot) => store.save(snapshot)?,
    }
    store.tidy()?;
    Ok(())
}

/// Returns the random stream that decides when a crash happens, and which unsynced data survives it.
fn crash_rng(seed: u64) -> Stream {
    Seed::new(seed).stream("fate", 0)
}

/// Performs the next step on a disk without faults, completes its disk operations (`settle`), and records it as durable.
/// Returns the step.
fn perform_next_step<R: Rig>(rig: &R, store: &mut R::Store, model: &mut StoreModel) -> Step {
    let step = model.next_step();
    perform_step(store, &step).expect("a sound disk");
    rig.settle();
    model.apply(&step);
    step
}

/// Checks that a store returns what was written to it, including after it is reopened.
pub fn reads_back<R: Rig>(seed: u64, step_count: u64) {
    let rig = R::empty();
    let mut model = StoreModel::new(seed);
    let mut store = rig.open().expect("an empty disk");
    assert_eq!(store.recover(), Ok(Durable::default()));
    for step_number in 0..step_count {
        let step = perform_next_step(&rig, &mut store, &mut model);
        if step_number % STEPS_PER_REOPEN == 0 {
            drop(store);
            rig.settle();
            store = rig.open().expect("a sound disk");
            assert_eq!(store.recover().expect("a sound disk"), model.durable, "after {step:?}");
        }
        model.check_records(&mut store);
    }
}

/// Checks that each step is atomic under a power loss at any write, and that the store works afterward.
pub fn check_steps_are_atomic<R: Rig>(seed: u64, step_count: u64) {
    let rig = R::empty();
    let mut model = StoreModel::new(seed);
    let mut rng = crash_rng(seed);
    for _ in 0..step_count {
        let step = model.next_step();
        let state_before = model.durable.clone();
        let mut state_after = state_before.clone();
        if let Step::Write(batch) = &step {
            state_after.apply(batch);
        }
        at_each_crash_point(&rig, &step, |disk_copy, store, crash_point| {
            // `cut` cuts the power.
            disk_copy.cut(crash_point, &mut rng);
            drop(store);
            let mut store =
                disk_copy.open().unwrap_or_else(|error| panic!("cut {crash_point} of {step:?}: {error}"));
            let recovered = store.recover().expect("it was opened");
            assert!(
                recovered == state_before || recovered == state_after,
                "cut {crash_point} of {step:?}: {recovered:?}"
            );
            disk_copy.settle();
            let was_durable = recovered == state_after;
            check_continues_after_crash(disk_copy, store, &step, was_durable, model.clone());
        });
        model.apply(&step);
    }
}

/// Repeats the step that was interrupted, then continues with others.
///
/// If the step `was_durable`, its changes to partition logs are not repeated: they would append records a second time.
fn check_continues_after_crash<R: Rig>(
    rig: &R,
    mut store: R::Store,
    step: &Step,
    was_durable: bool,
    mut model: StoreModel,
) {
    let repeated_step = match step {
        Step::Write(batch) if was_durable => Step::Write(WriteBatch { logs: Vec::new(), ..batch.clone() }),
        Step::Write(_) | Step::Save(_) => step.clone(),
    };
    perform_step(&mut store, &repeated_step).expect("a sound disk");
    rig.settle();
    model.apply(step);
    for step_number in 0..STEPS_AFTER_CRASH {
        if step_number % STEPS_PER_COPY == 0 {
            let disk_copy = rig.copy();
            let mut reopened_store = disk_copy
                .open()
                .unwrap_or_else(|error| panic!("{step_number} steps after {step:?}: {error}"));
            assert_eq!(
                reopened_store.recover().expect("it was opened"),
                model.durable,
                "{step_number} steps after {step:?}"
            );
            model.check_records(&mut reopened_store);
        }
        perform_next_step(rig, &mut store, &mut model);
    }
}

/// Checks that the state recovered after a killed process survives an immediate power loss.
pub fn check_recovered_state_is_durable<R: Rig>(seed: u64, step_count: u64) {
    let rig = R::empty();
    let mut model = StoreModel::new(seed);
    let mut rng = crash_rng(seed);
    for _ in 0..step_count {
        let step = model.next_step();
        at_each_crash_point(&rig, &step, |disk_copy, store, crash_point| {
            disk_copy.kill(crash_point, &mut rng);
            drop(store);
            check_survives_power_loss(disk_copy, &mut rng, &format!("killed at {crash_point} of {step:?}"));
        });
        model.apply(&step);
    }
}

/// Performs the step on a new copy of the disk for each of its crash points, and calls `interrupt` with that copy, its
/// store and the crash point. Then completes the step on `rig`.
fn at_each_crash_point<R: Rig>(rig: &R, step: &Step, mut interrupt: impl FnMut(&R, R::Store, usize)) {
    for crash_point in 0.. {
        let disk_copy = rig.copy();
        let mut store = disk_copy.open().expect("a sound disk");
        disk_copy.settle();
        perform_step(&mut store, step).expect("a sound disk");
        // The number of crash points is known only after the step has run.
        let crash_point_count = disk_copy.cuts();
        if crash_point >= crash_point_count {
            break;
        }
        interrupt(&disk_copy, store, crash_point);
    }
    let mut store = rig.open().expect("a sound disk");
    perform_step(&mut store, step).expect("a sound disk");
    drop(store);
    rig.settle();
}

/// Checks that acknowledged writes survive a series of processes, each of which ends at a random point.
pub fn check_writes_survive_restarts<R: Rig>(seed: u64) {
    let rig = R::empty();
    let mut model = StoreModel::new(seed);
    let mut rng = crash_rng(seed);
    let mut interrupted_step = None;
    for process_number in 0..PROCESS_COUNT {
        if rng.chance(1, 2) {
            // The power fails right after a start.
            check_survives_power_loss(&rig, &mut rng, &format!("process {process_number}"));
        }
        let mut store = rig.open().unwrap_or_else(|error| panic!("process {process_number}: {error}"));
        rig.settle();
        let recovered = store.recover().expect("it was opened");
        // The interrupted step may have become durable. If the store differs from the model, it must have.
        if let Some(step) = interrupted_step.take()
            && recovered != model.durable
        {
            model.apply(&step);
        }
        assert!(recovered == model.durable, "process {process_number} finds another state");
        // No batch of this process refers to a snapshot that the previous process has saved.
        model.take_snapshot_to_save();
        model.check_records(&mut store);
        for _ in 0..rng.between(1, 12) {
            perform_next_step(&rig, &mut store, &mut model);
        }
        let step = model.next_step();
        if rng.chance(1, 3) {
            rig.fail_next_sync();
            // The next process must cope with either result.
            let _ = perform_step(&mut store, &step);
            rig.settle();
        } else {
            perform_step(&mut store, &step).expect("a sound disk");
        }
        let crash_point_count = rig.cuts();
        let crash_point = below(&mut rng, crash_point_count);
        if rng.chance(1, 2) {
            rig.kill(crash_point, &mut rng)
        } else {
            rig.cut(crash_point, &mut rng)
        }
        interrupted_step = Some(step);
    }
}

/// Recovers the state, cuts the power, and checks that the next process recovers the same. Returns the state.
fn check_survives_power_loss<R: Rig>(rig: &R, rng: &mut Stream, context: &str) -> Durable {
    let open_and_recover =
        || rig.open().and_then(|mut store| store.recover().map(|recovered| (store, recovered)));
    let (store, recovered) = open_and_recover().unwrap_or_else(|error| panic!("{context}: {error}"));
    rig.settle();
    rig.cut(FIRST_CRASH_POINT, rng);
    drop(store);
    let (_, recovered_again) =
        open_and_recover().unwrap_or_else(|error| panic!("{context}, then a power loss: {error}"));
    assert_eq!(recovered_again, recovered, "{context}, then a power loss");
    recovered
}

/// Checks that a store reports a failed sync, and that the next process recovers all of the batch or none of it.
///
/// The recovered state must also survive a power loss, even though every later sync succeeds. With `drops_pages`, the
/// failed sync evicts its data from the page cache.
pub fn check_failed_sync_is_reported<R: Rig>(seed: u64, drops_pages: bool) {
    let rig = R::empty();
    let mut model = StoreModel::new(seed);
    let mut rng = crash_rng(seed);
    let mut store = rig.open().expect("an empty disk");
    for _ in 0..STEPS_BEFORE_FAILED_SYNC {
        perform_next_step(&rig, &mut store, &mut model);
    }
    // The sync that fails must belong to a write, so first perform any saves that precede the next write.
    let step = loop {
        let step = model.next_step();
        if matches!(step, Step::Write(_)) {
            break step;
        }
        perform_step(&mut store, &step).expect("a sound disk");
        rig.settle();
    };
    if drops_pages {
        rig.drop_pages();
    }
    rig.fail_next_sync();
    assert!(perform_step(&mut store, &step).is_err(), "the sync failed");
    rig.settle();
    rig.kill(FIRST_CRASH_POINT, &mut rng);
    drop(store);
    let recovered = check_survives_power_loss(&rig, &mut rng, "a failed sync");
    let state_before = model.durable.clone();
    model.apply(&step);
    assert!(recovered == state_before || recovered == model.durable, "{recovered:?}");
}

/// Checks that a store either rejects a corrupt disk or recovers its state.
///
/// Only the last batch may be missing, because damage to it looks like a torn write.
pub fn check_corruption_is_detected<R: Rig>(seed: u64, step_count: u64, corruption_count: u64) {
    let rig = R::empty();
    let mut model = StoreModel::new(seed);
    let mut store = rig.open().expect("an empty disk");
    let mut state_before_last_batch = Durable::default();
    for _ in 0..step_count {
        let state_before = model.durable.clone();
        if matches!(perform_next_step(&rig, &mut store, &mut model), Step::Write(_)) {
            state_before_last_batch = state_before;
        }
    }
    drop(store);
    rig.settle();
    let mut refusal_count = 0;
    for corruption_number in 0..corruption_count {
        let disk_copy = rig.copy();
        // Bit rot flips some stored bits.
        disk_copy.rot(&mut Seed::new(seed).stream("rot", corruption_number));
        match disk_copy.open().and_then(|mut store| store.recover()) {
            Ok(recovered) => assert!(
                recovered == model.durable || recovered == state_before_last_batch,
                "corruption must be an error, but damaged disk {corruption_number} was read as {recovered:?}"
            ),
            Err(_) => refusal_count += 1,
        }
    }
    assert!(refusal_count > 0, "{corruption_count} damaged disks, and none was refused");
}

/// Checks that a store cannot be opened by a node other than its owner.
pub fn check_rejects_other_owner(open_as: impl Fn(&Owner) -> Result<(), StorageError>) {
    open_as(&owner()).expect("an empty disk");
    open_as(&owner()).expect("its own disk");
    let other_owner = Owner { node: node_id(2), ..owner() };
    assert!(open_as(&other_owner).is_err(), "another node's disk");
}

/// Checks that two stores have the same contents after each step of the same sequence.
pub fn check_stores_agree<A: Rig, B: Rig>(seed: u64, step_count: u64) {
    let rig_a = A::empty();
    let rig_b = B::empty();
    let mut model = StoreModel::new(seed);
    let mut store_a = rig_a.open().expect("empty");
    let mut store_b = rig_b.open().expect("empty");
    for _ in 0..step_count {
        let step = model.next_step();
        for result in [perform_step(&mut store_a, &step), perform_step(&mut store_b, &step)] {
            result.expect("a sound disk");
        }
        rig_a.settle();
        rig_b.settle();
        model.apply(&step);
        let copy_a = rig_a.copy();
        let copy_b = rig_b.copy();
        let recovered_a = copy_a.open().and_then(|mut store| store.recover()).expect("a sound disk");
        let recovered_b = copy_b.open().and_then(|mut store| store.recover()).expect("a sound disk");
        assert_eq!(recovered_a, recovered_b, "after {step:?}");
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
                    let step_count = 120;
                    suite::reads_back::<$rig>(seed, step_count);
                }
            }

            #[test]
            fn batch_is_atomic_at_every_power_loss_point() {
                for seed in 1..=3 {
                    let step_count = 40;
                    suite::check_steps_are_atomic::<$rig>(seed, step_count);
                }
            }

            #[test]
            fn data_recovered_after_a_kill_survives_a_power_loss() {
                for seed in 1..=3 {
                    let step_count = 40;
                    suite::check_recovered_state_is_durable::<$rig>(seed, step_count);
                }
            }

            #[test]
            fn acknowledged_writes_survive_every_restart() {
                for seed in 1..=10 {
                    suite::check_writes_survive_restarts::<$rig>(seed);
                }
            }

            #[test]
            fn failed_sync_is_reported_and_data_recovered_afterwards_is_durable() {
                for drops_pages in [false, true] {
                    for seed in 1..=5 {
                        suite::check_failed_sync_is_reported::<$rig>(seed, drops_pages);
                    }
                }
            }

            #[test]
            fn corrupt_disk_is_rejected_or_yields_an_earlier_valid_state() {
                for seed in 1..=3 {
                    let step_count = 40;
                    let corruption_count = 60;
                    suite::check_corruption_is_detected::<$rig>(seed, step_count, corruption_count);
                }
            }
        }
    };
}
