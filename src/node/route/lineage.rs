//! Routes the greetings of other lineages, and stops a node that a later generation has superseded.

use crate::base::id::NodeId;
use crate::node::membership::lineage::GreetingOutcome;
use crate::node::membership::sightings::announce_superseded;
use crate::node::parts::node_core::Core;
use crate::node::protocol::StoreResult;
use crate::node::protocol::message::Greeting;
use crate::node::recovery::marks;
use crate::node::{Halt, Rejection, Superseded};

impl Core<'_> {
    /// Greeting -> lineages -> sightings or other clusters.
    pub(super) fn handle_greeting(&mut self, from: NodeId, greeting: &Greeting) {
        let Core { cx, state, .. } = self;
        match state.lineages.handle_greeting(cx, from, greeting) {
            GreetingOutcome::NoAction => {}
            GreetingOutcome::SameLineage => state.sightings.record_coexisting_member(cx, from),
            GreetingOutcome::LaterGeneration { answered_at } => {
                state.sightings.record_greeting(cx, from, greeting, answered_at)
            }
            GreetingOutcome::ClaimedByOtherCluster => state.other_clusters.handle_claim(cx, from),
        }
    }

    /// Readiness -> sightings -> the halt.
    pub(in crate::node) fn halt_if_superseded(&mut self) {
        let Core { cx, state, .. } = self;
        if !state.sightings.is_review_due(cx) {
            return;
        }
        // An outdated directory may list a member that has moved or left.
        let has_applied_log =
            cx.lacks_state || cx.indexes().is_some_and(|indexes| cx.applied >= indexes.commit);
        let cannot_learn_more = cx.leader().is_none() && has_applied_log;
        let is_caught_up = state.readiness.check_caught_up(cx).is_ok() || cannot_learn_more;
        if let Some(superseded) = state.sightings.review(cx, is_caught_up) {
            self.halt_as_superseded(superseded);
        }
    }

    /// Checks that no other cluster would make this one lose a change.
    pub(super) fn check_accepts_changes(&self) -> Result<(), Rejection> {
        self.state.other_clusters.check_accepts_writes(&self.cx)?;
        if self.state.sightings.expects_halt() { Err(Rejection::Busy) } else { Ok(()) }
    }

    /// Halts for a later generation. The driver learns of it when the reason is durable.
    fn halt_as_superseded(&mut self, superseded: Superseded) {
        announce_superseded(&mut self.cx, superseded.by);
        self.cx.gate.append_halt_entry(marks::encode_superseded(&superseded));
        self.halt(Halt::Superseded(superseded));
        self.flush();
    }

    /// Store -> gate: continues with the writes that a node which has halted still waits for.
    pub(in crate::node) fn handle_store_result_after_halt(&mut self, result: &StoreResult) {
        if !self.cx.gate.awaits_final_batch() {
            return;
        }
        if let StoreResult::Written(id) = result {
            self.cx.gate.confirm_written(*id);
            self.flush();
        } else if matches!(result, StoreResult::WriteFailed { .. }) {
            self.cx.gate.abandon_final_batch();
        }
        self.report_halt();
    }
}
