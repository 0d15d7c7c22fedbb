//! Salvage: reads the intact parts of a damaged log, without changing it.

use super::content::{DecodedRecord, LoadedSegment, SegmentError, read_with_bad_blocks_zeroed};
use super::format::{Record, State};
use super::gap::Gap;
use super::logs::{LocatedChange, PayloadLocation};
use super::record::hash_owner;
use super::replay::apply_to_raft_entries;
use super::snapshots::{SharedSnapshotStatus, SnapshotFiles};
use super::spares::{Spares, segment_name, segment_numbers};
use crate::base::id::{Offset, PartitionId};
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
/// As a [`Storage`], it exposes the Raft log and each partition log up to its first gap, and rejects writes. Use it to
/// take a [backup](crate::storage::backup). A node must not start from it, because it may lack votes and acknowledged
/// entries. It keeps about 100 bytes per batch in memory.
pub struct Salvage<F> {
    folder: F,
    /// Prefix of the names of the files, such as `damaged.1.`.
    file_prefix: String,
    state: State,
    /// The Raft entries after the snapshot. Some may be missing.
    entries: Vec<Entry>,
    /// The batches of each partition, with gaps.
    logs: Logs<PayloadLocation>,
    /// The correct values of the bytes that are wrong in the files, by segment and offset.
    corrections: SortedMap<(u64, u64), u8>,
    /// Serial number of the last valid record. `None` before the first one, and after a segment that a [`Gap`] replaces.
    last_serial: Option<u64>,
    /// See [`Salvage::lost_writes`].
    lost_writes: u64,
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
        let names = folder.list().map_err(|error| folder_error(&folder, &error))?;
        let names: Vec<String> =
            names.iter().filter_map(|name| Some(name.strip_prefix(prefix)?.to_owned())).collect();
        let place = folder.place();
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
        let mut has_records = false;
        for number in segment_numbers(&names) {
            if let Ok(Some(gap)) =
                Gap::load_with_prefix(&salvage.folder, &salvage.file_prefix, number, hash_owner(owner))
            {
                salvage.apply_gap(&gap);
                continue;
            }
            let name = salvage.file_name(number);
            match LoadedSegment::load_file_with_bad_blocks_zeroed(
                &salvage.folder,
                &name,
                number,
                hash_owner(owner),
            ) {
                Ok(mut content) => {
                    content.scan(content.length(), |decoded, _| salvage.apply(decoded));
                    has_records |= salvage.last_serial.is_some();
                    for correction in &content.corrections {
                        salvage.corrections.insert((number, correction.offset), correction.byte);
                    }
                }
                Err(SegmentError::Io(error)) if error.kind() == std::io::ErrorKind::NotFound => {
                    tracing::warn!("{name} is missing, and the file that replaces it is damaged")
                }
                Err(error @ (SegmentError::Io(_) | SegmentError::OtherOwner)) => {
                    return Err(error.into_storage_error(&place, number));
                }
                Err(error @ (SegmentError::Header(_) | SegmentError::Damaged(_))) => {
                    tracing::warn!("{}", error.into_storage_error(&place, number))
                }
            }
        }
        if !has_records {
            let reason = format!("it has no readable file {}log-*", salvage.file_prefix);
            return Err(StorageError::Open { place, reason });
        }
        Ok(salvage)
    }

    /// Returns the number of write batches that are damaged, or missing between valid ones.
    #[must_use]
    pub fn lost_writes(&self) -> u64 {
        self.lost_writes
    }

    /// Returns the extent and all intact batches of each partition log, including those after a gap.
    ///
    /// [`Storage::read`] can read all of these batches.
    #[must_use]
    pub fn logs(&self) -> Logs<()> {
        self.logs.map(|_| ()).without_tombstones()
    }

    fn apply_gap(&mut self, gap: &Gap) {
        for partition in self.logs.iter().map(|(partition, _)| partition).collect::<Vec<_>>() {
            self.logs.change(partition, &gap.change_for(partition));
        }
        self.last_serial = None;
    }

    fn apply(&mut self, decoded: DecodedRecord) {
        let serial = decoded.header.serial;
        if let Some(previous_serial) = self.last_serial {
            self.lost_writes += serial.saturating_sub(previous_serial + 1);
        }
        self.last_serial = Some(serial);
        if !decoded.damaged_payloads.is_empty() {
            self.lost_writes += 1;
        }
        for change in decoded.changes() {
            let is_lost = change.batch().is_some_and(|(_, entry)| decoded.lacks_payload_of(entry));
            self.apply_log_change(change, is_lost);
        }
        match decoded.record {
            Record::State(state) => {
                for log in &state.logs {
                    self.logs.change(log.partition, &What::Truncate(log.end));
                    self.logs.extend_to(log.partition, log.start..log.end, log.high_watermark);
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

    fn apply_log_change(&mut self, change: LocatedChange<'_>, is_lost: bool) {
        match change {
            LocatedChange::Appended(partition, entry) => {
                // The record that has truncated the log may be lost.
                self.logs.change(partition, &What::Truncate(entry.first));
                if is_lost {
                    // The log grows without the batch, which leaves a gap.
                    let log = self.logs.get(partition);
                    let start = log.map(|log| log.start()).unwrap_or_default();
                    let high_watermark = log.map(|log| log.high_watermark()).unwrap_or_default();
                    self.logs.extend_to(partition, start..entry.end(), high_watermark);
                } else {
                    self.logs.append(partition, entry);
                }
            }
            LocatedChange::Moved(partition, entry) => {
                if !is_lost && let Some(log) = self.logs.get_mut(partition) {
                    // The log may still have obsolete batches at these offsets, if the record that replaced them is lost.
                    log.replace(entry);
                }
            }
            LocatedChange::Changed(partition, what) => self.logs.change(partition, what),
        }
    }

    /// Returns the logs up to their first gaps.
    fn contiguous_logs(&self) -> Logs<()> {
        let mut logs = self.logs();
        let extend_coverage = |covered_end: Offset, next: &log::Entry<_>| {
            if next.first <= covered_end { next.end() } else { covered_end }
        };
        for (partition, log) in self.logs.iter() {
            logs.change(partition, &What::Truncate(log.batches().fold(log.start(), extend_coverage)));
        }
        logs
    }

    fn read_batch(
        &self,
        partition: PartitionId,
        entry: &log::Entry<PayloadLocation>,
    ) -> Result<Batch, StorageError> {
        let PayloadLocation { segment, offset: payload_offset, length, .. } = entry.records;
        let mut bytes = vec![0; entry.records.range().len()];
        let file = self.folder.open(&self.file_name(segment));
        file.and_then(|file| read_with_bad_blocks_zeroed(&file, payload_offset, &mut bytes))
            .map_err(|error| folder_error(&self.folder, &error))?;
        for ((_, offset), correct_byte) in
            self.corrections.range((segment, payload_offset)..(segment, payload_offset + u64::from(length)))
        {
            bytes[to_usize(offset - payload_offset)] = *correct_byte;
        }
        if !records::is_sound(&bytes) {
            return Err(super::recovery::lost_records_error(
                self.folder.place(),
                partition,
                entry.first..entry.end(),
            ));
        }
        Ok(entry.batch(bytes.into()))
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
        let snapshot_files = SnapshotFiles::new(
            Box::new(self.folder.share()),
            SharedSnapshotStatus::default(),
            Spares::default(),
        );
        let State { boot, standing, mut hard_state, snapshot, .. } = self.state.clone();
        let snapshot = match snapshot {
            Some(metadata) => {
                Some(snapshot_files.load(&self.file_prefix, metadata.at, &metadata.membership)?)
            }
            None => None,
        };
        let indexed_entries = self.entries.iter().zip(self.state.snapshot_index() + 1..);
        let consecutive_entries =
            indexed_entries.take_while(|(entry, index)| entry.at.index.value() == *index);
        let entries: Vec<Entry> = consecutive_entries.map(|(entry, _)| entry.clone()).collect();
        // The hard state may be older or newer than the entries that are left.
        if let Some(snapshot_position) = snapshot.as_ref().map(|snapshot| snapshot.at) {
            let last_position = entries.last().map_or(snapshot_position, |entry| entry.at);
            hard_state.commit = hard_state.commit.clamp(snapshot_position.index, last_position.index);
            hard_state.term = hard_state.term.max(last_position.term);
        }
        Ok(Durable { boot, standing, snapshot, entries, hard_state, logs: self.contiguous_logs() })
    }

    fn read(&mut self, read: &Read) -> Result<Vec<Batch>, StorageError> {
        let entries = self.logs.get(read.partition).into_iter().flat_map(|log| log.select(read));
        entries.map(|entry| self.read_batch(read.partition, entry)).collect()
    }

    fn write(&mut self, _batch: &WriteBatch) -> Result<(), StorageError> {
        Err(self.read_only_error())
    }

    fn save(&mut self, _snapshot: &Snapshot) -> Result<(), StorageError> {
        Err(self.read_only_error())
    }
}
