//! A store without a disk.

use bytes::Bytes;

use super::storage::{Storage, StorageError};
use crate::node::{Durable, WriteBatch};
use crate::partition::log::{Logs, Read};
use crate::partition::replica::io::Batch;
use crate::raft::Snapshot;

/// A [`Storage`] that keeps everything in memory, for tests and simulations of a driver.
///
/// It never fails. To simulate a restart, start a new node on the same value. Never use it in production: a node that
/// forgets its votes and its log can make the cluster lose acknowledged writes.
#[derive(Clone, Debug, Default)]
pub struct MemoryStorage {
    durable: Durable,
    records: Logs<Bytes>,
}

impl Storage for MemoryStorage {
    fn recover(&mut self) -> Result<Durable, StorageError> {
        Ok(self.durable.clone())
    }

    fn write(&mut self, batch: &WriteBatch) -> Result<(), StorageError> {
        self.durable.apply(batch);
        for change in &batch.logs {
            self.records.apply(change);
        }
        Ok(())
    }

    fn read(&mut self, read: &Read) -> Result<Vec<Batch>, StorageError> {
        Ok(self.records.read(read))
    }

    /// Does nothing, because the batch that refers to a snapshot also contains it.
    fn save(&mut self, _snapshot: &Snapshot) -> Result<(), StorageError> {
        Ok(())
    }
}
