//! Pauses a process: its tasks do not run while the rest of the world continues.
//!
//! [`PauseGate::wrap`] covers the task of the node and all tasks of quinn. The tasks that serve connections need no
//! wrapper: they cannot reach the network without quinn, nor the node without its task.
#![expect(clippy::disallowed_types, reason = "quinn's runtime trait names the system's types")]

use core::pin::Pin;
use core::task::{Context, Poll, Waker};
use std::io;
use std::net::UdpSocket;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use quinn::{AsyncTimer, AsyncUdpSocket, Runtime, TokioRuntime};
use rivven_cluster::primitives::lock;

/// A switch that pauses and resumes the tasks of one host.
#[derive(Clone, Debug, Default)]
pub(crate) struct PauseGate {
    state: Arc<Mutex<GateState>>,
}

#[derive(Debug, Default)]
struct GateState {
    /// Whether a fault pauses the process.
    is_closed: bool,
    /// Whether the thread of the process waits for its disk.
    is_blocked: bool,
    /// Wakers of the tasks that were polled during the pause.
    wakers: Vec<Waker>,
}

impl PauseGate {
    /// Pauses the tasks until [`open`](Self::open).
    pub(crate) fn close(&self) {
        lock(&self.state).is_closed = true;
    }

    /// Resumes the tasks, unless they are also [blocked](Self::block).
    pub(crate) fn open(&self) {
        let mut state = lock(&self.state);
        state.is_closed = false;
        for waker in state.wakers.drain(..) {
            waker.wake();
        }
    }

    /// Pauses the tasks until the guard is dropped, whether or not the gate is open.
    pub(crate) fn block(self) -> BlockGuard {
        lock(&self.state).is_blocked = true;
        BlockGuard(self)
    }

    /// Wraps a task so that it only runs while the gate is open and not blocked.
    pub(crate) fn wrap<T>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> Pin<Box<dyn Future<Output = T> + Send>> {
        let pause_gate = self.clone();
        let mut task = Box::pin(task);
        Box::pin(core::future::poll_fn(move |cx: &mut Context<'_>| {
            let mut state = lock(&pause_gate.state);
            if state.is_closed || state.is_blocked {
                state.wakers.push(cx.waker().clone());
                return Poll::Pending;
            }
            drop(state);
            task.as_mut().poll(cx)
        }))
    }
}

/// Keeps the tasks of a process paused, as a blocking system call does, until it is dropped.
pub(crate) struct BlockGuard(PauseGate);

impl Drop for BlockGuard {
    fn drop(&mut self) {
        let BlockGuard(pause_gate) = self;
        let mut state = lock(&pause_gate.state);
        state.is_blocked = false;
        for waker in state.wakers.drain(..) {
            waker.wake();
        }
    }
}

/// The runtime of quinn, with every task wrapped by [`PauseGate::wrap`].
#[derive(Debug)]
pub(crate) struct PausableRuntime {
    pub(crate) pause_gate: PauseGate,
}

impl Runtime for PausableRuntime {
    fn new_timer(&self, at: Instant) -> Pin<Box<dyn AsyncTimer>> {
        TokioRuntime.new_timer(at)
    }

    fn spawn(&self, task: Pin<Box<dyn Future<Output = ()> + Send>>) {
        TokioRuntime.spawn(self.pause_gate.wrap(task));
    }

    fn wrap_udp_socket(&self, socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        TokioRuntime.wrap_udp_socket(socket)
    }

    fn now(&self) -> Instant {
        TokioRuntime.now()
    }
}
