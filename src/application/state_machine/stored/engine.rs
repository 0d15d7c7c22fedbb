//! Applies calls to a database in batches, and answers those that it already contains from its journal.
//!
//! A *call* is a command, a timer, the end of a session, a new version or a recovery. The *head* is the revision of the
//! database's rows. The *position* is the revision that the node's log has reached, which is lower during a replay.
//! [`position`](super::position) defines when a database is *usable* and *trusted*.
//!
//! The journal consists of numbered *records*. Apart from the header and the anchor, each has the calls of one commit, and its
//! number is the call count after them.
//!
//! [`Engine`] is the node's wrapper of a database. The user's redb or SQLite is called the *storage engine*.

use core::time::Duration;
use std::sync::Arc;

use bytes::Bytes;

use super::database::{Database, DatabaseResult, JournalChange};
use super::error::DatabaseError;
use super::import::{AnyDatabase, ImportPhase, Importer, STATE_IN_MEMORY_ERROR};
use super::incoming::IncomingTransfer;
use super::journal::{
    self, ANCHOR_RECORD, Anchor, Call, CallKind, CommitRecord, FORMAT_VERSION, HEADER_RECORD, Header, Phase,
    Revision, StateGap, UNKNOWN_TIME, decode_checksummed, encode_checksummed, len_u64,
};
use super::position::ReplayPosition;
use super::readers::{Allowance, DatabaseReader, Reader, Readers};
use super::settings::Settings;
use super::space::Space;
use super::transaction::{OpenTransaction, SyncMode};
use super::transfer_source::{Receiver, TransferSource};
use super::views::{OpenView, Views};
use crate::application::rules::FIRST_VERSION;
use crate::application::state_machine::panics::{CallError, catch_panic};
use crate::application::state_machine::restore_error::RestoreError;
use crate::base::id::{LogIndex, NodeId};
use crate::base::knobs::Knob;
use crate::base::primitives::to_u64;
use crate::base::time::Instant;

/// Total size of the unsynced commits that triggers a sync, in bytes. It bounds the stall of a sync, and what a crash loses.
const UNSYNCED_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Lower bound of a reader's [`Allowance`], in bytes, which is otherwise the target size of the journal.
const READER_ALLOWANCE_BYTES_MIN: usize = 16 * 1024 * 1024;
/// Maximum number of old records that one commit deletes.
const TRIMMED_RECORDS_MAX: usize = 256;
/// Bytes of deleted records after which a commit deletes no further record.
const TRIMMED_BYTES_MAX: u64 = 4 * 1024 * 1024;
/// Stands for commits of an unknown or negligible size, so that the next forced sync is not skipped.
const NOMINAL_UNSYNCED_BYTES: usize = 1;

/// A database, and the node's position in its history.
pub(super) struct Engine {
    // These three fields hold views, so they come before the database, and are dropped before it.
    pub(super) views: Views,
    pub(super) readers: Readers,
    pub(super) transfer_source: TransferSource,
    /// `None` once it is closed.
    pub(super) database: Option<Box<dyn AnyDatabase>>,
    pub(super) settings: Settings,
    /// The header, including the open transaction.
    pub(super) header: Header,
    /// Version of the state machine at the head. `None` if the database has not recorded it, or that record is corrupt.
    pub(super) recorded_version: Option<u16>,
    /// Cluster time at the head, or [`UNKNOWN_TIME`] if the database has not recorded it.
    pub(super) head_time: Duration,
    /// The snapshots in the database's [`Anchor`], which are known to belong to the same history as its rows.
    anchored_snapshots: Vec<Revision>,
    pub(super) replay_position: ReplayPosition,
    /// `None` if no call was made since the last commit.
    transaction: Option<OpenTransaction>,
    /// Bytes that were committed since the last sync.
    unsynced_bytes: usize,
    /// Index of the node's durable snapshot. A restart replays the calls after it.
    pub(super) durable_snapshot_index: LogIndex,
    /// Whether this process began with a forced recovery, whose snapshot becomes durable only with the node's first write.
    pub(super) began_with_recovery: bool,
    /// Whether the node has a snapshot with at least one call. Only such a snapshot tells its cluster from others.
    pub(super) has_nonempty_snapshot: bool,
    pub(super) incoming_transfer: IncomingTransfer,
    /// Whether this process has looked for a [spool](super::spool) that an earlier process has left.
    pub(super) has_loaded_spool: bool,
    pub(super) space: Space,
    /// `None` unless the database was opened with `Stored::open_with_import`, and after the import.
    pub(super) importer: Option<Box<dyn Importer>>,
    pub(super) import_phase: ImportPhase,
    /// Time of the last tick. There is about one a second.
    pub(super) last_tick_at: Instant,
    /// Whether the last trim deleted as many records as one commit may.
    #[cfg(feature = "knobs")]
    pub(super) has_hit_trim_limit: bool,
    /// The first error. A transaction may be incomplete after it, and a failed sync must not be repeated.
    pub(super) failure: Option<CallError>,
}

