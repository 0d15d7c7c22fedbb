//! The state that all operations of one store share: its first fatal error, and its [`SnapshotSaver`].

use core::fmt;
use core::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, OnceLock, TryLockError};

use super::storage::{SnapshotSaver, Storage, StorageError};
use crate::application::state_machine::catch_panic;
use crate::base::primitives::lock;
use crate::raft::Snapshot;

/// Rejects all operations on a store after it has failed, including operations that were queued before the failure.
#[derive(Default)]
pub(crate) struct StoreGuard {
    /// The first fatal error, which all later operations return.
    failure: OnceLock<StorageError>,
    /// Whether the store has provided a saver. Unset until the store has been asked for one.
    has_saver: OnceLock<bool>,
    /// `None` again after the node has ended, because the saver may hold the file lock of the store.
    saver: Mutex<Option<Box<dyn SnapshotSaver>>>,
    /// Whether the node has ended, so that the saver is to be dropped as soon as no save uses it.
    is_saver_released: AtomicBool,
}

impl StoreGuard {
    /// Performs an operation, unless the store has failed. An error or a panic of the operation is fatal to the store.
    pub(crate) fn run_unless_failed<T>(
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
            self.with_saver_slot(|slot| {
                *slot = storage.detach_saver();
                slot.is_some()
            })
        })
    }

    /// Saves a snapshot with the detached saver.
    pub(crate) fn save_with_detached_saver(&self, snapshot: &Snapshot) -> Result<(), StorageError> {
        self.with_saver_slot(|slot| {
            let Some(saver) = slot else { return Err(store_error("it is closed".to_owned())) };
            saver.save(snapshot)
        })
    }

    fn with_saver_slot<T>(&self, use_slot: impl FnOnce(&mut Option<Box<dyn SnapshotSaver>>) -> T) -> T {
        let result = use_slot(&mut lock(&self.saver));
        // `release_saver` could not drop the saver while the mutex was locked.
        if self.is_saver_released.load(Ordering::SeqCst) {
            self.release_saver();
        }
        result
    }

    /// Drops the saver without blocking: now, or when the save in progress ends.
    pub(super) fn release_saver(&self) {
        self.is_saver_released.store(true, Ordering::SeqCst);
        match self.saver.try_lock() {
            Ok(mut slot) => *slot = None,
            Err(TryLockError::Poisoned(poisoned)) => *poisoned.into_inner() = None,
            // `with_saver_slot` holds the mutex, and calls this method again afterwards.
            Err(TryLockError::WouldBlock) => {}
        }
    }

    /// Waits for a save in progress, and closes the store.
    pub(crate) fn close_store(&self, storage: &mut dyn Storage) {
        drop(lock(&self.saver).take());
        if let Err(error) = self.run_unless_failed(|| storage.finish()) {
            tracing::warn!("the store was not closed cleanly: {error}");
        }
        // The driver may still have queued reads, which must not reach the closed store.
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
