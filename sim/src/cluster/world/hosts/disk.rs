//! The disk that the production driver uses on a simulated host. Each operation runs on the store at once, and only
//! its completion is delayed.

use core::time::Duration;
use std::sync::{Arc, Mutex};

use rivven_cluster::driver::{Completion, Disk, PendingInput, PendingUpkeep, Storage as _};
use rivven_cluster::id::ReadId;
use rivven_cluster::node::{BackgroundJob, WriteBatch};
use rivven_cluster::partition::log::Read;
use rivven_cluster::partition::upkeep::{Upkeep, UpkeepResult};
use rivven_cluster::primitives::lock;
use rivven_cluster::raft::Snapshot;
use rivven_cluster::rng::Stream;
use rivven_cluster::state_machine::Frozen;
use tokio::time::{Instant, sleep, sleep_until};

use super::faults::NodeFaults;
use super::pause::PauseGate;
use crate::cluster::checkers::Checkers;
use crate::cluster::scenario::shape::Shape;
use crate::cluster::world::disk::NodeDisk;
use crate::kit::faults::FaultKind;

/// Longest pause of a node that syncs a write on its own thread, as [`run_dedicated`](rivven_cluster::driver::run_dedicated)
/// documents it.
const PAUSE_MAX: Duration = Duration::from_millis(20);
/// Exclusive bound of the number of steps after which a job on the state machine yields.
const JOB_STEPS_BOUND: u64 = 100;
/// Exclusive bound of the duration of a job on the state machine, or on a copy of its state.
const SHORT_JOB_MICROS_BOUND: u64 = 2000;
/// Exclusive bound of the duration of any other job.
const LONG_JOB_MILLIS_BOUND: u64 = 2000;

/// The disk of one process.
pub(crate) struct SimDisk {
    /// Number of the host, by which faults address it.
    pub(super) host: u64,
    /// ID of the node on that host, by which the checkers know it.
    pub(super) node: u64,
    /// The stores of the host, which outlive the process.
    pub(super) disk: Arc<Mutex<NodeDisk>>,
    /// Pauses the tasks of the process while an idle node writes on its own thread. `None` without a dedicated runtime.
    pub(super) dedicated_runtime_gate: Option<PauseGate>,
    /// Source of the durations of all operations.
    pub(super) rng: Stream,
    /// Parameters of the run, which include the latencies of the disk.
    pub(super) shape: Shape,
    pub(super) node_faults: Arc<Mutex<NodeFaults>>,
    pub(super) checkers: Arc<Mutex<Checkers>>,
    pub(super) pending_operations: Vec<PendingOperation>,
}

/// An operation whose completion is delayed.
pub(super) struct PendingOperation {
    due: Instant,
    completion: Completion,
}

impl SimDisk {
    /// Gives half of all processes a dedicated runtime, whose tasks pause while an idle node writes on its own thread.
    pub(crate) fn draw_dedicated_runtime(&mut self, pause_gate: &PauseGate) {
        let is_dedicated = self.rng.chance(1, 2);
        self.dedicated_runtime_gate = is_dedicated.then(|| pause_gate.clone());
    }

    fn random_latency(&mut self) -> Duration {
        let (micros_min, micros_max) = self.shape.write_micros;
        let mut micros = self.rng.between(micros_min, micros_max);
        let is_slow_write = self.rng.chance(1, self.shape.slow_write_in);
        if is_slow_write {
            let slow_write_millis_max = self.shape.slow_write;
            micros += self.rng.below(slow_write_millis_max * 1000);
        }
        if let Some(extra_millis_max) = lock(&self.node_faults).slow_sync_millis_max(self.host) {
            micros += self.rng.below(extra_millis_max * 1000);
        }
        Duration::from_micros(micros)
    }

    /// Runs an operation on the disk, and records whether a fault has misdirected a write to a wrong offset.
    fn with_disk<T>(&self, operation: impl FnOnce(&mut NodeDisk) -> T) -> T {
        let mut disk = lock(&self.disk);
        let was_misdirection_armed = disk.disk_faults().misdirects_by.is_some();
        let result = operation(&mut disk);
        // The write that is misdirected clears the fault.
        if was_misdirection_armed && disk.disk_faults().misdirects_by.is_none() {
            lock(&self.node_faults).count_effect(self.host, FaultKind::Misdirection);
            lock(&self.checkers).mark_damaged(self.node);
        }
        result
    }

