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
    /// Whether a write has failed since the process started, which allows the node to halt.
    pub(super) has_failed: bool,
    /// Whether the node has tried to repair a batch with a copy that differs from the original.
    pub(super) has_wrong_repair: bool,
    /// Partitions that are unreadable until their next repair.
    pub(super) unreadable_partitions: Vec<PartitionId>,
    /// Damage that the next step of the scrub, the background verification of the store, will report.
    pub(super) scrub_findings: Scrubbed,
}

impl Disk {
    fn fail(&mut self) -> Result<(), StorageError> {
        self.has_failed = true;
        Err(simulated_error())
    }

    /// Compares the `copies` from another replica with the batches that were written, and makes the partition readable.
    fn repair(&mut self, partition: PartitionId, copies: &[Batch]) -> Result<UpkeepResult, StorageError> {
        for copy in copies {
            // Even with a limit of 0 bytes, a read returns its first batch.
            let read = Read { partition, from: copy.first, until: copy.end(), bytes: 0 };
            let stored_batches = self.memory.read(&read)?;
            if let Some(original) = stored_batches.first()
                && original != copy
            {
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
        let disk_space = Room { lacks_snapshot: self.is_full, ..Room::default() };
        durable.logs = durable.logs.with_room(disk_space);
        Ok(durable)
    }

    fn write(&mut self, batch: &WriteBatch) -> Result<(), StorageError> {
        if self.is_failing {
            return self.fail();
        }
        self.memory.write(batch)
    }

    fn read(&mut self, read: &Read) -> Result<Vec<Batch>, StorageError> {
        if self.is_failing || self.unreadable_partitions.contains(&read.partition) {
            return Err(simulated_error());
        }
        self.memory.read(read)
    }

    /// Stores nothing, because the later [`WriteBatch`] that installs the snapshot contains all of it.
    fn save(&mut self, _snapshot: &Snapshot) -> Result<(), StorageError> {
        if self.is_failing || self.is_full {
            return self.fail();
        }
        Ok(())
    }

    fn regains_room(&mut self) -> bool {
        !self.is_full
    }

    fn upkeep(&mut self, task: &Upkeep) -> Result<UpkeepResult, StorageError> {
        // The store does not measure its free space.
        if matches!(task, Upkeep::Measure { .. }) {
            return Ok(UpkeepResult::Declined);
        }
        if let Upkeep::Repair { partition, batches } = task {
            return self.repair(*partition, batches);
        }
        // Any other task is a step of the scrub. One step covers the whole store, so it ends the pass.
        self.scrub_findings.ends_pass = true;
        Ok(UpkeepResult::Scrubbed(std::mem::take(&mut self.scrub_findings)))
    }
}

fn simulated_error() -> StorageError {
    StorageError::Failed { place: "the disk".to_owned(), reason: "a simulated fault".to_owned() }
}
