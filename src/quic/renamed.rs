//! Deprecated aliases for the former names of types and methods, so that code for earlier releases keeps compiling.
//!
//! Each one only forwards to the current name, and is hidden from the documentation.

use core::time::Duration;

use bytes::Bytes;
use tokio::sync::broadcast;

use super::{
    Authority, CertificateReloader, Client, ClientError, CloseReason, Consumer, Environment, Followed,
    GroupConsumer, GroupEvent, Lease, LockGuard, MetadataEvent, NodeBuilder, Ordered, PartitionError,
    PartitionManager, QuicTransport, RaftNode, Recorded, RouteBy, RunningNode, SwimNode, SwimNodeError,
    TokenError,
};
use crate::base::id::{LogIndex, NodeId, PeerName};
use crate::client::Discontinuity;
use crate::node::MachineStatus;
use crate::partition::metadata::{Command, Metadata};

/// Renamed to [`LockGuard`].
#[deprecated(since = "0.1.3", note = "renamed to `LockGuard`")]
pub type Held = LockGuard;

/// Renamed to [`CloseReason`].
#[deprecated(note = "renamed to `CloseReason`")]
pub type HangUp = CloseReason;

/// Renamed to [`Environment`].
#[deprecated(note = "renamed to `Environment`")]
pub type Seams = Environment;

/// Renamed to [`NodeBuilder`].
#[deprecated(note = "renamed to `NodeBuilder`")]
pub type Launch = NodeBuilder;

/// Renamed to [`RunningNode`].
#[deprecated(note = "renamed to `RunningNode`")]
pub type Running = RunningNode;

/// Renamed to [`CertificateReloader`].
#[deprecated(note = "renamed to `CertificateReloader`")]
pub type Renewal = CertificateReloader;

#[doc(hidden)]
impl Client {
    /// Renamed to [`Client::propose_metadata`].
    #[deprecated(since = "0.1.3", note = "renamed to `propose_metadata`")]
    pub async fn order(&self, command: Command) -> Result<Ordered, ClientError> {
        self.propose_metadata(command).await
    }

    /// Renamed to [`Client::watch_metadata`].
    #[deprecated(since = "0.1.3", note = "renamed to `watch_metadata`")]
    pub async fn follow(&self, after: LogIndex) -> Result<Option<Followed>, ClientError> {
        self.watch_metadata(after).await
    }

    /// Renamed to [`Client::state_machine_status`].
    #[deprecated(since = "0.1.3", note = "renamed to `state_machine_status`")]
    pub async fn machine(&self, address: &PeerName) -> Result<Option<MachineStatus>, ClientError> {
        self.state_machine_status(address).await
    }

    /// Renamed to [`Client::transfer_leadership`].
    #[deprecated(since = "0.1.3", note = "renamed to `transfer_leadership`")]
    pub async fn hand_over(&self, to: Option<NodeId>) -> Result<Option<NodeId>, ClientError> {
        self.transfer_leadership(to).await
    }

    /// Renamed to [`Client::sign_pending_joins`].
    #[deprecated(since = "0.1.3", note = "renamed to `sign_pending_joins`")]
    pub async fn sign_waiting(&self, authority: &Authority) -> Result<Vec<NodeId>, TokenError> {
        self.sign_pending_joins(authority).await
    }

    /// Renamed to [`Client::write_flight`].
    #[deprecated(since = "0.1.3", note = "renamed to `write_flight`")]
    pub async fn record(&self, address: &PeerName) -> Result<Recorded, ClientError> {
        self.write_flight(address).await
    }

    /// Renamed to [`Client::certificate_reloader`].
    #[deprecated(since = "0.1.3", note = "renamed to `certificate_reloader`")]
    #[must_use]
    pub fn renewal(&self) -> &CertificateReloader {
        self.certificate_reloader()
    }
}

