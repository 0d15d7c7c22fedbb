//! What has to end before a [`RaftNode`](crate::RaftNode) counts as stopped.
//!
//! The work runs in tasks on the node's runtime, so it depends on no caller: a waiter may be dropped, may no longer be polled,
//! or may be on a runtime that ends.

use std::sync::{Arc, Mutex, OnceLock};

use tokio::runtime::Handle;
use tokio::task::JoinSet;

use super::launch::DriverJoinHandle;
use crate::base::primitives::lock;
use crate::driver::DriverError;
use crate::quic::signal::Signal;
use crate::quic::task::boxed;
use crate::quic::{BoxFuture, RaftNodeError};

pub(super) struct Termination {
    runtime: Handle,
    /// `None` from the first call of [`wait`](Self::wait).
    parts: Mutex<Option<RunningParts>>,
    /// Result of the driver. It stays empty if a task was cancelled.
    result: Arc<OnceLock<Result<(), DriverError>>>,
    /// Whether all [`RunningParts`] have ended.
    has_ended: Signal<bool>,
    /// Whether the graceful shutdown is complete. The cell is empty until one begins.
    has_shut_down: OnceLock<Signal<bool>>,
}

struct RunningParts {
    driver: DriverJoinHandle,
    /// Tasks that end with the node.
    tasks: JoinSet<()>,
    /// Ends a service outside of the runtime, when it is polled or dropped.
    service_shutdown: Option<BoxFuture<()>>,
}

impl Termination {
    /// Call this on the runtime of the node.
    pub(super) fn new(driver: DriverJoinHandle, tasks: JoinSet<()>) -> Termination {
        Termination {
            runtime: Handle::current(),
            parts: Mutex::new(Some(RunningParts { driver, tasks, service_shutdown: None })),
            result: Arc::default(),
            has_ended: Signal::new(false),
            has_shut_down: OnceLock::new(),
        }
    }

    /// Runs a task until the node has stopped.
    #[cfg(feature = "config-base")]
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        if let Some(parts) = &mut *lock(&self.parts) {
            parts.tasks.spawn(boxed(task));
        }
    }

    /// Awaits `shutdown` when the node has stopped, or drops it with the node.
    #[cfg(feature = "config-base")]
    pub(super) fn on_stopped(&self, shutdown: BoxFuture<()>) {
        if let Some(parts) = &mut *lock(&self.parts) {
            parts.service_shutdown = Some(shutdown);
        }
    }

    /// Runs the work of a graceful shutdown, unless one has begun.
    pub(super) fn shut_down<F: Future<Output = ()> + Send + 'static>(&self, work: impl FnOnce() -> F) {
        self.has_shut_down.get_or_init(|| {
            let has_shut_down = Signal::new(false);
            self.spawn_and_signal(work(), &has_shut_down);
            has_shut_down
        });
    }

    /// Waits for the driver and for all the rest. This is cancel safe.
    pub(super) async fn wait(&self) -> Result<(), RaftNodeError> {
        let parts = lock(&self.parts).take();
        if let Some(parts) = parts {
            self.spawn_and_signal(parts.end(Arc::clone(&self.result)), &self.has_ended);
        }
        self.has_ended.raised().await;
        if let Some(has_shut_down) = self.has_shut_down.get() {
            has_shut_down.raised().await;
        }
        match self.result.get() {
            Some(result) => result.clone().map_err(RaftNodeError::Driver),
            None => Err(RaftNodeError::Cancelled),
        }
    }

    /// Spawns `work`, and raises `is_done` when it has ended or was cancelled.
    fn spawn_and_signal(&self, work: impl Future<Output = ()> + Send + 'static, is_done: &Signal<bool>) {
        let done_guard = is_done.set_on_drop(true);
        self.runtime.spawn(boxed(async move {
            work.await;
            drop(done_guard);
        }));
    }
}

impl RunningParts {
    /// Waits for the driver and stores its result. Then ends the other tasks and the service.
    async fn end(mut self, result: Arc<OnceLock<Result<(), DriverError>>>) {
        if let Ok(driver_result) = self.driver.await {
            result.get_or_init(|| driver_result);
        }
        self.tasks.shutdown().await;
        if let Some(service_shutdown) = self.service_shutdown {
            service_shutdown.await;
        }
    }
}
