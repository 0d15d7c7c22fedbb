//! Runs the successive processes of one node on the same disk, and checks what each of them recovers.
//!
//! A crash can interrupt any change to the disk since the last [`SimFolder::settle`], which completes them without syncing them.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use rivven_cluster::driver::{SegmentStorage, SnapshotSaver, Storage, StorageError};
use rivven_cluster::node::{Durable, WriteBatch};
use rivven_cluster::primitives::lock;
use rivven_cluster::raft::Snapshot;
use rivven_cluster::rng::{Seed, Stream};
use xxhash_rust::xxh3::xxh3_64;

use super::folder::{CallStats, ProcessFaults, ScheduledFolder};
use super::marks::Mark;
use crate::cluster::storage::busy_disk::DiskFaults;
use crate::cluster::storage::folder::SimFolder;
use crate::cluster::storage::resumed::with_batches_from_full_read;
use crate::cluster::storage::suite::{SEGMENT_BYTES, Step, StoreModel, owner};
use crate::components;
use crate::kit::faults::CrashMode;
use crate::kit::runtime::choice::pick;
use crate::kit::runtime::turns::Turns;

/// Number of processes in a run.
const PROCESS_COUNT: u64 = 5;
/// Checksum salt of the first process. The value is arbitrary, but each process needs another one.
const FIRST_SALT: u64 = 77;

/// The disk of a node, and what it must hold.
pub(super) struct NodeSimulation {
    seed: Seed,
    rng: Stream,
    disk: SimFolder,
    /// Generates the operations of the node, and knows what is durable.
    model: StoreModel,
    /// The write that was in progress when the last process ended, if any. It may be on the disk or not.
    unacknowledged_step: Option<Step>,
    stats: Arc<CallStats>,
    verbose: bool,
    /// How often each rare situation has occurred.
    pub(super) marks: components::MarkCounts,
}

/// The result of the thread that saves a snapshot.
struct SaveOutcome {
    result: Result<(), StorageError>,
    saver: Box<dyn SnapshotSaver>,
}

/// A snapshot that is being saved.
struct PendingSave {
    snapshot: Snapshot,
    /// `None` until the thread has finished.
    outcome: Arc<Mutex<Option<SaveOutcome>>>,
}

/// A running process.
struct Process {
    folder: ScheduledFolder,
    store: SegmentStorage<ScheduledFolder>,
    /// The handle that saves snapshots. It is `None` during a save, when the saving thread owns it.
    saver: Option<Box<dyn SnapshotSaver>>,
    pending_save: Option<PendingSave>,
}

impl NodeSimulation {
    pub(super) fn new(seed: Seed, verbose: bool) -> NodeSimulation {
        NodeSimulation {
            seed,
            rng: seed.stream("processes", 0),
            disk: SimFolder::default(),
            model: StoreModel::with_rng(seed.stream("operations", 0)),
            unacknowledged_step: None,
            stats: Arc::default(),
            verbose,
            marks: components::MarkCounts::default(),
        }
    }

    /// Returns a hash of all file system calls so far.
    pub(super) fn trace_hash(&self) -> u64 {
        self.stats.trace_hash.load(Ordering::Relaxed)
    }

    /// Runs all processes. Returns the broken rule, if any.
    pub(super) fn run(&mut self) -> Result<(), String> {
        for process_number in 0..PROCESS_COUNT {
            let folder = self.prepare_process(process_number);
            self.run_process(process_number, &folder)?;
        }
        self.marks.add(Mark::MadeInAdvance, self.stats.started_job_count.load(Ordering::Relaxed));
        self.marks.add(Mark::WaitedForAFile, self.stats.job_wait_count.load(Ordering::Relaxed));
        self.marks.add(Mark::FailedSyncs, self.stats.failed_sync_count.load(Ordering::Relaxed));
        Ok(())
    }

    /// Draws the faults of the next process, and returns the directory through which it uses the disk.
    fn prepare_process(&mut self, process_number: u64) -> ScheduledFolder {
        self.disk.set_disk_faults(DiskFaults::default());
        let rng = &mut self.rng;
        // The bound is a random power of two, so that both early and late crashes are common.
        let calls_max = 1 << rng.between(3, 12);
        let faults = ProcessFaults {
            calls_until_crash: rng.between(1, calls_max + 1),
            crash_mode: *pick(
                rng,
                &[CrashMode::Killed, CrashMode::Lost, CrashMode::Torn, CrashMode::Reordered],
            ),
            calls_until_sync_failure: rng.chance(1, 4).then(|| rng.between(1, 400)),
            failed_sync_drops_pages: rng.chance(1, 2),
            rng: self.seed.stream("fate", process_number),
        };
        ScheduledFolder {
            inner: self.disk.attach(),
            scheduler: Turns::new(self.seed.stream("turns", process_number)),
            faults: Arc::new(Mutex::new(faults)),
            stats: Arc::clone(&self.stats),
            verbose: self.verbose,
        }
    }

