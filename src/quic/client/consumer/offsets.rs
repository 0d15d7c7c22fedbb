//! The offsets of a partition's log and its replicas.

use crate::base::id::{NodeId, Offset};

/// The offsets of a partition's log and its replicas, returned by [`Consumer::offsets`](super::Consumer::offsets).
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Offsets {
    /// Offset of the first record.
    pub start: Offset,
    /// Offset after the last committed record.
    pub high_watermark: Offset,
    /// Offset after the last record in the leader's log.
    pub end: Offset,
    /// End of each follower's log, as last reported to the leader.
    pub followers: Vec<(NodeId, Offset)>,
}
