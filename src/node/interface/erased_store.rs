//! Turns any store into a `dyn Storage`, so that the code of the store tasks is not monomorphized for each type of store.

use super::storage::{SnapshotSaver, Storage, StorageError};
use crate::base::id::PartitionId;
use crate::node::{Durable, WriteBatch};
use crate::partition::log::{Logs, Read};
use crate::partition::replica::io::Batch;
use crate::partition::upkeep::{Upkeep, UpkeepResult};
use crate::raft::Snapshot;

/// A sized wrapper that forwards to a store. Unlike `&mut S` with `S: ?Sized`, a reference to it coerces to `&mut dyn Storage`.
pub(super) struct ErasedStore<'a, S: ?Sized>(pub(super) &'a mut S);

#[deny(clippy::missing_trait_methods, reason = "a default would replace the method of the store")]
impl<S: Storage + ?Sized> Storage for ErasedStore<'_, S> {
    fn recover(&mut self) -> Result<Durable, StorageError> {
        self.0.recover()
    }

    fn write(&mut self, batch: &WriteBatch) -> Result<(), StorageError> {
        self.0.write(batch)
    }

    fn read(&mut self, read: &Read) -> Result<Vec<Batch>, StorageError> {
        self.0.read(read)
    }

    fn read_all(
        &mut self,
        logs: &Logs<()>,
        visit: &mut dyn FnMut(PartitionId, Batch) -> bool,
    ) -> Result<(), StorageError> {
        self.0.read_all(logs, visit)
    }

    fn upkeep(&mut self, task: &Upkeep) -> Result<UpkeepResult, StorageError> {
        self.0.upkeep(task)
    }

    fn save(&mut self, snapshot: &Snapshot) -> Result<(), StorageError> {
        self.0.save(snapshot)
    }

    fn tidy(&mut self) -> Result<bool, StorageError> {
        self.0.tidy()
    }

    fn regains_room(&mut self) -> bool {
        self.0.regains_room()
    }

    fn verify_at_next_start(&mut self) {
        self.0.verify_at_next_start();
    }

    fn finish(&mut self) -> Result<(), StorageError> {
        self.0.finish()
    }

    fn detach_saver(&mut self) -> Option<Box<dyn SnapshotSaver>> {
        self.0.detach_saver()
    }
}
