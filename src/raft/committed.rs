//! A cursor over committed entries. Its clone of the log shares the entries' memory, and is not affected by compaction.

use super::log::Log;
use super::message::Entry;
use crate::base::id::LogIndex;

/// Maximum number of entries that are returned at a time.
const BATCH_ENTRIES_MAX: usize = 16 * 1024;

/// Committed entries that are still to be read.
pub(crate) struct CommittedEntries {
    log: Log,
    /// Index of the next entry to read.
    next_index: LogIndex,
    /// Index of the last entry to read, inclusive.
    last_index: LogIndex,
}

impl CommittedEntries {
    /// Returns the entries after `previous_index` up to `commit_index`, or `None` if `previous_index` is compacted or uncommitted.
    pub(super) fn after(
        log: &Log,
        previous_index: LogIndex,
        commit_index: LogIndex,
    ) -> Option<CommittedEntries> {
        let last_index = commit_index.min(LogIndex::new(log.last_entry_index()));
        let last_compacted_index = log.start().index;
        if previous_index < last_compacted_index || previous_index > last_index {
            return None;
        }
        Some(CommittedEntries { log: log.clone(), next_index: previous_index.next(), last_index })
    }

    /// Returns the index of the last entry.
    pub(crate) fn last_index(&self) -> LogIndex {
        self.last_index
    }

    /// Takes the next entries, up to about `bytes_max` bytes. Returns `None` at the end.
    pub(crate) fn next_batch(&mut self, bytes_max: usize) -> Option<Vec<Entry>> {
        let entries = self.log.copy_entries(self.next_index, self.last_index, BATCH_ENTRIES_MAX, bytes_max);
        let last_entry = entries.last()?;
        self.next_index = last_entry.at.index.next();
        Some(entries)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::id::NodeId;
    use crate::raft::{BIRTH, HardState, Membership, Snapshot};

    #[test]
    fn copy_cannot_start_outside_the_log() {
        let snapshot = Snapshot {
            at: BIRTH,
            membership: Membership::of_voters(NodeId::new(1)),
            state: bytes::Bytes::new(),
        };
        let hard_state = HardState { term: BIRTH.term, vote: None, commit: BIRTH.index };
        let log = Log::recover(snapshot, hard_state, Vec::new()).unwrap();
        let exists = |index| CommittedEntries::after(&log, LogIndex::new(index), BIRTH.index).is_some();
        assert_eq!([0, 1, 2].map(exists), [false, true, false]);
    }
}
