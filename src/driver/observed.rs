//! A node with its observer. Only these two know the type of the state machine, so the event loop need not.

use super::audit::AuditLog;
use super::{Observer, log};
use crate::application::access::Policy;
use crate::application::state_machine::StateMachine;
use crate::base::id::NodeId;
use crate::base::machine::Machine;
use crate::base::time::Instant;
use crate::node::{BackgroundJob, Event, Input, Node, NodeInput, NodeMachine, NodeOutput};
use crate::raft::Indexes;

/// The methods of [`NodeMachine`] and [`Observer`] that the event loop calls.
pub(crate) trait ObservedNode {
    fn id(&self) -> NodeId;
    fn policy(&self) -> &Policy;
    fn indexes(&self) -> Option<Indexes>;
    fn room_is_back(&self) -> Input;
    fn deadline(&self) -> Option<Instant>;
    fn is_timeout_due(&self, now: Instant) -> bool;
    fn handle(&mut self, now: Instant, input: Input);
    fn handle_timeout(&mut self, now: Instant);
    fn poll(&mut self, observed_at: Instant) -> Option<NodeOutput>;
    fn release_state_machine(&mut self) -> Option<BackgroundJob>;
    fn log(&self, event: &Event, audit: &AuditLog);
    fn observe_input(&mut self, now: Instant, input: &Input);
    fn observe_timeout(&mut self, now: Instant);
    fn observe_settled(&mut self, now: Instant);
    fn observe_panic(&mut self, now: Instant, text: &str);
    fn observe_stop(&mut self);
}

pub(crate) struct Observed<S, O> {
    node: NodeMachine<S>,
    observer: O,
}

impl<S: StateMachine, O> Observed<S, O> {
    pub(crate) fn new(node: Node<S>, observer: O) -> Observed<S, O> {
        Observed { node: NodeMachine::connected(node), observer }
    }
}

impl<S: StateMachine, O: Observer<S>> ObservedNode for Observed<S, O> {
    fn id(&self) -> NodeId {
        self.node.id()
    }

    fn policy(&self) -> &Policy {
        self.node.policy().1
    }

    fn indexes(&self) -> Option<Indexes> {
        self.node.indexes()
    }

    fn room_is_back(&self) -> Input {
        self.node.room_is_back()
    }

    fn deadline(&self) -> Option<Instant> {
        self.node.deadline()
    }

    fn is_timeout_due(&self, now: Instant) -> bool {
        self.node.is_timeout_due(now)
    }

    fn handle(&mut self, now: Instant, input: Input) {
        self.node.handle(now, NodeInput::of_released(input, self.node.id()));
    }

    fn handle_timeout(&mut self, now: Instant) {
        self.node.handle_timeout(now);
    }

    fn poll(&mut self, observed_at: Instant) -> Option<NodeOutput> {
        self.node.poll_observed(|output| self.observer.output(observed_at, output))
    }

    fn release_state_machine(&mut self) -> Option<BackgroundJob> {
        self.node.release_state_machine()
    }

    fn log(&self, event: &Event, audit: &AuditLog) {
        log::event(event, self.node.standing(), self.node.metadata(), audit);
    }

    fn observe_input(&mut self, now: Instant, input: &Input) {
        self.observer.input(now, input);
    }

    fn observe_timeout(&mut self, now: Instant) {
        self.observer.timeout(now);
    }

    fn observe_settled(&mut self, now: Instant) {
        self.observer.settled(now, &self.node);
    }

    fn observe_panic(&mut self, now: Instant, text: &str) {
        self.observer.panicked(now, text, &self.node);
    }

    fn observe_stop(&mut self) {
        self.observer.stopped();
    }
}
