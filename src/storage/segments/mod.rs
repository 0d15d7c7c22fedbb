//! The segment log: a write-ahead log in preallocated files, with one write and one sync per batch.
//!
//! # The problem
//!
//! Every acknowledged command waits for a sync. A general-purpose store needs two or more syncs per commit, and
//! rewrites pages. An append-only log needs neither.
//!
//! # The idea
//!
//! A *segment* is a file that is filled with zeros and synced before its first use. A batch therefore changes neither
//! the length nor the block map of the file, and an `fdatasync` is a single disk write. Each batch is one [`record`].
//! When a segment is full, the next one starts with a *state* record, which holds all durable state except the entries.
//! An old segment is thus needed only for its entries and partition records. Once those are obsolete, its file is
//! recycled under a new number. The [trailer] of a full segment locates its partition records.
//!
//! A *batch* is the node's [`WriteBatch`]. It may contain *partition batches*, whose *payloads* hold the partition records.
//!
//! ```text
//!   log-…1   │ state │ batch │ batch │ batch ░│ trailer │     ░ zeros, or old bytes of a file that is used again
//!   log-…2   │ state │ batch │ batch ░░░░░░░░░░░░░░░░░░░│
//!   spare-…  │ file for a later segment                 │
//!   snapshot-<index>-<term>
//!   checkpoint                                             result of reading the first segments
//! ```
//!
//! # A full disk
//!
//! The disk is full for partition records when only the [reserve](spares) files are left for the next segment. Before that,
//! the log [reclaims](reclamation) as much space as it can. The node [measures](space) the space ahead of its writes, so none of
//! them fails.
//!
//! # Recovery
//!
//! At most one batch is in flight, and the next one is written only when it is durable. A valid record therefore cannot
//! follow an invalid one, unless the disk has lost synced data. The log ends at the first offset without a valid
//! record, *provided that no valid record follows*. If one does, the store is damaged, and reports an error instead of
//! dropping acknowledged batches. This includes a record at the wrong offset, because a misdirected write may have
//! overwritten the last batches.
//!
//! To detect damage to the last batch too, the store *confirms* it with an empty record when the disk is idle and when the
//! store is closed.
//!
//! At startup, a node reads only the segments after the [checkpoint] and those that contain Raft entries. Damage in
//! other segments is found by the [scrub], or when their records are read. Startup also continues past damage that is
//! confined to payloads (see [`replay`]), unless the previous process requested a [verification].

mod checkpoint;
mod content;
mod current;
mod file_names;
mod folder;
mod format;
mod founding;
mod gap;
mod holes;
mod index;
mod logs;
mod mover;
mod position_cache;
mod positions;
mod public;
mod reading;
mod reclamation;
mod record;
mod recovery;
mod replay;
mod salvage;
mod scrub;
mod scrub_ahead;
mod scrub_state;
mod segment_log;
mod snapshots;
mod space;
mod spares;
mod sweep;
mod trailer;
mod verification;

use std::borrow::Cow;
use std::io;
use std::sync::Arc;

use self::current::CurrentSegment;
use self::format::{Record, SnapshotMetadata, State, StoredWriteBatch};
use self::logs::{LogWrites, StoredChange};
use self::positions::BatchPositions;
use self::reading::ReadOutcome;
use self::record::{RECORD_HEADER_BYTES, SEGMENT_HEADER_BYTES, SegmentHeader, padded_record_bytes};
use self::recovery::lost_records_error;
use self::segment_log::SegmentLog;
use self::snapshots::SnapshotFiles;
use super::{SnapshotSaver, Storage, StorageError};
use crate::base::codec;
use crate::base::id::PartitionId;
use crate::base::primitives::{lock, to_u64};
use crate::node::{Durable, WriteBatch};
use crate::partition::log::{self, Logs, Read};
use crate::partition::replica::io::Batch;
use crate::partition::upkeep::{Upkeep, UpkeepResult};
use crate::raft::Snapshot;

