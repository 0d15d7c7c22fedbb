//! [`SegmentStorage`], the public wrapper that forwards each call to the type-erased [`SegmentLog`].

use core::marker::PhantomData;
use core::panic::AssertUnwindSafe;

use super::position_cache::PositionCache;
use super::recovery::{Progress, ReadScope};
use super::segment_log::SegmentLog;
use super::sweep::Survey;
use crate::base::id::PartitionId;
use crate::node::{Durable, WriteBatch};
use crate::partition::log::{Logs, Read};
use crate::partition::replica::io::Batch;
use crate::partition::upkeep::{Upkeep, UpkeepResult};
use crate::raft::Snapshot;
use crate::storage::folder::Folder;
use crate::storage::{Owner, SnapshotSaver, Storage, StorageError};

/// Default length of a segment, in bytes. A write batch that needs more gets a longer segment.
const SEGMENT_BYTES: u64 = 16 * 1024 * 1024;

/// The default [`Storage`]: a checksummed write-ahead log in preallocated segment files.
///
/// Each write batch costs one write and one sync. The Raft log and all partition logs share the segments, and snapshots
/// are separate files.
pub struct SegmentStorage<F: Folder> {
    /// The log holds `F` and its files as trait objects, which are never unwind safe by themselves.
    log: AssertUnwindSafe<SegmentLog>,
    /// Makes this type unwind safe only if `F` and its files are.
    folder_types: PhantomData<(F, F::File)>,
}

impl<F: Folder> SegmentStorage<F> {
    /// Opens and fully verifies the log in `folder`, or creates one if there is none.
    ///
    /// `owner` names the node and the cluster that the log must belong to. `salt` is mixed into the checksums. It must be
    /// random and differ between starts, so that clients cannot forge valid log records.
    ///
    /// This reads every segment and keeps an index of every batch in memory. A node starts with [`SegmentStorage::resume`]
    /// instead.
    ///
    /// # Errors
    ///
    /// [`StorageError`] if the log is damaged or unreadable, belongs to another node, or has an unsupported format.
    pub fn open(folder: F, owner: &Owner, salt: u64) -> Result<SegmentStorage<F>, StorageError> {
        Self::open_sized(folder, owner, salt, SEGMENT_BYTES)
    }

    /// Opens the log like [`SegmentStorage::open`], with segments of `segment_bytes`. Small segments are useful in
    /// tests.
    ///
    /// # Errors
    ///
    /// The same as for [`SegmentStorage::open`].
    pub fn open_sized(
        folder: F,
        owner: &Owner,
        salt: u64,
        segment_bytes: u64,
    ) -> Result<SegmentStorage<F>, StorageError> {
        SegmentLog::open(Box::new(folder), owner, salt, segment_bytes, &ReadScope::Everything).map(Self::new)
    }

    /// Opens the log like [`SegmentStorage::open`], but skips the segments that the last checkpoint covers.
    ///
    /// Calls `report_progress` after each segment that it reads. [`Durable::logs`] then contains
    /// [summaries](crate::partition::log::Logs::stored) instead of batches. Damaged partition records are an error only
    /// if the previous process has called [`Storage::verify_at_next_start`].
    ///
    /// # Errors
    ///
    /// The same as for [`SegmentStorage::open`].
    pub fn resume(
        folder: F,
        owner: &Owner,
        salt: u64,
        report_progress: impl Fn(Progress),
    ) -> Result<SegmentStorage<F>, StorageError> {
        Self::resume_sized(folder, owner, salt, SEGMENT_BYTES, report_progress)
    }

    /// Opens the log like [`SegmentStorage::resume`], with segments of `segment_bytes`.
    ///
    /// # Errors
    ///
    /// The same as for [`SegmentStorage::open`].
    pub fn resume_sized(
        folder: F,
        owner: &Owner,
        salt: u64,
        segment_bytes: u64,
        report_progress: impl Fn(Progress),
    ) -> Result<SegmentStorage<F>, StorageError> {
        SegmentLog::open(
            Box::new(folder),
            owner,
            salt,
            segment_bytes,
            &ReadScope::SinceCheckpoint(&report_progress),
        )
        .map(Self::new)
    }

    /// Sets the size of the in-memory index that caches the positions of batches, in bytes. The default is 64 MiB.
    ///
    /// With a smaller cache, reads of old records scan segments more often.
    #[must_use]
    pub fn with_index_bytes(mut self, bytes: usize) -> SegmentStorage<F> {
        self.log.position_cache = PositionCache::new(bytes);
        self
    }

    /// Returns the number of flipped bits that were corrected in memory while opening the log.
    ///
    /// The background [scrub](crate::partition::upkeep) repairs them on disk.
    #[must_use]
    pub fn corrected_bits(&self) -> usize {
        self.log.corrected_bits
    }

    /// Reads every segment, verifies every checksum, and counts the batches and bytes of each partition log.
    ///
    /// Unlike [`SegmentStorage::open`], this needs no memory for each batch.
    ///
    /// # Errors
    ///
    /// [`StorageError::Damaged`] for the first damage, even if it is in deleted data.
    pub fn survey(&self) -> Result<Survey, StorageError> {
        self.log.survey()
    }

    fn new(log: SegmentLog) -> SegmentStorage<F> {
        SegmentStorage { log: AssertUnwindSafe(log), folder_types: PhantomData }
    }
}

// Every method must be forwarded, including those that have a default implementation.
#[deny(clippy::missing_trait_methods)]
impl<F: Folder> Storage for SegmentStorage<F> {
    fn recover(&mut self) -> Result<Durable, StorageError> {
        self.log.recover()
    }

    fn write(&mut self, batch: &WriteBatch) -> Result<(), StorageError> {
        self.log.write(batch)
    }

    fn read(&mut self, read: &Read) -> Result<Vec<Batch>, StorageError> {
        self.log.read(read)
    }

    fn read_all(
        &mut self,
        logs: &Logs<()>,
        visit: &mut dyn FnMut(PartitionId, Batch) -> bool,
    ) -> Result<(), StorageError> {
        self.log.read_all(logs, visit)
    }

    fn upkeep(&mut self, task: &Upkeep) -> Result<UpkeepResult, StorageError> {
        self.log.upkeep(task)
    }

    fn regains_room(&mut self) -> bool {
        self.log.regains_room()
    }

    fn verify_at_next_start(&mut self) {
        self.log.verify_at_next_start();
    }

    fn save(&mut self, snapshot: &Snapshot) -> Result<(), StorageError> {
        self.log.save(snapshot)
    }

    fn tidy(&mut self) -> Result<bool, StorageError> {
        self.log.tidy()
    }

    fn finish(&mut self) -> Result<(), StorageError> {
        self.log.finish()
    }

    fn detach_saver(&mut self) -> Option<Box<dyn SnapshotSaver>> {
        self.log.detach_saver()
    }
}