impl Engine {
    pub(super) fn open(database: Box<dyn AnyDatabase>) -> Result<Engine, DatabaseError> {
        let mut engine = Engine {
            views: Views::default(),
            readers: Readers::default(),
            transfer_source: TransferSource::default(),
            settings: Settings::new(&*database),
            database: Some(database),
            header: Header::default(),
            recorded_version: None,
            head_time: UNKNOWN_TIME,
            anchored_snapshots: Vec::new(),
            replay_position: ReplayPosition::new(),
            transaction: None,
            // The last process may have left its commits in the page cache.
            unsynced_bytes: NOMINAL_UNSYNCED_BYTES,
            durable_snapshot_index: LogIndex::default(),
            began_with_recovery: false,
            has_nonempty_snapshot: false,
            incoming_transfer: IncomingTransfer::default(),
            has_loaded_spool: false,
            space: Space::new(),
            importer: None,
            import_phase: ImportPhase::Off,
            last_tick_at: Instant::ORIGIN,
            #[cfg(feature = "knobs")]
            has_hit_trim_limit: false,
            failure: None,
        };
        let load_result = catch_panic(|| engine.load_progress())?;
        load_result.map_err(|error| match error.downcast::<DatabaseError>() {
            Ok(database_error) => *database_error,
            Err(error) => DatabaseError::from(CallError::new(error)),
        })?;
        // A new database has no gap: its head and the node's position are both before the first call.
        if engine.header.phase == Phase::Complete && engine.header.head == Revision::INITIAL {
            let gap = None;
            engine.replay_position.on_gap_checked(gap);
        }
        Ok(engine)
    }

    /// Reads the progress of a database that has just been opened. A new one gets its initial data.
    pub(super) fn load_progress(&mut self) -> DatabaseResult<()> {
        let view = self.committed_view()?;
        let Some((_, encoded_header)) = view.journal(HEADER_RECORD)? else {
            let has_rows = has_rows(&view)?;
            drop(view);
            if has_rows {
                return Err(DatabaseError::NotEmpty.into());
            }
            self.initialize()?;
            return self.commit_header(SyncMode::IfDue);
        };
        if let Some(payload) = journal::verify_checksum(&encoded_header)
            && payload.format != FORMAT_VERSION
        {
            return Err(DatabaseError::Format(payload.format).into());
        }
        self.header = decode_checksummed(&encoded_header)
            .unwrap_or(Header { phase: Phase::Corrupt, ..Header::default() });
        let anchor: Option<Anchor> =
            view.journal(ANCHOR_RECORD)?.and_then(|(_, record)| decode_checksummed(&record));
        // The version and the time of the head come from the last call in the journal, or else from the anchor.
        let calls_before_last = self.header.head.call_count.saturating_sub(1);
        if let Some(last_record) = journal::record_after(&view, calls_before_last)?
            && let Some(last_call) = last_record.calls.last()
        {
            self.head_time = last_call.time;
            self.recorded_version = Some(last_call.version);
            self.anchored_snapshots = anchor.map(|anchor| anchor.snapshots).unwrap_or_default();
            return Ok(());
        }
        self.head_time = anchor.as_ref().map_or(UNKNOWN_TIME, |anchor| anchor.time);
        let is_journal_empty = self.header.base_call_count == self.header.head.call_count;
        if is_journal_empty && let Some(anchor) = anchor {
            self.recorded_version = Some(anchor.version);
            self.anchored_snapshots = anchor.snapshots;
        } else {
            // There is no anchor, or the last record is corrupt and may have had a later version than the anchor.
            self.recorded_version = None;
            self.anchored_snapshots.clear();
        }
        Ok(())
    }