pub(crate) use self::file_names::is_store_file;
pub(crate) use self::founding::has_unused_store;
pub use self::public::SegmentStorage;
pub use self::recovery::Progress;
pub use self::salvage::Salvage;
pub use self::sweep::Survey;

/// Maximum length of a record that is written and synced in one call, in bytes.
const SHORT_RECORD_BYTES: usize = 4096;
/// A segment ends early to keep the space for its trailer only if the next record is at most its length divided by this.
const EARLY_ROTATION_DIVISOR: u64 = 4;

impl SegmentLog {
    /// Writes a batch as one record, and makes it durable.
    fn append(&mut self, batch: &WriteBatch) -> io::Result<()> {
        self.append_with(batch, LogWrites::from_changes(&batch.logs))
    }

    /// Writes a batch with `log_writes` in place of its own changes of partition logs. Rotates and releases segments as needed.
    fn append_with(&mut self, batch: &WriteBatch, mut log_writes: LogWrites) -> io::Result<()> {
        if batch.logs.iter().any(log::Change::adds_records) {
            self.ensure_space_for_records(batch)?;
        }
        // Each write also carries some live partition batches out of an old segment, if one is being emptied.
        let has_emptied_segment = self.move_next_batches(&mut log_writes)?;
        // The seal is a checksum of the record without its payloads.
        let has_seal = log_writes.reserve_seal();
        let record = Record::Batch(StoredWriteBatch {
            boot: batch.boot,
            standing: batch.standing.clone(),
            hard_state: batch.hard_state,
            // `snapshot` replaces the Raft log, and `compact` is a snapshot that compacts it.
            snapshot: batch.snapshot.as_ref().map(SnapshotMetadata::from_snapshot),
            compact: batch.compact.as_ref().map(SnapshotMetadata::from_snapshot),
            entries: Cow::Borrowed(&batch.entries),
            logs: Cow::Borrowed(&log_writes.changes),
        });
        self.encode_into_buffer(&record);
        let payloads_start_in_buffer = self.record_buffer.len();
        log_writes.copy_payloads_to(&mut self.record_buffer);
        let has_snapshot = batch.snapshot.is_some() || batch.compact.is_some();
        if !batch.entries.is_empty() && !has_snapshot {
            // On a full disk, Raft entries must leave the end of the segment (the margin) for the next start.
            self.ensure_margin()?;
        }
        let has_written_state_record = self.rotate_if_needed(log_writes.payloads().len())?;
        if has_seal {
            // The seal covers the serial number, which is known only now, because a state record may have taken one.
            let serial = self.current.last_serial + 1;
            logs::write_seal(&mut self.record_buffer[RECORD_HEADER_BYTES..payloads_start_in_buffer], serial);
        }
        if let Some(last_entry) = batch.entries.last() {
            self.current.highest_raft_index =
                self.current.highest_raft_index.max(last_entry.at.index.value());
        }
        let payloads_offset = self.current.end + to_u64(payloads_start_in_buffer);
        self.write_and_sync()?;

        self.is_last_write_confirmed = false;
        self.index_changes(&log_writes, payloads_offset);
        if let Record::Batch(stored_batch) = &record {
            self.state.apply(stored_batch);
        }
        if has_snapshot {
            self.on_snapshot_written()?;
        }
        let may_have_obsolete_segment =
            has_emptied_segment || has_snapshot || logs::may_delete_batches(&log_writes.changes);
        if has_written_state_record || may_have_obsolete_segment {
            self.release_obsolete_segments()?;
        }
        // Without partition logs, a checkpoint saves no time.
        if has_written_state_record && self.index.has_logs() {
            self.checkpointer.start_if_due(self.owner_hash, self.closed_segments.make_contiguous());
        }
        self.preallocate_if_due();
        Ok(())
    }

