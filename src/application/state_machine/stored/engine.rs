//! Applies calls to a database in batches, and answers those that it already contains from its journal.

use core::time::Duration;
use std::collections::VecDeque;
use std::sync::{Arc, Weak};

use bytes::Bytes;

use super::database::{CopyMethod, Database, DatabaseResult, JournalChange};
use super::error::DatabaseError;
use super::import::{AnyDatabase, IN_MEMORY, ImportPhase, Importer};
use super::journal::{
    self, ANCHOR_RECORD, Anchor, Call, CallKind, FORMAT, HEADER_RECORD, Header, Phase, Record, Revision,
    StateGap, length_of, seal, unseal,
};
use super::messages::{Fragment, ReceiverState};
use super::readers::{Allowance, DatabaseReader, OpenView, Reader, Readers};
use super::space::Space;
use super::spool::Spool;
use crate::application::state_machine::catch_panic;
use crate::application::state_machine::{CallError, RestoreError, StateMachine};
use crate::base::id::{LogIndex, NodeId};
use crate::base::knobs::Knob;
use crate::base::primitives::to_u64;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;

/// Size of the calls after which the open transaction is committed, in bytes. Some engines round a record up to a power of
/// two, so it is a little less than one.
const BATCH_BYTES: usize = 960 * 1024;
/// Size of the commits after which one is synced, in bytes. It bounds the stall of a sync, and what a crash loses.
const UNSYNCED_BYTES: usize = 64 * 1024 * 1024;
/// Default size of the journal, in bytes.
const JOURNAL_BYTES: u64 = 1024 * 1024 * 1024;
/// Least allowance of a reader, in bytes. Otherwise it is the size of the journal.
const READER_BYTES: usize = 16 * 1024 * 1024;
/// Default rate of a transfer, in bytes per second.
const TRANSFER_RATE: u64 = 100 * 1024 * 1024;
/// Default time after which the deadline of a query passes.
const QUERY_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of old records that one commit deletes, and the bytes after which it deletes no further one.
const TRIMMED_RECORDS_MAX: usize = 256;
const TRIMMED_BYTES_MAX: u64 = 4 * 1024 * 1024;
/// Ticks after a dropped reader in which no copy begins, so that the engine can reclaim its pages.
const COPY_COOLDOWN_TICKS: u32 = 2;

/// What this node keeps for another one that fetches the state from it.
#[derive(Default)]
pub(super) struct Receiver {
    /// Number of calls after which it needs the journal.
    pub(super) calls: u64,
    pub(super) copy: Option<SentCopy>,
    /// What it has earned by its finished copy, in bytes.
    pub(super) credit: u64,
    /// Whether it still lacked something at its last request.
    pub(super) is_waiting: bool,
    /// The chunk that it gets in fragments.
    pub(super) encoded: Option<(ReceiverState, Fragment)>,
    /// Number of ticks since its last request.
    pub(super) idle_ticks: u32,
}

/// The view that a receiver is copying.
#[derive(Clone)]
pub(super) struct SentCopy {
    pub(super) id: u64,
    pub(super) reader: Arc<Reader>,
}

/// A transfer to this node.
#[derive(Default)]
pub(super) struct IncomingTransfer {
    /// Beginning of a chunk that arrives in fragments, and the checksum of that chunk.
    pub(super) partial: Vec<u8>,
    pub(super) checksum: u64,
    pub(super) spool: Option<Spool>,
    /// Whether the missing calls have not fitted, so that a copy is tried.
    pub(super) wants_copy: bool,
    pub(super) estimate: Option<SizeEstimate>,
    /// The revision whose rows fit, but only in place of the old ones.
    pub(super) in_place: Option<Revision>,
    /// Disk space that the last chunk lacked.
    pub(super) missing_bytes: Option<u64>,
    /// Bytes of rows after which that was found. The shortage counts until another attempt gets further.
    pub(super) stopped_at_bytes: u64,
    /// Ticks that are left of the pause after that, and its whole length.
    pub(super) backoff_ticks_left: u32,
    pub(super) backoff_ticks: u32,
}

