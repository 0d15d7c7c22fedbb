//! What Raft remembers about writes that are not durable yet.

use serde::{Deserialize, Serialize};

use super::io::ReadyNumber;
use crate::base::id::{LogIndex, NodeId, Term};

/// The part of the hard state that must be durable before a message is sent.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct TermAndVote {
    pub(super) term: Term,
    pub(super) vote: Option<NodeId>,
}

/// The record of an installed snapshot, while it is not known to be durable.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct PendingSnapshotRecord {
    /// `Ready` that writes the record.
    pub(super) ready: ReadyNumber,
    /// Persisted index to report until then.
    pub(super) persisted_before: LogIndex,
}
