//! A database as a sequence of parts, for a backup.
//!
//! The parts are the revision of the rows, the journal records after the node's snapshot, and the rows. The database
//! counts as incomplete until the last part is restored. A database that is copied as a file has only the chunks of that
//! file.
//!
//! A *call* is a command or another event that changes the database, and a journal *record* holds consecutive calls. A
//! [`Revision`] identifies the state after a sequence of calls. The *head* is the revision of the rows, and the node's *position*
//! is the revision that its log has reached. The *spool* is a file beside the database that receives a copy.
//!
//! The Raft log of a backup normally *leads to* the rows: its snapshot and its entries produce them. If the node was fetching
//! its state, it does not, and the backup begins with an [anchor](journal::Anchor).

use core::time::Duration;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::database::{CopyMethod, DatabaseResult};
use super::engine::{Engine, catch_failure};
use super::error::DatabaseError;
use super::handle::DatabaseHandle;
use super::import::ImportPhase;
use super::journal::{
    self, CommitRecord, FROM_BACKUP, Header, Phase, Revision, UNKNOWN_TIME, decode_checksummed,
    encode_checksummed, len_u64,
};
use super::messages::{FileChunk, Rows};
use super::readers::{DatabaseReader, Reader};
use super::source::{hash_rows, read_file, read_rows};
use super::transaction::SyncMode;
use crate::application::rules::FIRST_VERSION;
use crate::application::state_machine::context::Context;
use crate::application::state_machine::panics::CallError;
use crate::base::id::LogIndex;

/// The ID of the file in a backup. Only a transfer has to tell copies apart.
const BACKUP_FILE_ID: u64 = 0;
const CORRUPT_JOURNAL_MESSAGE: &str = "its journal is corrupt";

/// One part of a backup.
#[derive(Debug, Deserialize, Serialize)]
enum Part {
    /// Revision of the rows.
    Head(Revision),
    /// A record of the journal.
    Record(CommitRecord),
    Rows {
        rows: Rows,
        is_last: bool,
    },
    File(FileChunk),
    /// Comes first if the log of the backup does not lead to the rows.
    Anchor {
        /// Revision of the node's snapshot.
        snapshot: Revision,
        /// Version of the rows.
        version: u16,
        /// Cluster time of the rows.
        time: Duration,
    },
}

/// Reads a view of a database as the parts of a backup.
pub(crate) struct Archive {
    reader: Arc<Reader>,
    /// The revision of the node's snapshot, if its log does not lead to the rows. `None` once the anchor is read.
    unread_anchor_snapshot: Option<Revision>,
    /// Position in the journal: the number of calls before the next record to be read.
    cursor_call_count: u64,
    next_stage: Stage,
}

/// What an archive reads next.
#[derive(Clone)]
enum Stage {
    Head,
    /// The remaining records of the journal, and then the rows.
    RecordsThenRows {
        after_key: Option<Bytes>,
    },
    File {
        offset: u64,
    },
    End,
}

impl Archive {
    /// Reads the next part, with about `target_bytes` bytes of rows. Returns `None` at the end.
    pub(crate) fn next_part(&mut self, target_bytes: usize) -> Result<Option<Bytes>, CallError> {
        let part = catch_failure(|| self.read_part(target_bytes))?;
        Ok(part.map(|part| encode_checksummed(&part).into()))
    }

    /// Returns whether the node has revoked the view. An error of `next_part` then does not mean that the database failed.
    pub(crate) fn is_revoked(&self) -> bool {
        self.reader.is_revoked()
    }

