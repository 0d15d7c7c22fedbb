//! Ends a [`RaftNode`](crate::RaftNode) without owning it.

use std::sync::{Arc, Mutex, Weak};

use tokio::sync::oneshot;

use super::clients::Clients;
use super::termination::Termination;
use crate::base::primitives::lock;
use crate::driver::Handle;
use crate::quic::{Client, RaftNodeError};

/// The node stops at once when this sender is dropped.
pub(super) type OwnerGuard = Mutex<Option<oneshot::Sender<!>>>;

/// A handle that stops a node, but does not keep it running.
pub(crate) struct NodeControl {
    pub(super) clients: Arc<Clients>,
    pub(crate) handle: Handle,
    pub(super) termination: Arc<Termination>,
    pub(super) owner_guard: Weak<OwnerGuard>,
}

impl NodeControl {
    pub(crate) fn own_client(&self) -> &Client {
        &self.clients.own_client
    }

    pub(crate) fn clients(&self) -> Vec<Client> {
        self.clients.all()
    }

    /// Does the same as [`RaftNode::stop`](crate::RaftNode::stop).
    pub(crate) async fn stop(&self) -> Result<(), RaftNodeError> {
        self.termination.shut_down(|| self.clients.shut_down(self.handle.clone()));
        self.stopped().await
    }

    /// Closes the clients, and stops the node as if it were dropped.
    pub(crate) fn kill(&self) {
        self.clients.close();
        if let Some(owner_guard) = self.owner_guard.upgrade() {
            *lock(&owner_guard) = None;
        }
    }

    pub(crate) async fn stopped(&self) -> Result<(), RaftNodeError> {
        self.termination.wait().await
    }
}
