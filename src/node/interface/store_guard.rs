//! What all operations of one store share: its first final error, and its saver of snapshots.

use core::fmt;
use core::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, OnceLock, TryLockError};

use super::storage::{SnapshotSaver, Storage, StorageError};
use crate::application::state_machine::catch_panic;
use crate::base::primitives::lock;
use crate::raft::Snapshot;

/// Keeps every operation away from a store that has failed, including those that were queued before.
#[derive(Default)]
pub(crate) struct StoreGuard {
    failure: OnceLock<StorageError>,
    /// Whether the store has offered a saver, once it was asked.
    has_saver: OnceLock<bool>,
    /// `None` again after the node has ended, because the saver may hold the lock of the store.
    saver: Mutex<Option<Box<dyn SnapshotSaver>>>,
    /// Whether the node has ended, so that the saver is to be dropped as soon as no save uses it.
    is_saver_released: AtomicBool,
}

impl StoreGuard {
    /// Performs an operation, unless the store has failed. Its error or panic is final.
    pub(crate) fn perform<T>(
        &self,
        operation: impl FnOnce() -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        if let Some(error) = self.failure.get() {
            return Err(error.clone());
        }
        let result =
            catch_panic(operation).unwrap_or_else(|panic| Err(store_error(format!("it panicked: {panic}"))));
        result.map_err(|error| self.failure.get_or_init(|| error).clone())
    }

    /// Takes the saver of the store at the first call. Returns whether there is one.
    pub(crate) fn detach_saver(&self, storage: &mut dyn Storage) -> bool {
        *self.has_saver.get_or_init(|| {
            self.with_saver(|saver| {
                *saver = storage.detach_saver();
                saver.is_some()
            })
        })
    }

    /// Saves a snapshot with the detached saver.
    pub(crate) fn save_detached(&self, snapshot: &Snapshot) -> Result<(), StorageError> {
        self.with_saver(|saver| {
            let Some(saver) = saver else { return Err(store_error("it is closed".to_owned())) };
            saver.save(snapshot)
        })
    }

    fn with_saver<T>(&self, work: impl FnOnce(&mut Option<Box<dyn SnapshotSaver>>) -> T) -> T {
        let result = work(&mut lock(&self.saver));
        if self.is_saver_released.load(Ordering::SeqCst) {
            self.release_saver();
        }
        result
    }

    /// Drops the saver without waiting: now, or when its save ends.
    pub(super) fn release_saver(&self) {
        self.is_saver_released.store(true, Ordering::SeqCst);
        match self.saver.try_lock() {
            Ok(mut saver) => *saver = None,
            Err(TryLockError::Poisoned(saver)) => *saver.into_inner() = None,
            Err(TryLockError::WouldBlock) => {}
        }
    }

    /// Waits for a save in progress, and closes the store.
    pub(crate) fn finish(&self, storage: &mut dyn Storage) {
        drop(lock(&self.saver).take());
        if let Err(error) = self.perform(|| storage.finish()) {
            tracing::warn!("the store was not closed cleanly: {error}");
        }
        // A driver may still have reads.
        self.failure.get_or_init(|| store_error("it is closed".to_owned()));
    }
}

fn store_error(reason: String) -> StorageError {
    StorageError::Failed { place: "the store".to_owned(), reason }
}

impl fmt::Debug for StoreGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoreGuard").field("failure", &self.failure).finish_non_exhaustive()
    }
}
