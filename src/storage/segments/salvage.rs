//! Salvage: reads the intact parts of a damaged log, without changing it.
//!
//! A *record* here is a record of a segment: one write batch, or the node's state. The records of a partition are the *payload*
//! of a batch.

use super::content::{DecodedRecord, LoadedSegment, SegmentError, read_with_bad_blocks_zeroed};
use super::format::{Record, State};
use super::gap::Gap;
use super::logs::{LocatedChange, PayloadLocation};
use super::record::hash_owner;
use super::recovery::lost_records_error;
use super::replay::apply_to_raft_entries;
use super::snapshots::{SharedSnapshotStatus, SnapshotFiles};
use super::spares::{Spares, segment_name, segment_numbers};
use crate::base::id::PartitionId;
use crate::base::primitives::to_usize;
use crate::base::sorted_map::SortedMap;
use crate::node::{Durable, WriteBatch};
use crate::partition::log::{self, Logs, Read, What};
use crate::partition::records;
use crate::partition::replica::io::Batch;
use crate::raft::{Entry, Snapshot};
use crate::storage::folder::{Folder, folder_error};
use crate::storage::{Owner, Storage, StorageError};

/// A read-only view of the intact parts of a damaged segment log.
///
/// As a [`Storage`], it exposes the Raft log and each partition log up to its first lost entry or batch, and rejects writes.
/// Use it to take a [backup](crate::storage::backup). A node must not start from it, because it may lack votes and
/// acknowledged entries. It keeps about 100 bytes per batch in memory.
pub struct Salvage<F> {
    folder: F,
    /// Prefix of the names of the files, such as `damaged.1.`.
    file_prefix: String,
    /// The node's durable state apart from entries and batches, as far as it could be read.
    state: State,
    /// The Raft entries after the snapshot. Some may be missing.
    entries: Vec<Entry>,
    /// The intact batches of each partition. Some may be missing.
    logs: Logs<PayloadLocation>,
    /// The correct values of the bytes that are wrong in the files.
    corrections: SortedMap<ByteLocation, u8>,
    /// Serial number of the last valid record. `None` before the first one, and after a segment that a [`Gap`] replaces.
    last_serial: Option<u64>,
    /// See [`Salvage::lost_writes`].
    lost_writes: u64,
}

/// The place of a byte in the log.
#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
struct ByteLocation {
    segment: u64,
    offset: u64,
}

impl<F: Folder> Salvage<F> {
    /// Reads the log files whose names start with `prefix`.
    ///
    /// Pass `damaged.1.` for the first [quarantined](crate::storage::quarantine_store) store, or an empty prefix for the
    /// live files.
    ///
    /// # Errors
    ///
    /// [`StorageError`] if there is no such log, if it belongs to another node, or if the whole disk fails.
    pub fn read(folder: F, owner: &Owner, prefix: &str) -> Result<Salvage<F>, StorageError> {
        let file_names = folder.list().map_err(|error| folder_error(&folder, &error))?;
        let unprefixed_names: Vec<String> =
            file_names.iter().filter_map(|name| name.strip_prefix(prefix)).map(str::to_owned).collect();
        let owner_hash = hash_owner(owner);
        let folder_path = folder.place();
        let mut salvage = Salvage {
            folder,
            file_prefix: prefix.to_owned(),
            state: State::default(),
            entries: Vec::new(),
            logs: Logs::default(),
            corrections: SortedMap::new(),
            last_serial: None,
            lost_writes: 0,
        };
        let mut has_valid_record = false;
        for segment_number in segment_numbers(&unprefixed_names) {
            // A gap is a small file that replaces a damaged segment. If that file is damaged too, the segment is read.
            if let Ok(Some(gap)) = Gap::load_with_prefix(&salvage.folder, prefix, segment_number, owner_hash)
            {
                salvage.apply_gap(&gap);
                continue;
            }
            let name = salvage.file_name(segment_number);
            match LoadedSegment::load_file_with_bad_blocks_zeroed(
                &salvage.folder,
                &name,
                segment_number,
                owner_hash,
            ) {
                Ok(mut segment) => {
                    segment.visit_verified_records(segment.length(), |decoded, _file_bytes| {
                        salvage.apply_record(decoded)
                    });
                    has_valid_record |= salvage.last_serial.is_some();
                    for correction in &segment.corrections {
                        let location = ByteLocation { segment: segment_number, offset: correction.offset };
                        salvage.corrections.insert(location, correction.byte);
                    }
                }
                Err(SegmentError::Io(error)) if error.kind() == std::io::ErrorKind::NotFound => {
                    tracing::warn!("{name} is missing, and the file that replaces it is damaged")
                }
                Err(error @ (SegmentError::Io(_) | SegmentError::OtherOwner)) => {
                    return Err(error.into_storage_error(&folder_path, segment_number));
                }
                Err(error @ (SegmentError::Header(_) | SegmentError::Damaged(_))) => {
                    tracing::warn!("{}", error.into_storage_error(&folder_path, segment_number))
                }
            }
        }
        if !has_valid_record {
            let reason = format!("it has no readable file {}log-*", salvage.file_prefix);
            return Err(StorageError::Open { place: folder_path, reason });
        }
        Ok(salvage)
    }