    fn complete_later(&mut self, completion: Completion) {
        let due = Instant::now() + self.random_latency();
        self.pending_operations.push(PendingOperation { due, completion });
    }
}

impl Disk for SimDisk {
    fn submit(&mut self, batch: WriteBatch) {
        let result = self.with_disk(|disk| disk.write(&batch));
        self.complete_later(Completion::Written(batch.id, result));
    }

    /// With a dedicated runtime, pauses the process during the write, for at most [`PAUSE_MAX`]. Unlike the production
    /// disk, this one continues to do so after slow writes.
    fn submit_while_idle(&mut self, batch: WriteBatch) {
        self.submit(batch);
        let Some(pause_gate) = self.dedicated_runtime_gate.clone() else { return };
        let Some(submitted_write) = self.pending_operations.last() else { return };
        let pause_end = (Instant::now() + PAUSE_MAX).min(submitted_write.due);
        tokio::spawn(async move {
            // The tasks that are ready run first.
            tokio::task::yield_now().await;
            let _block_guard = pause_gate.block();
            sleep_until(pause_end).await;
        });
    }

    fn read(&mut self, id: ReadId, read: Read) {
        let result = self.with_disk(|disk| disk.read(&read));
        self.complete_later(Completion::Read(id, result));
    }

    fn save(&mut self, snapshot: Snapshot) {
        let result = self.with_disk(|disk| {
            disk.save(&snapshot)?;
            disk.track_pending_save(&snapshot);
            Ok(())
        });
        self.complete_later(Completion::Saved(result));
    }

    /// Builds a snapshot from the frozen state.
    fn build(&mut self, frozen_state: Frozen) {
        let snapshot_bytes = frozen_state.write();
        self.complete_later(Completion::Built(snapshot_bytes));
        lock(&self.disk).database.complete_pending_operations();
    }

    fn run(&mut self, job: BackgroundJob) -> PendingInput {
        // A job on the state machine or on a copy of its state runs at once, and only its result is delayed. Otherwise the
        // node's `Observer`, which waits for the state machine after each step on this same thread, would block.
        if job.uses_state_machine() || job.uses_copy() {
            let step_count_max = self.rng.between(1, JOB_STEPS_BOUND);
            let mut step_count = 0;
            let result = job.run_while(|| {
                step_count += 1;
                step_count < step_count_max
            });
            let duration = Duration::from_micros(self.rng.below(SHORT_JOB_MICROS_BOUND));
            lock(&self.disk).database.complete_pending_operations();
            return Box::pin(async move {
                sleep(duration).await;
                result
            });
        }
        // Any other job runs after its delay.
        let duration = Duration::from_millis(self.rng.below(LONG_JOB_MILLIS_BOUND));
        Box::pin(async move {
            sleep(duration).await;
            job.run()
        })
    }

    /// Runs a scrub or a repair, without a delay.
    fn upkeep(&mut self, task: Upkeep) -> PendingUpkeep {
        let result = self.with_disk(|disk| {
            if disk.has_store_failed() {
                return UpkeepResult::Declined;
            }
            disk.upkeep(&task).unwrap_or(UpkeepResult::Declined)
        });
        Box::pin(core::future::ready(result))
    }

    /// Returns whether a full disk has free space again.
    fn regains_room(&mut self) -> bool {
        self.with_disk(NodeDisk::regains_room)
    }

    async fn close(&mut self) {
        self.with_disk(|disk| {
            disk.make_last_write_durable();
            if !disk.has_store_failed() {
                // The process ends in any case, so an error changes nothing.
                let _ = disk.finish();
            }
        });
    }

    /// Waits for the operation that is due first. A write or a snapshot becomes durable only now.
    async fn completed(&mut self) -> Completion {
        let earliest_index =
            (0..self.pending_operations.len()).min_by_key(|index| self.pending_operations[*index].due);
        // Without a pending operation, this never completes.
        let Some(index) = earliest_index else { return core::future::pending().await };
        sleep_until(self.pending_operations[index].due).await;
        let mut disk = lock(&self.disk);
        let completion = self.pending_operations.remove(index).completion;
        match completion {
            Completion::Written(..) => disk.make_last_write_durable(),
            Completion::Saved(Ok(())) => disk.complete_save(),
            Completion::Read(..) | Completion::Saved(Err(_)) | Completion::Built(_) => {}
        }
        completion
    }
}