/// A copy of rows that has outgrown its spool. The rest is only counted, to see whether it fits in place of the old state.
pub(super) struct SizeEstimate {
    pub(super) revision: Revision,
    pub(super) after: Option<Bytes>,
    pub(super) bytes: u64,
    pub(super) old_rows: OldRows,
}

/// The part of the receiver's own rows that an estimate has measured.
#[derive(Default)]
pub(super) struct OldRows {
    pub(super) bytes: u64,
    /// The key after which the measurement continues.
    pub(super) after: Option<Bytes>,
    pub(super) has_ended: bool,
}

/// What a replay does with a call that the journal does not have next.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum OnMismatch {
    Fail,
    /// A [forced recovery](super::survivor) skips it, and all later ones.
    Skip,
    /// That has happened.
    Skipping,
}

/// A database, and the node's position in its history.
pub(super) struct Engine {
    /// Views of the last commit. One that no reader has is used again.
    pub(super) views: Vec<Arc<OpenView>>,
    /// A token for each view, oldest first, that lives until the view is closed.
    open_views: Vec<Weak<()>>,
    /// The oldest view that was open at the last sync.
    view_at_sync: Option<Weak<()>>,
    pub(super) readers: Readers,
    pub(super) receivers: SortedMap<NodeId, Receiver>,
    /// The receiver for which the journal is longer than its limit.
    pub(super) trim_waits_for: Option<NodeId>,
    /// Whether the last trim deleted as many records as one commit may.
    #[cfg(feature = "knobs")]
    pub(super) is_trimming: bool,
    /// Time of the last tick. There is about one a second.
    pub(super) last_tick_at: Instant,
    /// Ticks before the next copy may begin.
    pub(super) cooldown_ticks: u32,
    /// `None` once it is closed.
    pub(super) database: Option<Box<dyn AnyDatabase>>,
    pub(super) method: CopyMethod,
    /// The header, including the open transaction.
    pub(super) header: Header,
    /// Version of the state machine at the head, if the database has recorded it.
    pub(super) version: Option<u16>,
    /// Cluster time at the head, or zero if the database has not recorded it.
    pub(super) time: Duration,
    /// The snapshots that its anchor names.
    anchored_snapshots: Vec<Revision>,
    /// Revision that the node's log has reached. It is behind the head while the journal is replayed.
    pub(super) at: Revision,
    /// That revision before the last snapshot was restored, and the version of that snapshot.
    before_snapshot: Revision,
    pub(super) snapshot_version: u16,
    /// Whether the database is known to contain `at`, and whether it is known to belong to the same history.
    pub(super) is_usable: bool,
    pub(super) is_trusted: bool,
    pub(super) on_mismatch: OnMismatch,
    /// Calls after `at` that were read from the journal.
    pub(super) replayed: VecDeque<Call>,
    /// Calls in the open transaction, with the revision before them.
    batch: Option<(Revision, Vec<Call>)>,
    batch_bytes: usize,
    /// Bytes that were committed since the last sync.
    unsynced_bytes: usize,
    /// Index of the node's durable snapshot. A restart replays the calls after it.
    pub(super) checkpoint: LogIndex,
    /// Whether this process began with a forced recovery, whose snapshot becomes durable only with the node's first write.
    pub(super) has_recovered: bool,
    /// Whether a snapshot has a revision other than the empty one, which all clusters share.
    pub(super) is_identified: bool,
    pub(super) fetch: IncomingTransfer,
    /// Whether this process has looked for the spool of an earlier one.
    pub(super) has_loaded_spool: bool,
    pub(super) space: Space,
    pub(super) importer: Option<Box<dyn Importer>>,
    pub(super) import_phase: ImportPhase,
    /// Lowest version whose calls this binary can make.
    pub(super) lowest_version: u16,
    pub(super) journal_bytes: u64,
    pub(super) transfer_rate: u64,
    pub(super) query_timeout: Duration,
    /// The first error. A transaction may be incomplete after it, and a failed sync must not be repeated.
    pub(super) failure: Option<CallError>,
}

