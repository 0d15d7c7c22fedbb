//! Snapshots, each in its own file next to the segments.
//!
//! ```text
//!   snapshot-<index>-<term>:   length of the state (8 bytes) │ XXH3-64 of the state (8 bytes) │ the state
//! ```
//!
//! The *state* is the serialized state machine.
//!
//! A file is written under another name, synced, and then renamed. So a file with the name of a snapshot is
//! complete. The log records which snapshot is the current one.
//!
//! The background [scrub](super::scrub) verifies the checksum of the current snapshot in steps. One such pass is a *check*.

use core::fmt;
use std::io;
use std::sync::{Arc, Mutex};

use bytes::{Bytes, BytesMut};
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use super::folder::DynFolder;
use super::spares::{DISK_FULL_ADVICE, IO_CHUNK_BYTES, Spares, is_disk_full};
use crate::base::primitives::{lock, to_u64, to_usize};
use crate::partition::upkeep::Scrubbed;
use crate::raft::{Membership, Position, Snapshot};
use crate::storage::folder::is_bad_block;
use crate::storage::{SnapshotSaver, StorageError};

/// Length of the header before the state, in bytes.
const SNAPSHOT_HEADER_BYTES: usize = 16;
/// Number of bytes that one step of the scrub verifies.
const CHECK_STEP_BYTES: u64 = 16 * 1024 * 1024;
/// Prefix of the names of complete snapshots.
const COMPLETE_FILES_PREFIX: &str = "snapshot-";
/// Prefix of the names of complete snapshots, of [`TEMPORARY_NAME`] and of [`DISK_FULL_MARKER`].
const ALL_FILES_PREFIX: &str = "snapshot";
/// Name of a file that is not complete yet.
pub(super) const TEMPORARY_NAME: &str = "snapshot.new";

/// Name of an empty file that says that there was no space for the last snapshot. The next snapshot removes it.
const DISK_FULL_MARKER: &str = "snapshot.full";

/// Snapshot files of one node.
pub(super) struct SnapshotFiles {
    folder: Box<dyn DynFolder>,
    snapshot_status: SharedSnapshotStatus,
    /// Files for future segments, which are removed if a snapshot needs their space.
    spares: Spares,
}

impl SnapshotFiles {
    pub(super) fn new(
        folder: Box<dyn DynFolder>,
        snapshot_status: SharedSnapshotStatus,
        spares: Spares,
    ) -> SnapshotFiles {
        SnapshotFiles { folder, snapshot_status, spares }
    }

    /// Reads the snapshot at `position`. `quarantine_prefix` is empty, or the `damaged.<n>.` before the names of a quarantined store.
    pub(super) fn load(
        &self,
        quarantine_prefix: &str,
        position: Position,
        membership: &Membership,
    ) -> Result<Snapshot, StorageError> {
        let name = format!("{quarantine_prefix}{}", snapshot_name(position));
        let damaged_error = |reason: &str| StorageError::Damaged {
            place: self.folder.place(),
            record: name.clone(),
            reason: reason.to_owned(),
        };
        let read_if_intact = || -> io::Result<Option<Bytes>> {
            let file = self.folder.open(&name)?;
            let mut bytes = BytesMut::zeroed(to_usize(file.length()?));
            file.read(0, &mut bytes)?;
            // A truncated file may be shorter than a header.
            let header_end = SNAPSHOT_HEADER_BYTES.min(bytes.len());
            let stored_header = bytes.split_to(header_end);
            let state = bytes.freeze();
            let is_intact = stored_header[..] == header_for(&state)[..];
            Ok(is_intact.then_some(state))
        };
        match read_if_intact() {
            Ok(Some(state)) => Ok(Snapshot { at: position, membership: membership.clone(), state }),
            Ok(None) => Err(damaged_error("its checksum or its length does not match")),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err(damaged_error("it is missing")),
            Err(error) if is_bad_block(&error) => {
                Err(damaged_error(&format!("the disk cannot read it: {error}")))
            }
            Err(error) => Err(self.storage_error(&error)),
        }
    }

    /// Begins to verify the current snapshot, if there is one.
    pub(super) fn begin_check(&self) -> Option<SnapshotCheck> {
        let position = lock(&self.snapshot_status).current?;
        Some(SnapshotCheck { position, hashed_bytes: 0, hasher: Box::default() })
    }