#[doc(hidden)]
impl Lease {
    /// Renamed to [`Lease::barrier`].
    #[deprecated(since = "0.1.3", note = "renamed to `barrier`")]
    pub async fn meet(&self, name: &str, count: usize) -> Result<LockGuard, ClientError> {
        self.barrier(name, count).await
    }

    /// Renamed to [`Lease::with_timeout`].
    #[deprecated(since = "0.1.3", note = "renamed to `with_timeout`")]
    #[must_use]
    pub fn with_patience(&self, timeout: Duration) -> Lease {
        self.with_timeout(timeout)
    }

    /// Renamed to [`Lease::set_description`].
    #[deprecated(since = "0.1.3", note = "renamed to `set_description`")]
    pub async fn describe(&self, text: impl Into<Bytes>) -> Result<(), ClientError> {
        self.set_description(text).await
    }
}

#[doc(hidden)]
impl Consumer {
    /// Renamed to [`Consumer::skip_to_valid`].
    #[deprecated(since = "0.1.3", note = "renamed to `skip_to_valid`")]
    pub fn go_on(&mut self) -> Option<Discontinuity> {
        self.skip_to_valid()
    }
}

#[doc(hidden)]
impl GroupConsumer {
    /// Renamed to [`GroupConsumer::subscribe`].
    #[deprecated(since = "0.1.3", note = "renamed to `subscribe`")]
    #[must_use]
    pub fn news(&self) -> broadcast::Receiver<GroupEvent> {
        self.subscribe()
    }
}

#[doc(hidden)]
impl PartitionManager {
    /// Renamed to [`PartitionManager::with_metadata`].
    #[deprecated(since = "0.1.3", note = "renamed to `with_metadata`")]
    pub fn look<T>(&self, read: impl FnOnce(&Metadata) -> T) -> T {
        self.with_metadata(read)
    }

    /// Renamed to [`PartitionManager::subscribe`].
    #[deprecated(since = "0.1.3", note = "renamed to `subscribe`")]
    #[must_use]
    pub fn news(&self) -> broadcast::Receiver<MetadataEvent> {
        self.subscribe()
    }

    /// Renamed to [`PartitionManager::partition_for`].
    #[deprecated(since = "0.1.3", note = "renamed to `partition_for`")]
    pub fn number(&self, topic: &str, route_by: RouteBy<'_>) -> Result<u32, PartitionError> {
        self.partition_for(topic, route_by)
    }

    /// Renamed to [`PartitionManager::wait_for_nodes`].
    #[deprecated(since = "0.1.3", note = "renamed to `wait_for_nodes`")]
    pub async fn has_nodes(&self, count: usize) {
        self.wait_for_nodes(count).await
    }
}

#[doc(hidden)]
impl RaftNode {
    /// Renamed to [`RaftNode::certificate_reloader`].
    #[deprecated(since = "0.1.3", note = "renamed to `certificate_reloader`")]
    #[must_use]
    pub fn renewal(&self) -> &CertificateReloader {
        self.certificate_reloader()
    }
}

#[doc(hidden)]
impl QuicTransport {
    /// Renamed to [`QuicTransport::certificate_reloader`].
    #[deprecated(since = "0.1.3", note = "renamed to `certificate_reloader`")]
    #[must_use]
    pub fn renewal(&self) -> CertificateReloader {
        self.certificate_reloader()
    }
}

#[doc(hidden)]
impl SwimNode {
    /// Renamed to [`SwimNode::certificate_reloader`].
    #[deprecated(since = "0.1.3", note = "renamed to `certificate_reloader`")]
    #[must_use]
    pub fn renewal(&self) -> &CertificateReloader {
        self.certificate_reloader()
    }

    /// Renamed to [`SwimNode::set_metadata`].
    #[deprecated(since = "0.1.3", note = "renamed to `set_metadata`")]
    pub async fn describe(&self, metadata: Vec<u8>) -> Result<(), SwimNodeError> {
        self.set_metadata(metadata).await
    }
}
