//! Lets watches see a command that is too large for the history.
//!
//! The history is part of the snapshot, so it drops such a command at once: otherwise deleting keys would not shrink the
//! snapshot on a full disk. A node keeps the command in memory instead, until the history drops the next one.

use super::transaction::Entry;
use crate::application::history::{Change, History};
use crate::base::id::LogIndex;

/// The history as it was before its last command made it drop everything. It is not part of the replicated state.
#[derive(Clone, Debug, Default)]
pub(super) struct OversizedCommand(Option<UntrimmedHistory>);

#[derive(Clone, Debug)]
struct UntrimmedHistory {
    history: History<Entry>,
    /// Index of its last command, which is the oversized one.
    last_index: LogIndex,
}

/// Always equal, so that it does not affect the comparison of two stores.
impl PartialEq for OversizedCommand {
    fn eq(&self, _: &OversizedCommand) -> bool {
        true
    }
}

impl Eq for OversizedCommand {}

impl OversizedCommand {
    /// Trims a history with `trim`, and keeps a copy if its last command has more than `bytes_max` bytes.
    pub(super) fn save_and_trim(
        &mut self,
        history: &mut History<Entry>,
        bytes_max: usize,
        trim: impl FnOnce(&mut History<Entry>),
    ) {
        let untrimmed = history
            .last_index_if_oversized(bytes_max)
            .map(|last_index| UntrimmedHistory { history: history.clone(), last_index });
        let untrimmed_count = history.len();
        trim(history);
        // Any dropped change leaves a gap behind an earlier copy, even a change of the same log entry.
        if history.len() < untrimmed_count {
            self.0 = untrimmed;
        }
    }

    /// Returns the changes after an index, if the copy has those that `history` lacks.
    pub(super) fn changes_after<'a>(
        &'a self,
        history: &'a History<Entry>,
        index: LogIndex,
    ) -> Option<impl Iterator<Item = &'a Change<Entry>>> {
        let untrimmed = self.0.as_ref()?;
        if index >= untrimmed.last_index {
            return None;
        }
        let dropped_changes = untrimmed.history.after(index).ok()?;
        Some(dropped_changes.chain(history.retained_after(index)))
    }
}
