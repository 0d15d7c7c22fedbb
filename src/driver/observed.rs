//! A node with its observer. Only these two know the type of the state machine, so the event loop need not.

use super::audit::AuditLog;
use super::idle_detector::IdleDetector;
use super::{Observer, log};
use crate::application::access::Policy;
use crate::application::state_machine::StateMachine;
use crate::base::machine::Machine;
use crate::base::time::Instant;
use crate::node::{Config, Event, NodeInput, NodeJob, NodeMachine, NodeOutput, RequestTiming, StoreTask};

/// The methods of [`NodeMachine`] and [`Observer`] that the event loop calls.
pub(crate) trait ObservedNode {
    fn config(&self) -> &Config;
    fn policy(&self) -> &Policy;
    fn deadline(&self) -> Option<Instant>;
    fn accepts_only_deletions(&self) -> bool;
    fn drain_timings(&mut self, report: &mut dyn FnMut(RequestTiming));
    fn handle(&mut self, now: Instant, input: NodeInput, idle_detector: &mut IdleDetector);
    fn handle_timeout(&mut self, now: Instant);
    fn poll(&mut self, now: Instant, idle_detector: &mut IdleDetector) -> Option<NodeOutput>;
    #[cfg(feature = "quic-base")]
    fn detach_maintenance(&mut self) -> crate::node::StoreMaintenance;
    /// Ends the node, unless it has ended. Only `observe_stop` may follow.
    fn finish(&mut self) -> Option<(StoreTask, Option<NodeJob>)>;
    fn log(&self, event: &Event, audit: &AuditLog);
    fn observe_settled(&mut self, now: Instant);
    fn observe_panic(&mut self, now: Instant, message: &str);
    fn observe_stop(&mut self);
}

const EXPECT_RUNNING: &str = "the node has not ended";

pub(crate) struct Observed<S, O> {
    /// `None` after [`ObservedNode::finish`].
    node: Option<NodeMachine<S>>,
    observer: O,
}

impl<S, O> Observed<S, O> {
    pub(crate) fn new(node: NodeMachine<S>, observer: O) -> Observed<S, O> {
        Observed { node: Some(node), observer }
    }

    fn node(&self) -> &NodeMachine<S> {
        self.node.as_ref().expect(EXPECT_RUNNING)
    }

    fn node_mut(&mut self) -> &mut NodeMachine<S> {
        self.node.as_mut().expect(EXPECT_RUNNING)
    }

    fn node_and_observer(&mut self) -> (&mut NodeMachine<S>, &mut O) {
        (self.node.as_mut().expect(EXPECT_RUNNING), &mut self.observer)
    }
}

impl<S: StateMachine, O: Observer<S>> ObservedNode for Observed<S, O> {
    fn config(&self) -> &Config {
        self.node().config()
    }

    fn policy(&self) -> &Policy {
        let (_, policy) = self.node().policy();
        policy
    }

    fn deadline(&self) -> Option<Instant> {
        self.node().deadline()
    }

    fn accepts_only_deletions(&self) -> bool {
        self.node().accepts_only_deletions()
    }

    fn drain_timings(&mut self, report: &mut dyn FnMut(RequestTiming)) {
        self.node_mut().drain_timings(report);
    }

    fn handle(&mut self, now: Instant, input: NodeInput, idle_detector: &mut IdleDetector) {
        let (node, observer) = self.node_and_observer();
        if let Some(input) = input.observed() {
            observer.input(now, input);
            idle_detector.on_input(now, input, || node.indexes());
        }
        node.handle(now, input);
    }

    fn handle_timeout(&mut self, now: Instant) {
        let (node, observer) = self.node_and_observer();
        observer.timeout(now);
        node.handle_timeout(now);
    }

    fn poll(&mut self, now: Instant, idle_detector: &mut IdleDetector) -> Option<NodeOutput> {
        let (node, observer) = self.node_and_observer();
        node.poll_observed(|output| {
            observer.output(now, output);
            idle_detector.on_output(now, output);
        })
    }

    #[cfg(feature = "quic-base")]
    fn detach_maintenance(&mut self) -> crate::node::StoreMaintenance {
        self.node_mut().detach_maintenance()
    }

    fn finish(&mut self) -> Option<(StoreTask, Option<NodeJob>)> {
        self.node.take().map(NodeMachine::finish_in_background)
    }

    fn log(&self, event: &Event, audit: &AuditLog) {
        log::event(event, self.node().standing(), self.node().metadata(), audit);
    }

    fn observe_settled(&mut self, now: Instant) {
        let (node, observer) = self.node_and_observer();
        observer.settled(now, node);
    }

    fn observe_panic(&mut self, now: Instant, message: &str) {
        let (node, observer) = self.node_and_observer();
        observer.panicked(now, message, node);
    }

    fn observe_stop(&mut self) {
        self.observer.stopped();
    }
}
