//! What each member has reported about its [`Fitness`], its state machine and its disk.

use serde::{Deserialize, Serialize};

use crate::base::id::{LogIndex, NodeId};
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::node::protocol::fitness::Fitness;

/// What this node knows about the candidates for the leadership.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct Reports {
    pub(super) peers: SortedMap<NodeId, PeerReport>,
    /// The earliest `throttling_until` of all peers. Each step reads it.
    first_throttling_expiry: Option<Instant>,
    /// Commit index at the last review of the leadership. A follower whose log reaches this index is caught up.
    pub(in crate::node) caught_up_index: LogIndex,
}

/// The reports of one member. Each field has a lifetime of its own.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
pub(super) struct PeerReport {
    pub(super) fitness: Option<FitnessReport>,
    /// Time until which the member's state machine counts as behind, if the member reports no fitness.
    pub(super) behind_until: Option<Instant>,
    /// Time until which the leader throttles commands because this voter is behind. It is earlier than `behind_until`, so that
    /// commands resume soon.
    throttling_until: Option<Instant>,
    /// Time until which a member that reports no fitness counts as lacking its state, because it has requested a chunk.
    pub(super) fetching_until: Option<Instant>,
}

#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(super) struct FitnessReport {
    pub(super) fitness: Fitness,
    pub(super) expires_at: Instant,
    /// Length of the longest command that the member accepts. It counts while the member reports a full disk.
    pub(super) command_limit: Option<u64>,
}

impl Reports {
    /// Returns whether a voter has just reported that its state machine is behind.
    pub(in crate::node) fn throttles_commands(&self, node: NodeId, now: Instant) -> bool {
        let until = self.peers.get(&node).and_then(|peer_report| peer_report.throttling_until);
        until.is_some_and(|until| now < until)
    }

    /// Returns the time at which the next voter stops throttling commands, if any throttles them.
    pub(in crate::node) fn first_throttling_expiry(&self) -> Option<Instant> {
        self.first_throttling_expiry
    }

    pub(super) fn start_throttling(&mut self, node: NodeId, until: Instant) {
        self.peers.entry(node).or_default().throttling_until = Some(until);
        self.update_throttling_expiry();
    }

    pub(in crate::node) fn expire_throttling(&mut self, now: Instant) {
        if self.first_throttling_expiry.is_none_or(|expiry| now < expiry) {
            return;
        }
        for peer_report in self.peers.values_mut() {
            peer_report.throttling_until.take_if(|until| *until <= now);
        }
        self.update_throttling_expiry();
    }

    fn update_throttling_expiry(&mut self) {
        self.first_throttling_expiry =
            self.peers.values().filter_map(|peer_report| peer_report.throttling_until).min();
    }

    /// Forgets the expired reports that determine the fitness of a member.
    pub(in crate::node) fn expire_fitness(&mut self, now: Instant) {
        for peer_report in self.peers.values_mut() {
            peer_report.fitness.take_if(|fitness| fitness.expires_at <= now);
            peer_report.behind_until.take_if(|until| *until <= now);
            peer_report.fetching_until.take_if(|until| *until <= now);
        }
        self.peers.retain(|_, peer_report| !peer_report.is_empty());
    }
}

impl PeerReport {
    fn is_empty(&self) -> bool {
        matches!(
            self,
            PeerReport { fitness: None, behind_until: None, throttling_until: None, fetching_until: None }
        )
    }
}
