//! A database as a sequence of parts, for a backup.
//!
//! The parts are the stamp, the records after the node's snapshot, and the rows. The database counts as incomplete until
//! the last part is restored.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::engine::{Engine, attempt};
use super::journal::{self, Phase, Record, Revision, StateGap, length_of, seal, unseal};
use super::replica::Replica;
use super::transfer::{Rows, read_rows};
use crate::id::LogIndex;

/// Approximate size of the rows in a part, in bytes.
const PART_BYTES: usize = 1024 * 1024;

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

impl Replica {
    /// Returns why a node whose log ends at `last` could not use the database.
    pub(crate) fn gap(&self, last: LogIndex) -> Result<Option<StateGap>, String> {
        self.with(|engine| engine.gap(last))
    }

    /// Reads everything that a node needs of the database, and passes it to `put` until that returns `false`. Returns the
    /// size of the rows.
    pub(crate) fn export(&self, put: &mut dyn FnMut(Bytes) -> bool) -> Result<u64, String> {
        let (view, head, at) = self.with(|engine| Ok((engine.view()?, engine.stamp.head, engine.at)))?;
        let mut put = |part: &Part| put(seal(part).into());
        attempt(|| {
            let (mut goes_on, mut calls, mut size, mut after) = (put(&Part::Head(head)), at.calls, 0, None);
            while goes_on && calls < head.calls {
                let record = journal::record_after(&*view, calls)?.ok_or("its journal is corrupt")?;
                calls = record.after.calls;
                goes_on = put(&Part::Record(record));
            }
            while goes_on {
                let (rows, is_last) = read_rows(&*view, after.as_deref(), PART_BYTES)?;
                size += rows.iter().map(|(key, value)| length_of(key) + length_of(value)).sum::<u64>();
                after = rows.last().map(|(key, _)| key.clone());
                goes_on = put(&Part::Rows { rows, is_last }) && !is_last;
            }
            Ok(size)
        })
    }

    /// Deletes everything, for a backup from before the state was on disk.
    pub(crate) fn reset(&self) -> Result<(), String> {
        self.import(&seal(&Part::Head(Revision::default())))?;
        self.import(&seal(&Part::Rows { rows: Rows::new(), is_last: true }))
    }

    /// Stores the next part of an export. The first one deletes everything, even a later state.
    pub(crate) fn import(&self, part: &[u8]) -> Result<(), String> {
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
