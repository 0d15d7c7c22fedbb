//! Pauses a process: its tasks do not run while the rest of the world continues.
//!
//! The task of the node and all tasks of quinn are wrapped. The other tasks, those of the links, need no wrapper:
//! they cannot reach the network without quinn, nor the node without its task.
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
pub(crate) struct PauseGate(Arc<Mutex<GateState>>);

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
    pub(crate) fn close(&self) {
        lock(&self.0).is_closed = true;
    }

    pub(crate) fn open(&self) {
        let mut state = lock(&self.0);
        state.is_closed = false;
        for waker in state.wakers.drain(..) {
            waker.wake();
        }
    }

    /// Pauses the tasks until the result is dropped, whether or not the gate is open.
    pub(crate) fn block(self) -> BlockGuard {
        lock(&self.0).is_blocked = true;
        BlockGuard(self)
    }

    /// Wraps a task so that it only runs while the gate is open.
    pub(crate) fn wrap<T>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> Pin<Box<dyn Future<Output = T> + Send>> {
        let pause_gate = self.clone();
        let mut task = Box::pin(task);
        Box::pin(core::future::poll_fn(move |cx: &mut Context<'_>| {
            let mut state = lock(&pause_gate.0);
            if state.is_closed || state.is_blocked {
                state.wakers.push(cx.waker().clone());
                return Poll::Pending;
            }
            drop(state);
            task.as_mut().poll(cx)
        }))
    }
}

/// A blocking system call in progress.
pub(crate) struct BlockGuard(PauseGate);

impl Drop for BlockGuard {
    fn drop(&mut self) {
        let BlockGuard(pause_gate) = self;
        let mut state = lock(&pause_gate.0);
        state.is_blocked = false;
        for waker in state.wakers.drain(..) {
            waker.wake();
        }
    }
}

/// The runtime of quinn, with every task wrapped by [`PauseGate::wrap`].
#[derive(Debug)]
pub(crate) struct PausableRuntime(pub(crate) PauseGate);

impl Runtime for PausableRuntime {
    fn new_timer(&self, at: Instant) -> Pin<Box<dyn AsyncTimer>> {
        TokioRuntime.new_timer(at)
    }

    fn spawn(&self, task: Pin<Box<dyn Future<Output = ()> + Send>>) {
        TokioRuntime.spawn(self.0.wrap(task));
    }

    fn wrap_udp_socket(&self, socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        TokioRuntime.wrap_udp_socket(socket)
    }

    fn now(&self) -> Instant {
        TokioRuntime.now()
    }
}
