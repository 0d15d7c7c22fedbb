//! The trait that every part of a node implements: a timer, and handlers for the events that all parts receive.

pub(super) mod image;
pub(super) mod node_core;
pub(super) mod state;

use super::context::Context;
use crate::base::id::NodeId;
use crate::base::time::Instant;
use crate::cluster_state::session::Ordered;
use crate::raft::SoftState;

/// A component of a node that owns one kind of pending work.
///
/// The trait has the events that all parts receive. An input for only one part is an inherent method of that part.
///
/// `deadline` and `handle_timeout` have no defaults, so a part cannot implement one and forget the other.
pub(super) trait Part {
    /// Returns the next time at which the part has work.
    fn deadline(&self, cx: &Context) -> Option<Instant>;

    /// Does the work that is due. It is also called when only other timers have expired.
    fn handle_timeout(&mut self, cx: &mut Context);

    /// A *turn* begins: the work for one input or timeout. A part that limits its work per turn resets its budget.
    fn begin_turn(&mut self, _cx: &mut Context) {}

    /// The node takes part in consensus from now on.
    fn handle_raft_started(&mut self, _cx: &mut Context) {}

    /// The part must stop waiting for responses of the former leader: the role, the term or the leader has changed, or the node halts.
    fn handle_leader_lost(&mut self, _cx: &mut Context) {}

    /// The part must abandon a leader's work: the node is no leader after a change of the role, the term or the leader, or it halts.
    fn handle_not_leading(&mut self, _cx: &mut Context) {}

    /// The role, the term or the leader has changed. This is called after `handle_leader_lost` and `handle_not_leading`.
    fn handle_soft_state_change(&mut self, _cx: &mut Context, _soft_state: SoftState) {}

    /// The members have changed.
    fn handle_membership_change(&mut self, _cx: &mut Context) {}

    /// A committed metadata command was applied. [`Ordered`] holds the command, its result and its changes.
    fn handle_metadata_applied(&mut self, _cx: &mut Context, _applied_command: &Ordered) {}

    /// A snapshot has replaced the whole replicated state.
    fn handle_snapshot_restored(&mut self, _cx: &mut Context) {}

    /// Messages to a peer may have been lost.
    fn handle_unreachable(&mut self, _cx: &mut Context, _peer: NodeId) {}

    /// A disk that was full has free space again.
    fn handle_space_freed(&mut self, _cx: &mut Context) {}

    /// A graceful shutdown begins.
    fn handle_leave(&mut self, _cx: &mut Context) {}

    /// The node stops for good, for example after a disk failure. Every caller that is still waiting must receive a reply.
    fn handle_halt(&mut self, _cx: &mut Context) {}
}
