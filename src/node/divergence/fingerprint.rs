//! The hashes of a node as a test sees them. A test has all nodes at hand, so it need not wait for a verdict.

use super::comparison::{Comparison, FirstAnswers};
use super::state_hash;
use crate::application::state_machine::Hashes;
use crate::base::id::LogIndex;

/// The hashes of the answers in a range of the log, and of the state at its end.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Fingerprint {
    pub(crate) after: LogIndex,
    pub(crate) until: LogIndex,
    hashes: Hashes,
    feature_level: u16,
}

impl Fingerprint {
    /// Returns the fingerprints at the recent marks, and those of the answers before the first mark and since the last mark.
    pub(in crate::node) fn recent(
        comparison: &Comparison,
        applied: LogIndex,
        feature_level: u16,
    ) -> Vec<Fingerprint> {
        let fingerprint = |after, until, hashes| Fingerprint { after, until, hashes, feature_level };
        let before_first_mark = comparison.first_answers.map(|FirstAnswers { first_index, until, hash }| {
            fingerprint(first_index, until, Hashes { answers: Some(hash), state: None })
        });
        let at_marks =
            comparison.marks.iter().map(|mark| fingerprint(mark.previous, mark.index, mark.hashes));
        let since_last_mark = fingerprint(
            comparison.last_mark_index,
            applied,
            Hashes { answers: comparison.answers, state: None },
        );
        before_first_mark.into_iter().chain(at_marks).chain([since_last_mark]).collect()
    }

    pub(crate) fn has_answers(&self) -> bool {
        self.hashes.answers.is_some()
    }

    pub(crate) fn has_state(&self) -> bool {
        self.hashes.state.is_some()
    }

    /// Checks whether another node has had other answers in the same range.
    pub(crate) fn has_other_answers(&self, other: &Fingerprint) -> bool {
        let Some(own_hash) = self.hashes.answers else { return false };
        let Some(other_hash) = other.hashes.answers else { return false };
        own_hash != other_hash
    }

    /// Checks whether its state has differed in more than the order of its bytes.
    pub(crate) fn has_other_state(&self, other: &Fingerprint) -> bool {
        let feature_level = self.feature_level.min(other.feature_level);
        let Some(own_hash) = self.hashes.state else { return false };
        let Some(other_hash) = other.hashes.state else { return false };
        state_hash::has_same_content(own_hash, other_hash, feature_level) == Some(false)
    }
}
