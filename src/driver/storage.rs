//! The interface of a durable store for a node: the [`Storage`] trait and its errors.

use crate::id::{ClusterName, NodeId};
use crate::node::{Durable, WriteBatch};
use crate::partition::log::Read;
use crate::partition::replica::io::Batch;
use crate::raft::Snapshot;

/// Owner of the data in a store. Written when the store is created, and checked whenever it is opened.
#[derive(Clone, Debug, Eq, PartialEq, serde::Deserialize, serde::Serialize)]
pub struct Owner {
    /// Name of the cluster.
    pub cluster: ClusterName,
    /// ID of the node.
    pub node: NodeId,
}

/// A durable, atomic store for one node.
///
/// All methods block. In production, a separate thread calls them.
pub trait Storage: Send {
    /// Reads everything that is durable. Called once, before the first write.
    ///
    /// # Errors
    ///
    /// [`StorageError`]; the node must not start on this store.
    fn recover(&mut self) -> Result<Durable, StorageError>;

    /// Makes a batch durable atomically: after a crash, either all of it is there or nothing.
    ///
    /// The parts are applied in this order: `snapshot` replaces the snapshot and the log; `compact` replaces the
    /// snapshot and the entries up to its position; `entries` replace the log from the index of the first one on;
    /// `logs` are changed in their order. The other fields replace their old values if they are set.
    ///
    /// # Errors
    ///
    /// [`StorageError::Failed`]: the batch may or may not be durable. It must not be tried again: after a failed sync
    /// the kernel may have dropped the data and report success the next time. The node halts, and reads what is
    /// durable at its next start.
    fn write(&mut self, batch: &WriteBatch) -> Result<(), StorageError>;

    /// Reads batches of a partition's log that were written before.
    ///
    /// Returns the same batches as [`Logs::read`], or fewer, but at least one if there is one.
    ///
    /// [`Logs::read`]: crate::partition::log::Logs::read
    ///
    /// # Errors
    ///
    /// [`StorageError`] if the written data cannot be read. The node continues, and halts when its cluster can rebuild it.
    fn read(&mut self, read: &Read) -> Result<Vec<Batch>, StorageError>;

    /// Makes a snapshot durable, so that a later batch can refer to it. Until then, the snapshot that the last batch
    /// referred to must stay. All others may be deleted.
    ///
    /// # Errors
    ///
    /// As [`Storage::write`].
    fn save(&mut self, snapshot: &Snapshot) -> Result<(), StorageError>;

    /// Does one small step of maintenance, such as releasing the space of deleted data.
    ///
    /// Called when there is nothing else to do, until it returns `false`: then there is no more to do before the next
    /// write.
    ///
    /// # Errors
    ///
    /// As [`Storage::write`].
    fn tidy(&mut self) -> Result<bool, StorageError> {
        Ok(false)
    }

    /// Returns `true`, once, when a disk that was [full](crate::partition::log::Room) at the start has room again. Called
    /// every few seconds until then. With the default implementation, only deletions and a new start end that state.
    fn regains_room(&mut self) -> bool {
        false
    }

    /// Makes the next start read and check everything, because the node halts after a failed read. The default implementation
    /// does nothing, which is right for a store that always does so.
    fn verify_at_next_start(&mut self) {}

    /// Prepares the store for being closed. Called once, after the last operation, unless one has failed or the process is
    /// killed. The default implementation does nothing.
    ///
    /// # Errors
    ///
    /// As [`Storage::write`]. Everything that was written before stays durable.
    fn finish(&mut self) -> Result<(), StorageError> {
        Ok(())
    }

    /// Returns an object that saves snapshots on another thread while batches are written, if the store supports
    /// that. [`Storage::save`] is not called then.
    fn detach_saver(&mut self) -> Option<Box<dyn SnapshotSaver>> {
        None
    }
}

/// Saves snapshots in parallel to the batches. See [`Storage::save`].
pub trait SnapshotSaver: Send {
    /// Makes a snapshot durable, so that a later batch can refer to it.
    ///
    /// # Errors
    ///
    /// As [`Storage::write`].
    fn save(&mut self, snapshot: &Snapshot) -> Result<(), StorageError>;
}

/// Error of a store.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum StorageError {
    /// The store cannot be opened. Nothing was changed.
    #[error("cannot open {place}: {reason}")]
    Open {
        /// Location of the store.
        place: String,
        /// Error of the system.
        reason: String,
    },
    /// Another process uses the store, or another node of this one. Stop that first; nothing was changed.
    #[error("{place} is in use: stop the node that uses it first")]
    InUse {
        /// Location of the store.
        place: String,
    },
    /// The store was written by another version of this program. Nothing was changed.
    #[error("{place} has format {found}, this build reads format {supported}: use the build that wrote it")]
    Format {
        /// Location of the store.
        place: String,
        /// Format of the store.
        found: u32,
        /// Format that this build reads.
        supported: u32,
    },
    /// The store belongs to another node. Configure this node's own data folder; nothing was changed.
    #[error("{place} belongs to node {} of cluster {:?}, not to node {} of cluster {:?}", found.node, found.cluster.as_str(), expected.node, expected.cluster.as_str())]
    OtherOwner {
        /// Location of the store.
        place: String,
        /// Owner of the store.
        found: Owner,
        /// Node that opened the store.
        expected: Owner,
    },
    /// The store belongs to another node or another cluster. Configure this node's own data folder; nothing was
    /// changed.
    #[error("{place} belongs to another node or another cluster: point the node at its own data folder")]
    Foreign {
        /// Location of the store.
        place: String,
    },
    /// A record differs from what was written. Nothing was changed.
    ///
    /// Check the disk. Do not replace the store by an older copy while its cluster runs: the copy lacks votes and
    /// acknowledgements. [`open_or_quarantine`](super::open_or_quarantine) sets a damaged log aside, and the cluster adds
    /// the node again.
    #[error("{place} is damaged: {record}: {reason}; check the disk")]
    Damaged {
        /// Location of the store.
        place: String,
        /// Description of the record.
        record: String,
        /// Description of the damage.
        reason: String,
    },
    /// The store holds a part of a backup, because a restore did not finish. Restore the backup again; nothing was
    /// changed.
    #[error(
        "{place} contains only a part of a backup, because a restore did not finish: restore the backup again"
    )]
    Unfinished {
        /// Location of the store.
        place: String,
    },
    /// A read or a write failed. Everything that was durable before is untouched.
    #[error("{place} failed: {reason}")]
    Failed {
        /// Location of the store.
        place: String,
        /// Error of the system.
        reason: String,
    },
}

impl StorageError {
    /// Returns whether starting again fails in the same way until something is corrected: a setting, a file, or the version of
    /// the program.
    #[must_use]
    pub fn needs_correction(&self) -> bool {
        match self {
            StorageError::Format { .. }
            | StorageError::OtherOwner { .. }
            | StorageError::Foreign { .. }
            | StorageError::Unfinished { .. } => true,
            StorageError::Open { .. }
            | StorageError::InUse { .. }
            | StorageError::Damaged { .. }
            | StorageError::Failed { .. } => false,
        }
    }
}
