//! A node with its observer. The trait [`ObservedNode`] hides the type of the state machine from the event loop.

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
    /// Returns the access policy.
    fn policy(&self) -> &Policy;
    fn deadline(&self) -> Option<Instant>;
    /// Returns whether the node rejects commands that grow its state, because its disk is full.
    fn accepts_only_deletions(&self) -> bool;
    /// Passes each request timing since the last call to `report`, for the latency metrics.
    fn drain_timings(&mut self, report: &mut dyn FnMut(RequestTiming));
    /// Shows an input to the observer and the idle detector, and passes it to the node.
    fn handle(&mut self, now: Instant, input: NodeInput, idle_detector: &mut IdleDetector);
    fn handle_timeout(&mut self, now: Instant);
    /// Returns the node's next output, after showing it to the observer and the idle detector.
    fn poll(&mut self, now: Instant, idle_detector: &mut IdleDetector) -> Option<NodeOutput>;
    /// Makes the caller responsible for scheduling the maintenance of the store.
    #[cfg(feature = "quic-base")]
    fn detach_maintenance(&mut self) -> crate::node::StoreMaintenance;
    /// Consumes the node and returns the work that is left, or `None` on a second call. Only `observe_stop` may follow.
    fn tear_down(&mut self) -> Option<Teardown>;
    fn log_event(&self, event: &Event, audit: &AuditLog);
    /// Notifies the observer that the node's outputs are drained.
    fn observe_outputs_drained(&mut self, now: Instant);
    fn observe_panic(&mut self, now: Instant, message: &str);
    fn observe_stop(&mut self);
}

/// The blocking work that a finished node leaves to the workers.
pub(crate) struct Teardown {
    /// Closes the store.
    pub(crate) close_task: StoreTask,
    /// Drops the state machine, if it runs on another thread.
    pub(crate) drop_job: Option<NodeJob>,
}

/// Panic message for a use of the node after [`ObservedNode::tear_down`].
const EXPECT_RUNNING: &str = "the node has not ended";

/// A node with the state machine `S` and the observer `O`.
pub(crate) struct Observed<S, O> {
    /// `None` after [`ObservedNode::tear_down`].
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
        let (_revision, policy) = self.node().policy();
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
        // Some inputs are hidden from observers, such as the result of a task that does not change the node.
        if let Some(observable_input) = input.observed() {
            observer.input(now, observable_input);
            idle_detector.on_input(observable_input, || node.indexes());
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
            idle_detector.on_output(output);
        })
    }

    #[cfg(feature = "quic-base")]
    fn detach_maintenance(&mut self) -> crate::node::StoreMaintenance {
        self.node_mut().detach_maintenance()
    }

    fn tear_down(&mut self) -> Option<Teardown> {
        let (close_task, drop_job) = self.node.take()?.finish_in_background();
        Some(Teardown { close_task, drop_job })
    }

    fn log_event(&self, event: &Event, audit: &AuditLog) {
        let soft_state = self.node().standing();
        log::event(event, soft_state, self.node().metadata(), audit);
    }

    fn observe_outputs_drained(&mut self, now: Instant) {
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
