//! The trait that every part of a node implements: a timer, and handlers for the events that all parts receive.

pub(super) mod image;
pub(super) mod node_core;
pub(super) mod state;

use super::context::Context;
use crate::base::id::NodeId;
use crate::base::time::Instant;
use crate::cluster_state::session::Ordered;
use crate::raft::SoftState;

/// A part of a node. Inputs that concern only one part are methods of its own.
///
/// The timer has no default, so a part cannot ask for a wake-up without saying what happens then, or the other way round.
pub(super) trait Part {
    /// Returns the next time at which the part has work.
    fn deadline(&self, cx: &Context) -> Option<Instant>;

    /// Does the work that is due. It is also called when only other timers have expired.
    fn handle_timeout(&mut self, cx: &mut Context);

    /// A step begins, so the budgets of work are full again.
    fn begin_turn(&mut self, _cx: &mut Context) {}

    /// The node takes part in consensus from now on.
    fn handle_raft_started(&mut self, _cx: &mut Context) {}

    /// No answer of the former leader is awaited any more: the role, the term or the leader has changed, or the node halts.
    fn handle_leader_lost(&mut self, _cx: &mut Context) {}

    /// The node does not lead after a change of the role, the term or the leader, or it halts.
    fn handle_not_leading(&mut self, _cx: &mut Context) {}

    /// The role, the term or the leader has changed. It follows `handle_leader_lost` and `handle_not_leading`.
    fn handle_soft_state_change(&mut self, _cx: &mut Context, _soft_state: SoftState) {}

    /// The members have changed.
    fn handle_membership_change(&mut self, _cx: &mut Context) {}

    /// A metadata command was applied.
    fn handle_metadata_applied(&mut self, _cx: &mut Context, _applied_command: &Ordered) {}

    /// A snapshot has replaced the whole replicated state.
    fn handle_snapshot_restored(&mut self, _cx: &mut Context) {}

    /// Messages to this node may have been lost.
    fn handle_unreachable(&mut self, _cx: &mut Context, _node: NodeId) {}

    /// A disk that was full has free space again.
    fn handle_space_freed(&mut self, _cx: &mut Context) {}

    /// The node is about to stop.
    fn handle_leave(&mut self, _cx: &mut Context) {}

    /// The node halts. Every caller that is still waiting must receive a reply.
    fn handle_halt(&mut self, _cx: &mut Context) {}
}