    /// Writes the initial data to a database without rows, in the open transaction.
    pub(super) fn initialize(&mut self) -> DatabaseResult<()> {
        self.header = Header::default();
        self.recorded_version = None;
        self.head_time = UNKNOWN_TIME;
        self.anchored_snapshots.clear();
        self.database()?.initialize()
    }

    pub(super) fn database(&mut self) -> DatabaseResult<&mut dyn Database> {
        Ok(self.database.as_deref_mut().ok_or("it is closed")?)
    }

    /// Commits the open transaction and drops the database. Otherwise, the handles of running jobs would keep it open.
    pub(super) fn close(&mut self) {
        // An error loses nothing, because the Raft log also has the calls of the open transaction.
        let _ = self.run_guarded(|engine| engine.commit(SyncMode::IfDue));
        self.readers.revoke_all();
        self.transfer_source.receivers.clear();
        self.views.clear_cache();
        self.database = None;
        self.space.directory = None;
    }

    /// Runs `work`, unless the engine has failed. An error or a panic of `work` is stored, and fails all later runs.
    pub(super) fn run_guarded<T>(
        &mut self,
        work: impl FnOnce(&mut Engine) -> DatabaseResult<T>,
    ) -> Result<T, CallError> {
        if let Some(failure) = &self.failure {
            return Err(failure.clone());
        }
        catch_failure(|| work(self)).map_err(|mut failure| {
            // The ballast is a file that reserves disk space. It is deleted only if the disk is full.
            let is_disk_full = self.space.release_ballast_if_needed();
            if is_disk_full {
                failure = CallError::new(format!(
                    "{failure} (the disk is full: restart the node, and delete data or add space)"
                ));
            }
            self.failure.insert(failure).clone()
        })
    }

    /// Moves to the revision of a snapshot, which the database may lack.
    pub(super) fn move_to_snapshot(&mut self, revision: Revision, version: u16) {
        let is_trusted = self.replay_position.is_trusted();
        if is_trusted {
            // Pin the version of the rows, or `head_version` would fall back to the version of the new snapshot.
            self.recorded_version = Some(self.head_version());
        }
        self.replay_position.restore_snapshot(revision, version);
        if revision.has_calls() {
            self.has_nonempty_snapshot = true;
        }
        // `run_guarded` stores any error in `failure`, where the node finds it later.
        if is_trusted && revision != self.header.head {
            let _ = self.run_guarded(Engine::write_anchor);
        } else if is_trusted {
            // The snapshot replaces the log entries from which a restart would repeat the unsynced calls.
            let _ = self.run_guarded(|engine| engine.commit(SyncMode::Force));
        }
    }

    /// Records durably that the rows belong to the history of the node's snapshot.
    pub(super) fn write_anchor(&mut self) -> DatabaseResult<()> {
        self.commit(SyncMode::IfDue)?;
        self.replay_position.mark_trusted();
        // The last snapshot may not be durable yet, so the anchor also names the position before it.
        self.anchored_snapshots =
            vec![self.replay_position.revision_before_snapshot(), self.replay_position.revision()];
        let anchor = Anchor {
            snapshots: self.anchored_snapshots.clone(),
            version: self.head_version(),
            time: self.head_time,
        };
        self.commit_record(ANCHOR_RECORD, encode_checksummed(&anchor), SyncMode::Force)
    }

