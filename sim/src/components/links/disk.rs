//! A disk in memory that never fails, and takes the same time for each operation.

use core::time::Duration;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use rivven_cluster::driver::{Completion, Disk};
use rivven_cluster::id::{PartitionId, ReadId};
use rivven_cluster::node::{Durable, WriteBatch};
use rivven_cluster::partition::log::{Logs, Read};
use rivven_cluster::primitives::lock;
use rivven_cluster::raft::Snapshot;
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::state_machine::Frozen;
use tokio::time::{Instant, sleep_until};

const LATENCY: Duration = Duration::from_millis(2);

/// The content of a disk, which outlasts the processes of its node.
#[derive(Clone, Default)]
pub(super) struct DiskImage(Arc<Mutex<Content>>);

#[derive(Default)]
struct Content {
    durable: Durable,
    logs: Logs<Bytes>,
}

/// The disk of one process.
pub(super) struct MemoryDisk {
    image: DiskImage,
    /// Each completion with the time at which it is due.
    in_flight: VecDeque<(Instant, Completion)>,
}

impl DiskImage {
    pub(super) fn open(&self) -> (MemoryDisk, Durable) {
        let disk = MemoryDisk { image: self.clone(), in_flight: VecDeque::new() };
        (disk, lock(&self.0).durable.clone())
    }

    /// Returns the number of records in all logs.
    pub(super) fn record_count(&self) -> u64 {
        self.record_counts().values().sum()
    }

    /// Returns the partitions that have records.
    pub(super) fn nonempty_partitions(&self) -> Vec<u32> {
        self.record_counts().into_iter().filter(|(_, length)| *length > 0).map(|(id, _)| id.number).collect()
    }

    fn record_counts(&self) -> SortedMap<PartitionId, u64> {
        let content = lock(&self.0);
        let record_logs = content.logs.iter().filter(|(id, _)| id.tombstones_of().is_none());
        record_logs.map(|(id, log)| (id, log.end().value() - log.start().value())).collect()
    }
}

impl MemoryDisk {
    fn schedule_completion(&mut self, completion: Completion) {
        self.in_flight.push_back((Instant::now() + LATENCY, completion));
    }
}

impl Disk for MemoryDisk {
    fn submit(&mut self, batch: WriteBatch) {
        {
            let Content { durable, logs } = &mut *lock(&self.image.0);
            durable.apply(&batch);
            for change in &batch.logs {
                logs.apply(change);
            }
        }
        self.schedule_completion(Completion::Written(batch.id, Ok(())));
    }

    fn read(&mut self, id: ReadId, read: Read) {
        let batches = lock(&self.image.0).logs.read(&read);
        self.schedule_completion(Completion::Read(id, Ok(batches)));
    }

    fn save(&mut self, _: Snapshot) {
        // The write batch that compacts the log carries the snapshot, too.
        self.schedule_completion(Completion::Saved(Ok(())));
    }

    fn build(&mut self, job: Frozen) {
        self.schedule_completion(Completion::Built(job.write()));
    }

    async fn completed(&mut self) -> Completion {
        let Some((due_at, _)) = self.in_flight.front() else { return core::future::pending().await };
        sleep_until(*due_at).await;
        let (_, completion) = self.in_flight.pop_front().expect("it was the first");
        completion
    }
}
