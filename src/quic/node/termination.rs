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
    components: Mutex<Option<Components>>,
    /// Result of the driver. It stays empty if a task was cancelled.
    driver_result: Arc<OnceLock<Result<(), DriverError>>>,
    /// Whether all [`Components`] have ended.
    components_stopped: Signal<bool>,
    /// Whether the graceful shutdown is complete. The cell is empty until one begins.
    graceful_shutdown_done: OnceLock<Signal<bool>>,
}

struct Components {
    driver: DriverJoinHandle,
    /// Tasks that end with the node.
    background_tasks: JoinSet<()>,
    /// Ends a service outside of the runtime, when it is polled or dropped.
    service_shutdown: Option<BoxFuture<()>>,
}

impl Termination {
    /// Call this on the runtime of the node.
    pub(super) fn new(driver: DriverJoinHandle, background_tasks: JoinSet<()>) -> Termination {
        Termination {
            runtime: Handle::current(),
            components: Mutex::new(Some(Components { driver, background_tasks, service_shutdown: None })),
            driver_result: Arc::default(),
            components_stopped: Signal::new(false),
            graceful_shutdown_done: OnceLock::new(),
        }
    }

    /// Runs a task until the node has stopped.
    #[cfg(feature = "config-base")]
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        if let Some(components) = &mut *lock(&self.components) {
            components.background_tasks.spawn(boxed(task));
        }
    }

    /// Awaits `shutdown` when the node has stopped, or drops it with the node.
    #[cfg(feature = "config-base")]
    pub(super) fn on_stopped(&self, shutdown: BoxFuture<()>) {
        if let Some(components) = &mut *lock(&self.components) {
            components.service_shutdown = Some(shutdown);
        }
    }

    /// Runs the work of a graceful shutdown, unless one has begun.
    pub(super) fn begin_graceful_shutdown<F: Future<Output = ()> + Send + 'static>(
        &self,
        work: impl FnOnce() -> F,
    ) {
        self.graceful_shutdown_done.get_or_init(|| {
            let graceful_shutdown_done = Signal::new(false);
            self.spawn_and_signal(work(), &graceful_shutdown_done);
            graceful_shutdown_done
        });
    }

    /// Waits for the driver and for all the rest. This is cancel safe.
    pub(super) async fn wait(&self) -> Result<(), RaftNodeError> {
        let components = lock(&self.components).take();
        if let Some(components) = components {
            self.spawn_and_signal(components.join(Arc::clone(&self.driver_result)), &self.components_stopped);
        }
        self.components_stopped.raised().await;
        if let Some(graceful_shutdown_done) = self.graceful_shutdown_done.get() {
            graceful_shutdown_done.raised().await;
        }
        match self.driver_result.get() {
            Some(result) => result.clone().map_err(RaftNodeError::Driver),
            None => Err(RaftNodeError::Cancelled),
        }
    }

    /// Spawns `work`, and raises `done_signal` when it has ended or was cancelled.
    fn spawn_and_signal(&self, work: impl Future<Output = ()> + Send + 'static, done_signal: &Signal<bool>) {
        let done_guard = done_signal.set_on_drop(true);
        self.runtime.spawn(boxed(async move {
            work.await;
            drop(done_guard);
        }));
    }
}

impl Components {
    /// Waits for the driver and stores its result. Then ends the other tasks and the service.
    async fn join(mut self, result: Arc<OnceLock<Result<(), DriverError>>>) {
        if let Ok(driver_result) = self.driver.await {
            result.get_or_init(|| driver_result);
        }
        self.background_tasks.shutdown().await;
        if let Some(service_shutdown) = self.service_shutdown {
            service_shutdown.await;
        }
    }
}