    /// Returns whether the anchor names the node's snapshot.
    pub(super) fn is_anchored(&self) -> bool {
        let revision = self.replay_position.revision();
        revision.has_calls() && self.anchored_snapshots.contains(&revision)
    }

    /// Checks that the database contains the node's revision, and no call after the `last_index` of its log.
    pub(super) fn find_gap(&mut self, last_index: LogIndex) -> DatabaseResult<Option<StateGap>> {
        let view = self.commit_and_view()?;
        let header = &self.header;
        let revision = self.replay_position.revision();
        let gap = match header.phase {
            Phase::Copying { .. } => StateGap::Incomplete,
            // Without a readable header, the rows may belong to any history.
            Phase::Corrupt => StateGap::Foreign,
            Phase::Complete if !header.head.has_calls() && revision.has_calls() => StateGap::Empty,
            Phase::Complete if header.head.call_count < revision.call_count => StateGap::Behind,
            // The journal no longer has the answers to the calls after `revision`.
            Phase::Complete if header.base_call_count > revision.call_count => StateGap::Ahead,
            // The journal has another revision with the same number of calls, or a corrupt record there.
            Phase::Complete if journal::calls_after(&view, header, revision)?.is_none() => StateGap::Foreign,
            Phase::Complete if header.head.index > last_index => StateGap::Ahead,
            Phase::Complete if !journal::leads_to_head(&view, header, revision)? => StateGap::Foreign,
            Phase::Complete => return Ok(None),
        };
        Ok(Some(gap))
    }

    /// Returns the version of the state machine at the head. If none is recorded, that of the node's snapshot is assumed.
    pub(super) fn head_version(&self) -> u16 {
        self.recorded_version.unwrap_or(self.replay_position.snapshot_version())
    }

    /// Returns whether the database is usable, and the node's position is its head, so that no call remains to be replayed.
    pub(super) fn is_at_head(&self) -> bool {
        self.replay_position.is_database_usable() && self.replay_position.revision() == self.header.head
    }

    /// Returns the state machine that stands in for the database while the backup of a state in memory is loaded, and
    /// records that the backup has used it.
    pub(super) fn use_importer(&mut self) -> Result<&mut dyn Importer, RestoreError> {
        if self.import_phase != ImportPhase::Off
            && let Some(importer) = &mut self.importer
        {
            self.import_phase = ImportPhase::Loaded;
            return Ok(importer.as_mut());
        }
        Err(RestoreError(STATE_IN_MEMORY_ERROR.to_owned()))
    }

    /// Makes the node's next call, or looks it up in the journal. Returns its answer.
    pub(super) fn execute_or_replay(&mut self, call: Call) -> DatabaseResult<Bytes> {
        if self.import_phase != ImportPhase::Off {
            return self.use_importer()?.execute(&call);
        }
        if !self.replay_position.is_database_usable() {
            return Err("the database does not have the state that the command follows".into());
        }
        if self.replay_position.skips_all_calls() {
            return Ok(Bytes::new());
        }
        if self.is_at_head() {
            let answer = self.execute_at_head(call)?;
            self.replay_position.advance_to(self.header.head);
            return Ok(answer);
        }
        self.read_journaled_calls()?;
        self.replay_position.replay(&call)
    }

    /// Returns the call that follows the node's revision in the journal.
    pub(super) fn next_journaled_call(&mut self) -> DatabaseResult<Option<&Call>> {
        self.read_journaled_calls()?;
        Ok(self.replay_position.next_journaled_call())
    }

    /// Reads the calls that follow the node's revision from the journal, unless some from the last read remain.
    fn read_journaled_calls(&mut self) -> DatabaseResult<()> {
        if self.replay_position.next_journaled_call().is_none() {
            let view = self.commit_and_view()?;
            let calls = journal::calls_after(&view, &self.header, self.replay_position.revision())?;
            // If the journal lacks the revision, no call follows it, and the replay reports the mismatch.
            self.replay_position.set_journaled_calls(calls.unwrap_or_default());
        }
        Ok(())
    }