    /// Runs a process until all of its threads have ended.
    fn run_process(&mut self, process_number: u64, folder: &ScheduledFolder) -> Result<(), String> {
        let failed_syncs_before = self.stats.failed_sync_count.load(Ordering::Relaxed);
        match self.open_and_operate(process_number, folder) {
            Err(ProcessError::Violation(violation)) => {
                return Err(format!("process {process_number}: {violation}"));
            }
            Err(ProcessError::Store(error)) if !folder.has_process_ended() => {
                let has_sync_failed =
                    self.stats.failed_sync_count.load(Ordering::Relaxed) != failed_syncs_before;
                if !has_sync_failed {
                    return Err(format!("process {process_number} fails on a sound disk: {error}"));
                }
                // A process halts after a failed sync.
                self.kill_process(folder);
            }
            // The process has finished, or an injected crash explains its error.
            Ok(()) | Err(ProcessError::Store(_) | ProcessError::Crashed) => {}
        }
        folder.scheduler.wait_for_all();
        self.disk.settle();
        match folder.scheduler.first_panic() {
            Some(message) => Err(message),
            None => Ok(()),
        }
    }

    /// Crashes the process without a power loss.
    fn kill_process(&mut self, folder: &ScheduledFolder) {
        folder.inner.cut(CrashMode::Killed, &mut self.rng);
    }

    /// Opens the store, and carries out operations.
    fn open_and_operate(
        &mut self,
        process_number: u64,
        folder: &ScheduledFolder,
    ) -> Result<(), ProcessError> {
        let salt = FIRST_SALT + process_number;
        let ignore_progress = |_| {};
        let mut store =
            SegmentStorage::resume_sized(folder.clone(), &owner(), salt, SEGMENT_BYTES, ignore_progress)?;
        if folder.has_process_ended() {
            return Err(ProcessError::Crashed);
        }
        // The writes of the recovery are complete, so a later crash cannot interrupt them.
        self.disk.settle();
        self.check_recovered_state(&mut store)?;
        let saver = store.detach_saver();
        let mut process = Process { folder: folder.clone(), store, saver, pending_save: None };
        let result = self.run_operations(&mut process);
        let Process { mut store, saver, pending_save, .. } = process;
        if result.is_err() {
            self.marks.add_if(Mark::EndedDuringASave, pending_save.is_some());
            self.marks.add(
                Mark::EndedDuringTheCreationOfAFile,
                self.stats.running_job_count.load(Ordering::Relaxed),
            );
            if !folder.has_process_ended() {
                // The process halts, and the other threads end with it.
                self.kill_process(folder);
            }
        } else {
            // The process shuts down gracefully.
            store.finish()?;
        }
        // These are dropped after the crash, so that their destructors cannot write to the disk.
        drop(store);
        drop(saver);
        result
    }

    /// Checks that a store that was just opened holds what the model expects.
    fn check_recovered_state(&mut self, store: &mut impl Storage) -> Result<(), ProcessError> {
        // A store that resumes does not list all batches, so a second store reads them from the disk.
        let recovered = with_batches_from_full_read(store.recover()?, self.disk.attach(), &owner())?;
        if let Some(unacknowledged_step) = self.unacknowledged_step.take() {
            if recovered == self.model.durable {
                self.marks.add(Mark::Lost, 1);
            } else {
                // The only valid reason for a difference is that the unacknowledged write has reached the disk.
                self.model.apply(&unacknowledged_step);
                self.marks.add(Mark::Kept, 1);
            }
        }
        if recovered != self.model.durable {
            return Err(ProcessError::Violation(describe_difference(&recovered, &self.model.durable)));
        }
        self.model.try_check_records(store)?;
        Ok(())
    }

