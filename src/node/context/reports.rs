//! What each member has reported about its [`Fitness`], its state machine and its disk.

use serde::{Deserialize, Serialize};

use crate::base::id::{LogIndex, NodeId};
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::node::protocol::fitness::Fitness;

/// The recent reports of the other members. A leader uses them to choose a successor, and to throttle commands.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct Reports {
    pub(super) peers: SortedMap<NodeId, PeerReport>,
    /// The earliest `throttling_until` of all peers. It is cached because each step of the node reads it.
    first_throttling_expiry: Option<Instant>,
    /// Commit index when this node last considered a leadership transfer. A follower whose log reaches it is caught up.
    pub(in crate::node) caught_up_index: LogIndex,
}

/// The reports of one member. Each field expires separately, and is `None` afterwards.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
pub(super) struct PeerReport {
    pub(super) fitness: Option<FitnessReport>,
    /// Time until which the member's state machine counts as behind. It is used only while `fitness` is `None`.
    pub(super) behind_until: Option<Instant>,
    /// Time until which the leader throttles commands because this voter is behind. It is earlier than `behind_until`, so that
    /// commands resume soon.
    throttling_until: Option<Instant>,
    /// Time until which the member counts as fetching its state from another node. It is used only while `fitness` is `None`.
    pub(super) fetching_until: Option<Instant>,
}

#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(super) struct FitnessReport {
    pub(super) fitness: Fitness,
    pub(super) expires_at: Instant,
    /// Length in bytes of the longest command that the member accepts. It applies only while the member reports a full disk.
    pub(super) command_limit: Option<u64>,
}

impl Reports {
    /// Returns whether the leader must throttle commands for this voter, whose state machine is behind.
    pub(in crate::node) fn throttles_commands(&self, node: NodeId, now: Instant) -> bool {
        let Some(peer_report) = self.peers.get(&node) else { return false };
        peer_report.throttling_until.is_some_and(|until| now < until)
    }

    /// Returns the earliest time at which the throttling for a voter ends. `None` if commands are not throttled.
    pub(in crate::node) fn first_throttling_expiry(&self) -> Option<Instant> {
        self.first_throttling_expiry
    }

    pub(super) fn start_throttling(&mut self, node: NodeId, until: Instant) {
        self.peers.entry(node).or_default().throttling_until = Some(until);
        self.update_throttling_expiry();
    }

    pub(in crate::node) fn expire_throttling(&mut self, now: Instant) {
        let has_any_expired = self.first_throttling_expiry.is_some_and(|expiry| expiry <= now);
        if !has_any_expired {
            return;
        }
        for peer_report in self.peers.values_mut() {
            clear_if_expired(&mut peer_report.throttling_until, now);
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
            if peer_report.fitness.is_some_and(|fitness_report| fitness_report.expires_at <= now) {
                peer_report.fitness = None;
            }
            clear_if_expired(&mut peer_report.behind_until, now);
            clear_if_expired(&mut peer_report.fetching_until, now);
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

fn clear_if_expired(expiry: &mut Option<Instant>, now: Instant) {
    if expiry.is_some_and(|expires_at| expires_at <= now) {
        *expiry = None;
    }
}
