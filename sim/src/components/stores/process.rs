//! The processes of a node, one after the other, each with its threads.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use rivven_cluster::driver::{SegmentStorage, SnapshotSaver, Storage, StorageError};
use rivven_cluster::node::{Durable, WriteBatch};
use rivven_cluster::primitives::lock;
use rivven_cluster::raft::Snapshot;
use rivven_cluster::rng::{Seed, Stream};
use xxhash_rust::xxh3::xxh3_64;

use super::folder::{Counts, ProcessFaults, TurnFolder};
use super::marks::Mark;
use crate::cluster::storage::busy_disk::DiskFaults;
use crate::cluster::storage::folder::SimFolder;
use crate::cluster::storage::resumed::with_batches;
use crate::cluster::storage::suite::{Life, SEGMENT_BYTES, Step, owner};
use crate::components;
use crate::kit::faults::Cut;
use crate::kit::runtime::choice::pick;
use crate::kit::runtime::turns::Turns;

/// Number of processes in a run.
const PROCESSES: u64 = 5;

/// The disk of a node, and what it must hold.
pub(super) struct Processes {
    seed: Seed,
    rng: Stream,
    disk: SimFolder,
    /// Generates the operations of the node, and knows what is durable.
    life: Life,
    /// The batch that the last process had not finished.
    in_flight: Option<Step>,
    counts: Arc<Counts>,
    narrates: bool,
    pub(super) marks: components::Counts,
}

/// What the thread that saves a snapshot hands back.
struct Saved {
    result: Result<(), StorageError>,
    saver: Box<dyn SnapshotSaver>,
}

/// A snapshot that is being saved.
struct PendingSave {
    snapshot: Snapshot,
    /// `None` until the thread has finished.
    outcome: Arc<Mutex<Option<Saved>>>,
}

/// A running process.
struct Process {
    folder: TurnFolder,
    store: SegmentStorage<TurnFolder>,
    /// `None` while the thread that saves a snapshot has it.
    saver: Option<Box<dyn SnapshotSaver>>,
    saving: Option<PendingSave>,
}

impl Processes {
    pub(super) fn new(seed: Seed, narrates: bool) -> Processes {
        Processes {
            seed,
            rng: seed.stream("processes", 0),
            disk: SimFolder::default(),
            life: Life::of(seed.stream("operations", 0)),
            in_flight: None,
            counts: Arc::default(),
            narrates,
            marks: components::Counts::default(),
        }
    }

    pub(super) fn trace(&self) -> u64 {
        self.counts.trace.load(Ordering::Relaxed)
    }

    /// Runs all processes. Returns the broken rule, if any.
    pub(super) fn run(&mut self) -> Result<(), String> {
        for number in 0..PROCESSES {
            let folder = self.start(number);
            self.run_process(number, &folder)?;
        }
        self.marks.add(Mark::MadeInAdvance, self.counts.begun_jobs.load(Ordering::Relaxed));
        self.marks.add(Mark::WaitedForAFile, self.counts.waits.load(Ordering::Relaxed));
        self.marks.add(Mark::FailedSyncs, self.counts.failed_syncs.load(Ordering::Relaxed));
        Ok(())
    }

    fn start(&mut self, number: u64) -> TurnFolder {
        self.disk.set_disk_faults(DiskFaults::default());
        let rng = &mut self.rng;
        let calls_max = 1 << rng.between(3, 12);
        let faults = ProcessFaults {
            ends_after: rng.between(1, calls_max + 1),
            cut: *pick(rng, &[Cut::Killed, Cut::Lost, Cut::Torn, Cut::Reordered]),
            fails_after: rng.chance(1, 4).then(|| rng.between(1, 400)),
            drops_pages: rng.chance(1, 2),
            rng: self.seed.stream("fate", number),
        };
        TurnFolder {
            folder: self.disk.attach(),
            turns: Turns::new(self.seed.stream("turns", number)),
            faults: Arc::new(Mutex::new(faults)),
            counts: Arc::clone(&self.counts),
            narrates: self.narrates,
        }
    }

    /// Runs a process until all of its threads have ended.
    fn run_process(&mut self, number: u64, folder: &TurnFolder) -> Result<(), String> {
        let failures = self.counts.failed_syncs.load(Ordering::Relaxed);
        match self.work(number, folder) {
            Err(ProcessError::Rule(violation)) => return Err(format!("process {number}: {violation}")),
            Err(ProcessError::Store(error)) if !folder.has_ended() => {
                if self.counts.failed_syncs.load(Ordering::Relaxed) == failures {
                    return Err(format!("process {number} fails on a sound disk: {error}"));
                }
                folder.folder.cut(Cut::Killed, &mut self.rng);
            }
            Ok(()) | Err(ProcessError::Store(_) | ProcessError::Ended) => {}
        }
        folder.turns.wait_for_all();
        self.disk.settle();
        match folder.turns.panic() {
            Some(message) => Err(message),
            None => Ok(()),
        }
    }