    fn read_part(&mut self, target_bytes: usize) -> DatabaseResult<Option<Part>> {
        if let Some(snapshot) = self.unread_anchor_snapshot.take() {
            return Ok(Some(Part::Anchor { snapshot, version: self.reader.version, time: self.reader.time }));
        }
        let part = match self.next_stage.clone() {
            Stage::Head => {
                self.next_stage = Stage::RecordsThenRows { after_key: None };
                Part::Head(self.reader.revision)
            }
            Stage::RecordsThenRows { .. } if self.has_unread_records() => {
                Part::Record(self.read_next_record()?)
            }
            Stage::RecordsThenRows { after_key } => {
                let chunk = read_rows(&self.reader, after_key, target_bytes)?;
                self.next_stage = if chunk.is_last {
                    Stage::End
                } else {
                    Stage::RecordsThenRows { after_key: chunk.last_key() }
                };
                Part::Rows { rows: chunk.rows, is_last: chunk.is_last }
            }
            Stage::File { offset } => {
                // A restore needs the records in the file, too, so check that all of them are intact.
                while self.has_unread_records() {
                    self.read_next_record()?;
                }
                let chunk = read_file(&self.reader, BACKUP_FILE_ID, offset, target_bytes)?;
                let end_offset = offset + len_u64(&chunk.bytes);
                self.next_stage = if end_offset < chunk.file.length {
                    Stage::File { offset: end_offset }
                } else {
                    Stage::End
                };
                Part::File(chunk)
            }
            Stage::End => return Ok(None),
        };
        Ok(Some(part))
    }

    fn has_unread_records(&self) -> bool {
        self.cursor_call_count < self.reader.revision.call_count
    }

    /// Opens an archive whose journal records begin after `cursor_call_count` calls.
    fn open(engine: &mut Engine, cursor_call_count: u64) -> DatabaseResult<Archive> {
        let next_stage = if engine.settings.copy_method == CopyMethod::File {
            Stage::File { offset: 0 }
        } else {
            Stage::Head
        };
        Ok(Archive {
            reader: engine.open_reader(DatabaseReader::Backup)?,
            unread_anchor_snapshot: None,
            cursor_call_count,
            next_stage,
        })
    }

    fn read_next_record(&mut self) -> DatabaseResult<CommitRecord> {
        let record = self.record_after(self.cursor_call_count)?.ok_or(CORRUPT_JOURNAL_MESSAGE)?;
        self.cursor_call_count = record.end.call_count;
        Ok(record)
    }

    /// Returns the record with the call that follows `call_count` calls, or `None` if that record is missing or corrupt.
    fn record_after(&self, call_count: u64) -> DatabaseResult<Option<CommitRecord>> {
        let view = self.reader.view()?;
        journal::record_after(&view, call_count)
    }

    /// Skips the records that end at or before a log index, by bisection.
    ///
    /// A corrupt record is harmless if an intact one after it is skipped, too, since the backup then needs neither.
    fn skip_records_through(&mut self, index: LogIndex) -> DatabaseResult<()> {
        let mut search_end_call_count = self.reader.revision.call_count;
        let mut is_last_skipped_intact = true;
        while self.cursor_call_count < search_end_call_count {
            let middle_call_count = self.cursor_call_count.midpoint(search_end_call_count);
            match self.record_after(middle_call_count)? {
                Some(record) if record.end.index > index => search_end_call_count = middle_call_count,
                Some(record) => {
                    self.cursor_call_count = record.end.call_count;
                    is_last_skipped_intact = true;
                }
                // The record is corrupt, so its end is unknown. Skip one call.
                None => {
                    self.cursor_call_count = middle_call_count + 1;
                    is_last_skipped_intact = false;
                }
            }
        }
        if is_last_skipped_intact { Ok(()) } else { Err(CORRUPT_JOURNAL_MESSAGE.into()) }
    }
}

/// Writes the parts of a backup into a database.
pub(crate) struct Restorer {
    handle: DatabaseHandle,
    /// Version of the rows, if the backup has an anchor.
    anchor_version: Option<u16>,
    /// Cluster time of the rows, or [`UNKNOWN_TIME`] if the backup has no anchor.
    anchor_time: Duration,
}

