//! The state that a partition leader keeps for its followers and pending writes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};

use crate::base::id::{LeaderEpoch, NodeEpoch, NodeId, Offset, RequestId};
use crate::base::time::Instant;
use crate::partition::metadata::Alteration;

/// State that only a leader has.
#[derive(Clone, Debug, Deserialize, Hash, Serialize)]
pub(super) struct Leader {
    pub(super) epoch: LeaderEpoch,
    /// Offset at which the leader's epoch begins in the log.
    pub(super) start: Offset,
    pub(super) since: Instant,
    /// Followers that have fetched in this epoch.
    pub(super) followers: BTreeMap<NodeId, Progress>,
    /// All replicas proposed as in sync since the partition's record last changed. Any of those proposals may still be
    /// accepted.
    pub(super) proposed: BTreeSet<NodeId>,
    /// Latest proposal while its outcome is unknown, and the time at which it is repeated.
    pub(super) proposal: Option<(Alteration, Instant)>,
    /// Waiting producers, in the order of their records.
    pub(super) waiting: VecDeque<PendingWrite>,
}

/// Progress of a follower.
#[derive(Clone, Copy, Debug, Deserialize, Hash, Serialize)]
pub(super) struct Progress {
    pub(super) session: NodeEpoch,
    /// Offset before which the follower has everything on its disk.
    pub(super) end: Offset,
    pub(super) fetched: Instant,
    /// End of the leader's log at the time of that fetch.
    pub(super) leader_end: Offset,
    /// Time at which the follower last had everything that the leader had.
    pub(super) caught_up: Option<Instant>,
}

/// A producer that waits for its acknowledgment.
#[derive(Clone, Debug, Deserialize, Hash, Serialize)]
pub(super) struct PendingWrite {
    pub(super) request: RequestId,
    pub(super) first: Offset,
    pub(super) end: Offset,
    /// Whether the records need to be on the leader's disk only.
    pub(super) is_leader_enough: bool,
    pub(super) until: Instant,
}

impl Leader {
    pub(super) fn new(
        epoch: LeaderEpoch,
        start: Offset,
        since: Instant,
        waiting: VecDeque<PendingWrite>,
    ) -> Leader {
        Leader {
            epoch,
            start,
            since,
            followers: BTreeMap::new(),
            proposed: BTreeSet::new(),
            proposal: None,
            waiting,
        }
    }

    pub(super) fn into_requests(self) -> impl Iterator<Item = RequestId> {
        self.waiting.into_iter().map(|waiting| waiting.request)
    }

    pub(super) fn end_of(&self, node: NodeId) -> Option<Offset> {
        self.followers.get(&node).map(|progress| progress.end)
    }

    /// Returns the time at which a follower last had everything. It is never before this leader's epoch, since a new
    /// leader does not know what a follower had earlier.
    pub(super) fn caught_up(&self, node: NodeId) -> Instant {
        let known = self.followers.get(&node).and_then(|progress| progress.caught_up);
        known.map_or(self.since, |at| at.max(self.since))
    }
}
