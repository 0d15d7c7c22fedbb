//! Routes the greetings of other lineages, and stops a node that a later generation has superseded.

use crate::base::id::NodeId;
use crate::node::membership::lineage::{Finding, pass_on};
use crate::node::protocol::StoreResult;
use crate::node::protocol::message::Greeting;
use crate::node::recovery::marks;
use crate::node::{Core, Halt, Lineage, Superseded};

impl Core<'_> {
    /// Greeting -> lineages -> other clusters, or the halt.
    pub(super) fn handle_greeting(&mut self, from: NodeId, greeting: &Greeting) {
        match self.state.lineages.handle_greeting(&mut self.cx, from, greeting) {
            Finding::Nothing => {}
            Finding::Superseded(by) => self.stop_for(by, from),
            Finding::Claimed => self.state.other_clusters.handle_claim(&mut self.cx, from),
        }
    }

    /// Halts if `by` is a later generation of this cluster. The driver learns of it when the reason is durable.
    pub(super) fn stop_for(&mut self, by: Lineage, witness: NodeId) {
        if self.cx.cluster_state.lineage().is_none_or(|own| by == own || !by.continues(&own)) {
            return;
        }
        let superseded = Superseded { by, witness };
        pass_on(&mut self.cx, by);
        self.cx.gate.end_with(marks::of_stop(&superseded));
        self.halt(Halt::Superseded(superseded));
        self.flush();
    }

    /// Store -> gate: continues with the writes that a node which has halted still waits for.
    pub(in crate::node) fn continue_last_write(&mut self, result: &StoreResult) {
        if !self.cx.gate.awaits_last() {
            return;
        }
        if let StoreResult::Written(id) = result {
            self.cx.gate.written(*id);
            self.flush();
        } else if matches!(result, StoreResult::WriteFailed { .. } | StoreResult::Failed { .. }) {
            self.cx.gate.give_up_last();
        }
        self.report_halt();
    }
}
