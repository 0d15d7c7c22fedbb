//! Closes a [`Client`], at once or after its pending writes have [drained](super::lifecycle), and ends its tasks.

use std::sync::{Arc, Weak};

use tokio::runtime::Handle;
use tokio::task::{AbortHandle, yield_now};

use super::lifecycle::{PendingGuard, Stage};
use super::operation::CompoundOperation;
use super::{Client, Shared, Transport};
use crate::client::{ClientError, Namespace};
use crate::quic::connection::closing::ClosedEndpoint;
use crate::quic::task::boxed;

/// # Shutting down
impl Client {
    /// Shuts this client and all of its clones down gracefully.
    ///
    /// Writes and records in flight complete, and dropped locks and leases are released. That takes at most 10 s. All
    /// other calls, also those of producers, consumers and watches, then fail with [`ClientError::Closed`].
    ///
    /// [`RaftNode::shutdown`](crate::RaftNode::shutdown) does this for the clients of its node. If this future is dropped,
    /// the client accepts no further write; call this again or [`close`](Self::close).
    ///
    /// The shutdown has two steps:
    ///
    /// 1. The client refuses new writes, and reports all of its leases and locks as lost. Consumer group members commit
    ///    the records that they have processed, and leave.
    /// 2. The client completes the writes and records in flight, and releases the locks and leases that you have
    ///    dropped, or that you drop within 500 ms. It retries them for up to 5 s, and waits 5 s more for the last
    ///    attempts. A write ends with an unknown outcome only if it stays unconfirmed for that long. So does a
    ///    barrier's `leave` that still waits for the other participants.
    pub async fn shutdown(&self) {
        if let Some(endpoint) = self.drain_and_close().await {
            endpoint.notify_peers().await;
        }
    }

    /// Closes this client and all of its clones at once.
    ///
    /// The outcome of writes in flight is unknown, and locks are held until their leases expire. Later calls fail with
    /// [`ClientError::Closed`].
    pub fn close(&self) {
        self.abort_and_close();
    }

    /// Waits for the pending writes, and then closes the client like [`abort_and_close`](Self::abort_and_close).
    pub(in crate::quic) async fn drain_and_close(&self) -> Option<ClosedEndpoint> {
        self.shared.lifecycle.drain().await;
        self.abort_and_close()
    }

    /// Ends the client's tasks, and closes its transport.
    ///
    /// Returns the QUIC endpoint, so that the caller can wait for its peers and its socket. Returns `None` if the client was
    /// already closed, or is simulated.
    fn abort_and_close(&self) -> Option<ClosedEndpoint> {
        self.shared.lifecycle.advance_to(Stage::Closed);
        self.shared.certificate_reloader.release_endpoints();
        #[cfg(feature = "config-base")]
        crate::base::primitives::lock(&self.shared.background_tasks).abort_all();
        match &self.shared.transport {
            Transport::Quic(connections) => connections.close(),
            Transport::Simulated { transport, .. } => {
                transport.close();
                None
            }
        }
    }

    pub(super) fn has_reached(&self, stage: Stage) -> bool {
        self.shared.lifecycle.has_reached(stage)
    }

    /// Waits until the shutdown has reached a stage.
    pub(super) async fn wait_for_stage(&self, stage: Stage) {
        self.shared.lifecycle.wait_for_stage(stage).await;
    }

    /// Fails with [`ClientError::Closed`] if the shutdown has reached a stage. It yields before it fails.
    pub(super) async fn fail_if_shutdown_reached(&self, stage: Stage) -> Result<(), ClientError> {
        if self.has_reached(stage) { yield_then_fail().await } else { Ok(()) }
    }

    /// Admits a new write. A shutdown waits until the guard is dropped.
    pub(super) async fn begin_write(&self) -> Result<PendingGuard, ClientError> {
        match self.shared.lifecycle.admit_write() {
            Some(write_guard) => Ok(write_guard),
            None => yield_then_fail().await,
        }
    }

    /// Admits a write that consists of several requests, and returns a client that sends them even during a graceful shutdown.
    ///
    /// A shutdown waits until that client is dropped. A nested operation is part of the outer one.
    pub(super) async fn begin_compound_operation(&self) -> Result<Client, ClientError> {
        if self.compound_operation.is_some() {
            return Ok(self.clone());
        }
        let operation = CompoundOperation::new(self.begin_write().await?);
        Ok(Client { compound_operation: Some(Arc::new(operation)), ..self.clone() })
    }

    /// Admits a write that releases a lock, a lease or a group membership. Unlike other writes, it is admitted during a shutdown.
    pub(super) fn begin_release(&self) -> PendingGuard {
        self.shared.lifecycle.pending_writes.register()
    }

    /// Runs `work`. If the client is closed first, cancels it and fails with [`ClientError::Closed`].
    pub(super) async fn unless_closed<T>(&self, work: impl Future<Output = T>) -> Result<T, ClientError> {
        self.shared.lifecycle.unless_closed(work).await.ok_or(ClientError::Closed)
    }

    /// Spawns a task that ends when the client is closed.
    pub(super) fn spawn(
        &self,
        runtime: &Handle,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> AbortHandle {
        let shared = Arc::clone(&self.shared);
        let task_until_closed = async move {
            shared.lifecycle.unless_closed(task).await;
        };
        runtime.spawn(boxed(task_until_closed)).abort_handle()
    }

    /// Spawns a task that releases a lock or a lease. A shutdown waits for it.
    pub(super) fn spawn_release(&self, runtime: &Handle, task: impl Future<Output = ()> + Send + 'static) {
        let release_guard = self.begin_release();
        self.spawn(runtime, async move {
            // If the task holds the last clone of a lease, its end begins the release of that lease. Drop the guard only
            // afterwards, so that a shutdown cannot complete between the two releases.
            task.await;
            drop(release_guard);
        });
    }

    pub(crate) fn downgrade(&self) -> WeakClient {
        WeakClient { shared: Arc::downgrade(&self.shared) }
    }
}

/// Returns the error of a closed client. It yields first, so that a caller that retries every error cannot block its thread.
async fn yield_then_fail<T>() -> Result<T, ClientError> {
    yield_now().await;
    Err(ClientError::Closed)
}

/// A reference to a client that does not keep it open.
pub(crate) struct WeakClient {
    shared: Weak<Shared>,
}

impl WeakClient {
    /// Returns a client with no key prefix and the default timeout, or `None` if all clones were dropped.
    pub(crate) fn upgrade(&self) -> Option<Client> {
        let shared = self.shared.upgrade()?;
        Some(Client {
            shared,
            namespace: Namespace::default(),
            request_timeout: super::DEFAULT_TIMEOUT,
            compound_operation: None,
        })
    }
}
