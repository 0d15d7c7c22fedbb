//! Halts a node whose cluster was superseded by a forced recovery or a restore.
//!
//! Each recovery or restore begins a new *generation* of the cluster. A *lineage* is a cluster ID with a generation, and nodes
//! exchange theirs in a handshake, the [`Greeting`]. A *sighting* is evidence that a later generation exists.

use crate::base::id::NodeId;
use crate::node::membership::lineage::GreetingOutcome;
use crate::node::membership::sightings::announce_superseded;
use crate::node::parts::node_core::Core;
use crate::node::protocol::StoreResult;
use crate::node::protocol::message::Greeting;
use crate::node::recovery::marks;
use crate::node::{Halt, Rejection, Superseded};

impl Core<'_> {
    /// Compares a peer's lineage with this node's, and passes the outcome to the part that it concerns.
    pub(super) fn handle_greeting(&mut self, from: NodeId, greeting: &Greeting) {
        let Core { cx, parts, .. } = self;
        match parts.lineages.handle_greeting(cx, from, greeting) {
            GreetingOutcome::NoAction => {}
            GreetingOutcome::SameLineage => parts.sightings.record_coexisting_member(cx, from),
            GreetingOutcome::LaterGeneration { responder_address: answered_at } => {
                parts.sightings.record_greeting(cx, from, greeting, answered_at)
            }
            GreetingOutcome::ClaimedByOtherCluster => parts.other_clusters.handle_membership_claim(cx, from),
        }
    }

    /// Runs the periodic review of the sightings, and halts the node if they show that a later generation has replaced it.
    pub(in crate::node) fn halt_if_superseded(&mut self) {
        let Core { cx, parts, .. } = self;
        if !parts.sightings.is_review_due(cx) {
            return;
        }
        // The review needs a current member directory: an outdated one may list a member that has moved or left.
        let has_applied_all_it_can =
            cx.lacks_state || cx.indexes().is_some_and(|indexes| cx.applied >= indexes.commit);
        let cannot_catch_up_further = cx.leader().is_none() && has_applied_all_it_can;
        let is_caught_up = parts.readiness.check_caught_up(cx).is_ok() || cannot_catch_up_further;
        if let Some(superseded) = parts.sightings.review(cx, is_caught_up) {
            self.halt_as_superseded(superseded);
        }
    }

    /// Checks that this cluster may accept writes. They would be lost if it had to yield to an older cluster of the same name,
    /// or to a later generation.
    pub(super) fn check_accepts_changes(&self) -> Result<(), Rejection> {
        self.parts.other_clusters.check_accepts_writes(&self.cx)?;
        if self.parts.sightings.expects_halt() { Err(Rejection::Busy) } else { Ok(()) }
    }

    /// Notifies the other members, writes the reason to the log, and halts. The halt is reported once that write is durable.
    fn halt_as_superseded(&mut self, superseded: Superseded) {
        announce_superseded(&mut self.cx, superseded.by);
        self.cx.gate.append_halt_entry(marks::encode_superseded(&superseded));
        self.halt(Halt::Superseded(superseded));
        self.start_write_if_due();
    }

    /// Continues writing after a halt, until the final batch, which holds the reason of the halt, is durable or has failed.
    pub(in crate::node) fn handle_store_result_after_halt(&mut self, result: &StoreResult) {
        if !self.cx.gate.awaits_final_batch() {
            return;
        }
        if let StoreResult::Written(write_id) = result {
            self.cx.gate.confirm_written(*write_id);
            self.start_write_if_due();
        } else if matches!(result, StoreResult::WriteFailed { .. }) {
            self.cx.gate.abandon_final_batch();
        }
        self.report_halt();
    }
}