impl Restorer {
    /// Stores the next part. The backup replaces all rows, even newer ones. `version_at` returns the active version at an
    /// index of the backup's log.
    pub(crate) fn restore_part(
        &mut self,
        encoded_part: &[u8],
        version_at: impl FnOnce(LogIndex) -> DatabaseResult<u16>,
    ) -> Result<(), DatabaseError> {
        let part = decode_checksummed(encoded_part);
        let is_file = matches!(part, Some(Part::File(_)));
        let result = self.handle.run_guarded(|engine| {
            match part.ok_or("the backup has an unknown format")? {
                Part::Anchor { snapshot, version, time } => {
                    engine.replay_position.advance_to(snapshot);
                    self.anchor_version = Some(version);
                    self.anchor_time = time;
                }
                Part::Head(head) => {
                    let version = match self.anchor_version {
                        Some(version) => version,
                        None => version_at(head.index)?,
                    };
                    engine.discard_spool()?;
                    engine.begin_copy(head, version, self.anchor_time, FROM_BACKUP)?;
                    if self.anchor_version.is_some() {
                        engine.write_anchor()?;
                    }
                }
                Part::Record(record) => {
                    let encoded = encode_checksummed(&record);
                    // The journal begins at the first record of the backup.
                    engine.header.base_call_count =
                        engine.header.base_call_count.min(record.start.call_count);
                    engine.header.journal_bytes += len_u64(&encoded);
                    engine.commit_record(record.end.call_count, encoded, SyncMode::IfDue)?;
                }
                Part::Rows { rows, is_last } => {
                    let phase = if is_last { Phase::Complete } else { engine.header.phase.clone() };
                    engine.add_rows(&rows, phase)?;
                    engine.commit(SyncMode::forced_if(is_last))?;
                }
                Part::File(chunk) => engine.restore_file(&chunk)?,
            }
            // The restored rows need not belong to the history of the next snapshot that this state machine gets.
            engine.replay_position.mark_untrusted();
            Ok(())
        });
        // If a file cannot be installed, the cause may be the backup rather than the database's disk.
        result.map_err(|error| if is_file { DatabaseError::Restore(error.message) } else { error.into() })
    }
}

impl Engine {
    fn restore_file(&mut self, chunk: &FileChunk) -> DatabaseResult<()> {
        if !self.space.is_user_directory {
            return Err("the backup has the file of a database, which needs `Stored::directory`".into());
        }
        let is_stored = self.receive_file(FROM_BACKUP, chunk)?;
        if !is_stored {
            return Err(match self.incoming_transfer.missing_bytes {
                Some(missing_bytes) => format!(
                    "the backup needs {missing_bytes} more bytes, so add space or move the database away"
                )
                .into(),
                None => "the pieces of the backup are not consecutive".into(),
            });
        }
        if self.has_complete_spool() {
            // The spool has the whole file now. Only a successful installation makes the database trusted again.
            self.replay_position.mark_untrusted();
            if let Err(error) = self.install_spool() {
                // No later start may install a file that the database has refused.
                self.discard_spool()?;
                return Err(error);
            }
            if !self.replay_position.is_trusted() {
                return Err("the restored file cannot be read back".into());
            }
        }
        Ok(())
    }
}

impl DatabaseHandle {
    /// Opens an archive for the backup of a stopped node, whose snapshot has been restored and whose log ends at
    /// `last_index`.
    pub(crate) fn archive_stopped_node(&self, last_index: LogIndex) -> Result<Archive, CallError> {
        self.run_guarded(|engine| match engine.find_gap(last_index)? {
            None => Archive::open(engine, engine.replay_position.revision().call_count),
            // The log does not lead to the rows, so the backup gets an anchor instead of records.
            Some(_gap) => {
                let mut archive = Archive::open(engine, engine.header.head.call_count)?;
                archive.unread_anchor_snapshot = Some(engine.replay_position.revision());
                Ok(archive)
            }
        })
    }

