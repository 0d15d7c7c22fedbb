//! What the simulator reads from a database to check it, and how it makes one diverge.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::Stored;
use super::engine::Engine;
use super::journal::{CommitRecord, HEADER_RECORD, Header, Phase, decode_checksummed, len_u64};
use super::transaction::SyncMode;
use crate::application::state_machine::context::Context;
use crate::base::id::LogIndex;

impl Stored {
    /// Returns the number of calls in the database, the index of the last one, and the rows. Returns `None` if the rows are
    /// incomplete, or the database has failed.
    #[doc(hidden)]
    #[must_use]
    pub fn contents(&self) -> Option<(u64, LogIndex, BTreeMap<Bytes, Bytes>)> {
        let read_contents = |engine: &mut Engine| {
            if engine.header.phase != Phase::Complete {
                return Ok(None);
            }
            let mut rows = BTreeMap::new();
            // The visitor returns `true` to continue the scan.
            engine.committed_view()?.rows_as(engine.head_version(), None, &mut |key, value| {
                rows.insert(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
                true
            })?;
            Ok(Some((engine.header.head.call_count, engine.header.head.index, rows)))
        };
        self.handle.commit_and_read(read_contents).ok().flatten()
    }

    /// Returns whether the node has a whole state of its cluster, and a directory with space for a copy.
    #[doc(hidden)]
    #[must_use]
    pub fn can_keep_state(&self) -> bool {
        let engine = self.handle.lock();
        // A copy takes space twice: in the spool, and in the database.
        let copy_bytes = 2 * engine.header.rows_bytes;
        let has_space = engine.space.directory.is_some() && engine.space.can_spare_bytes(copy_bytes);
        // After a failure, the header can describe commits that never reach the disk.
        let is_complete = engine.failure.is_none() && engine.header.phase == Phase::Complete;
        let has_state = is_complete && engine.header.head.has_calls();
        has_space && has_state && engine.replay_position.is_trusted()
    }

    /// Returns whether the restored snapshot, and the log after it up to `last_index`, produce the rows.
    #[doc(hidden)]
    #[must_use]
    pub fn follows_log(&self, last_index: LogIndex) -> bool {
        self.handle.commit_and_read(|engine| engine.find_gap(last_index)).is_ok_and(|gap| gap.is_none())
    }

    /// Returns by how many bytes the journal records that no restart needs exceed the journal's target size.
    ///
    /// Returns `None` if the journal is unreadable, or if the last trim stopped at its limit of records.
    #[doc(hidden)]
    #[must_use]
    pub fn excess_journal_bytes(&self) -> Option<u64> {
        let mut engine = self.handle.lock();
        if engine.header.journal_bytes <= engine.settings.journal_target_bytes {
            return Some(0);
        }
        if engine.has_hit_trim_limit {
            return None;
        }
        let view = engine.committed_view().ok()?;
        let mut next_record_number = HEADER_RECORD + 1;
        let mut trimmable_bytes = 0;
        let Ok(Some((_, encoded_header))) = view.journal(HEADER_RECORD) else { return None };
        let head_call_count = decode_checksummed::<Header>(&encoded_header)?.head.call_count;
        while let Some((record_number, encoded_record)) = view.journal(next_record_number).ok()? {
            // A trim never deletes the last committed record.
            if record_number >= head_call_count {
                break;
            }
            let record: CommitRecord = decode_checksummed(&encoded_record)?;
            if record.end.index > engine.durable_snapshot_index {
                break;
            }
            trimmable_bytes += len_u64(&encoded_record);
            next_record_number = record_number + 1;
        }
        Some(trimmable_bytes.saturating_sub(engine.settings.journal_target_bytes))
    }

    /// Applies a command without journaling it, to imitate a nondeterministic database. Returns whether it was applied.
    #[doc(hidden)]
    pub fn tamper(&self, context: &Context, command: &[u8]) -> bool {
        let apply_unjournaled = |engine: &mut Engine| {
            engine.database()?.apply(context, command)?;
            engine.commit(SyncMode::IfDue)?;
            // `commit` does nothing if no journaled call is pending.
            engine.commit_header(SyncMode::IfDue)
        };
        let is_at_head = self.handle.lock().is_at_head();
        if !is_at_head {
            return false;
        }
        self.handle.run_guarded(apply_unjournaled).is_ok()
    }
}
