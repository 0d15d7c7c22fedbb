//! Heartbeats of a node to the controller, which runs on the Raft leader.
//!
//! ```text
//!   every interval ─► heartbeat ─► leader: registration of the node, last applied index, whether it is about to stop
//! ```
//!
//! A heartbeat gets no answer: its effects appear in the log. A node whose disk does not respond sends none, so that
//! other replicas become leaders of its partitions.

use serde::{Deserialize, Serialize};

use crate::base::time::Instant;
use crate::cluster_state::session::Ordered;
use crate::node::context::Context;
use crate::node::parts::Part;
use crate::node::protocol::message::PeerMessage;
use crate::partition::controller::Heartbeat;
use crate::partition::metadata::command::Registration;
use crate::partition::metadata::{Delta, NodeState};
use crate::raft::SoftState;

/// Timer of the heartbeats, and reasons to send one at once.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct HeartbeatTimer {
    /// Time of the next periodic heartbeat. `None` until Raft has started, and on a node without partitioning.
    next_heartbeat_at: Option<Instant>,
    /// Whether the next poll sends a heartbeat, because the interval has passed or something has changed.
    is_urgent: bool,
    /// Whether a graceful shutdown has begun.
    is_leaving: bool,
}

impl HeartbeatTimer {
    /// Makes the next poll send a heartbeat, unless the heartbeats have not started.
    fn send_soon(&mut self) {
        if self.next_heartbeat_at.is_some() {
            self.is_urgent = true;
        }
    }

    /// Sends a heartbeat to the leader if one is needed. If this node leads, returns it instead, for the local controller.
    pub(in crate::node) fn poll_heartbeat(&mut self, cx: &mut Context) -> Option<Heartbeat> {
        let is_urgent = core::mem::take(&mut self.is_urgent);
        if !is_urgent || cx.is_disk_stalled() {
            return None;
        }
        let leader = cx.leader()?;
        let registration = own_registration(cx)?;
        let heartbeat = Heartbeat { registration, applied: cx.applied, is_leaving: self.is_leaving };
        if leader == cx.config.id {
            return Some(heartbeat);
        }
        cx.send_to(leader, PeerMessage::Beat(Box::new(heartbeat)));
        None
    }
}

impl Part for HeartbeatTimer {
    fn deadline(&self, _: &Context) -> Option<Instant> {
        self.next_heartbeat_at
    }

    fn handle_timeout(&mut self, cx: &mut Context) {
        let Some(partitioning) = &cx.config.partitioning else { return };
        let interval = partitioning.settings.beat_interval;
        if self.next_heartbeat_at.is_some_and(|due_at| due_at <= cx.now) {
            self.next_heartbeat_at = Some(cx.now.next_periodic_run(interval));
            self.is_urgent = true;
        }
    }

    /// Starts the heartbeats, the first one at once.
    fn handle_raft_started(&mut self, cx: &mut Context) {
        let Some(partitioning) = &cx.config.partitioning else { return };
        self.next_heartbeat_at = Some(cx.now + partitioning.settings.beat_interval);
        self.is_urgent = true;
    }

    fn handle_soft_state_change(&mut self, _: &mut Context, _: SoftState) {
        self.send_soon();
    }

    /// Sends a heartbeat if the command has changed or removed the metadata's record of this node.
    fn handle_metadata_applied(&mut self, cx: &mut Context, applied_command: &Ordered) {
        let own_id = cx.config.id;
        let changes_own_record =
            |delta: &Delta| *delta == Delta::Node(own_id) || *delta == Delta::NodeGone(own_id);
        if applied_command.deltas.iter().any(changes_own_record) {
            self.send_soon();
        }
    }

    /// Restarts the heartbeats, because the snapshot may have changed the record of this node.
    fn handle_snapshot_restored(&mut self, cx: &mut Context) {
        self.handle_raft_started(cx);
    }

    /// Begins a graceful shutdown: asks the controller to let other replicas lead the node's partitions.
    fn handle_leave(&mut self, _: &mut Context) {
        self.is_leaving = true;
        self.send_soon();
    }
}

/// Returns the registration of this node: its identity, address, weight and features.
fn own_registration(cx: &Context) -> Option<Registration> {
    let partitioning = cx.config.partitioning.as_ref()?;
    let node = cx.config.id;
    Some(Registration {
        node,
        // The token identifies the node's disk.
        token: cx.own_listing().token,
        boot: cx.boot,
        address: cx.config.address.clone(),
        // The node epoch under which the metadata has this node, if it is registered.
        known: cx.metadata().node(node).map(|node_record| node_record.epoch),
        // The node never claims that its previous epoch ended in a clean shutdown.
        ended: None,
        // A follower acknowledges only what is on its disk.
        is_durable: true,
        weight: partitioning.weight,
        rack: partitioning.rack.clone(),
        features: cx.supported_feature_level(),
    })
}

/// Returns whether the controller has moved this node's partition leaderships, or no controller is available to do so.
pub(in crate::node) fn is_partition_handover_over(cx: &Context) -> bool {
    // Only an active node can lead partitions.
    let is_active =
        cx.metadata().node(cx.config.id).is_some_and(|node_record| node_record.state == NodeState::Active);
    let has_controller = cx.leader().is_some();
    !is_active || !has_controller
}

#[cfg(test)]
mod tests;
