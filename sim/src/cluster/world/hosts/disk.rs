//! The disk that the production driver uses on a simulated host. The store works at once; completions are delayed.

use core::time::Duration;
use std::sync::{Arc, Mutex};

use rivven_cluster::driver::{Completion, Disk, PendingInput, PendingUpkeep, StorageError};
use rivven_cluster::id::{ReadId, WriteId};
use rivven_cluster::node::{BackgroundJob, WriteBatch};
use rivven_cluster::partition::log::Read;
use rivven_cluster::partition::upkeep::Upkeep;
use rivven_cluster::primitives::lock;
use rivven_cluster::raft::Snapshot;
use rivven_cluster::rng::Stream;
use rivven_cluster::state_machine::Frozen;
use tokio::time::{Instant, sleep, sleep_until};

use super::faults::NodeFaults;
use super::pause::Turnstile;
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
    pub(super) node: u64,
    pub(super) disk: Arc<Mutex<NodeDisk>>,
    /// The tasks that pause during a lone write, if the process has a dedicated runtime.
    pub(super) dedicated: Option<Turnstile>,
    pub(super) latency: Stream,
    pub(super) shape: Shape,
    pub(super) node_faults: Arc<Mutex<NodeFaults>>,
    pub(super) checkers: Arc<Mutex<Checkers>>,
    /// Operations in progress, with the time at which each one completes.
    pub(super) under_way: Vec<(Instant, Work)>,
}

/// An operation of the disk.
pub(super) enum Work {
    /// A write. The store reports its result on completion.
    Write(WriteId),
    /// Another operation, with its result.
    Other(Completion),
}

impl SimDisk {
    /// In half of all processes, makes the tasks pause during a lone write, as they do on a dedicated runtime.
    pub(crate) fn draw_runtime(&mut self, tasks: &Turnstile) {
        self.dedicated = self.latency.chance(1, 2).then(|| tasks.clone());
    }

    fn draw_latency(&mut self) -> Duration {
        let (least, most) = self.shape.write_micros;
        let mut micros = self.latency.between(least, most);
        if self.latency.chance(1, self.shape.slow_write_in) {
            micros += self.latency.below(self.shape.slow_write * 1000);
        }
        if let Some(most) = lock(&self.node_faults).slow(self.host) {
            micros += self.latency.below(most * 1000);
        }
        Duration::from_micros(micros)
    }

    fn work<T>(&self, work: impl FnOnce(&mut NodeDisk) -> T) -> T {
        let mut disk = lock(&self.disk);
        let was_aiming = disk.disk_faults().misdirects_by.is_some();
        let result = work(&mut disk);
        if was_aiming && disk.disk_faults().misdirects_by.is_none() {
            lock(&self.node_faults).count_effect(self.host, FaultKind::Misdirection);
            lock(&self.checkers).suspect(self.node);
        }
        result
    }

    fn finish_later(&mut self, work: Work) {
        let due = Instant::now() + self.draw_latency();
        self.under_way.push((due, work));
    }
}

fn failed(reason: String) -> StorageError {
    StorageError::Failed { place: "the simulated disk".to_owned(), reason }
}

impl Disk for SimDisk {
    fn submit(&mut self, batch: WriteBatch) {
        let id = batch.id;
        self.work(|disk| disk.submit(batch, false));
        self.finish_later(Work::Write(id));
    }

    /// Pauses the process even if its disk is slow, which a real one stops doing after a few writes.
    fn submit_while_idle(&mut self, batch: WriteBatch) {
        self.submit(batch);
        let (Some(tasks), Some((due, _))) = (self.dedicated.clone(), self.under_way.last()) else { return };
        let until = (Instant::now() + PAUSE_MAX).min(*due);
        tokio::spawn(async move {
            // The tasks that are ready run first.
            tokio::task::yield_now().await;
            let _blocked = tasks.block();
            sleep_until(until).await;
        });
    }

    fn read(&mut self, id: ReadId, read: Read) {
        let result = self.work(|disk| disk.read(&read)).map_err(failed);
        self.finish_later(Work::Other(Completion::Read(id, result)));
    }

    fn save(&mut self, snapshot: Snapshot) {
        let result = self.work(|disk| disk.save(&snapshot)).map_err(failed);
        self.finish_later(Work::Other(Completion::Saved(result)));
    }

    fn build(&mut self, job: Frozen) {
        self.finish_later(Work::Other(Completion::Built(job.write())));
        lock(&self.disk).database.settle();
    }

    fn run(&mut self, job: BackgroundJob) -> PendingInput {
        if job.uses_state_machine() || job.uses_copy() {
            // The probe waits for the state machine after each step, on the same thread. So only the result is delayed.
            let mut further = 1..self.latency.between(1, 100);
            let (result, takes) = (job.run_while(|| further.next().is_some()), self.latency.below(2000));
            lock(&self.disk).database.settle();
            return Box::pin(async move {
                sleep(Duration::from_micros(takes)).await;
                result
            });
        }
        let takes = Duration::from_millis(self.latency.below(2000));
        Box::pin(async move {
            sleep(takes).await;
            job.run()
        })
    }

    fn upkeep(&mut self, task: Upkeep) -> PendingUpkeep {
        Box::pin(core::future::ready(self.work(|disk| disk.upkeep(&task))))
    }

    async fn close(&mut self) {
        self.work(NodeDisk::close);
    }

    async fn completed(&mut self) -> Completion {
        let next = (0..self.under_way.len()).min_by_key(|place| self.under_way[*place].0);
        let Some(place) = next else { return core::future::pending().await };
        sleep_until(self.under_way[place].0).await;
        let mut disk = lock(&self.disk);
        match self.under_way.remove(place).1 {
            Work::Write(id) => Completion::Written(id, disk.complete().map_err(failed)),
            Work::Other(completion) => {
                if matches!(completion, Completion::Saved(Ok(()))) {
                    disk.complete_save();
                }
                completion
            }
        }
    }
}
