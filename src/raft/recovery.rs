//! The durable state from which Raft starts, and the errors that prevent a start.

use serde::{Deserialize, Serialize};

use super::message::{Entry, HardState, Position, Snapshot};
use crate::base::id::{LogIndex, NodeId, Term};

/// The durable state from which [`Raft`](super::Raft) starts.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Recovered {
    /// The latest snapshot. A new cluster starts from a snapshot at index 1 and term 1, because raft-rs reserves 0.
    pub snapshot: Snapshot,
    /// Term, vote and commit index.
    pub hard_state: HardState,
    /// Entries after the snapshot, without a gap.
    pub entries: Vec<Entry>,
}

/// An inconsistency in the durable state, which no correct node can have written.
///
/// The node must not start, because it could contradict a vote or an acknowledgment that it sent before it stopped.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum RecoveryError {
    /// An entry does not follow its predecessor: an index is skipped, or the term decreases.
    #[error("the log has a gap: after index {} (term {}) comes index {} (term {})", after.index, after.term, found.index, found.term)]
    Gap {
        /// The last entry before the gap.
        after: Position,
        /// The first entry after the gap.
        found: Position,
    },
    /// Committed entries are missing from the end of the log.
    #[error("the log ends at index {last}, but index {commit} was committed")]
    EndsBelowCommit {
        /// The last index of the log.
        last: LogIndex,
        /// The commit index.
        commit: LogIndex,
    },
    /// The stored term is lower than the term of an entry, so a vote in a later term may have been lost.
    #[error("the stored term is {term}, but the log holds an entry of term {last}")]
    TermBelowLog {
        /// The stored term.
        term: Term,
        /// The term of the last entry.
        last: Term,
    },
    /// The membership in the snapshot is inconsistent.
    #[error("the membership in the snapshot is inconsistent")]
    Members,
    /// The snapshot does not list this node as a current or former member.
    #[error("the snapshot of node {0} does not list it as a current or former member")]
    NotAMember(NodeId),
}