impl Engine {
    pub(super) fn open(database: Box<dyn AnyDatabase>) -> Result<Engine, DatabaseError> {
        let mut engine = Engine {
            views: Vec::new(),
            open_views: Vec::new(),
            view_at_sync: None,
            readers: Readers::default(),
            receivers: SortedMap::new(),
            trim_waits_for: None,
            #[cfg(feature = "knobs")]
            is_trimming: false,
            last_tick_at: Instant::ORIGIN,
            cooldown_ticks: 0,
            lowest_version: *database.rules().versions().start(),
            method: database.copy_method(),
            database: Some(database),
            header: Header::default(),
            version: None,
            time: Duration::ZERO,
            anchored_snapshots: Vec::new(),
            at: Revision::default(),
            before_snapshot: Revision::default(),
            snapshot_version: 1,
            is_usable: false,
            is_trusted: false,
            on_mismatch: OnMismatch::Fail,
            replayed: VecDeque::new(),
            batch: None,
            batch_bytes: 0,
            // The last process may have left its commits in the page cache.
            unsynced_bytes: 1,
            checkpoint: LogIndex::default(),
            has_recovered: false,
            is_identified: false,
            fetch: IncomingTransfer::default(),
            has_loaded_spool: false,
            space: Space::new(),
            importer: None,
            import_phase: ImportPhase::Off,
            journal_bytes: JOURNAL_BYTES,
            transfer_rate: TRANSFER_RATE,
            query_timeout: QUERY_TIMEOUT,
            failure: None,
        };
        catch_panic(|| engine.load())?.map_err(|error| match error.downcast() {
            Ok(database_error) => *database_error,
            Err(error) => DatabaseError::from(CallError::new(error)),
        })?;
        engine.is_usable =
            engine.header.phase == Phase::Complete && engine.header.head == Revision::default();
        Ok(engine)
    }

    /// Reads the progress of a database that has just been opened. A new one gets its initial data.
    pub(super) fn load(&mut self) -> DatabaseResult<()> {
        let view = self.committed_view()?;
        let Some((_, header)) = view.journal(HEADER_RECORD)? else {
            let mut has_rows = false;
            view.rows_as(1, None, &mut |_, _| !core::mem::replace(&mut has_rows, true))?;
            drop(view);
            if has_rows {
                return Err(DatabaseError::NotEmpty.into());
            }
            self.initialize()?;
            return self.write(Vec::new(), false);
        };
        if let Some((format, _)) = journal::verify_checksum(&header).filter(|(format, _)| *format != FORMAT) {
            return Err(DatabaseError::Format(format).into());
        }
        self.header = unseal(&header).unwrap_or(Header { phase: Phase::Corrupt, ..Header::default() });
        let anchor: Option<Anchor> = view.journal(ANCHOR_RECORD)?.and_then(|(_, record)| unseal(&record));
        let last = journal::record_after(&**view, self.header.head.calls.saturating_sub(1))?;
        let time = last.as_ref().and_then(|record| Some(record.calls.last()?.time));
        self.time = time.or(anchor.as_ref().map(|anchor| anchor.time)).unwrap_or_default();
        let last = last.and_then(|record| Some(record.calls.last()?.version));
        // A corrupt record may have raised the rows beyond the version in the anchor.
        let anchor = anchor.filter(|_| last.is_some() || self.header.base == self.header.head.calls);
        self.version = last.or(anchor.as_ref().map(|anchor| anchor.version));
        self.anchored_snapshots = anchor.map(|anchor| anchor.snapshots).unwrap_or_default();
        Ok(())
    }