    /// Returns the number of write batches that are damaged, or missing between valid ones.
    #[must_use]
    pub fn lost_writes(&self) -> u64 {
        self.lost_writes
    }

    /// Returns the bounds and all intact batches of each partition log, including the batches after a lost one.
    ///
    /// [`Storage::read`] can read all of these batches.
    #[must_use]
    pub fn logs(&self) -> Logs<()> {
        // A tombstone log is an internal log with the headers of a partition's deleted batches.
        self.logs.map(|_location| ()).without_tombstones()
    }

    fn apply_gap(&mut self, gap: &Gap) {
        let partitions: Vec<PartitionId> = self.logs.iter().map(|(partition, _)| partition).collect();
        for partition in partitions {
            self.logs.change(partition, &gap.change_for(partition));
        }
        self.last_serial = None;
    }

    fn apply_record(&mut self, decoded: DecodedRecord) {
        let serial = decoded.header.serial;
        if let Some(previous_serial) = self.last_serial {
            let skipped_serial_count = serial.saturating_sub(previous_serial + 1);
            self.lost_writes += skipped_serial_count;
        }
        self.last_serial = Some(serial);
        if !decoded.damaged_payload_offsets.is_empty() {
            self.lost_writes += 1;
        }
        for change in decoded.changes() {
            let is_payload_lost = change.batch().is_some_and(|(_, batch)| decoded.lacks_payload_of(batch));
            self.apply_log_change(change, is_payload_lost);
        }
        match decoded.descriptor {
            Record::State(state) => {
                // The state record has the true bounds, which lost records may have changed.
                for bounds in &state.logs {
                    self.logs.change(bounds.partition, &What::Truncate(bounds.end));
                    self.logs.set_offsets(bounds.partition, bounds.start..bounds.end, bounds.high_watermark);
                }
                self.state = state.into_owned();
            }
            Record::Batch(write_batch) => {
                self.state.apply(&write_batch);
                apply_to_raft_entries(&mut self.entries, write_batch);
            }
        }
        let compacted_count =
            self.entries.partition_point(|entry| entry.at.index.value() <= self.state.snapshot_index());
        self.entries.drain(..compacted_count);
    }

    fn apply_log_change(&mut self, change: LocatedChange<'_>, is_payload_lost: bool) {
        match change {
            LocatedChange::Appended(partition, batch) => {
                // A lost record may have truncated the log before this append.
                self.logs.change(partition, &What::Truncate(batch.first));
                if is_payload_lost {
                    // The end of the log advances, but the batch is not added.
                    let log = self.logs.get(partition);
                    let start = log.map(|log| log.start()).unwrap_or_default();
                    let high_watermark = log.map(|log| log.high_watermark()).unwrap_or_default();
                    self.logs.set_offsets(partition, start..batch.end(), high_watermark);
                } else {
                    self.logs.append(partition, batch);
                }
            }
            LocatedChange::Moved(partition, batch) => {
                if !is_payload_lost && let Some(log) = self.logs.get_mut(partition) {
                    // The log may still have obsolete batches at these offsets, if the record that replaced them is lost.
                    log.replace_overlapping(batch);
                }
            }
            LocatedChange::Changed(partition, operation) => self.logs.change(partition, operation),
        }
    }

