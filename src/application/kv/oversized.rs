//! Lets watches see a command that is too large for the history.
//!
//! The history is part of the snapshot, so it drops such a command at once: otherwise deleting keys would not shrink the
//! snapshot on a full disk. A node keeps the command in memory instead, until the history drops the next one.

use super::transaction::Entry;
use crate::application::history::{Change, History};
use crate::base::id::LogIndex;

/// The history as it was before its last command made it drop everything. It is not part of the replicated state.
#[derive(Clone, Debug, Default)]
pub(super) struct Oversized(Option<UntrimmedHistory>);

#[derive(Clone, Debug)]
struct UntrimmedHistory {
    history: History<Entry>,
    /// Index of its last command, which is the oversized one.
    last: LogIndex,
}

impl PartialEq for Oversized {
    fn eq(&self, _: &Oversized) -> bool {
        true
    }
}

impl Eq for Oversized {}

impl Oversized {
    /// Trims a history with `trim`, and keeps a copy if its last command has more than `bytes_max` bytes.
    pub(super) fn trim(
        &mut self,
        history: &mut History<Entry>,
        bytes_max: usize,
        trim: impl FnOnce(&mut History<Entry>),
    ) {
        let copy = history
            .oversized_last_command(bytes_max)
            .map(|last| UntrimmedHistory { history: history.clone(), last });
        let before = history.len();
        trim(history);
        // Any dropped change leaves a gap behind an earlier copy, even a change of the same log entry.
        if history.len() < before {
            self.0 = copy;
        }
    }

    /// Returns the changes after an index, if the copy has those that `history` lacks.
    pub(super) fn after<'a>(
        &'a self,
        history: &'a History<Entry>,
        index: LogIndex,
    ) -> Option<impl Iterator<Item = &'a Change<Entry>>> {
        let copy = self.0.as_ref().filter(|copy| index < copy.last)?;
        Some(copy.history.after(index).ok()?.chain(history.retained_after(index)))
    }
}
