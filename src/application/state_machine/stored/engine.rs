//! Applies calls to a database in batches, and answers those that it already contains from its journal.

use core::time::Duration;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;

use super::database::{Database, DatabaseResult, JournalChange, View};
use super::journal::{self, Call, Kind, Phase, Record, Revision, STAMP, Stamp, length_of, seal, unseal};
use crate::application::state_machine::CallError;
use crate::application::state_machine::catch_panic;
use crate::base::id::{LogIndex, NodeId};
use crate::base::knobs::Knob;

/// Size of the calls after which the open transaction is committed, in bytes. Some engines round a record up to a power of
/// two, so it is a little less than one.
const BATCH_BYTES: usize = 960 * 1024;
/// Size of the commits after which one is synced, in bytes. It bounds the stall of a sync, and what a crash loses.
const UNSYNCED_BYTES: usize = 64 * 1024 * 1024;
/// Default size of the journal, in bytes.
const JOURNAL_BYTES: u64 = 1024 * 1024 * 1024;
/// Default rate of a transfer, in bytes per second.
const TRANSFER_RATE: u64 = 100 * 1024 * 1024;
/// Maximum number of old records that one commit deletes.
const TRIMMED_MAX: usize = 16;

/// What this node keeps for another one that fetches the state from it.
pub(super) struct Reader {
    /// Number of calls after which it needs the journal.
    pub(super) calls: u64,
    /// The view whose rows it is copying.
    pub(super) pinned: Option<(Revision, Arc<dyn View>)>,
    /// Number of maintenance rounds since its last request.
    pub(super) idle: u32,
}

/// A database, and the node's position in its history.
pub(super) struct Engine {
    /// View of the last commit.
    view: Option<Arc<dyn View>>,
    pub(super) readers: BTreeMap<NodeId, Reader>,
    /// `None` once it is closed.
    database: Option<Box<dyn Database>>,
    /// The stamp, including the open transaction.
    pub(super) stamp: Stamp,
    /// Revision that the node's log has reached. It is behind the head while the journal is replayed.
    pub(super) at: Revision,
    /// Whether the database is known to contain that revision.
    pub(super) is_usable: bool,
    /// Calls after `at` that were read from the journal.
    replayed: VecDeque<Call>,
    /// Calls in the open transaction, with the revision before them.
    batch: Option<(Revision, Vec<Call>)>,
    batch_bytes: usize,
    /// Bytes that were committed since the last sync.
    pub(super) unsynced: usize,
    /// Index of the node's durable snapshot. A restart replays the calls after it.
    pub(super) checkpoint: LogIndex,
    /// Whether a snapshot has a revision other than the empty one, which all clusters share.
    pub(super) is_identified: bool,
    /// Beginning of a piece that arrives in fragments, and its checksum.
    pub(super) partial: (Vec<u8>, u64),
    /// Lowest version whose calls this binary can make.
    pub(super) lowest_version: u16,
    pub(super) journal_bytes: u64,
    pub(super) transfer_rate: u64,
    /// The first error. A transaction may be incomplete after it, and a failed sync must not be repeated.
    pub(super) failure: Option<CallError>,
}

impl Engine {
    pub(super) fn new(database: Box<dyn Database>, stamp: Stamp) -> Engine {
        Engine {
            view: None,
            readers: BTreeMap::new(),
            lowest_version: *database.rules().versions().start(),
            database: Some(database),
            at: Revision::default(),
            is_usable: stamp.phase == Phase::Whole && stamp.head == Revision::default(),
            stamp,
            replayed: VecDeque::new(),
            batch: None,
            batch_bytes: 0,
            // The last process may have left its commits in the page cache.
            unsynced: 1,
            checkpoint: LogIndex::default(),
            is_identified: false,
            partial: (Vec::new(), 0),
            journal_bytes: JOURNAL_BYTES,
            transfer_rate: TRANSFER_RATE,
            failure: None,
        }
    }

    pub(super) fn database(&mut self) -> DatabaseResult<&mut dyn Database> {
        self.database.as_deref_mut().ok_or_else(|| "it is closed".into())
    }

    /// Commits the open transaction and drops the database, which jobs that are still running would keep open.
    pub(super) fn close(&mut self) {
        // The log has these calls, too.
        let _ = self.guard(|engine| engine.commit(false));
        self.readers.clear();
        self.view = None;
        self.database = None;
    }

    /// Runs `work`, unless something has failed before. Its error or panic is final.
    pub(super) fn guard<T>(
        &mut self,
        work: impl FnOnce(&mut Engine) -> DatabaseResult<T>,
    ) -> Result<T, CallError> {
        if let Some(failure) = &self.failure {
            return Err(failure.clone());
        }
        attempt(|| work(self)).inspect_err(|failure| self.failure = Some(failure.clone()))
    }

    /// Moves to the revision of a snapshot, which the database may lack.
    pub(super) fn move_to(&mut self, at: Revision) {
        self.at = at;
        self.is_usable = false;
        self.is_identified |= at.calls > 0;
        self.replayed.clear();
    }

    /// Returns whether the rows are those of the node's revision.
    pub(super) fn is_current(&self) -> bool {
        self.is_usable && self.at == self.stamp.head
    }

