//! The disk that the production driver uses on a simulated host. The store works at once; completions are delayed.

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

/// The disk of one process.
pub(crate) struct SimDisk {
    pub(super) host: u64,
    /// ID of the node on that host.
    pub(super) node: u64,
    pub(super) disk: Arc<Mutex<NodeDisk>>,
    /// Pauses the tasks of the process while an idle node writes on its own thread. `None` without a dedicated runtime.
    pub(super) dedicated_runtime_gate: Option<PauseGate>,
    /// Source of the durations of all operations.
    pub(super) rng: Stream,
    pub(super) shape: Shape,
    pub(super) node_faults: Arc<Mutex<NodeFaults>>,
    pub(super) checkers: Arc<Mutex<Checkers>>,
    pub(super) pending: Vec<PendingOperation>,
}

/// An operation whose completion is delayed.
pub(super) struct PendingOperation {
    due: Instant,
    completion: Completion,
}

impl SimDisk {
    /// Gives half of all processes a dedicated runtime, whose tasks pause while an idle node writes on its own thread.
    pub(crate) fn choose_runtime(&mut self, pause_gate: &PauseGate) {
        let is_dedicated = self.rng.chance(1, 2);
        self.dedicated_runtime_gate = is_dedicated.then(|| pause_gate.clone());
    }

    fn random_latency(&mut self) -> Duration {
        let (micros_min, micros_max) = self.shape.write_micros;
        let mut micros = self.rng.between(micros_min, micros_max);
        if self.rng.chance(1, self.shape.slow_write_in) {
            micros += self.rng.below(self.shape.slow_write * 1000);
        }
        if let Some(extra_millis_max) = lock(&self.node_faults).extra_sync_time_max(self.host) {
            micros += self.rng.below(extra_millis_max * 1000);
        }
        Duration::from_micros(micros)
    }

    /// Runs an operation on the disk, and records whether a fault has misdirected it.
    fn with_disk<T>(&self, operation: impl FnOnce(&mut NodeDisk) -> T) -> T {
        let mut disk = lock(&self.disk);
        let had_misdirection = disk.disk_faults().misdirects_by.is_some();
        let result = operation(&mut disk);
        if had_misdirection && disk.disk_faults().misdirects_by.is_none() {
            lock(&self.node_faults).count_effect(self.host, FaultKind::Misdirection);
            lock(&self.checkers).mark_damaged(self.node);
        }
        result
    }

    fn complete_later(&mut self, completion: Completion) {
        let due = Instant::now() + self.random_latency();
        self.pending.push(PendingOperation { due, completion });
    }
}

impl Disk for SimDisk {
    fn submit(&mut self, batch: WriteBatch) {
        let result = self.with_disk(|disk| disk.write(&batch));
        self.complete_later(Completion::Written(batch.id, result));
    }

    /// Pauses the process during the write, however slow the disk is. The real disk stops doing that after a few slow
    /// writes.
    fn submit_while_idle(&mut self, batch: WriteBatch) {
        self.submit(batch);
        let Some(pause_gate) = self.dedicated_runtime_gate.clone() else { return };
        let Some(write) = self.pending.last() else { return };
        let until = (Instant::now() + PAUSE_MAX).min(write.due);
        tokio::spawn(async move {
            // The tasks that are ready run first.
            tokio::task::yield_now().await;
            let _block_guard = pause_gate.block();
            sleep_until(until).await;
        });
    }

    fn read(&mut self, id: ReadId, read: Read) {
        let result = self.with_disk(|disk| disk.read(&read));
        self.complete_later(Completion::Read(id, result));
    }

    fn save(&mut self, snapshot: Snapshot) {
        let result = self.with_disk(|disk| disk.save(&snapshot).inspect(|()| disk.begin_save(&snapshot)));
        self.complete_later(Completion::Saved(result));
    }

    fn build(&mut self, job: Frozen) {
        self.complete_later(Completion::Built(job.write()));
        lock(&self.disk).database.settle();
    }

    fn run(&mut self, job: BackgroundJob) -> PendingInput {
        if job.uses_state_machine() || job.uses_copy() {
            // The probe waits for the state machine after each step, on the same thread. So only the result is delayed.
            // The job takes its first step without asking, and asks the closure before each further one.
            let mut remaining_steps = 1..self.rng.between(1, 100);
            let result = job.run_while(|| remaining_steps.next().is_some());
            let duration = Duration::from_micros(self.rng.below(2000));
            lock(&self.disk).database.settle();
            return Box::pin(async move {
                sleep(duration).await;
                result
            });
        }
        let duration = Duration::from_millis(self.rng.below(2000));
        Box::pin(async move {
            sleep(duration).await;
            job.run()
        })
    }

    fn upkeep(&mut self, task: Upkeep) -> PendingUpkeep {
        let result = self.with_disk(|disk| if disk.has_failed() { None } else { disk.upkeep(&task).ok() });
        Box::pin(core::future::ready(result.unwrap_or(UpkeepResult::Declined)))
    }

    fn regains_room(&mut self) -> bool {
        self.with_disk(NodeDisk::regains_room)
    }

    async fn close(&mut self) {
        self.with_disk(|disk| {
            disk.settle();
            if !disk.has_failed() {
                let _ = disk.finish();
            }
        });
    }

    async fn completed(&mut self) -> Completion {
        let next_due = (0..self.pending.len()).min_by_key(|index| self.pending[*index].due);
        let Some(index) = next_due else { return core::future::pending().await };
        sleep_until(self.pending[index].due).await;
        let mut disk = lock(&self.disk);
        let completion = self.pending.remove(index).completion;
        match completion {
            Completion::Written(..) => disk.settle(),
            Completion::Saved(Ok(())) => disk.complete_save(),
            Completion::Read(..) | Completion::Saved(Err(_)) | Completion::Built(_) => {}
        }
        completion
    }
}