    /// Writes the initial data to a database without rows, in the open transaction.
    pub(super) fn initialize(&mut self) -> DatabaseResult<()> {
        self.header = Header::default();
        self.version = None;
        self.time = Duration::ZERO;
        self.anchored_snapshots.clear();
        self.database()?.initialize()
    }

    pub(super) fn database(&mut self) -> DatabaseResult<&mut dyn Database> {
        Ok(self.database.as_deref_mut().ok_or("it is closed")?)
    }

    /// Commits the open transaction and drops the database, which jobs that are still running would keep open.
    pub(super) fn close(&mut self) {
        // The log has these calls, too.
        let _ = self.guard(|engine| engine.commit(false));
        self.readers.revoke_all();
        self.receivers.clear();
        self.views.clear();
        self.database = None;
        self.space.directory = None;
    }

    /// Runs `work`, unless something has failed before. Its error or panic is final.
    pub(super) fn guard<T>(
        &mut self,
        work: impl FnOnce(&mut Engine) -> DatabaseResult<T>,
    ) -> Result<T, CallError> {
        if let Some(failure) = &self.failure {
            return Err(failure.clone());
        }
        catch_failure(|| work(self)).map_err(|mut failure| {
            if self.space.release_ballast() {
                failure = CallError::new(format!(
                    "{failure} (the disk is full: restart the node, and delete data or add space)"
                ));
            }
            self.failure.insert(failure).clone()
        })
    }

    /// Moves to the revision of a snapshot, which the database may lack.
    pub(super) fn move_to(&mut self, at: Revision, version: u16) {
        if self.is_trusted {
            self.version = Some(self.head_version());
        }
        self.before_snapshot = core::mem::replace(&mut self.at, at);
        self.snapshot_version = version;
        self.is_usable = false;
        self.is_identified |= at.calls > 0;
        self.replayed.clear();
        if self.is_trusted && at != self.header.head {
            // The node finds an error through the handle.
            let _ = self.guard(Engine::write_anchor);
        } else if self.is_trusted {
            // The snapshot replaces the log entries from which a restart would repeat the unsynced calls.
            let _ = self.guard(|engine| engine.commit(true));
        }
    }

    /// Records durably that the rows belong to the history of the node's snapshot.
    pub(super) fn write_anchor(&mut self) -> DatabaseResult<()> {
        self.commit(false)?;
        self.is_trusted = true;
        // The last snapshot may not be durable yet.
        self.anchored_snapshots = vec![self.before_snapshot, self.at];
        let anchor = Anchor {
            snapshots: self.anchored_snapshots.clone(),
            version: self.head_version(),
            time: self.time,
        };
        self.write(vec![(ANCHOR_RECORD, Some(seal(&anchor)))], true)
    }

    /// Returns whether the anchor names the node's snapshot.
    pub(super) fn is_anchored(&self) -> bool {
        self.at.calls > 0 && self.anchored_snapshots.contains(&self.at)
    }

    /// Checks that the database contains the node's revision, and no call after the `last` index of its log.
    pub(super) fn find_gap(&mut self, last: LogIndex) -> DatabaseResult<Option<StateGap>> {
        let view = self.view()?;
        let header = &self.header;
        let at = self.at;
        Ok(Some(match header.phase {
            Phase::Copying { .. } => StateGap::Incomplete,
            Phase::Corrupt => StateGap::Foreign,
            Phase::Complete if header.head.calls == 0 && at.calls > 0 => StateGap::Empty,
            Phase::Complete if header.head.calls < at.calls => StateGap::Behind,
            Phase::Complete if header.base > at.calls => StateGap::Ahead,
            Phase::Complete if journal::calls_after(&**view, header, at)?.is_none() => StateGap::Foreign,
            Phase::Complete if header.head.index > last => StateGap::Ahead,
            Phase::Complete if !journal::leads_to_head(&**view, header, at)? => StateGap::Foreign,
            Phase::Complete => return Ok(None),
        }))
    }