    /// Adds the changes that were just written to the index and the position cache. Their payloads begin at `payloads_offset`.
    fn index_changes(&mut self, log_writes: &LogWrites, payloads_offset: u64) {
        let mut payloads = log_writes.payloads().iter();
        for change in logs::locate_payloads(&log_writes.changes, self.current.header.number, payloads_offset)
        {
            self.index.apply(&change);
            if let Some((partition, located_batch)) = change.batch() {
                let payload = payloads.next().expect("each batch has a payload");
                self.position_cache.add_batch(partition, located_batch, payload);
            }
        }
    }

    /// Makes the snapshot that the last record names the current one.
    fn on_snapshot_written(&mut self) -> io::Result<()> {
        let segment_number = self.current.header.number;
        let snapshot_position = self.state.snapshot.as_ref().map(|metadata| metadata.at);
        lock(&self.snapshot_status).current = snapshot_position;
        self.spares.set_segments_per_snapshot(segment_number - self.last_compaction_segment);
        self.last_compaction_segment = segment_number;
        // Obsolete snapshots otherwise stay until the next one is saved, but a full disk needs their space now.
        if self.has_reported_full_disk {
            self.snapshot_files.remove_obsolete()?;
        }
        Ok(())
    }

    /// Writes the record in the buffer, and makes it durable.
    ///
    /// Latency monitors and fault injectors watch for separate sync calls. So the sync is merged with the write only where saving
    /// a system call matters: in a burst of short records.
    fn write_and_sync(&mut self) -> io::Result<()> {
        // Only an idle store confirms its last batch with an empty record, so this write is then not part of a burst.
        let follows_idle_time = self.is_last_write_confirmed;
        if follows_idle_time || self.record_buffer.len() > SHORT_RECORD_BYTES {
            self.current.write_record(&mut self.record_buffer)?;
            self.current.file.sync()?;
            return Ok(());
        }
        self.current.write_record_with(&mut self.record_buffer, |file, offset, bytes| {
            self.folder.write_synced(file, offset, bytes)
        })
    }

    /// Makes sure that the current segment begins with a state record, and has space for the record in the buffer.
    ///
    /// The record in the buffer has `payload_count` partition batches. Returns whether a state record was written and synced.
    fn rotate_if_needed(&mut self, payload_count: usize) -> io::Result<bool> {
        // The state record is missing if the segment was created just before a crash.
        let lacks_state = self.current.lacks_state_record();
        let record_length = self.buffered_record_length();
        let rotates_early = self.should_rotate_early(record_length, payload_count)?;
        if !lacks_state && !rotates_early && self.current.has_space_for(record_length) {
            return Ok(false);
        }
        let batch_record = core::mem::take(&mut self.record_buffer);
        self.state.logs = self.index.all_log_bounds();
        self.encode_into_buffer(&Record::State(Cow::Owned(self.state.clone())));
        let state_record_length = self.buffered_record_length();
        if lacks_state {
            // This segment needs a state even if the batch goes to the next one: recovery treats an empty segment as damage,
            // unless it is the last. The write pads its buffer, so it gets a copy, and `rotate` can still use the original.
            self.current.write_state_record(&mut self.record_buffer.clone())?;
        }
        if rotates_early || !self.current.has_space_for(record_length) {
            self.rotate(state_record_length + record_length)?;
        }
        self.record_buffer = batch_record;
        Ok(true)
    }

    /// Returns the length of the record in the buffer, with its header and its padding.
    fn buffered_record_length(&self) -> u64 {
        let body_bytes = self.record_buffer.len() - RECORD_HEADER_BYTES;
        padded_record_bytes(body_bytes)
    }

    /// Returns whether to begin the next segment even if the record fits into this one. May create the file for that segment.
    fn should_rotate_early(&mut self, record_length: u64, payload_count: usize) -> io::Result<bool> {
        if self.is_out_of_space {
            return Ok(false);
        }
        // A segment with holes (damage outside of payloads) can be replaced only after it has ended.
        if self.scrub.has_holes(self.current.header.number) {
            return Ok(true);
        }
        Ok(self.displaces_trailer(record_length, payload_count) && self.try_ensure_next_segment_file()?)
    }