    /// Returns the next deadline. During a replay, there is one only if the next journaled call is a timer.
    pub(super) fn next_deadline(&mut self) -> DatabaseResult<Option<Duration>> {
        if self.import_phase != ImportPhase::Off {
            return Ok(self.use_importer()?.next_deadline());
        }
        if !self.replay_position.is_database_usable() {
            return Ok(None);
        }
        if self.is_at_head() {
            return self.database()?.next_deadline();
        }
        match self.next_journaled_call()? {
            Some(call) if call.kind == CallKind::Timer => Ok(Some(call.time)),
            Some(_) | None => Ok(None),
        }
    }

    /// Makes a call at the head of the database.
    pub(super) fn execute_at_head(&mut self, mut call: Call) -> DatabaseResult<Bytes> {
        call.execute(self.database()?)?;
        let answer = call.answer.clone();
        let previous_head = self.header.head;
        self.header.head = previous_head.after_call(&call);
        self.recorded_version = Some(call.version);
        self.head_time = call.time;
        self.space.record_write(call.approximate_bytes());
        let transaction = self.transaction.get_or_insert_with(|| OpenTransaction::new(previous_head));
        transaction.push(call);
        // Commit early if space is short: the pages that a deletion frees are not reusable in the same transaction, and the
        // leader may have accepted later commands because it expects that space.
        if transaction.is_full() || self.space.needs_sync() {
            self.commit(SyncMode::IfDue)?;
        }
        Ok(answer)
    }

    /// Commits the open transaction, if it has any calls.
    pub(super) fn commit(&mut self, sync: SyncMode) -> DatabaseResult<()> {
        let Some(OpenTransaction { start, calls, bytes: calls_bytes }) = self.transaction.take() else {
            if sync == SyncMode::Force && self.unsynced_bytes > 0 {
                self.commit_header(SyncMode::Force)?;
            }
            return Ok(());
        };
        let has_revoked_readers = self.revoke_readers_over_allowance();
        // Some storage engines reuse the pages of a view only after a sync.
        let sync = if has_revoked_readers { SyncMode::Force } else { sync };
        let mut changes = self.trim_journal()?;
        let record = encode_checksummed(&CommitRecord { start, end: self.header.head, calls });
        let record_bytes = len_u64(&record);
        self.header.journal_bytes += record_bytes;
        // Until the rows are measured again, assume that they grow as much as the journal.
        self.header.rows_bytes += record_bytes;
        self.readers.written_bytes += record_bytes;
        self.unsynced_bytes += calls_bytes;
        changes.push((self.header.head.call_count, Some(record)));
        self.commit_with_journal(changes, sync)
    }

    /// Commits the database's transaction together with the header, and changes no other record.
    pub(super) fn commit_header(&mut self, sync: SyncMode) -> DatabaseResult<()> {
        self.commit_with_journal(Vec::new(), sync)
    }

    /// Commits the database's transaction together with the header and one new record.
    pub(super) fn commit_record(
        &mut self,
        record_number: u64,
        record: Vec<u8>,
        sync: SyncMode,
    ) -> DatabaseResult<()> {
        self.commit_with_journal(vec![(record_number, Some(record))], sync)
    }

    /// Commits the database's transaction together with these changes of the journal and the header. No other function
    /// calls [`Database::commit`].
    pub(super) fn commit_with_journal(
        &mut self,
        mut changes: Vec<JournalChange>,
        sync: SyncMode,
    ) -> DatabaseResult<()> {
        let must_sync = sync == SyncMode::Force
            || self.space.needs_sync()
            || self.unsynced_bytes >= Knob::UnsyncedBytes.or(UNSYNCED_BYTES_MAX);
        changes.push((HEADER_RECORD, Some(encode_checksummed(&self.header))));
        self.views.clear_cache();
        if must_sync {
            self.views.on_sync_starting();
        }
        self.database()?.commit(&changes, must_sync)?;
        self.unsynced_bytes = self.unsynced_bytes.max(NOMINAL_UNSYNCED_BYTES);
        if must_sync {
            self.database()?.sync_commits()?;
            self.unsynced_bytes = 0;
            self.space.unsynced_cost_bytes = 0;
        }
        self.space.release_ballast_if_needed();
        Ok(())
    }

