//! The client interface through which a backup reaches a running cluster.

use core::pin::Pin;
use core::time::Duration;
use std::sync::MutexGuard;

use crate::base::id::{ClusterName, LogIndex, PeerName};
use crate::base::time::Instant;
use crate::client::{ClientError, Failure, Nodes};
use crate::node::{Reply, Request};
use crate::partition::metadata::Metadata;

pub(crate) type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// A client of the cluster that is backed up.
pub(crate) trait ClusterClient: Sync {
    fn cluster_name(&self) -> ClusterName;
    fn now(&self) -> Instant;
    /// Returns the time for which a request, or the copy of an unavailable partition, is retried.
    fn request_timeout(&self) -> Duration;
    /// Locks the client's list of the nodes that it may ask.
    fn lock_known_nodes(&self) -> MutexGuard<'_, Nodes>;
    /// Returns a random number, such as the key by which a node identifies this backup's export of its state.
    fn random_u64(&self) -> u64;
    fn sleep(&self, duration: Duration) -> BoxFuture<'_, ()>;
    /// Sends a request to one node, once, and waits for the reply for at most `timeout`.
    fn request_once<'a>(
        &'a self,
        address: &'a PeerName,
        request: Request,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Reply, Failure>>;
    /// Like `request_once` with `request_timeout` as the timeout, but also fails if the client is closed.
    fn request<'a>(
        &'a self,
        address: &'a PeerName,
        request: Request,
    ) -> BoxFuture<'a, Result<Reply, ClientError>>;
    /// Reads the metadata from any node, linearizably. Returns it with the log index as of which it was read.
    fn metadata(&self) -> BoxFuture<'_, Result<(LogIndex, Metadata), ClientError>>;
}
