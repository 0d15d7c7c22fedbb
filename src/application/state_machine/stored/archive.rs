//! A database as a sequence of parts, for a backup.
//!
//! The parts are the stamp, the records after the node's snapshot, and the rows. The database counts as incomplete until
//! the last part is restored.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::database::{DatabaseResult, View};
use super::engine::{Engine, attempt};
use super::handle::DatabaseHandle;
use super::journal::{self, Record, Revision, length_of, seal};
#[cfg(feature = "driver-core")]
use super::journal::{Phase, StateGap, unseal};
use super::transfer::{Rows, read_rows};
use crate::application::state_machine::CallError;
use crate::base::id::LogIndex;

#[derive(Debug, Deserialize, Serialize)]
enum Part {
    /// Revision of the rows.
    Head(Revision),
    Record(Record),
    Rows {
        rows: Rows,
        is_last: bool,
    },
}

/// A view of a database, and how far it was read.
pub(crate) struct Archive {
    view: Arc<dyn View>,
    head: Revision,
    /// Number of calls before the next record.
    calls: u64,
    next: Next,
    row_bytes: u64,
}

enum Next {
    Head,
    /// The remaining records, and then the rows after this key.
    Rows(Option<Bytes>),
    Nothing,
}

impl Archive {
    /// Reads the next part, with about `bytes` bytes of rows. Returns `None` at the end.
    pub(crate) fn next_part(&mut self, bytes: usize) -> Result<Option<Bytes>, CallError> {
        let part = match core::mem::replace(&mut self.next, Next::Rows(None)) {
            Next::Head => Part::Head(self.head),
            Next::Rows(_) if self.calls < self.head.calls => {
                let record = attempt(|| self.record_after(self.calls))?;
                self.calls = record.after.calls;
                Part::Record(record)
            }
            Next::Rows(after) => {
                let (rows, is_last) = attempt(|| read_rows(&*self.view, after.as_deref(), bytes))?;
                self.row_bytes +=
                    rows.iter().map(|(key, value)| length_of(key) + length_of(value)).sum::<u64>();
                self.next =
                    if is_last { Next::Nothing } else { Next::Rows(rows.last().map(|(key, _)| key.clone())) };
                Part::Rows { rows, is_last }
            }
            Next::Nothing => {
                self.next = Next::Nothing;
                return Ok(None);
            }
        };
        Ok(Some(seal(&part).into()))
    }

    /// Returns the size of the rows that were read, in bytes.
    #[cfg(feature = "driver-core")]
    pub(crate) fn row_bytes(&self) -> u64 {
        self.row_bytes
    }

    fn of(engine: &mut Engine, calls: u64) -> DatabaseResult<Archive> {
        Ok(Archive { view: engine.view()?, head: engine.stamp.head, calls, next: Next::Head, row_bytes: 0 })
    }

    fn record_after(&self, calls: u64) -> DatabaseResult<Record> {
        Ok(journal::record_after(&*self.view, calls)?.ok_or("its journal is corrupt")?)
    }

    /// Skips the records that end at or before a log index, by bisection. A corrupt record is harmless if a later one is skipped, too.
    fn skip_to(&mut self, index: LogIndex) -> DatabaseResult<()> {
        let (mut end, mut is_sound) = (self.head.calls, true);
        while self.calls < end {
            let middle = self.calls.midpoint(end);
            match journal::record_after(&*self.view, middle)? {
                Some(record) if record.after.index > index => end = middle,
                Some(record) => {
                    self.calls = record.after.calls;
                    is_sound = true;
                }
                None => {
                    self.calls = middle + 1;
                    is_sound = false;
                }
            }
        }
        if is_sound { Ok(()) } else { Err("its journal is corrupt".into()) }
    }
}

impl DatabaseHandle {
    /// Returns why a node whose log ends at `last` could not use the database.
    #[cfg(feature = "driver-core")]
    pub(crate) fn gap(&self, last: LogIndex) -> Result<Option<StateGap>, CallError> {
        self.with(|engine| engine.gap(last))
    }

    /// Opens everything that a stopped node needs of the database, which is positioned at the node's snapshot.
    #[cfg(feature = "driver-core")]
    pub(crate) fn archive(&self) -> Result<Archive, CallError> {
        self.with(|engine| Archive::of(engine, engine.at.calls))
    }

    /// Opens everything that a node with a snapshot at this index needs, unless the database is not at the applied index.
    pub(crate) fn archive_after(&self, snapshot: LogIndex) -> Result<Option<Archive>, CallError> {
        let open = |engine: &mut Engine| {
            // The commit may trim the journal.
            engine.commit(false)?;
            engine.is_current().then(|| Archive::of(engine, engine.stamp.base)).transpose()
        };
        let Some(mut archive) = self.with(open)? else { return Ok(None) };
        attempt(|| archive.skip_to(snapshot))?;
        Ok(Some(archive))
    }

    /// Deletes everything, for a backup from before the state was on disk.
    #[cfg(feature = "driver-core")]
    pub(crate) fn reset(&self) -> Result<(), CallError> {
        self.import(&seal(&Part::Head(Revision::default())))?;
        self.import(&seal(&Part::Rows { rows: Rows::new(), is_last: true }))
    }

    /// Stores the next part of an export. The first one deletes everything, even a later state.
    #[cfg(feature = "driver-core")]
    pub(crate) fn import(&self, part: &[u8]) -> Result<(), CallError> {
        self.with(|engine: &mut Engine| match unseal(part).ok_or("the backup has an unknown format")? {
            Part::Head(head) => engine.begin_copy(head, None),
            Part::Record(record) => {
                let sealed = seal(&record);
                engine.stamp.base = engine.stamp.base.min(record.before.calls);
                engine.stamp.journal_bytes += length_of(&sealed);
                engine.write(vec![(record.after.calls, Some(sealed))], false)
            }
            Part::Rows { rows, is_last } => {
                let phase = if is_last { Phase::Whole } else { engine.stamp.phase.clone() };
                engine.add_rows(&rows, phase)?;
                engine.commit(is_last)
            }
        })
    }
}
