//! The contract of the store in which a node keeps its durable state.

use crate::base::id::{ClusterName, NodeId, PartitionId};
use crate::node::{Durable, WriteBatch};
use crate::partition::log::{Logs, Read};
use crate::partition::replica::io::Batch;
use crate::partition::upkeep::{Upkeep, UpkeepResult};
use crate::raft::Snapshot;

/// Bytes of records that the default [`Storage::read_all`] reads at a time.
const BYTES_PER_READ: usize = 1024 * 1024;

/// The node that owns a store. It is recorded when the store is created, and checked whenever the store is opened.
#[derive(Clone, Debug, Eq, PartialEq, serde::Deserialize, serde::Serialize)]
pub struct Owner {
    /// Name of the cluster.
    pub cluster: ClusterName,
    /// ID of the node.
    pub node: NodeId,
}

/// The durable store of one node: its Raft state, snapshot and partition logs.
///
/// All methods block, and are called one at a time, outside of the node's thread, by
/// [`StoreTask::run`](crate::node::StoreTask::run).
///
/// # Contract
///
/// A *batch* is a [`WriteBatch`], while a *record batch* is a [`Batch`] in the log of a partition.
///
/// Raft's safety depends on the first four rules.
///
/// - **Durability.** Once [`write`](Storage::write) returns `Ok`, the batch survives a crash or power loss.
/// - **Atomicity.** After a crash, [`recover`](Storage::recover) finds either all of a batch or none of it.
/// - **Recovered state is durable.** `recover` must not return data that exists only in the page cache, such as a write
///   that the previous process never synced. Write it again and sync it first.
/// - **Corruption is an error.** A store may discard an incomplete last batch. If it has lost anything that it
///   confirmed, it must report [`StorageError::Damaged`] instead of returning an older state.
/// - **Errors are final.** Never retry a failed write or sync. The node halts, and recovers at its next start.
///
/// [`Durable::apply`] is the reference model: `recover` returns the result of applying all written batches in order.
///
/// # Writing a store
///
/// `rivven_sim::storage_suite!` tests the contract.
///
/// - Lock the store before you recover it. Recovery writes, so a second process could destroy the data of a running node.
/// - Write each snapshot only once, although the store receives it twice: in [`save`](Storage::save), and in a later batch. Either
///   write it with the batch and do nothing in `save`, which is simple but delays the log, or write it in `save` and only a
///   reference to it with the batch.
/// - [`Durable`] does not implement `Serialize`. Without partitions, you can compact a log by copying its fields into one batch.
/// - Decode batches with [`decode_state`](crate::wire::codec::decode_state), because `decode` rejects values above 64 MiB.
pub trait Storage: Send {
    /// Returns the durable state. Called once, before the first write.
    ///
    /// # Errors
    ///
    /// [`StorageError`] if the state is unreadable or damaged. The node must not start on this store. A second call
    /// must either fail or return the current state.
    fn recover(&mut self) -> Result<Durable, StorageError>;

    /// Writes a batch atomically, and returns once it is durable.
    ///
    /// Apply the fields in this order:
    ///
    /// 1. `snapshot` replaces the stored snapshot and the whole Raft log.
    /// 2. `compact` is also a snapshot. It replaces the stored snapshot, and only the entries up to its position.
    /// 3. `entries` replace the log from the index of the first entry onward.
    /// 4. `logs` change the partition logs, in order.
    ///
    /// Each other field replaces its stored value if it is set. A snapshot in a batch has usually been passed to
    /// [`save`](Storage::save) before. If not, as with the first snapshot of a new cluster, this method must store it.
    ///
    /// # Errors
    ///
    /// [`StorageError::Failed`] if the batch may or may not be durable. It must not be retried, because after a failed
    /// sync, the kernel may drop the data and report success for the next sync.
    fn write(&mut self, batch: &WriteBatch) -> Result<(), StorageError>;

    /// Reads record batches from the log of a partition, including those of all earlier writes.
    ///
    /// Returns the same record batches as [`Logs::read`], or a non-empty prefix of them.
    ///
    /// [`Logs::read`]: crate::partition::log::Logs::read
    ///
    /// # Errors
    ///
    /// [`StorageError`] if written data is unreadable. The node keeps running, fetches the records from another
    /// replica, and passes them to [`upkeep`](Storage::upkeep).
    fn read(&mut self, read: &Read) -> Result<Vec<Batch>, StorageError>;

    /// Passes every record batch of the recovered `logs` to `visit`, until `visit` returns `false`. Backups use this.
    ///
    /// `logs` describes the partition logs, without their records.
    ///
    /// The record batches of one log come in order, but the logs may be interleaved. One whose `records` are empty stands for
    /// records that are damaged. The default implementation [reads](Storage::read) one log after the other.
    ///
    /// # Errors
    ///
    /// [`StorageError`] if the store cannot be read.
    fn read_all(
        &mut self,
        logs: &Logs<()>,
        visit: &mut dyn FnMut(PartitionId, Batch) -> bool,
    ) -> Result<(), StorageError> {
        for (partition, log) in logs.iter() {
            let mut next_offset = log.start();
            let end_offset = log.end();
            while next_offset < end_offset {
                let read = Read { partition, from: next_offset, until: end_offset, bytes: BYTES_PER_READ };
                let batches = self.read(&read)?;
                let Some(last_batch) = batches.last() else { break };
                next_offset = last_batch.end();
                for batch in batches {
                    let should_continue = visit(partition, batch);
                    if !should_continue {
                        return Ok(());
                    }
                }
            }
        }
        Ok(())
    }

