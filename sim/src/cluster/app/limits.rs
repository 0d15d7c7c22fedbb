//! Lowers the limits of a replicated state for a part of a run.
//!
//! All replicas must apply an entry under the same limits, even if one of them applies it much later. So a change takes effect at
//! the first index that no replica has applied yet.

use rivven_cluster::id::LogIndex;
use rivven_cluster::knobs::Knobs;

/// The limits of each part of the log.
#[derive(Default)]
pub(crate) struct LimitsByIndex {
    /// The highest index that any replica has applied.
    applied: LogIndex,
    /// The limits, each with the index after which it applies, in ascending order.
    changes: Vec<(LogIndex, Knobs)>,
}

impl LimitsByIndex {
    /// Sets the limits of all entries that no replica has applied yet.
    pub(crate) fn change(&mut self, limits: Knobs) {
        self.changes.push((self.applied, limits));
    }

    /// Returns the limits under which a replica applies an entry.
    pub(super) fn at(&mut self, index: LogIndex) -> Knobs {
        self.applied = self.applied.max(index);
        self.changes.iter().rfind(|(after, _)| *after < index).map(|(_, limits)| *limits).unwrap_or_default()
    }
}
