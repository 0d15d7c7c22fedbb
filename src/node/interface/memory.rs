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
    /// The state that a restart recovers, which includes no records.
    durable: Durable,
    /// The partition logs with their records.
    partition_logs: Logs<Bytes>,
}

impl Storage for MemoryStorage {
    fn recover(&mut self) -> Result<Durable, StorageError> {
        Ok(self.durable.clone())
    }

    fn write(&mut self, batch: &WriteBatch) -> Result<(), StorageError> {
        self.durable.apply(batch);
        for log_change in &batch.logs {
            self.partition_logs.apply(log_change);
        }
        Ok(())
    }

    fn read(&mut self, read: &Read) -> Result<Vec<Batch>, StorageError> {
        Ok(self.partition_logs.read(read))
    }

    /// Does nothing, because the later [`WriteBatch`] that installs the snapshot contains all of it.
    fn save(&mut self, _snapshot: &Snapshot) -> Result<(), StorageError> {
        Ok(())
    }
}