    /// Scrubs a part of the store, repairs damaged records, or measures the space for records, as `task` requests.
    ///
    /// The default implementation declines. Damage is then found only by reads and never repaired, and the space counts as
    /// unlimited.
    ///
    /// # Errors
    ///
    /// The same as for [`Storage::write`], and only if a write has failed.
    fn upkeep(&mut self, _task: &Upkeep) -> Result<UpkeepResult, StorageError> {
        Ok(UpkeepResult::Declined)
    }

    /// Stores a snapshot durably, so that a later batch can refer to it.
    ///
    /// The snapshot takes effect only with that batch. Until then, keep the snapshot that the last batch referred to.
    /// All other snapshots may be deleted.
    ///
    /// # Errors
    ///
    /// The same as for [`Storage::write`].
    fn save(&mut self, snapshot: &Snapshot) -> Result<(), StorageError>;

    /// Performs one short step of maintenance, such as reclaiming the space of deleted data.
    ///
    /// Called while the store is idle. Return `true` if more work remains, or `false` to pause maintenance until the
    /// next write. The default implementation returns `false`.
    ///
    /// # Errors
    ///
    /// The same as for [`Storage::write`].
    fn tidy(&mut self) -> Result<bool, StorageError> {
        Ok(false)
    }

    /// Checks whether a disk that was [full](crate::partition::log::Room) has free space again.
    ///
    /// Called every few seconds while the disk is full. Return `true` only once each time that space is freed. The default
    /// implementation returns `false`, so only deletions or a restart end the disk-full state.
    fn regains_room(&mut self) -> bool {
        false
    }

    /// Requests a full verification at the next start, which then treats damaged records as an error. No node calls this.
    ///
    /// The default implementation does nothing, which is correct for a store that verifies everything at every start.
    fn verify_at_next_start(&mut self) {}

    /// Prepares the store for a clean close. The default implementation does nothing.
    ///
    /// Called once after the last operation, but not after a failed write or if the process is killed. Durability must
    /// not depend on it.
    ///
    /// # Errors
    ///
    /// The same as for [`Storage::write`]. Everything that was written before stays durable.
    fn finish(&mut self) -> Result<(), StorageError> {
        Ok(())
    }

    /// Returns a saver that stores snapshots on another thread, concurrently with writes.
    ///
    /// Called once for each start of a node. With a saver, the node saves snapshots in background jobs, not with [`Storage::save`].
    /// The default implementation returns `None`, so saving a snapshot delays writes.
    fn detach_saver(&mut self) -> Option<Box<dyn SnapshotSaver>> {
        None
    }
}

/// Saves snapshots concurrently with writes. See [`Storage::detach_saver`].
pub trait SnapshotSaver: Send {
    /// Stores a snapshot durably, with the same contract as [`Storage::save`].
    ///
    /// # Errors
    ///
    /// The same as for [`Storage::write`].
    fn save(&mut self, snapshot: &Snapshot) -> Result<(), StorageError>;
}

/// An error from a [`Storage`].
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum StorageError {
    /// The store cannot be opened. Nothing was changed.
    #[error("cannot open {place}: {reason}")]
    Open {
        /// Location of the store.
        place: String,
        /// The underlying error.
        reason: String,
    },
    /// Another process, or another node in this process, has the store open. Stop it first. Nothing was changed.
    #[error("{place} is in use: stop the node that uses it first")]
    InUse {
        /// Location of the store.
        place: String,
    },
    /// The store has an on-disk format that this build cannot read. Nothing was changed.
    #[error("{place} has format {found}, this build reads format {supported}: use the build that wrote it")]
    Format {
        /// Location of the store.
        place: String,
        /// Format of the store.
        found: u32,
        /// Format that this build reads.
        supported: u32,
    },
    /// The store belongs to another node. Configure this node's own data directory. Nothing was changed.
    #[error("{place} belongs to node {} of cluster {:?}, not to node {} of cluster {:?}", found.node, found.cluster.as_str(), expected.node, expected.cluster.as_str())]
    OtherOwner {
        /// Location of the store.
        place: String,
        /// Owner of the store.
        found: Owner,
        /// Node that opened the store.
        expected: Owner,
    },
    /// The store belongs to another node or cluster, whose identity is unknown. Nothing was changed.
    #[error("{place} belongs to another node or another cluster: point the node at its own data directory")]
    Foreign {
        /// Location of the store.
        place: String,
    },
    /// Stored data is corrupt. Nothing was changed.
    ///
    /// Check the disk. Do not replace the store with an older copy while its cluster is running, because the copy lacks
    /// votes and acknowledged entries. [`open_or_quarantine`](crate::storage::open_or_quarantine) quarantines a damaged log, and
    /// the cluster then readmits the node.
    #[error("{place} is damaged: {record}: {reason}; check the disk")]
    Damaged {
        /// Location of the store.
        place: String,
        /// Description of the damaged part of the store.
        record: String,
        /// Description of the damage.
        reason: String,
    },
    /// A restore into the store has failed or was interrupted. Repeat it, or abandon it. Nothing was changed.
    #[error(
        "no node starts in {place}, because a restore did not finish: restore an intact backup, or discard the restore with `restore --abandon`"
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
        /// The underlying error.
        reason: String,
    },
}

impl StorageError {
    /// Returns whether a restart will keep failing until an operator fixes a setting, a file or the binary's version.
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