    pub(super) fn head_version(&self) -> u16 {
        self.version.unwrap_or(self.snapshot_version)
    }

    /// Returns whether the rows are those of the node's revision.
    pub(super) fn is_current(&self) -> bool {
        self.is_usable && self.at == self.header.head
    }

    /// Returns the state machine that stands in for the database while the backup of a state in memory is loaded.
    pub(super) fn importing_machine(&mut self) -> Result<&mut dyn StateMachine, RestoreError> {
        let importer = self.importer.as_mut().filter(|_| self.import_phase != ImportPhase::Off);
        let importer = importer.ok_or_else(|| RestoreError(IN_MEMORY.to_owned()))?;
        self.import_phase = ImportPhase::Loaded;
        Ok(importer.machine())
    }

    /// Makes the node's next call, or looks it up in the journal. Returns its answer.
    pub(super) fn call(&mut self, call: Call) -> DatabaseResult<Bytes> {
        if self.import_phase != ImportPhase::Off {
            return call.execute_in_memory(self.importing_machine()?);
        }
        if !self.is_usable {
            return Err("the database does not have the state that the command follows".into());
        }
        if self.on_mismatch == OnMismatch::Skipping {
            return Ok(Bytes::new());
        }
        if self.is_current() {
            let answer = self.append(call)?;
            self.at = self.header.head;
            return Ok(answer);
        }
        let after = self.at.after(&call);
        self.next_recorded()?;
        let recorded = self.replayed.pop_front().filter(|recorded| self.at.after(recorded) == after);
        self.at = after;
        match recorded {
            Some(recorded) => Ok(recorded.answer),
            None if self.on_mismatch == OnMismatch::Skip => {
                self.on_mismatch = OnMismatch::Skipping;
                Ok(Bytes::new())
            }
            None => Err("the database belongs to another cluster; use the right one, or an empty one".into()),
        }
    }

    /// Returns the call that follows the node's revision in the journal.
    pub(super) fn next_recorded(&mut self) -> DatabaseResult<Option<&Call>> {
        if self.replayed.is_empty() {
            let view = self.view()?;
            self.replayed = journal::calls_after(&**view, &self.header, self.at)?.unwrap_or_default().into();
        }
        Ok(self.replayed.front())
    }

    /// Returns the next deadline. During a replay, only a timer that is the next call has one.
    pub(super) fn next_deadline(&mut self) -> DatabaseResult<Option<Duration>> {
        if self.import_phase != ImportPhase::Off {
            return Ok(self.importing_machine()?.next_deadline());
        }
        if !self.is_usable {
            return Ok(None);
        }
        if self.is_current() {
            return self.database()?.next_deadline();
        }
        Ok(self.next_recorded()?.filter(|next| next.kind == CallKind::Timer).map(|timer| timer.time))
    }

    /// Makes a call at the head of the database.
    pub(super) fn append(&mut self, mut call: Call) -> DatabaseResult<Bytes> {
        call.execute(self.database()?)?;
        let answer = call.answer.clone();
        let before = self.header.head;
        self.header.head = before.after(&call);
        self.version = Some(call.version);
        self.time = call.time;
        self.batch_bytes += call.length();
        self.space.record_write(call.length());
        self.batch.get_or_insert((before, Vec::new())).1.push(call);
        // The pages that a deletion frees are not reusable in the same transaction, and the leader may have counted on them.
        if self.batch_bytes >= Knob::BatchBytes.or(BATCH_BYTES) || self.space.needs_sync() {
            self.commit(false)?;
        }
        Ok(answer)
    }