    fn reader_allowance(&self) -> Allowance {
        Allowance {
            retained_bytes_max: self
                .settings
                .journal_target_bytes
                .max(to_u64(Knob::ReaderBytes.or(READER_ALLOWANCE_BYTES_MIN))),
            space_decrease_bytes_max: self.space.space_decrease_bytes_max(),
        }
    }

    /// Revokes the readers that retain too much. Returns whether there were any.
    pub(super) fn revoke_readers_over_allowance(&mut self) -> bool {
        let has_revoked_readers =
            self.readers.enforce_allowance(self.reader_allowance(), self.space.usable_bytes());
        if has_revoked_readers {
            self.transfer_source.on_readers_revoked();
        }
        has_revoked_readers
    }

    /// Trims the oldest records that no restart or receiver needs, if the journal is too long.
    ///
    /// This does not write to the database: the caller must commit the returned deletions.
    pub(super) fn trim_journal(&mut self) -> DatabaseResult<Vec<JournalChange>> {
        // If space is short, keep only the records that are needed.
        let target_bytes =
            if self.space.must_trim_journal() { 0 } else { self.settings.journal_target_bytes };
        // One trim deletes only about `TRIMMED_BYTES_MAX`, even if the journal stays above its target.
        let stop_at_bytes = target_bytes.max(self.header.journal_bytes.saturating_sub(TRIMMED_BYTES_MAX));
        let mut deletions = Vec::new();
        self.transfer_source.receiver_blocking_trim = None;
        while self.header.journal_bytes > stop_at_bytes && deletions.len() < TRIMMED_RECORDS_MAX {
            // This finds the first record whose number is at least the given one.
            let oldest_record = self.committed_view()?.journal(self.header.base_call_count + 1)?;
            let Some((record_number, encoded_record)) = oldest_record else { break };
            // The last record stays, because it has the version of the rows.
            if record_number >= self.header.head.call_count {
                break;
            }
            // A restart replays the records after the durable snapshot. A corrupt record is useless, so it is deleted.
            let is_after_snapshot = decode_checksummed::<CommitRecord>(&encoded_record)
                .is_some_and(|record| record.end.index > self.durable_snapshot_index);
            if is_after_snapshot {
                break;
            }
            self.evict_receivers_over_allowance(record_number);
            self.transfer_source.receiver_blocking_trim = self.find_receiver_needing(record_number);
            if self.transfer_source.receiver_blocking_trim.is_some() {
                break;
            }
            self.header.base_call_count = record_number;
            self.header.journal_bytes = self.header.journal_bytes.saturating_sub(len_u64(&encoded_record));
            deletions.push((record_number, None));
        }
        #[cfg(feature = "knobs")]
        {
            self.has_hit_trim_limit = deletions.len() == TRIMMED_RECORDS_MAX;
        }
        Ok(deletions)
    }

    /// Forgets the receivers that need the oldest record, if the journal has outgrown their allowance.
    fn evict_receivers_over_allowance(&mut self, oldest_record_number: u64) {
        let allowance = self.reader_allowance();
        let retained_bytes = self.header.journal_bytes;
        let retains_too_much_for_disk =
            self.space.is_low() && retained_bytes > allowance.space_decrease_bytes_max;
        // A receiver that is still copying has a view, so `revoke_readers_over_allowance` limits it instead.
        let is_over_allowance = |_: &NodeId, receiver: &mut Receiver| {
            let retains_too_much = retains_too_much_for_disk
                || retained_bytes > allowance.retained_bytes_max.saturating_add(receiver.credit_bytes);
            receiver.needs_record(oldest_record_number) && receiver.copy.is_none() && retains_too_much
        };
        for (node, receiver) in self.transfer_source.receivers.extract_if(.., is_over_allowance) {
            if receiver.is_behind {
                self.readers.record_revocation(DatabaseReader::Transfer(node));
            }
        }
    }