    /// Returns each partition log up to its first missing batch.
    fn contiguous_logs(&self) -> Logs<()> {
        let mut logs = self.logs();
        for (partition, log) in self.logs.iter() {
            let mut contiguous_end = log.start();
            for batch in log.batches() {
                if batch.first <= contiguous_end {
                    contiguous_end = batch.end();
                }
            }
            logs.change(partition, &What::Truncate(contiguous_end));
        }
        logs
    }

    /// Reads and verifies the payload of the batch that `header` describes.
    fn read_batch(
        &self,
        partition: PartitionId,
        header: &log::Entry<PayloadLocation>,
    ) -> Result<Batch, StorageError> {
        let PayloadLocation { segment, offset, length, .. } = header.records;
        let mut payload = vec![0; to_usize(length)];
        let io_failure = |error: std::io::Error| folder_error(&self.folder, &error);
        let file = self.folder.open(&self.file_name(segment)).map_err(io_failure)?;
        read_with_bad_blocks_zeroed(&file, offset, &mut payload).map_err(io_failure)?;
        let start = ByteLocation { segment, offset };
        let end = ByteLocation { segment, offset: offset + u64::from(length) };
        for (location, correct_byte) in self.corrections.range(start..end) {
            payload[to_usize(location.offset - offset)] = *correct_byte;
        }
        let has_valid_checksum = records::is_sound(&payload);
        if !has_valid_checksum {
            return Err(lost_records_error(self.folder.place(), partition, header.first..header.end()));
        }
        Ok(header.batch(payload.into()))
    }

    fn file_name(&self, segment: u64) -> String {
        format!("{}{}", self.file_prefix, segment_name(segment))
    }

    fn read_only_error(&self) -> StorageError {
        StorageError::Failed { place: self.folder.place(), reason: "a salvaged log is read-only".to_owned() }
    }
}

impl<F: Folder> Storage for Salvage<F> {
    fn recover(&mut self) -> Result<Durable, StorageError> {
        // The snapshot is only read, so its status and the spare files play no part.
        let snapshot_files = SnapshotFiles::new(
            Box::new(self.folder.share()),
            SharedSnapshotStatus::default(),
            Spares::default(),
        );
        let State { boot, standing: formation_state, mut hard_state, snapshot: snapshot_metadata, .. } =
            self.state.clone();
        let snapshot = match snapshot_metadata {
            Some(metadata) => {
                Some(snapshot_files.load(&self.file_prefix, metadata.at, &metadata.membership)?)
            }
            None => None,
        };
        // The Raft log ends before its first missing entry.
        let mut entries: Vec<Entry> = Vec::new();
        for (entry, expected_index) in self.entries.iter().zip(self.state.snapshot_index() + 1..) {
            if entry.at.index.value() != expected_index {
                break;
            }
            entries.push(entry.clone());
        }
        // The hard state may be older or newer than the entries that are left.
        if let Some(snapshot) = &snapshot {
            let last_position = entries.last().map_or(snapshot.at, |entry| entry.at);
            hard_state.commit = hard_state.commit.clamp(snapshot.at.index, last_position.index);
            hard_state.term = hard_state.term.max(last_position.term);
        }
        Ok(Durable {
            boot,
            standing: formation_state,
            snapshot,
            entries,
            hard_state,
            logs: self.contiguous_logs(),
        })
    }

    fn read(&mut self, read: &Read) -> Result<Vec<Batch>, StorageError> {
        let Some(log) = self.logs.get(read.partition) else { return Ok(Vec::new()) };
        log.select(read).map(|header| self.read_batch(read.partition, header)).collect()
    }

    fn write(&mut self, _batch: &WriteBatch) -> Result<(), StorageError> {
        Err(self.read_only_error())
    }

    fn save(&mut self, _snapshot: &Snapshot) -> Result<(), StorageError> {
        Err(self.read_only_error())
    }
}
