//! A copy of the committed entries that shares their memory with the log, and that compaction does not affect.

use super::log::Log;
use super::message::Entry;
use crate::base::id::LogIndex;

/// Maximum number of entries that are taken at a time.
const BATCH_ENTRIES_MAX: usize = 16 * 1024;

/// Committed entries that are still to be read.
pub(crate) struct CommittedEntries {
    log: Log,
    next_index: LogIndex,
    last: LogIndex,
}

impl CommittedEntries {
    /// Copies the entries after `previous_index`, unless the log lacks some of them.
    pub(super) fn after(
        log: &Log,
        previous_index: LogIndex,
        commit_index: LogIndex,
    ) -> Option<CommittedEntries> {
        let last = commit_index.min(LogIndex::new(log.last_entry_index()));
        let has_all_entries = log.start().index <= previous_index && previous_index <= last;
        if !has_all_entries {
            return None;
        }
        Some(CommittedEntries { log: log.clone(), next_index: previous_index.next(), last })
    }

    /// Returns the index of the last entry.
    pub(crate) fn last(&self) -> LogIndex {
        self.last
    }

    /// Takes the next entries, up to about `bytes_max` bytes. Returns `None` at the end.
    pub(crate) fn take(&mut self, bytes_max: usize) -> Option<Vec<Entry>> {
        let entries = self.log.read(self.next_index, self.last, BATCH_ENTRIES_MAX, bytes_max);
        self.next_index = entries.last()?.at.index.next();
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
