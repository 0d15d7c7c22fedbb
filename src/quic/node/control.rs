//! [`NodeControl`]: a handle that stops a [`RaftNode`](crate::RaftNode) without owning it.

use std::sync::{Arc, Mutex, Weak};

use tokio::sync::oneshot;

use super::clients::Clients;
use super::termination::Termination;
use crate::base::primitives::lock;
use crate::driver::Handle;
use crate::quic::{Client, RaftNodeError};

/// The guard through which a `RaftNode` owns its driver, which stops immediately when the sender is dropped.
///
/// Nothing is ever sent. The `Mutex` and the `Option` let [`NodeControl::kill`] drop the sender while the `RaftNode` exists.
pub(super) type OwnerGuard = Mutex<Option<oneshot::Sender<!>>>;

/// A handle that stops a node, but does not keep it running.
pub(crate) struct NodeControl {
    pub(super) clients: Arc<Clients>,
    /// Sends requests to the node.
    pub(crate) handle: Handle,
    /// Runs the graceful shutdown, and waits for the node's tasks to end.
    pub(super) termination: Arc<Termination>,
    /// This is weak, so that dropping the `RaftNode` still stops the node.
    pub(super) owner_guard: Weak<OwnerGuard>,
}

impl NodeControl {
    /// Returns the client with the node's certificate.
    pub(crate) fn own_client(&self) -> &Client {
        &self.clients.own_client
    }

    /// Returns the node's own client, and those with other certificates.
    pub(crate) fn clients(&self) -> Vec<Client> {
        self.clients.all_clients()
    }

    /// Shuts the clients and the node down gracefully, and waits until the node has stopped.
    pub(crate) async fn stop(&self) -> Result<(), RaftNodeError> {
        // Only the first call starts a shutdown.
        let shut_down_clients_and_node = || self.clients.shut_down(self.handle.clone());
        self.termination.begin_graceful_shutdown(shut_down_clients_and_node);
        self.stopped().await
    }

    /// Closes the clients, and stops the node as if it were dropped.
    pub(crate) fn kill(&self) {
        self.clients.close();
        if let Some(owner_guard) = self.owner_guard.upgrade() {
            // This drops the sender, which stops the driver.
            *lock(&owner_guard) = None;
        }
    }

    /// Waits until the node has stopped, for whatever reason.
    pub(crate) async fn stopped(&self) -> Result<(), RaftNodeError> {
        self.termination.wait().await
    }
}