    /// Verifies the next part of the snapshot, and adds the findings to `report`.
    ///
    /// Returns the check to continue with, or `None` if it has ended or another snapshot has become the current one.
    pub(super) fn continue_check(
        &self,
        mut check: SnapshotCheck,
        report: &mut Scrubbed,
    ) -> Option<SnapshotCheck> {
        if lock(&self.snapshot_status).current != Some(check.position) {
            return None;
        }
        let name = snapshot_name(check.position);
        match self.check_next_part(&name, &mut check, report) {
            Ok(CheckOutcome::Unfinished) => return Some(check),
            Ok(CheckOutcome::Intact) => {}
            Err(error) if error.kind() != io::ErrorKind::NotFound && !is_bad_block(&error) => {
                tracing::warn!(%error, "the scrub cannot read {name}");
            }
            // The remaining errors are a missing file and a bad block.
            Ok(CheckOutcome::Damaged) | Err(_) => {
                tracing::error!(
                    "{name} in {} is damaged, and will be replaced; check the disk",
                    self.folder.place()
                );
                metrics::counter!("rivven_damage_found_total").increment(1);
                report.is_snapshot_damaged = true;
            }
        }
        None
    }

    /// Hashes up to [`CHECK_STEP_BYTES`] more of the state. At its end, compares the result with the header.
    fn check_next_part(
        &self,
        name: &str,
        check: &mut SnapshotCheck,
        report: &mut Scrubbed,
    ) -> io::Result<CheckOutcome> {
        let file = self.folder.open(name)?;
        let file_length = file.length()?;
        let header_length = to_u64(SNAPSHOT_HEADER_BYTES);
        if file_length < header_length {
            return Ok(CheckOutcome::Damaged);
        }
        let state_length = file_length - header_length;
        let step_end = state_length.min(check.hashed_bytes + CHECK_STEP_BYTES);
        let mut buffer = Vec::new();
        while check.hashed_bytes < step_end {
            buffer.resize(to_usize(step_end - check.hashed_bytes).min(IO_CHUNK_BYTES), 0);
            file.read(header_length + check.hashed_bytes, &mut buffer)?;
            check.hasher.update(&buffer);
            check.hashed_bytes += to_u64(buffer.len());
            report.bytes += to_u64(buffer.len());
        }
        if check.hashed_bytes < state_length {
            report.remaining_bytes += state_length - check.hashed_bytes;
            return Ok(CheckOutcome::Unfinished);
        }
        let mut stored_header = [0; SNAPSHOT_HEADER_BYTES];
        file.read(0, &mut stored_header)?;
        let is_intact = stored_header == encode_header(state_length, check.hasher.digest());
        Ok(if is_intact { CheckOutcome::Intact } else { CheckOutcome::Damaged })
    }

    /// Saves the snapshot that a write batch refers to, unless this process has saved it already.
    ///
    /// A file of that name does not count if an earlier process has written it. That process may have had another state
    /// machine, and may have ended before the batch was durable.
    pub(super) fn ensure_saved(&mut self, snapshot: &Snapshot) -> Result<(), StorageError> {
        if lock(&self.snapshot_status).last_saved == Some(snapshot.at) { Ok(()) } else { self.save(snapshot) }
    }

    /// Checks whether an earlier process had no space for its last snapshot.
    pub(super) fn has_disk_full_marker(&self) -> io::Result<bool> {
        Ok(self.folder.list()?.iter().any(|name| name == DISK_FULL_MARKER))
    }

    /// Removes the complete snapshots other than the current one, which otherwise stay until the next save.
    ///
    /// The caller must make sure that no newer snapshot is saved and still waits for the write batch that makes it current.
    pub(super) fn remove_obsolete(&self) -> io::Result<()> {
        self.remove_all_but_current(COMPLETE_FILES_PREFIX)
    }

    /// Writes a snapshot to its file. It becomes the current one only when a write batch refers to it.
    pub(super) fn save(&mut self, snapshot: &Snapshot) -> Result<(), StorageError> {
        let result = self.write_or_free_spares(snapshot);
        if result.is_err() {
            // The size is recorded for any error. A node that considers its disk full retries only when this much space is free.
            lock(&self.snapshot_status).failed_snapshot_bytes = Some(to_u64(snapshot.state.len()));
        }
        result
    }

