//! Exposes the hashes of the [divergence check](super::comparison) to tests.
//!
//! A test can compare all nodes directly, so it need not wait until they have exchanged their hashes.

use super::comparison::{Comparison, FirstAnswers};
use super::state_hash;
use crate::application::state_machine::Hashes;
use crate::base::id::LogIndex;

/// The hashes of the answers in a range of the log, and of the state at its end.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Fingerprint {
    /// Start of the range: the index of the previous mark. Before a node's first mark, it is that of the first command.
    pub(crate) after: LogIndex,
    /// Last index of the range, inclusive.
    pub(crate) until: LogIndex,
    hashes: Hashes,
    /// The cluster's feature level, which determines the layout of the state hash.
    feature_level: u16,
}

impl Fingerprint {
    /// Returns the fingerprints at the recent marks, which are the log entries at which nodes hash their results.
    ///
    /// Two more have no state hash: they cover the answers before the first mark, and those since the last mark.
    pub(in crate::node) fn recent(
        comparison: &Comparison,
        applied: LogIndex,
        feature_level: u16,
    ) -> Vec<Fingerprint> {
        let mut fingerprints = Vec::new();
        if let Some(FirstAnswers { first_index, last_index, hash }) = comparison.first_answers {
            let hashes = Hashes { answers: Some(hash), state: None };
            fingerprints.push(Fingerprint { after: first_index, until: last_index, hashes, feature_level });
        }
        for mark in &comparison.marks {
            fingerprints.push(Fingerprint {
                after: mark.previous,
                until: mark.index,
                hashes: mark.hashes,
                feature_level,
            });
        }
        let hashes = Hashes { answers: comparison.answers, state: None };
        fingerprints.push(Fingerprint {
            after: comparison.last_mark_index,
            until: applied,
            hashes,
            feature_level,
        });
        fingerprints
    }

    pub(crate) fn has_answers_hash(&self) -> bool {
        self.hashes.answers.is_some()
    }

    pub(crate) fn has_state_hash(&self) -> bool {
        self.hashes.state.is_some()
    }

    /// Returns whether the answers in the same range are known to differ.
    pub(crate) fn answers_differ_from(&self, other: &Fingerprint) -> bool {
        let Some(own_hash) = self.hashes.answers else { return false };
        let Some(other_hash) = other.hashes.answers else { return false };
        own_hash != other_hash
    }

    /// Returns whether the states are known to differ in more than the order of their bytes.
    pub(crate) fn state_differs_from(&self, other: &Fingerprint) -> bool {
        let feature_level = self.feature_level.min(other.feature_level);
        let Some(own_hash) = self.hashes.state else { return false };
        let Some(other_hash) = other.hashes.state else { return false };
        // Hashes that cannot be compared show no difference.
        let Some(is_same) = state_hash::has_same_content(own_hash, other_hash, feature_level) else {
            return false;
        };
        !is_same
    }
}