    /// Returns whether a record of `record_length` bytes fits into the current segment, but only in place of its trailer.
    ///
    /// A large record does not count, because the trailer is not worth that much unused space.
    fn displaces_trailer(&self, record_length: u64, payload_count: usize) -> bool {
        let CurrentSegment { length: segment_length, records_start, end, .. } = self.current;
        let Some(positions) = self.position_cache.get(self.current.header.number) else { return false };
        let trailer_length = to_u64(positions.trailer_bytes_max_after(payload_count));
        let record_end = end + record_length;
        let fits_only_without_trailer =
            record_end <= segment_length && record_end + trailer_length > segment_length;
        let has_batch_records = records_start < end;
        let is_small_record = record_length <= segment_length / EARLY_ROTATION_DIVISOR;
        has_batch_records && is_small_record && fits_only_without_trailer
    }

    /// Writes the trailer of the current segment, unless it has no partition batches, is damaged, or has no space.
    fn write_trailer(&mut self) -> io::Result<()> {
        let segment = self.current.info();
        let Some(positions) = self.position_cache.get(segment.number) else { return Ok(()) };
        let is_damaged = positions.has_damage || !positions.corrections.is_empty();
        if !positions.has_batches() || is_damaged {
            return Ok(());
        }
        let Some(trailer) = trailer::encode(positions, self.owner_hash, &segment) else {
            return Ok(());
        };
        self.current.file.write(trailer.offset, &trailer.bytes)?;
        self.current.file.sync()
    }

    /// Replaces the content of the buffer with a record, whose header is left empty.
    fn encode_into_buffer(&mut self, record: &Record<'_>) {
        self.record_buffer.clear();
        self.record_buffer.resize(RECORD_HEADER_BYTES, 0);
        codec::encode_into(record, &mut self.record_buffer);
    }

    /// Begins the next segment with the state record in the buffer. The segment has space for at least `needed_bytes` of records.
    fn rotate(&mut self, needed_bytes: u64) -> io::Result<()> {
        self.write_trailer()?;
        let header = SegmentHeader {
            number: self.current.header.number + 1,
            salt: self.salt,
            owner_hash: self.owner_hash,
        };
        let length = self.segment_bytes.max(SEGMENT_HEADER_BYTES + needed_bytes);
        let mut spare = self.spares.take(length);
        if spare.is_none() {
            // A background job may be about to finish a spare file.
            self.preallocator.wait();
            spare = self.spares.take(length);
        }
        let next_segment = CurrentSegment::create(
            &*self.folder,
            header,
            length,
            spare,
            self.current.last_serial,
            self.current.last_checksum,
        )?;
        let previous_segment = core::mem::replace(&mut self.current, next_segment);
        self.closed_segments.push_back(previous_segment.info());
        // The permission to use the margin applied only to the previous segment.
        self.is_margin_reduced = false;
        self.position_cache.add_current(header.number, BatchPositions::default());
        self.current.write_state_record(&mut self.record_buffer)
    }

    fn storage_error(&self, error: &io::Error) -> StorageError {
        StorageError::Failed { place: self.folder.place(), reason: error.to_string() }
    }
}

impl Record<'_> {
    /// Returns its changes of partition logs.
    fn log_changes(&self) -> &[StoredChange] {
        match self {
            Record::State(_) => &[],
            Record::Batch(stored_batch) => &stored_batch.logs,
        }
    }
}

impl State {
    /// Returns the last Raft index that the snapshot covers, or 0 without a snapshot.
    fn snapshot_index(&self) -> u64 {
        self.snapshot.as_ref().map_or(0, |metadata| metadata.at.index.value())
    }