    /// Opens the store, and carries out operations.
    fn work(&mut self, number: u64, folder: &TurnFolder) -> Result<(), ProcessError> {
        // Each process has another salt.
        let salt = 77 + number;
        let mut store = SegmentStorage::resume_sized(folder.clone(), &owner(), salt, SEGMENT_BYTES, |_| {})?;
        if folder.has_ended() {
            return Err(ProcessError::Ended);
        }
        // What the store has read is durable from here on.
        self.disk.settle();
        self.check_recovered_state(&mut store)?;
        let saver = store.detach_saver();
        let mut process = Process { folder: folder.clone(), store, saver, saving: None };
        let done = self.run_operations(&mut process);
        let Process { mut store, saver, saving, .. } = process;
        self.marks.add(Mark::EndedDuringASave, u64::from(done.is_err() && saving.is_some()));
        if done.is_err() {
            self.marks.add(Mark::EndedDuringTheCreationOfAFile, self.counts.jobs.load(Ordering::Relaxed));
            if !folder.has_ended() {
                // The process halts, and the other threads end with it.
                folder.folder.cut(Cut::Killed, &mut self.rng);
            }
        } else {
            store.finish()?;
        }
        drop((store, saver));
        done
    }

    /// Checks the contents at the start of a process.
    fn check_recovered_state(&mut self, store: &mut impl Storage) -> Result<(), ProcessError> {
        let found = with_batches(store.recover()?, self.disk.attach(), &owner())?;
        let in_flight = self.in_flight.take();
        if found != self.life.durable
            && let Some(step) = in_flight
        {
            self.life.done(&step);
            self.marks.add(Mark::Kept, 1);
        } else {
            self.marks.add(Mark::Lost, u64::from(in_flight.is_some()));
        }
        if found != self.life.durable {
            return Err(ProcessError::Rule(difference(&found, &self.life.durable)));
        }
        self.life.try_records(store)?;
        Ok(())
    }

    fn run_operations(&mut self, process: &mut Process) -> Result<(), ProcessError> {
        for _ in 0..self.rng.between(20, 120) {
            self.take_saved(process)?;
            match self.life.step() {
                Step::Save(_) => self.save(process),
                Step::Write(batch) => self.write(process, batch)?,
            }
            if self.rng.chance(1, 3) {
                process.store.tidy()?;
                self.marks.add(Mark::TidiedDuringASave, u64::from(process.saving.is_some()));
            }
            if self.rng.chance(1, 8) {
                self.life.try_records(&mut process.store)?;
            }
        }
        if let Some(saving) = &process.saving {
            process.folder.turns.wait_until(|| lock(&saving.outcome).is_some());
        }
        self.take_saved(process)
    }

    fn write(&mut self, process: &mut Process, batch: WriteBatch) -> Result<(), ProcessError> {
        let written = process.store.write(&batch);
        let step = Step::Write(batch);
        if written.is_err() || process.folder.has_ended() {
            // The batch was not acknowledged.
            self.in_flight = Some(step);
            written?;
            return Err(ProcessError::Ended);
        }
        self.disk.settle();
        self.life.done(&step);
        self.marks.add(Mark::WrittenDuringASave, u64::from(process.saving.is_some()));
        Ok(())
    }

    /// Starts to save the snapshot that the node wants to save, unless a save is in progress.
    fn save(&mut self, process: &mut Process) {
        let snapshot = self.life.take_saved();
        let Some(mut saver) = process.saver.take() else { return };
        let Some(snapshot) = snapshot else { return };
        let outcome = Arc::new(Mutex::new(None));
        process.saving = Some(PendingSave { snapshot: snapshot.clone(), outcome: Arc::clone(&outcome) });
        process.folder.turns.start(move || {
            let result = saver.save(&snapshot);
            *lock(&outcome) = Some(Saved { result, saver });
        });
    }

    /// If the save has finished, tells the node that its snapshot is saved. The next batch refers to that snapshot.
    fn take_saved(&mut self, process: &mut Process) -> Result<(), ProcessError> {
        let Some(saving) = process.saving.take() else { return Ok(()) };
        let Some(Saved { result, saver }) = lock(&saving.outcome).take() else {
            process.saving = Some(saving);
            return Ok(());
        };
        process.saver = Some(saver);
        result?;
        if process.folder.has_ended() {
            return Err(ProcessError::Ended);
        }
        self.disk.settle();
        self.life.give_saved(saving.snapshot);
        Ok(())
    }
}

/// Describes the first part in which a store differs from what it should hold.
fn difference(found: &Durable, expected: &Durable) -> String {
    let snapshot = |durable: &Durable| {
        durable
            .snapshot
            .as_ref()
            .map(|snapshot| (snapshot.at, snapshot.state.len(), xxh3_64(&snapshot.state)))
    };
    let entries = |durable: &Durable| {
        let first = durable.entries.first();
        let last = durable.entries.last();
        (first.map(|entry| entry.at), last.map(|entry| entry.at), durable.entries.len())
    };
    let parts = [
        ("boot number", format!("{:?}", found.boot), format!("{:?}", expected.boot)),
        ("snapshot", format!("{:?}", snapshot(found)), format!("{:?}", snapshot(expected))),
        ("log", format!("{:?}", entries(found)), format!("{:?}", entries(expected))),
        ("vote", format!("{:?}", found.hard_state), format!("{:?}", expected.hard_state)),
        ("logs of the partitions", format!("{:?}", found.logs), format!("{:?}", expected.logs)),
    ];
    for (name, found, expected) in parts {
        if found != expected {
            return format!("the {name} is {found}, and should be {expected}");
        }
    }
    "it finds another standing, or other entries".to_owned()
}

/// Why a process stops.
enum ProcessError {
    /// An error of the store. A fault may explain it.
    Store(StorageError),
    /// The process has ended, although its last call succeeded.
    Ended,
    /// A broken rule.
    Rule(String),
}

impl From<StorageError> for ProcessError {
    fn from(error: StorageError) -> ProcessError {
        ProcessError::Store(error)
    }
}
