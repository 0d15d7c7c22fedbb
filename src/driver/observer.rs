//! The [`Observer`] trait, and its implementations for `()`, pairs and options.

use crate::base::time::Instant;
use crate::node::{Input, Node, Output};

/// Observes a node from inside its driver, for example to record, check or log its activity.
///
/// The methods run on the node's task, so they must not block. They do nothing by default. `()` observes nothing, and a
/// pair `(A, B)` combines two observers.
pub trait Observer<S> {
    /// Called before the node handles an input.
    fn input(&mut self, _now: Instant, _input: &Input) {}
    /// Called before the node handles a timeout.
    fn timeout(&mut self, _now: Instant) {}
    /// Called before the driver performs an output of the node.
    fn output(&mut self, _now: Instant, _output: &Output) {}
    /// Called after the driver has drained the node's outputs.
    fn settled(&mut self, _now: Instant, _node: &Node<S>) {}
    /// Called after the node has panicked, with the panic message. The node receives no further inputs.
    fn panicked(&mut self, _now: Instant, _message: &str, _node: &Node<S>) {}
    /// Called last, when the driver has stopped for any reason.
    fn stopped(&mut self) {}
}

impl<S> Observer<S> for () {}

/// Calls both observers, in order.
impl<S, A: Observer<S>, B: Observer<S>> Observer<S> for (A, B) {
    fn input(&mut self, now: Instant, input: &Input) {
        self.0.input(now, input);
        self.1.input(now, input);
    }
    fn timeout(&mut self, now: Instant) {
        self.0.timeout(now);
        self.1.timeout(now);
    }
    fn output(&mut self, now: Instant, output: &Output) {
        self.0.output(now, output);
        self.1.output(now, output);
    }
    fn settled(&mut self, now: Instant, node: &Node<S>) {
        self.0.settled(now, node);
        self.1.settled(now, node);
    }
    fn panicked(&mut self, now: Instant, message: &str, node: &Node<S>) {
        self.0.panicked(now, message, node);
        self.1.panicked(now, message, node);
    }
    fn stopped(&mut self) {
        self.0.stopped();
        self.1.stopped();
    }
}

/// Calls the observer if there is one.
impl<S, A: Observer<S>> Observer<S> for Option<A> {
    fn input(&mut self, now: Instant, input: &Input) {
        if let Some(observer) = self {
            observer.input(now, input);
        }
    }
    fn timeout(&mut self, now: Instant) {
        if let Some(observer) = self {
            observer.timeout(now);
        }
    }
    fn output(&mut self, now: Instant, output: &Output) {
        if let Some(observer) = self {
            observer.output(now, output);
        }
    }
    fn settled(&mut self, now: Instant, node: &Node<S>) {
        if let Some(observer) = self {
            observer.settled(now, node);
        }
    }
    fn panicked(&mut self, now: Instant, message: &str, node: &Node<S>) {
        if let Some(observer) = self {
            observer.panicked(now, message, node);
        }
    }
    fn stopped(&mut self) {
        if let Some(observer) = self {
            observer.stopped();
        }
    }
}