    fn apply(&mut self, batch: &StoredWriteBatch<'_>) {
        self.boot = batch.boot.unwrap_or(self.boot);
        self.hard_state = batch.hard_state.unwrap_or(self.hard_state);
        if let Some(formation_state) = &batch.standing {
            self.standing = formation_state.clone();
        }
        if let Some(installed_snapshot) = &batch.snapshot {
            self.snapshot = Some(installed_snapshot.clone());
            self.last_index = installed_snapshot.at.index;
        }
        if let Some(compaction_snapshot) = &batch.compact {
            self.snapshot = Some(compaction_snapshot.clone());
        }
        if let Some(last_entry) = batch.entries.last() {
            self.last_index = last_entry.at.index;
        }
    }
}

impl Storage for SegmentLog {
    fn recover(&mut self) -> Result<Durable, StorageError> {
        if let Some(durable) = self.recovered_state.take() {
            return Ok(durable);
        }
        // An empty store can be recovered twice: a restore of a backup does so after its caller may have checked the store.
        if self.state == State::default() && self.index.total_live_bytes() == 0 {
            return Ok(Durable::default());
        }
        Err(StorageError::Open {
            place: self.folder.place(),
            reason: "its state was already recovered; use the result of the first `recover` or of \
                     `open_or_quarantine`, or open the store again"
                .to_owned(),
        })
    }

    fn write(&mut self, batch: &WriteBatch) -> Result<(), StorageError> {
        // A snapshot is usually saved before the batch that names it, but the first one of a new cluster is not.
        if let Some(snapshot) = &batch.snapshot {
            self.snapshot_files.ensure_saved(snapshot)?;
        }
        self.append(batch).map_err(|error| self.storage_error(&error))
    }

    fn read(&mut self, read: &Read) -> Result<Vec<Batch>, StorageError> {
        let result = match self.read_batches(read) {
            Ok(ReadOutcome::Batches(batches)) => Ok(batches),
            Ok(ReadOutcome::Lost(lost_offsets)) => {
                Err(lost_records_error(self.folder.place(), read.partition, lost_offsets))
            }
            Err(io_error) => Err(self.storage_error(&io_error)),
        };
        // The scrub verifies the segment of a failed read next.
        if result.is_err()
            && let Some(extent) = self.index.extents_from(read.partition, read.from).next()
        {
            self.scrub.mark_suspect(extent.segment);
        }
        result
    }

    fn read_all(
        &mut self,
        _: &Logs<()>,
        visit: &mut dyn FnMut(PartitionId, Batch) -> bool,
    ) -> Result<(), StorageError> {
        // A sweep reads the batches of all partitions in one pass over the segments.
        self.visit_all_batches(visit)
    }

    fn upkeep(&mut self, task: &Upkeep) -> Result<UpkeepResult, StorageError> {
        let result = match task {
            Upkeep::Scrub => self.scrub_step().map(UpkeepResult::Scrubbed),
            Upkeep::Repair { partition, batches } => self.repair(*partition, batches),
            Upkeep::Measure { logs: partitions } => self.measure(partitions).map(UpkeepResult::Measured),
        };
        result.map_err(|error| self.storage_error(&error))
    }

    fn regains_room(&mut self) -> bool {
        self.recheck_space()
    }

    fn verify_at_next_start(&mut self) {
        if let Err(error) = verification::request(&*self.folder, self.state.boot) {
            tracing::warn!(%error, "cannot request a verification; the next start keeps the damaged records");
        }
    }

    fn save(&mut self, snapshot: &Snapshot) -> Result<(), StorageError> {
        self.snapshot_files.save(snapshot)
    }

    fn tidy(&mut self) -> Result<bool, StorageError> {
        self.reclaim_step().map_err(|error| self.storage_error(&error))
    }

    fn finish(&mut self) -> Result<(), StorageError> {
        self.confirm_last_write().map_err(|error| self.storage_error(&error))
    }

    fn detach_saver(&mut self) -> Option<Box<dyn SnapshotSaver>> {
        Some(Box::new(SnapshotFiles::new(
            self.folder.clone_handle(),
            Arc::clone(&self.snapshot_status),
            self.spares.clone(),
        )))
    }
}

#[cfg(test)]
mod tests;
