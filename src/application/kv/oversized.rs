//! Lets watches see a command that is too large for the history.
//!
//! The history is part of the snapshot, so it drops the changes of such a command at once. Otherwise, deleting keys
//! would not shrink the snapshot on a full disk. A node keeps a copy of those changes in memory instead, until the
//! history next drops a change.

use super::transaction::Entry;
use crate::application::history::{Change, History};
use crate::base::id::LogIndex;

/// The changes of the last command that was too large for the history. They are not part of the replicated state.
#[derive(Clone, Debug, Default)]
pub(super) struct OversizedCommand {
    /// `None` if there was no such command, or if the history has dropped more changes since.
    saved: Option<UntrimmedHistory>,
}

/// A copy of the history from just before it was trimmed.

#[derive(Clone, Debug)]
struct UntrimmedHistory {
    history: History<Entry>,
    /// Index of the oversized command, which is the last one in `history`.
    oversized_index: LogIndex,
}

/// Always equal, so that it does not affect the comparison of two stores.
impl PartialEq for OversizedCommand {
    fn eq(&self, _: &OversizedCommand) -> bool {
        true
    }
}

impl Eq for OversizedCommand {}

impl OversizedCommand {
    /// Calls `trim` on `history`. If its last command has more than `bytes_max` bytes, saves a copy of it first.
    pub(super) fn save_and_trim(
        &mut self,
        history: &mut History<Entry>,
        bytes_max: usize,
        trim: impl FnOnce(&mut History<Entry>),
    ) {
        let copy_if_oversized = history
            .last_index_if_oversized(bytes_max)
            .map(|oversized_index| UntrimmedHistory { history: history.clone(), oversized_index });
        let untrimmed_count = history.len();
        trim(history);
        let has_dropped_changes = history.len() < untrimmed_count;
        if has_dropped_changes {
            // `history` no longer continues where an earlier copy ends, so discard that copy even without a new one.
            self.saved = copy_if_oversized;
        }
    }

    /// Returns the changes after `index`: first the saved ones, then those in `history`.
    ///
    /// Returns `None` if the saved changes are not needed, or do not reach back to `index`.
    pub(super) fn changes_after<'a>(
        &'a self,
        history: &'a History<Entry>,
        index: LogIndex,
    ) -> Option<impl Iterator<Item = &'a Change<Entry>>> {
        let saved = self.saved.as_ref()?;
        if index >= saved.oversized_index {
            return None;
        }
        let Ok(saved_changes) = saved.history.after(index) else { return None };
        Some(saved_changes.chain(history.retained_after(index)))
    }
}
