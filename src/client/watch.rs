//! The position of a watch, with which a client gets each change once and in order from any node.

use super::outcome::{ClientError, decode_kv_answer};
use crate::application::history::Compacted;
use crate::application::kv::{Changes, Query, Range, Refusal};
use crate::base::id::LogIndex;

/// The sans-IO state of a watch: its range, and the log index up to which it has all changes.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct WatchPosition {
    /// The keys that are watched.
    range: Range,
    /// The watch continues after this index.
    after: LogIndex,
}

impl WatchPosition {
    /// Starts a watch for the changes after this log index.
    #[must_use]
    pub fn new(range: Range, after: LogIndex) -> WatchPosition {
        WatchPosition { range, after }
    }

    /// Returns the query for the next changes. A node may delay its answer for a few seconds.
    #[must_use]
    pub fn query(&self) -> Query {
        Query::Watch { range: self.range.clone(), after: self.after }
    }

    /// Handles the answer of a node that had applied the log up to `applied_index`, and returns the changes.
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::Refused`] if the changes are not in the history, and [`ClientError::Answer`] if the
    /// answer cannot be decoded. The position is unchanged.
    pub fn answered(&mut self, applied_index: LogIndex, answer: &[u8]) -> Result<Changes, ClientError> {
        self.check_not_ahead_of(applied_index)?;
        let changes = match decode_kv_answer::<Changes>(answer) {
            Ok(changes) => changes,
            // The cluster kept a history when the watch began. It has none now, so it was restored from an older backup.
            Err(ClientError::Refused(Refusal::NoHistory)) => {
                return Err(self.compacted_error(applied_index));
            }
            Err(error) => return Err(error),
        };
        self.after = self.after.max(changes.until);
        Ok(changes)
    }

    /// Checks that the position is not ahead of a node's `applied_index`.
    ///
    /// Each query sees everything that was answered before it, so a position that is ahead belongs to another log.
    pub(crate) fn check_not_ahead_of(&self, applied_index: LogIndex) -> Result<(), ClientError> {
        if self.after > applied_index {
            return Err(self.compacted_error(applied_index));
        }
        Ok(())
    }

    /// Returns the error for a position that is not in the history of a log which ends at `applied_index`.
    fn compacted_error(&self, applied_index: LogIndex) -> ClientError {
        Refusal::from(Compacted { after: self.after, kept: applied_index }).into()
    }

    /// Returns the index up to which the client has all changes.
    #[must_use]
    pub fn after(&self) -> LogIndex {
        self.after
    }
}
