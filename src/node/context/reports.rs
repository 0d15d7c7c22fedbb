//! The latest [`Fitness`] of each member.

use serde::{Deserialize, Serialize};

use crate::base::id::{LogIndex, NodeId};
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::node::protocol::fitness::Fitness;

/// What this node knows about the candidates for the leadership.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct Reports {
    /// Each report, with the time until which it counts.
    pub(super) latest: SortedMap<NodeId, (Fitness, Instant)>,
    /// Time until which the state machine of each member counts as behind, if the member sends no report.
    pub(super) behind: SortedMap<NodeId, Instant>,
    /// Time until which such a member counts as lacking its state, because it has asked for a piece.
    pub(super) fetching: SortedMap<NodeId, Instant>,
    /// Length of the longest command that each member accepts. It counts while the member reports a full disk.
    pub(super) command_limits: SortedMap<NodeId, u64>,
    /// Commit index at the last review of the leadership. A follower that has it is caught up.
    pub(in crate::node) caught_up_at: LogIndex,
}

impl Reports {
    pub(in crate::node) fn forget_expired(&mut self, now: Instant) {
        self.latest.retain(|_, (_, until)| now < *until);
        self.command_limits.retain(|node, _| self.latest.contains_key(node));
        self.behind.retain(|_, until| now < *until);
        self.fetching.retain(|_, until| now < *until);
    }
}