    /// Commits the open transaction, if it has any calls.
    pub(super) fn commit(&mut self, sync: bool) -> DatabaseResult<()> {
        let Some((before, calls)) = self.batch.take() else {
            return if sync && self.unsynced_bytes > 0 { self.write(Vec::new(), true) } else { Ok(()) };
        };
        // Some engines reuse the pages of a view only after a sync.
        let sync = self.drop_costly_readers() || sync;
        let mut changes = self.trim()?;
        let record = seal(&Record { before, after: self.header.head, calls });
        self.header.journal_bytes += length_of(&record);
        self.header.size += length_of(&record);
        self.readers.written_bytes += length_of(&record);
        self.unsynced_bytes += core::mem::take(&mut self.batch_bytes);
        changes.push((self.header.head.calls, Some(record)));
        self.write(changes, sync)
    }

    /// Commits the open transaction together with the header. Nothing else commits.
    pub(super) fn write(&mut self, mut changes: Vec<JournalChange>, sync: bool) -> DatabaseResult<()> {
        let sync =
            sync || self.space.needs_sync() || self.unsynced_bytes >= Knob::UnsyncedBytes.or(UNSYNCED_BYTES);
        changes.push((HEADER_RECORD, Some(seal(&self.header))));
        self.views.clear();
        if sync {
            self.view_at_sync = self.oldest_view().cloned();
        }
        self.database()?.commit(&changes, sync)?;
        self.unsynced_bytes = self.unsynced_bytes.max(1);
        if sync {
            self.database()?.sync_commits()?;
            self.unsynced_bytes = 0;
            self.space.unsynced_bytes = 0;
        }
        self.space.release_ballast();
        Ok(())
    }

    fn oldest_view(&self) -> Option<&Weak<()>> {
        self.open_views.iter().find(|view| view.strong_count() > 0)
    }

    /// Returns whether another sync may release pages, because the view that retained them has closed.
    pub(super) fn can_release_pages(&self) -> bool {
        self.view_at_sync.as_ref().is_some_and(|view| view.strong_count() == 0)
    }

    fn allowance(&self) -> Allowance {
        Allowance {
            bytes: self.journal_bytes.max(to_u64(Knob::ReaderBytes.or(READER_BYTES))),
            space: self.space.reader_allowance(),
        }
    }

    /// Takes the views of the readers that retain too much. Returns whether there were any.
    pub(super) fn drop_costly_readers(&mut self) -> bool {
        let has_dropped = self.readers.enforce(self.allowance(), self.space.usable_bytes());
        if has_dropped {
            self.receivers
                .retain(|_, receiver| receiver.copy.as_ref().is_none_or(|copy| !copy.reader.is_dropped()));
            self.cooldown_ticks = COPY_COOLDOWN_TICKS;
        }
        has_dropped
    }

    /// Returns the deletions of the oldest records, if the journal is too long and no restart or receiver needs them.
    pub(super) fn trim(&mut self) -> DatabaseResult<Vec<JournalChange>> {
        let limit = if self.space.must_trim_journal() { 0 } else { self.journal_bytes };
        let limit = limit.max(self.header.journal_bytes.saturating_sub(TRIMMED_BYTES_MAX));
        let mut changes = Vec::new();
        self.trim_waits_for = None;
        while self.header.journal_bytes > limit && changes.len() < TRIMMED_RECORDS_MAX {
            // The last record stays, because it has the version of the rows.
            let oldest = self.committed_view()?.journal(self.header.base + 1)?;
            let Some((number, oldest)) = oldest.filter(|(number, _)| *number < self.header.head.calls) else {
                break;
            };
            // A corrupt record is of no use to any node.
            let is_after_snapshot =
                unseal::<Record>(&oldest).is_some_and(|oldest| oldest.after.index > self.checkpoint);
            if is_after_snapshot || self.keeps_for_receiver(number) {
                break;
            }
            self.header.base = number;
            self.header.journal_bytes = self.header.journal_bytes.saturating_sub(length_of(&oldest));
            changes.push((number, None));
        }
        #[cfg(feature = "knobs")]
        {
            self.is_trimming = changes.len() == TRIMMED_RECORDS_MAX;
        }
        Ok(changes)
    }

