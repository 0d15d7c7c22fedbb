//! Waits until a [`RaftNode`](crate::RaftNode) has stopped completely: its driver, its background tasks and its services.
//!
//! The cleanup runs in tasks on the node's runtime, so it finishes even if the future that waits for it is dropped, is no
//! longer polled, or belongs to a runtime that shuts down.

use std::sync::{Arc, Mutex, OnceLock};

use tokio::runtime::Handle;
use tokio::task::JoinSet;

use super::launch::DriverJoinHandle;
use crate::base::primitives::lock;
use crate::driver::DriverError;
use crate::quic::signal::Signal;
use crate::quic::task::boxed;
use crate::quic::{BoxFuture, RaftNodeError};

/// Tracks the shutdown of one node, for any number of waiters.
pub(super) struct Termination {
    runtime: Handle,
    /// The first call of [`wait`](Self::wait) moves these into the task that joins them.
    components: Mutex<Option<Components>>,
    /// Stays empty if the driver panicked, or if it or the joining task was cancelled.
    driver_result: Arc<OnceLock<Result<(), DriverError>>>,
    /// Becomes `true` when all [`Components`] have stopped.
    components_stopped: Signal<bool>,
    /// Empty until a graceful shutdown begins. Its signal becomes `true` when that shutdown is complete.
    graceful_shutdown_done: OnceLock<Signal<bool>>,
}

/// Everything that has to stop before the node counts as stopped.
struct Components {
    driver: DriverJoinHandle,
    /// These are aborted when the driver has stopped.
    background_tasks: JoinSet<()>,
    /// Stops a service that runs outside of the runtime, such as the metrics endpoint. Dropping the future stops it, too.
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

    /// Spawns the future that `make_shutdown` returns. Does nothing if a graceful shutdown has already begun.
    pub(super) fn begin_graceful_shutdown<F>(&self, make_shutdown: impl FnOnce() -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.graceful_shutdown_done.get_or_init(|| {
            let done_signal = Signal::new(false);
            self.spawn_and_signal(make_shutdown(), &done_signal);
            done_signal
        });
    }

    /// Waits for all components and for any graceful shutdown, and returns the driver's result. This is cancel safe.
    pub(super) async fn wait(&self) -> Result<(), RaftNodeError> {
        let components = lock(&self.components).take();
        if let Some(components) = components {
            self.spawn_and_signal(components.join(Arc::clone(&self.driver_result)), &self.components_stopped);
        }
        self.components_stopped.wait_until_raised().await;
        if let Some(graceful_shutdown_done) = self.graceful_shutdown_done.get() {
            graceful_shutdown_done.wait_until_raised().await;
        }
        match self.driver_result.get() {
            Some(result) => result.clone().map_err(RaftNodeError::Driver),
            None => Err(RaftNodeError::Cancelled),
        }
    }

    /// Spawns `work`, and sets `done_signal` to `true` when it has ended or was cancelled.
    fn spawn_and_signal(&self, work: impl Future<Output = ()> + Send + 'static, done_signal: &Signal<bool>) {
        let done_guard = done_signal.set_on_drop(true);
        self.runtime.spawn(boxed(async move {
            work.await;
            drop(done_guard);
        }));
    }
}

impl Components {
    /// Waits for the driver and stores its result. Then stops the background tasks and the service.
    async fn join(mut self, result_slot: Arc<OnceLock<Result<(), DriverError>>>) {
        if let Ok(driver_result) = self.driver.await {
            result_slot.get_or_init(|| driver_result);
        }
        self.background_tasks.shutdown().await;
        if let Some(service_shutdown) = self.service_shutdown {
            service_shutdown.await;
        }
    }
}