    /// Makes the node's next call, or looks it up in the journal. Returns its answer.
    pub(super) fn call(&mut self, call: Call) -> DatabaseResult<Bytes> {
        if !self.is_usable {
            return Err("the database does not have the state that the command follows".into());
        }
        if self.is_current() {
            let answer = self.append(call)?;
            self.at = self.stamp.head;
            return Ok(answer);
        }
        let after = self.at.after(&call);
        self.read_ahead()?;
        let Some(recorded) = self.replayed.pop_front().filter(|recorded| self.at.after(recorded) == after)
        else {
            return Err("the database belongs to another cluster; use the right one, or an empty one".into());
        };
        self.at = after;
        Ok(recorded.answer)
    }

    fn read_ahead(&mut self) -> DatabaseResult<()> {
        if self.replayed.is_empty() {
            let view = self.view()?;
            self.replayed = journal::calls_after(&*view, &self.stamp, self.at)?.unwrap_or_default().into();
        }
        Ok(())
    }

    /// Returns the next deadline. During a replay, only a timer that is the next call has one.
    pub(super) fn next_deadline(&mut self) -> DatabaseResult<Option<Duration>> {
        if !self.is_usable {
            return Ok(None);
        }
        if self.is_current() {
            return self.database()?.next_deadline();
        }
        self.read_ahead()?;
        Ok(self.replayed.front().filter(|next| next.kind == Kind::Timer).map(|timer| timer.time))
    }

    /// Makes a call at the head of the database.
    pub(super) fn append(&mut self, mut call: Call) -> DatabaseResult<Bytes> {
        call.make(self.database()?)?;
        let (answer, before) = (call.answer.clone(), self.stamp.head);
        self.stamp.head = before.after(&call);
        self.batch_bytes += call.length();
        self.batch.get_or_insert((before, Vec::new())).1.push(call);
        if self.batch_bytes >= Knob::BatchBytes.or(BATCH_BYTES) {
            self.commit(false)?;
        }
        Ok(answer)
    }

    /// Commits the open transaction, if it has any calls.
    pub(super) fn commit(&mut self, sync: bool) -> DatabaseResult<()> {
        let Some((before, calls)) = self.batch.take() else {
            return if sync && self.unsynced > 0 { self.write(Vec::new(), true) } else { Ok(()) };
        };
        let mut changes = self.trim()?;
        let record = seal(&Record { before, after: self.stamp.head, calls });
        self.stamp.journal_bytes += length_of(&record);
        self.stamp.size += length_of(&record);
        self.unsynced += core::mem::take(&mut self.batch_bytes);
        changes.push((self.stamp.head.calls, Some(record)));
        self.write(changes, sync)
    }

    /// Commits the open transaction together with the stamp. Nothing else commits.
    pub(super) fn write(&mut self, mut changes: Vec<JournalChange>, sync: bool) -> DatabaseResult<()> {
        let sync = sync || self.unsynced >= Knob::UnsyncedBytes.or(UNSYNCED_BYTES);
        changes.push((STAMP, Some(seal(&self.stamp))));
        self.view = None;
        self.database()?.commit(&changes, sync)?;
        self.unsynced = if sync { 0 } else { self.unsynced.max(1) };
        Ok(())
    }

    /// Returns the deletions of the oldest records, if the journal is too long and nobody needs them.
    fn trim(&mut self) -> DatabaseResult<Vec<JournalChange>> {
        let mut changes = Vec::new();
        let wanted = self.readers.values().map(|reader| reader.calls).min().unwrap_or(u64::MAX);
        while self.stamp.journal_bytes > self.journal_bytes && changes.len() < TRIMMED_MAX {
            let Some((number, oldest)) = self.committed()?.journal(self.stamp.base + 1)? else { break };
            // A corrupt record is of no use to anybody.
            let is_after_snapshot =
                unseal::<Record>(&oldest).is_some_and(|oldest| oldest.after.index > self.checkpoint);
            if is_after_snapshot || number > wanted {
                break;
            }
            self.stamp.base = number;
            self.stamp.journal_bytes = self.stamp.journal_bytes.saturating_sub(length_of(&oldest));
            changes.push((number, None));
        }
        Ok(changes)
    }

    /// Returns a view of the head.
    pub(super) fn view(&mut self) -> DatabaseResult<Arc<dyn View>> {
        self.commit(false)?;
        self.committed()
    }

    fn committed(&mut self) -> DatabaseResult<Arc<dyn View>> {
        let view = self.view.take().map_or_else(|| self.database()?.view().map(Arc::from), Ok)?;
        Ok(Arc::clone(self.view.insert(view)))
    }

    /// Deletes everything, in order to copy the rows of a revision. The next commit records that.
    pub(super) fn begin_copy(&mut self, head: Revision, source: Option<NodeId>) -> DatabaseResult<()> {
        self.commit(false)?;
        self.view = None;
        self.is_usable = false;
        self.readers.clear();
        self.database()?.clear()?;
        let phase = Phase::Copying { after: None, source };
        self.stamp = Stamp { head, base: head.calls, journal_bytes: 0, size: 0, phase };
        Ok(())
    }

    /// Adds rows to the copy, and commits them.
    pub(super) fn add_rows(&mut self, rows: &[(Bytes, Bytes)], phase: Phase) -> DatabaseResult<()> {
        for (key, value) in rows {
            self.database()?.insert(key, value)?;
            self.stamp.size += length_of(key) + length_of(value);
            self.unsynced += key.len() + value.len();
        }
        self.stamp.phase = phase;
        self.write(Vec::new(), false)
    }
}

/// Runs `work`, and returns the message of its error or its panic.
pub(super) fn attempt<T>(work: impl FnOnce() -> DatabaseResult<T>) -> Result<T, CallError> {
    catch_panic(work)?.map_err(CallError::new)
}