    /// Writes a snapshot. While the disk is full, it removes one spare file after the other, and tries again.
    fn write_or_free_spares(&mut self, snapshot: &Snapshot) -> Result<(), StorageError> {
        loop {
            let disk_full_error = match self.write(snapshot) {
                Ok(()) => return Ok(()),
                Err(error) if is_disk_full(&error) => error,
                Err(error) => return Err(self.storage_error(&error)),
            };
            // Only a snapshot allows the space of deleted data to be reclaimed, so it has priority over the spare files.
            let has_freed_spare =
                self.spares.remove_one(&*self.folder).map_err(|error| self.storage_error(&error))?;
            if !has_freed_spare {
                // Removing the unfinished file makes space for the marker.
                self.remove_all_but_current(ALL_FILES_PREFIX).map_err(|error| self.storage_error(&error))?;
                self.folder.create(DISK_FULL_MARKER).map_err(|error| self.storage_error(&error))?;
                return Err(StorageError::Failed {
                    place: self.folder.place(),
                    reason: format!("{DISK_FULL_ADVICE} ({disk_full_error})"),
                });
            }
        }
    }

    fn write(&self, snapshot: &Snapshot) -> io::Result<()> {
        self.remove_all_but_current(ALL_FILES_PREFIX)?;
        let mut file = self.folder.create(TEMPORARY_NAME)?;
        file.write(0, &header_for(&snapshot.state))?;
        let mut offset = to_u64(SNAPSHOT_HEADER_BYTES);
        for (chunk_number, chunk) in snapshot.state.chunks(IO_CHUNK_BYTES).enumerate() {
            // Each chunk is synced before the next, so that the syncs of the log do not wait for the whole snapshot.
            if chunk_number > 0 {
                file.sync()?;
            }
            file.write(offset, chunk)?;
            offset += to_u64(chunk.len());
        }
        file.sync()?;
        self.folder.rename(TEMPORARY_NAME, &snapshot_name(snapshot.at))?;
        self.folder.sync()?;
        let mut snapshot_status = lock(&self.snapshot_status);
        snapshot_status.last_saved = Some(snapshot.at);
        snapshot_status.failed_snapshot_bytes = None;
        Ok(())
    }

    /// Removes all files with this prefix, except the current snapshot.
    fn remove_all_but_current(&self, prefix: &str) -> io::Result<()> {
        let current_name = lock(&self.snapshot_status).current.map(snapshot_name);
        for file_name in self.folder.list()? {
            let is_current = current_name.as_ref() == Some(&file_name);
            if file_name.starts_with(prefix) && !is_current {
                self.folder.remove(&file_name)?;
            }
        }
        Ok(())
    }

    fn storage_error(&self, error: &io::Error) -> StorageError {
        StorageError::Failed { place: self.folder.place(), reason: error.to_string() }
    }
}

impl SnapshotSaver for SnapshotFiles {
    fn save(&mut self, snapshot: &Snapshot) -> Result<(), StorageError> {
        SnapshotFiles::save(self, snapshot)
    }
}

fn snapshot_name(position: Position) -> String {
    format!("snapshot-{:016x}-{:016x}", position.index.value(), position.term.value())
}

fn header_for(state: &[u8]) -> [u8; SNAPSHOT_HEADER_BYTES] {
    encode_header(to_u64(state.len()), xxh3_64(state))
}

fn encode_header(state_length: u64, checksum: u64) -> [u8; SNAPSHOT_HEADER_BYTES] {
    let mut header = [0; SNAPSHOT_HEADER_BYTES];
    let (length_field, checksum_field) = header.split_at_mut(size_of::<u64>());
    length_field.copy_from_slice(&state_length.to_le_bytes());
    checksum_field.copy_from_slice(&checksum.to_le_bytes());
    header
}

/// The result of verifying a part of a snapshot.
enum CheckOutcome {
    Unfinished,
    Intact,
    Damaged,
}

/// The progress of the scrub through a snapshot.
pub(super) struct SnapshotCheck {
    /// Index and term of the snapshot.
    position: Position,
    /// Bytes of the state that the hasher has seen.
    hashed_bytes: u64,
    hasher: Box<Xxh3>,
}

impl fmt::Debug for SnapshotCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SnapshotCheck")
            .field("at", &self.position)
            .field("read", &self.hashed_bytes)
            .finish_non_exhaustive()
    }
}

/// The status that the storage thread shares with the thread of the [`SnapshotSaver`].
pub(super) type SharedSnapshotStatus = Arc<Mutex<SnapshotStatus>>;

#[derive(Debug, Default)]
pub(super) struct SnapshotStatus {
    /// Position of the current snapshot, which is the one that the log refers to. Saving another snapshot must not remove it.
    pub(super) current: Option<Position>,
    /// Position of the last snapshot that this process has saved.
    pub(super) last_saved: Option<Position>,
    /// Length of the last snapshot if its save has failed. It is reset when a save succeeds, or the disk has that much space.
    pub(super) failed_snapshot_bytes: Option<u64>,
}
