//! Answers questions about the state machine of this node.

use super::membership::changes::enrolling::answer_enrollment;
use super::{Caller, Node, Rejection, Reply, Request};
use crate::about::{About, MachineStatus};
use crate::id::{LogIndex, RequestId};
use crate::state_machine::{RulesInForce, StateMachine};

impl Request {
    /// Returns the request with which an operator makes a node take a snapshot now.
    #[must_use]
    pub fn snapshot() -> Request {
        Request::QueryStale { query: About::Snapshot.query() }
    }
}

impl<S: StateMachine> Node<S> {
    /// Answers a question about the state machine. Returns false if the request is another one.
    pub(super) fn answers_about(&mut self, id: RequestId, from: Caller, request: &Request) -> bool {
        let Request::QueryStale { query } = request else { return false };
        let Some(about) = About::read(query) else { return false };
        let reply = if about != About::Machine && from == Caller::Client {
            self.cx.reject(Rejection::Forbidden)
        } else if self.cx.raft.is_none() {
            self.cx.reject(Rejection::NotFormed)
        } else if let About::Enroll(order) = about {
            let active = self.state.tracker.active_members(&self.cx);
            answer_enrollment(&mut self.cx, &active, from, order)
        } else {
            if about == About::Snapshot {
                self.order_snapshot();
            }
            Reply::Answer { applied: self.cx.applied, answer: self.machine_status().encode() }
        };
        self.cx.reply(id, reply);
        true
    }

    /// Returns the rules by which commands are executed; `None` if the state machine has no name.
    #[must_use]
    pub fn rules_in_force(&self) -> Option<&RulesInForce> {
        self.cx.cluster_state.rules()
    }

    /// Returns the rules of the state machine, and what this node knows about those of the others.
    #[must_use]
    pub fn machine_status(&self) -> MachineStatus {
        MachineStatus {
            rules: self.state.programs.own.clone(),
            in_force: self.cx.cluster_state.rules().cloned(),
            waits_for: self.state.programs.members_without_next_rules(&self.cx),
            difference: self.state.comparison.difference.clone(),
            applied: self.cx.applied,
            snapshot: self.cx.snapshot.as_ref().map_or(LogIndex::default(), |latest| latest.at.index),
            address_conflicts: self.cx.cluster_state.directory().conflicts(),
        }
    }
}