    /// Returns whether a receiver needs the oldest record. Drops those for which the journal has grown too long.
    fn keeps_for_receiver(&mut self, oldest: u64) -> bool {
        let allowance = self.allowance();
        let retained = self.header.journal_bytes;
        let space = if self.space.is_low_after(0) { allowance.space } else { u64::MAX };
        // One that has a view is judged as a reader.
        let is_costly = |_: &NodeId, receiver: &mut Receiver| {
            let limit = allowance.bytes.saturating_add(receiver.credit).min(space);
            receiver.calls < oldest && receiver.copy.is_none() && retained > limit
        };
        for (node, receiver) in self.receivers.extract_if(.., is_costly) {
            if receiver.is_waiting {
                self.readers.record_dropped(DatabaseReader::Transfer(node));
            }
        }
        self.trim_waits_for =
            self.receivers.iter().find(|(_, receiver)| receiver.calls < oldest).map(|(node, _)| *node);
        self.trim_waits_for.is_some()
    }

    /// Returns a view of the head.
    pub(super) fn view(&mut self) -> DatabaseResult<Arc<OpenView>> {
        self.commit(false)?;
        self.committed_view()
    }

    /// Returns a view of the last commit that no other reader has.
    pub(super) fn committed_view(&mut self) -> DatabaseResult<Arc<OpenView>> {
        if let Some(idle) = self.views.iter().find(|view| Arc::strong_count(view) == 1) {
            return Ok(Arc::clone(idle));
        }
        let count = Arc::new(());
        self.open_views.retain(|view| view.strong_count() > 0);
        self.open_views.push(Arc::downgrade(&count));
        let view = Arc::new(OpenView { view: self.database()?.view()?, _count: count });
        self.views.push(Arc::clone(&view));
        Ok(view)
    }

    /// Returns a reader of the head. There must be no open transaction.
    pub(super) fn reader(&mut self, purpose: DatabaseReader) -> DatabaseResult<Arc<Reader>> {
        let reader = Reader::new(
            self.committed_view()?,
            self.header.head,
            self.head_version(),
            self.time,
            self.header.size,
        );
        Ok(self.readers.register(purpose, reader, self.space.usable_bytes()))
    }

    /// Takes all views away before the state is replaced. Returns whether the last read has returned.
    pub(super) fn close_views(&mut self) -> DatabaseResult<bool> {
        self.commit(false)?;
        self.is_usable = false;
        self.views.clear();
        self.receivers.clear();
        self.readers.revoke_all();
        Ok(self.oldest_view().is_none())
    }

    /// Deletes everything, in order to copy the rows of a revision. The next commit records that.
    pub(super) fn begin_copy(
        &mut self,
        head: Revision,
        version: u16,
        time: Duration,
        source: Option<NodeId>,
    ) -> DatabaseResult<()> {
        self.close_views()?;
        self.database()?.clear_as(version)?;
        let phase = Phase::Copying { after: None, source };
        self.header = Header { head, base: head.calls, journal_bytes: 0, size: 0, phase };
        self.version = Some(version);
        self.time = time;
        self.anchored_snapshots.clear();
        Ok(())
    }

    /// Adds rows to the copy, and commits them.
    pub(super) fn add_rows(&mut self, rows: &[(Bytes, Bytes)], phase: Phase) -> DatabaseResult<()> {
        let version = self.head_version();
        let mut length = 0;
        for (key, value) in rows {
            self.database()?.insert_as(version, key, value)?;
            length += key.len() + value.len();
        }
        self.header.size += to_u64(length);
        self.unsynced_bytes += length;
        self.space.record_write(length);
        self.header.phase = phase;
        self.write(Vec::new(), false)
    }
}

/// Runs `work`, and returns the message of its error or its panic.
pub(super) fn catch_failure<T>(work: impl FnOnce() -> DatabaseResult<T>) -> Result<T, CallError> {
    catch_panic(work)?.map_err(CallError::new)
}
