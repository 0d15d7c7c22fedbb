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
    applied_index_max: LogIndex,
    /// In ascending order of their indexes.
    changes: Vec<LimitChange>,
}

/// Limits that apply to the entries after an index.
struct LimitChange {
    after: LogIndex,
    limits: Knobs,
}

impl LimitsByIndex {
    /// Sets the limits of all entries that no replica has applied yet.
    pub(crate) fn set_for_unapplied_entries(&mut self, limits: Knobs) {
        self.changes.push(LimitChange { after: self.applied_index_max, limits });
    }

    /// Records that a replica applies an entry, and returns the limits for that entry.
    pub(super) fn at(&mut self, index: LogIndex) -> Knobs {
        self.applied_index_max = self.applied_index_max.max(index);
        match self.changes.iter().rfind(|change| change.after < index) {
            Some(change) => change.limits,
            None => Knobs::default(),
        }
    }
}
