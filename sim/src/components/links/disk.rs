//! A disk in memory that never fails, and takes the same time for each operation.

use core::time::Duration;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard};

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
    /// The state that a node loads at its start.
    durable: Durable,
    /// The records of the partitions.
    logs: Logs<Bytes>,
}

/// The disk of one process.
pub(super) struct MemoryDisk {
    image: DiskImage,
    /// The operations in flight, oldest first.
    in_flight: VecDeque<Operation>,
}

/// An operation that has taken effect, but whose completion is yet to be reported.
struct Operation {
    due_at: Instant,
    completion: Completion,
}

impl DiskImage {
    fn lock(&self) -> MutexGuard<'_, Content> {
        lock(&self.0)
    }

    pub(super) fn open(&self) -> (MemoryDisk, Durable) {
        let disk = MemoryDisk { image: self.clone(), in_flight: VecDeque::new() };
        (disk, self.lock().durable.clone())
    }

    /// Returns the number of records in all logs.
    pub(super) fn record_count(&self) -> u64 {
        self.record_counts().values().sum()
    }

    /// Returns the partitions that have records.
    pub(super) fn nonempty_partitions(&self) -> Vec<u32> {
        let nonempty = self.record_counts().into_iter().filter(|(_, count)| *count > 0);
        nonempty.map(|(partition, _)| partition.number).collect()
    }

    fn record_counts(&self) -> SortedMap<PartitionId, u64> {
        let mut counts = SortedMap::new();
        for (partition, log) in self.lock().logs.iter() {
            let is_tombstone_log = partition.tombstones_of().is_some();
            if !is_tombstone_log {
                counts.insert(partition, log.end().value() - log.start().value());
            }
        }
        counts
    }
}

impl MemoryDisk {
    fn schedule_completion(&mut self, completion: Completion) {
        self.in_flight.push_back(Operation { due_at: Instant::now() + LATENCY, completion });
    }
}

impl Disk for MemoryDisk {
    fn submit(&mut self, batch: WriteBatch) {
        {
            let Content { durable, logs } = &mut *self.image.lock();
            durable.apply(&batch);
            for change in &batch.logs {
                logs.apply(change);
            }
        }
        self.schedule_completion(Completion::Written(batch.id, Ok(())));
    }

    fn read(&mut self, id: ReadId, read: Read) {
        let batches = self.image.lock().logs.read(&read);
        self.schedule_completion(Completion::Read(id, Ok(batches)));
    }

    fn save(&mut self, _: Snapshot) {
        // The write batch that compacts the log carries the snapshot, too.
        self.schedule_completion(Completion::Saved(Ok(())));
    }

    fn build(&mut self, frozen_state: Frozen) {
        let snapshot = frozen_state.write();
        self.schedule_completion(Completion::Built(snapshot));
    }

    async fn completed(&mut self) -> Completion {
        // The operation stays queued during the sleep, so that a cancelled call does not lose it.
        let Some(&Operation { due_at, .. }) = self.in_flight.front() else {
            return core::future::pending().await;
        };
        sleep_until(due_at).await;
        self.in_flight.pop_front().expect("it was the first").completion
    }
}
