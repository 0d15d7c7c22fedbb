//! A store in memory that can fail, be full, and report damage.

use rivven_cluster::id::PartitionId;
use rivven_cluster::node::{Durable, MemoryStorage, Storage, StorageError, WriteBatch};
use rivven_cluster::partition::log::{Read, Room};
use rivven_cluster::partition::replica::io::Batch;
use rivven_cluster::partition::upkeep::{Scrubbed, Upkeep, UpkeepResult};
use rivven_cluster::raft::Snapshot;

#[derive(Default)]
pub(super) struct Disk {
    memory: MemoryStorage,
    /// Whether every operation fails.
    pub(super) is_failing: bool,
    /// Whether there is no space for snapshots.
    pub(super) is_full: bool,
    /// Whether an operation has failed since the last start.
    pub(super) has_failed: bool,
    /// Whether a repair has brought other records than those that were written.
    pub(super) has_wrong_repair: bool,
    /// Partitions that are unreadable until their next repair.
    pub(super) unreadable_partitions: Vec<PartitionId>,
    /// Result of the next step of the scrub.
    pub(super) scrub_findings: Scrubbed,
}

impl Disk {
    fn fail_if(&mut self, should_fail: bool) -> Result<(), StorageError> {
        self.has_failed |= should_fail;
        if should_fail { Err(simulated_error()) } else { Ok(()) }
    }

    /// Compares the copies of a repair with the batches that were written, and makes the partition readable.
    fn repair(&mut self, partition: PartitionId, copies: &[Batch]) -> Result<UpkeepResult, StorageError> {
        for copy in copies {
            let read = Read { partition, from: copy.first, until: copy.end(), bytes: 0 };
            if self.memory.read(&read)?.first().is_some_and(|original| original != copy) {
                self.has_wrong_repair = true;
            }
        }
        let was_unreadable = self.unreadable_partitions.contains(&partition);
        self.unreadable_partitions.retain(|other| *other != partition);
        let repaired_count = if was_unreadable { 1 } else { 0 };
        Ok(UpkeepResult::Repaired(repaired_count))
    }
}

impl Storage for Disk {
    fn recover(&mut self) -> Result<Durable, StorageError> {
        self.has_failed = false;
        let mut durable = self.memory.recover()?;
        durable.logs = durable.logs.with_room(Room { lacks_snapshot: self.is_full, ..Room::default() });
        Ok(durable)
    }

    fn write(&mut self, batch: &WriteBatch) -> Result<(), StorageError> {
        self.fail_if(self.is_failing)?;
        self.memory.write(batch)
    }

    fn read(&mut self, read: &Read) -> Result<Vec<Batch>, StorageError> {
        if self.is_failing || self.unreadable_partitions.contains(&read.partition) {
            return Err(simulated_error());
        }
        self.memory.read(read)
    }

    fn save(&mut self, _snapshot: &Snapshot) -> Result<(), StorageError> {
        self.fail_if(self.is_failing || self.is_full)
    }

    fn regains_room(&mut self) -> bool {
        !self.is_full
    }

    fn upkeep(&mut self, task: &Upkeep) -> Result<UpkeepResult, StorageError> {
        if matches!(task, Upkeep::Measure { .. }) {
            return Ok(UpkeepResult::Declined);
        }
        if let Upkeep::Repair { partition, batches } = task {
            return self.repair(*partition, batches);
        }
        // Any other task is a step of the scrub, which covers the whole store.
        self.scrub_findings.ends_pass = true;
        Ok(UpkeepResult::Scrubbed(std::mem::take(&mut self.scrub_findings)))
    }
}

fn simulated_error() -> StorageError {
    StorageError::Failed { place: "the disk".to_owned(), reason: "a simulated fault".to_owned() }
}
