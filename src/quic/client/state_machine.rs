//! Requests to one node: its status, its health, its state machine and its log.

use std::sync::atomic::Ordering;

use tokio::time::{Instant, sleep};

use super::Recorded;
use super::lifecycle::Stage;
use super::session::RETRY_DELAY;
use crate::application::kv::{Answer, Query, Range, decode_answer};
use crate::base::id::{LogIndex, PeerName};
use crate::node::protocol::request::NodeRequest;
use crate::node::{Health, MachineStatus, Reply, Request, Status};
use crate::quic::{Client, ClientError};
use crate::raft::Entry;

/// # Individual nodes
///
/// These methods send their request to the node at the given address, and do not retry it elsewhere.
#[expect(clippy::wildcard_enum_match_arm, reason = "a reply of any other kind is equally wrong")]
impl Client {
    /// Returns the status of one node.
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::Unavailable`] if the node cannot be reached, [`ClientError::Unknown`] if it does not
    /// answer before the timeout, and [`ClientError::Rejected`] if it rejects the request.
    pub async fn status(&self, address: &PeerName) -> Result<Status, ClientError> {
        match self.request(address, Request::Status).await? {
            Reply::Status(status) => Ok(*status),
            Reply::Rejected(rejection) => Err(rejection.into()),
            other => Err(ClientError::unexpected_answer(&other)),
        }
    }

    /// Returns whether one node is [ready](Health::ready), or `None` if it runs a release before 0.1.3.
    ///
    /// # Errors
    ///
    /// Fails like [`Client::status`].
    pub async fn health(&self, address: &PeerName) -> Result<Option<Health>, ClientError> {
        let reply = self.request(address, NodeRequest::Health.into()).await?;
        if let Some(health) = Health::from_reply(&reply) {
            return Ok(Some(health));
        }
        match reply {
            // An earlier release answers, but its reply has no health report.
            Reply::Answer { .. } => Ok(None),
            Reply::Rejected(rejection) => Err(rejection.into()),
            other => Err(ClientError::unexpected_answer(&other)),
        }
    }

    /// Returns the name and versions of one node's state machine, and whether it has diverged from the leader's.
    ///
    /// Returns `None` if the node runs a release before 0.1.2.
    ///
    /// # Errors
    ///
    /// Fails like [`Client::status`].
    pub async fn state_machine_status(
        &self,
        address: &PeerName,
    ) -> Result<Option<MachineStatus>, ClientError> {
        // The reply to a health request includes the status of the state machine.
        let reply = self.request(address, NodeRequest::Health.into()).await?;
        decode_machine_status(reply)
    }

    /// Asks one node to take a snapshot, waits until it is durable, and returns its log index.
    ///
    /// Requires an operator or node certificate. The client's timeout applies to each poll of the node, not to the
    /// whole wait.
    ///
    /// Nodes also take snapshots automatically, according to
    /// [`Limits::snapshot_bytes`](crate::node::Limits::snapshot_bytes) and
    /// [`Limits::snapshot_entries`](crate::node::Limits::snapshot_entries).
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::NotUpgraded`] if the node runs a release before 0.1.2, and
    /// [`ClientError::StateUnreadable`] if its state machine cannot decode the snapshot. Otherwise fails like
    /// [`Client::status`].
    pub async fn snapshot(&self, address: &PeerName) -> Result<LogIndex, ClientError> {
        let not_upgraded =
            || ClientError::NotUpgraded(format!("{address} does not support snapshot requests; upgrade it"));
        let mut request = NodeRequest::Snapshot;
        // The snapshot must cover the entries that the node had applied at its first answer.
        let mut first_applied_index = None;
        loop {
            let reply = self.request(address, request.into()).await?;
            // Set if the state machine cannot decode the snapshot that it has taken at this index.
            let unreadable_index = Health::from_reply(&reply).and_then(|health| health.unreadable_state);
            let MachineStatus { applied: applied_index, snapshot: snapshot_index, .. } =
                decode_machine_status(reply)?.ok_or_else(not_upgraded)?;
            let target_index = *first_applied_index.get_or_insert(applied_index);
            if snapshot_index >= target_index {
                return Ok(snapshot_index);
            }
            if let Some(unreadable_index) = unreadable_index
                && unreadable_index >= target_index
            {
                return Err(ClientError::StateUnreadable(unreadable_index));
            }
            sleep(RETRY_DELAY).await;
            // The snapshot is requested only once. The reply to `Health` reports its index, too.
            request = NodeRequest::Health;
        }
    }

    /// Reads up to `limit` committed Raft log entries from one node, starting at index `from`.
    ///
    /// Requires an operator or node certificate.
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::Rejected`] for a client certificate. Otherwise fails like [`Client::status`].
    pub async fn entries(
        &self,
        address: &PeerName,
        from: LogIndex,
        limit: u32,
    ) -> Result<Vec<Entry>, ClientError> {
        match self.request(address, Request::Entries { from, limit }).await? {
            Reply::Entries(entries) => Ok(entries),
            Reply::Rejected(rejection) => Err(rejection.into()),
            other => Err(ClientError::unexpected_answer(&other)),
        }
    }

    /// Asks one node to write a [flight recording](crate::flight) of its recent inputs to its own disk.
    ///
    /// Requires an operator certificate, or the certificate of that node.
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::Rejected`] if the node has no flight recorder or cannot write the file. Otherwise fails
    /// like [`Client::status`].
    pub async fn write_flight(&self, address: &PeerName) -> Result<Recorded, ClientError> {
        match self.request(address, Request::Record).await? {
            Reply::Recorded { path, steps, bytes } => Ok(Recorded { path, steps, bytes }),
            Reply::Rejected(rejection) => Err(rejection.into()),
            other => Err(ClientError::unexpected_answer(&other)),
        }
    }

    /// Sends a raw request to one node, and returns its raw reply.
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::Unavailable`] if the request was not sent, and [`ClientError::Unknown`] if no reply
    /// arrived. A rejection is returned as a reply, not as an error.
    pub async fn request(&self, address: &PeerName, request: Request) -> Result<Reply, ClientError> {
        self.fail_if_shutdown_reached(Stage::Stopping).await?;
        let deadline = Instant::now() + self.request_timeout();
        Ok(self.request_once(address, request, deadline).await?)
    }

    /// Fails with [`ClientError::NoMap`] unless the cluster's state machine includes the key-value store.
    ///
    /// This keeps the store's commands from reaching another state machine.
    pub(super) async fn require_kv_store(&self) -> Result<(), ClientError> {
        if self.shared.has_kv_store.load(Ordering::Relaxed) {
            return Ok(());
        }
        // The key is arbitrary: only the form of the answer matters.
        let probe = Query::Count(Range::key(""));
        let answer = self.query(probe.encode()).await?.answer;
        // The store answers with a count. The store of release 0.1.0 instead looks the query up as a key, or rejects it.
        let is_count = decode_answer::<u64>(&answer).is_ok();
        let has_store =
            is_count || matches!(Answer::decode(&answer), Ok(Answer::Value(_) | Answer::Malformed));
        if !has_store {
            return Err(ClientError::NoMap);
        }
        self.shared.has_kv_store.store(true, Ordering::Relaxed);
        Ok(())
    }
}

/// Decodes the status in the reply to a health or snapshot request. Returns `None` if the node's release does not know the request.
#[expect(clippy::wildcard_enum_match_arm, reason = "a reply of any other kind is equally wrong")]
fn decode_machine_status(reply: Reply) -> Result<Option<MachineStatus>, ClientError> {
    match reply {
        Reply::Answer { .. } => Ok(reply.decode_node_reply()),
        Reply::Rejected(rejection) => Err(rejection.into()),
        other => Err(ClientError::unexpected_answer(&other)),
    }
}