    /// Performs random writes, snapshot saves and reads, and then waits for the last save.
    fn run_operations(&mut self, process: &mut Process) -> Result<(), ProcessError> {
        let step_count = self.rng.between(20, 120);
        for _ in 0..step_count {
            self.poll_pending_save(process)?;
            match self.model.next_step() {
                Step::Save(_) => self.start_save(process),
                Step::Write(batch) => self.write(process, batch)?,
            }
            if self.rng.chance(1, 3) {
                // The store reclaims some disk space, as it does in the background.
                process.store.tidy()?;
                self.marks.add_if(Mark::TidiedDuringASave, process.pending_save.is_some());
            }
            if self.rng.chance(1, 8) {
                self.model.try_check_records(&mut process.store)?;
            }
        }
        if let Some(pending_save) = &process.pending_save {
            process.folder.scheduler.wait_until(|| lock(&pending_save.outcome).is_some());
        }
        self.poll_pending_save(process)
    }

    fn write(&mut self, process: &mut Process, batch: WriteBatch) -> Result<(), ProcessError> {
        let write_result = process.store.write(&batch);
        let step = Step::Write(batch);
        if write_result.is_err() || process.folder.has_process_ended() {
            // The batch was not acknowledged.
            self.unacknowledged_step = Some(step);
            return match write_result {
                Err(error) => Err(ProcessError::Store(error)),
                Ok(()) => Err(ProcessError::Crashed),
            };
        }
        self.disk.settle();
        self.model.apply(&step);
        self.marks.add_if(Mark::WrittenDuringASave, process.pending_save.is_some());
        Ok(())
    }

    /// Starts to save the snapshot that the node wants to save, unless a save is in progress.
    fn start_save(&mut self, process: &mut Process) {
        // The snapshot is taken from the model even if it is not saved, so that no batch refers to it.
        let snapshot = self.model.take_snapshot_to_save();
        let Some(mut saver) = process.saver.take() else { return };
        let Some(snapshot) = snapshot else { return };
        let outcome = Arc::new(Mutex::new(None));
        process.pending_save =
            Some(PendingSave { snapshot: snapshot.clone(), outcome: Arc::clone(&outcome) });
        process.folder.scheduler.spawn(move || {
            let result = saver.save(&snapshot);
            *lock(&outcome) = Some(SaveOutcome { result, saver });
        });
    }

    /// If the save has finished, tells the node that its snapshot is saved. The next batch refers to that snapshot.
    fn poll_pending_save(&mut self, process: &mut Process) -> Result<(), ProcessError> {
        let Some(pending_save) = process.pending_save.take() else { return Ok(()) };
        let Some(SaveOutcome { result, saver }) = lock(&pending_save.outcome).take() else {
            process.pending_save = Some(pending_save);
            return Ok(());
        };
        process.saver = Some(saver);
        result?;
        if process.folder.has_process_ended() {
            return Err(ProcessError::Crashed);
        }
        self.disk.settle();
        self.model.register_saved_snapshot(pending_save.snapshot);
        Ok(())
    }
}

/// Describes the first part in which a store differs from what it should hold.
fn describe_difference(recovered: &Durable, expected: &Durable) -> String {
    let snapshot_summary = |durable: &Durable| {
        let snapshot = durable.snapshot.as_ref()?;
        Some((snapshot.at, snapshot.state.len(), xxh3_64(&snapshot.state)))
    };
    let log_summary = |durable: &Durable| {
        let first = durable.entries.first();
        let last = durable.entries.last();
        (first.map(|entry| entry.at), last.map(|entry| entry.at), durable.entries.len())
    };
    // Each part has its name, its recovered value and its expected value.
    let parts = [
        ("boot number", format!("{:?}", recovered.boot), format!("{:?}", expected.boot)),
        (
            "snapshot",
            format!("{:?}", snapshot_summary(recovered)),
            format!("{:?}", snapshot_summary(expected)),
        ),
        ("log", format!("{:?}", log_summary(recovered)), format!("{:?}", log_summary(expected))),
        ("vote", format!("{:?}", recovered.hard_state), format!("{:?}", expected.hard_state)),
        ("logs of the partitions", format!("{:?}", recovered.logs), format!("{:?}", expected.logs)),
    ];
    for (name, recovered_text, expected_text) in parts {
        if recovered_text != expected_text {
            return format!("the {name} is {recovered_text}, and should be {expected_text}");
        }
    }
    // What remains is the formation state (`standing`), and the contents of the entries.
    "it finds another standing, or other entries".to_owned()
}

/// Why a process stops.
enum ProcessError {
    /// An error of the store. A fault may explain it.
    Store(StorageError),
    /// An injected crash has ended the process, although its last call to the store succeeded.
    Crashed,
    /// A broken rule.
    Violation(String),
}

impl From<StorageError> for ProcessError {
    fn from(error: StorageError) -> ProcessError {
        ProcessError::Store(error)
    }
}