    /// Opens an archive with the rows, and the records after `snapshot_index`. Returns `None` unless the node's position is
    /// the head of the database.
    pub(crate) fn archive_after(&self, snapshot_index: LogIndex) -> Result<Option<Archive>, CallError> {
        let open_archive = |engine: &mut Engine| {
            if !engine.is_at_head() {
                return Ok(None);
            }
            Archive::open(engine, engine.header.base_call_count).map(Some)
        };
        let Some(mut archive) = self.commit_and_read(open_archive)? else { return Ok(None) };
        catch_failure(|| archive.skip_records_through(snapshot_index))?;
        Ok(Some(archive))
    }

    /// Reads all rows, and returns their size in bytes.
    pub(crate) fn measure_rows(&self) -> Result<u64, CallError> {
        self.commit_and_read(|engine| {
            let reader = engine.open_reader(DatabaseReader::Backup)?;
            // Hashing the rows also measures them.
            Ok(hash_rows(&reader)?.bytes)
        })
    }

    pub(crate) fn restorer(&self) -> Restorer {
        Restorer { handle: self.clone(), anchor_version: None, anchor_time: UNKNOWN_TIME }
    }

    /// Redirects the next snapshot and all further calls to the [importer](super::import): the in-memory state machine whose
    /// state moves into the database.
    pub(crate) fn begin_import(&self) {
        self.lock().import_phase = ImportPhase::Started;
    }

    /// Gives the importer's state a revision, as if one call at this index had produced it.
    pub(crate) fn assign_import_revision(&self, index: LogIndex, version: u16) -> Result<(), CallError> {
        self.run_guarded(|engine| {
            if engine.import_phase != ImportPhase::Loaded {
                return Ok(());
            }
            let Some(importer) = &mut engine.importer else { return Ok(()) };
            // Replacing a file cannot be rolled back, so a failed import would lose the old state.
            if engine.settings.copy_method == CopyMethod::File && engine.header.head.has_calls() {
                return Err("an import needs an empty database; move this one away".into());
            }
            let chain_hash = xxh3_64_with_seed(&importer.snapshot(), index.value());
            engine.move_to_snapshot(Revision { call_count: 1, chain_hash, index }, version);
            Ok(())
        })
    }

    /// Restores a backup that has no database: resets the database to its initial data, and imports the importer's state,
    /// if any.
    pub(crate) fn reset_and_import(&self) -> Result<(), DatabaseError> {
        let is_import = self.lock().import_phase == ImportPhase::Loaded;
        let result = self.run_guarded(|engine| {
            engine.discard_spool()?;
            if engine.settings.copy_method == CopyMethod::Rows {
                // An empty copy deletes the rows and the journal.
                engine.begin_copy(Revision::INITIAL, FIRST_VERSION, UNKNOWN_TIME, FROM_BACKUP)?;
                engine.initialize()?;
            } else {
                let is_emptied = engine.replace_with_empty_file()?;
                if !is_emptied {
                    return Err("it is still being read".into());
                }
            }
            let import_phase = core::mem::replace(&mut engine.import_phase, ImportPhase::Off);
            if import_phase == ImportPhase::Loaded
                && let Some(mut importer) = engine.importer.take()
                && let Some(database) = &mut engine.database
            {
                let revision = engine.replay_position.revision();
                let version = engine.replay_position.snapshot_version();
                if version > FIRST_VERSION {
                    // Upgrade the initial data to the version of the imported state.
                    let context = Context::from_index(revision.index);
                    database.raised(&Context { version, ..context })?;
                }
                importer.import(database.as_mut(), version)?;
                engine.header =
                    Header { head: revision, base_call_count: revision.call_count, ..Header::default() };
            }
            engine.commit_header(SyncMode::Force)
        });
        result.map_err(|error| if is_import { DatabaseError::Restore(error.message) } else { error.into() })
    }
}