    fn find_receiver_needing(&self, record_number: u64) -> Option<NodeId> {
        self.transfer_source
            .receivers
            .iter()
            .find(|(_, receiver)| receiver.needs_record(record_number))
            .map(|(node, _)| *node)
    }

    /// Commits the open transaction, and returns a view of the head.
    pub(super) fn commit_and_view(&mut self) -> DatabaseResult<Arc<OpenView>> {
        self.commit(SyncMode::IfDue)?;
        self.committed_view()
    }

    /// Returns a view of the last commit that no other reader has.
    pub(super) fn committed_view(&mut self) -> DatabaseResult<Arc<OpenView>> {
        if let Some(idle_view) = self.views.find_idle() {
            return Ok(idle_view);
        }
        let view = self.database()?.view()?;
        Ok(self.views.add(view))
    }

    /// Returns a reader of the head. There must be no open transaction.
    pub(super) fn open_reader(&mut self, purpose: DatabaseReader) -> DatabaseResult<Arc<Reader>> {
        let reader = Reader::new(
            self.committed_view()?,
            self.header.head,
            self.head_version(),
            self.head_time,
            self.header.rows_bytes,
        );
        Ok(self.readers.register(purpose, reader, self.space.usable_bytes()))
    }

    /// Revokes all readers before the state is replaced. Returns `false` while a read in progress still holds a view.
    pub(super) fn close_views(&mut self) -> DatabaseResult<bool> {
        self.commit(SyncMode::IfDue)?;
        self.replay_position.on_replacing_state();
        self.views.clear_cache();
        self.transfer_source.receivers.clear();
        self.readers.revoke_all();
        Ok(self.views.are_all_closed())
    }

    /// Deletes all rows and the journal, in order to copy the rows of the revision `head`. The next commit records that a
    /// copy is in progress. `source` is `None` for a backup.
    pub(super) fn begin_copy(
        &mut self,
        head: Revision,
        version: u16,
        time: Duration,
        source: Option<NodeId>,
    ) -> DatabaseResult<()> {
        // Unlike a file, rows can be replaced while a view is still open.
        self.close_views()?;
        // The methods that end in `_as` use the schema of the given version.
        self.database()?.clear_as(version)?;
        let phase = Phase::Copying { after_key: None, source };
        self.header =
            Header { head, base_call_count: head.call_count, journal_bytes: 0, rows_bytes: 0, phase };
        self.recorded_version = Some(version);
        self.head_time = time;
        self.anchored_snapshots.clear();
        Ok(())
    }

    /// Adds rows to the copy, and commits them together with the `phase` that the copy has then.
    pub(super) fn add_rows(&mut self, rows: &[(Bytes, Bytes)], phase: Phase) -> DatabaseResult<()> {
        let version = self.head_version();
        let mut rows_bytes = 0;
        for (key, value) in rows {
            self.database()?.insert_as(version, key, value)?;
            rows_bytes += key.len() + value.len();
        }
        self.header.rows_bytes += to_u64(rows_bytes);
        self.unsynced_bytes += rows_bytes;
        self.space.record_write(rows_bytes);
        self.header.phase = phase;
        self.commit_header(SyncMode::IfDue)
    }
}

fn has_rows(view: &OpenView) -> DatabaseResult<bool> {
    const VISITED_ROWS_MAX: usize = 2;
    let mut row_count = 0;
    let after_key = None;
    // The scan continues while the callback returns `true`.
    view.rows_as(FIRST_VERSION, after_key, &mut |_, _| {
        row_count += 1;
        row_count < VISITED_ROWS_MAX
    })?;
    Ok(row_count > 0)
}

/// Runs `work`, and returns the message of its error or its panic.
pub(super) fn catch_failure<T>(work: impl FnOnce() -> DatabaseResult<T>) -> Result<T, CallError> {
    catch_panic(work)?.map_err(CallError::new)
}
