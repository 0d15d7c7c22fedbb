//! The disk as the store of a running node. A write becomes durable in a separate step, so a crash before that can tear it.
//!
//! The store is either a model in memory, or a production store on a simulated medium.

use rivven_cluster::node::{Durable, NodeInput, SnapshotSaver, Storage, StorageError, StoreTask, WriteBatch};
use rivven_cluster::partition::log::Read;
use rivven_cluster::partition::replica::io::Batch;
use rivven_cluster::partition::upkeep::{Upkeep, UpkeepResult};
use rivven_cluster::raft::Snapshot;

use super::{LogDisk, NodeDisk, PendingWrite};
use crate::cluster::storage::block_device::DiskFaults;

impl NodeDisk {
    /// Starts a write. A deferred write reaches the store later: when its result is due, or before the next task. Until
    /// then, a snapshot that a background job saves can overtake it.
    pub(in crate::cluster::world) fn submit_write(&mut self, task: StoreTask, is_deferred: bool) {
        self.pending_write = Some(PendingWrite::Deferred(task));
        if !is_deferred {
            self.run_deferred_write();
        }
    }

    /// Runs a task other than a write, after any deferred write, and returns its result.
    pub(in crate::cluster::world) fn run_non_write_task(&mut self, task: StoreTask) -> NodeInput {
        self.run_deferred_write();
        task.run(self)
    }

    /// Runs the task of a deferred write, if there is one.
    pub(in crate::cluster::world) fn run_deferred_write(&mut self) {
        self.pending_write = match self.pending_write.take() {
            Some(PendingWrite::Deferred(task)) => Some(PendingWrite::Executed(task.run(self))),
            not_deferred => not_deferred,
        };
    }

    /// Completes the write in progress, and returns its result. Returns `None` if no write was submitted.
    pub(in crate::cluster::world) fn complete_write(&mut self) -> Option<NodeInput> {
        self.run_deferred_write();
        self.make_last_write_durable();
        let Some(PendingWrite::Executed(result)) = self.pending_write.take() else { return None };
        Some(result)
    }

    /// Makes the last write durable.
    pub(in crate::cluster::world) fn make_last_write_durable(&mut self) {
        match &mut self.log {
            LogDisk::Model(disk) => {
                if let Some(batch) = disk.in_flight.take() {
                    disk.apply(&batch);
                }
            }
            LogDisk::Production(disk) => disk.settle(),
        }
    }

    /// Checks whether a submitted write is still in progress.
    pub(in crate::cluster::world) fn is_writing(&self) -> bool {
        self.pending_write.is_some()
    }

    /// Checks whether a change of the store has failed in this process.
    pub(in crate::cluster::world) fn has_store_failed(&self) -> bool {
        self.has_failed
    }

    /// Takes the last upkeep task, which is a scrub or a repair, with its result.
    pub(in crate::cluster::world) fn take_upkeep(&mut self) -> Option<(Upkeep, UpkeepResult)> {
        self.last_upkeep.take()
    }

    /// Checks for a fault that fails an operation or misdirects a write.
    pub(super) fn has_error_or_misdirection_fault(&self) -> bool {
        let faults = self.disk_faults();
        faults.causes_errors() || faults.misdirects_by.is_some()
    }

    /// Runs a change of the store, and records whether it fails and whether an earlier change had failed.
    fn change_store<T>(
        &mut self,
        change: impl FnOnce(&mut NodeDisk) -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        if self.has_failed {
            self.was_changed_after_failure = true;
        }
        let result = change(self);
        if result.is_err() {
            self.has_failed = true;
        }
        result
    }
}

impl Storage for NodeDisk {
    fn recover(&mut self) -> Result<Durable, StorageError> {
        unreachable!("a process begins with `NodeDisk::open`")
    }

    fn write(&mut self, batch: &WriteBatch) -> Result<(), StorageError> {
        self.change_store(|node_disk| match &mut node_disk.log {
            LogDisk::Model(disk) => disk.begin_write(batch),
            LogDisk::Production(disk) => disk.begin_write(batch),
        })
    }

    fn read(&mut self, read: &Read) -> Result<Vec<Batch>, StorageError> {
        match &mut self.log {
            LogDisk::Model(disk) => disk.read(read),
            LogDisk::Production(disk) => disk.store().read(read),
        }
    }

    fn save(&mut self, snapshot: &Snapshot) -> Result<(), StorageError> {
        match &mut self.log {
            // The model takes the snapshot from the write batch that refers to it.
            LogDisk::Model(_) => Ok(()),
            LogDisk::Production(disk) => disk.store().save(snapshot),
        }
    }

    fn detach_saver(&mut self) -> Option<Box<dyn SnapshotSaver>> {
        self.production_disk()?.store().detach_saver()
    }

    fn upkeep(&mut self, task: &Upkeep) -> Result<UpkeepResult, StorageError> {
        let result = self.change_store(|node_disk| {
            // A scrub or a repair must not use up a fault that is meant for a write.
            if !node_disk.has_error_or_misdirection_fault()
                && let Some(disk) = node_disk.production_disk()
            {
                disk.store().upkeep(task)
            } else {
                Ok(UpkeepResult::Declined)
            }
        })?;
        self.last_upkeep = Some((task.clone(), result.clone()));
        Ok(result)
    }

    /// Does one step of compaction, and returns whether more steps remain.
    fn tidy(&mut self) -> Result<bool, StorageError> {
        let is_fault_free = self.disk_faults() == DiskFaults::default();
        if !self.is_compaction_enabled || !is_fault_free {
            return Ok(false);
        }
        self.change_store(|node_disk| match &mut node_disk.log {
            LogDisk::Model(_) => Ok(false),
            LogDisk::Production(disk) => disk.store().tidy(),
        })
    }

    /// Returns whether a full disk has free space again.
    fn regains_room(&mut self) -> bool {
        !self.has_error_or_misdirection_fault()
            && self.production_disk().is_some_and(|disk| disk.store().regains_room())
    }

    /// Closes the store for a graceful shutdown. The last write becomes durable before the writes of the close do.
    fn finish(&mut self) -> Result<(), StorageError> {
        self.make_last_write_durable();
        self.change_store(|node_disk| match &mut node_disk.log {
            LogDisk::Model(_) => Ok(()),
            LogDisk::Production(disk) => disk.store().finish(),
        })?;
        self.make_last_write_durable();
        Ok(())
    }
}
