//! The position of a watch, with which a client gets each change once and in order from any node.

use super::outcome::{ClientError, decode};
use crate::application::history::Compacted;
use crate::application::kv::{Changes, Query, Range, Refusal};
use crate::base::id::LogIndex;

/// The sans-IO state of a watch: its range, and the log index up to which it has all changes.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct WatchPosition {
    range: Range,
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
        self.check_known_at(applied_index)?;
        let changes = match decode::<Changes>(answer) {
            Ok(changes) => changes,
            // The history had begun when the watch did, so the cluster was restored from a backup before that.
            Err(ClientError::Refused(Refusal::NoHistory)) => {
                return Err(Refusal::from(Compacted { after: self.after, kept: applied_index }).into());
            }
            Err(error) => return Err(error),
        };
        self.after = self.after.max(changes.until);
        Ok(changes)
    }

    /// Checks that a node which has applied the log up to `applied_index` can know the position. If not, the position is of
    /// another log, because each query sees everything that was answered before.
    pub(crate) fn check_known_at(&self, applied_index: LogIndex) -> Result<(), ClientError> {
        let compacted = Compacted { after: self.after, kept: applied_index };
        if self.after > applied_index { Err(Refusal::from(compacted).into()) } else { Ok(()) }
    }

    /// Returns the index up to which the client has all changes.
    #[must_use]
    pub fn after(&self) -> LogIndex {
        self.after
    }
}
