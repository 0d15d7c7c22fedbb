//! Questions about one node: its health, and its state machine.

use std::sync::atomic::Ordering;

use tokio::time::sleep;

use super::session::PAUSE;
use crate::id::{LogIndex, PeerName};
use crate::kv::{Answer, Query, Range, decode_answer};
use crate::node::extension::{self, NodeRequest};
use crate::node::{Health, MachineStatus, Reply};
use crate::quic::{Client, ClientError};

impl Client {
    /// Returns the name and the versions of one node's state machine, and whether it differs from that of the leader. `None` if
    /// the node runs an earlier version of this library.
    ///
    /// # Errors
    ///
    /// As [`Client::status`].
    pub async fn state_machine_status(
        &self,
        address: &PeerName,
    ) -> Result<Option<MachineStatus>, ClientError> {
        machine_in(self.request(address, NodeRequest::Machine.into()).await?)
    }

    /// Returns whether one node is [ready](Health::ready). `None` if the node runs an earlier version of this library.
    ///
    /// # Errors
    ///
    /// As [`Client::status`].
    pub async fn health(&self, address: &PeerName) -> Result<Option<Health>, ClientError> {
        let reply = self.request(address, NodeRequest::Machine.into()).await?;
        match Health::of_reply(&reply) {
            Some(health) => Ok(Some(health)),
            None => machine_in(reply).map(|_| None),
        }
    }

    /// Makes one node take a snapshot of its state, and waits until it is durable. Returns its index. Needs an operator's
    /// certificate, or that of a node.
    ///
    /// Without an order, nodes take one after [`Limits::snapshot_bytes`](crate::node::Limits::snapshot_bytes) or
    /// [`Limits::snapshot_entries`](crate::node::Limits::snapshot_entries).
    ///
    /// # Errors
    ///
    /// [`ClientError::NotUpgraded`] if the node runs an earlier version of this library, and
    /// [`ClientError::StateUnreadable`] if its state machine cannot decode the snapshot; else as [`Client::status`].
    pub async fn snapshot(&self, address: &PeerName) -> Result<LogIndex, ClientError> {
        let outdated = || ClientError::NotUpgraded(format!("{address} cannot take a snapshot on order"));
        let (mut request, mut wanted) = (NodeRequest::Snapshot, None);
        loop {
            let reply = self.request(address, request.into()).await?;
            let unreadable = Health::of_reply(&reply).and_then(|health| health.unreadable_state);
            let status = machine_in(reply)?.ok_or_else(outdated)?;
            let wanted = *wanted.get_or_insert(status.applied);
            if status.snapshot >= wanted {
                return Ok(status.snapshot);
            }
            if let Some(index) = unreadable.filter(|index| *index >= wanted) {
                return Err(ClientError::StateUnreadable(index));
            }
            sleep(PAUSE).await;
            request = NodeRequest::Machine;
        }
    }

    /// Checks that the cluster has the built-in map, before a command for it could change something else.
    pub(super) async fn must_have_map(&self) -> Result<(), ClientError> {
        if self.shared.has_map.load(Ordering::Relaxed) {
            return Ok(());
        }
        let answer = self.query(Query::Count(Range::key("")).encode()).await?.answer;
        // The map of an earlier version takes the query for a key.
        let is_map = decode_answer::<u64>(&answer).is_ok()
            || matches!(Answer::decode(&answer), Ok(Answer::Value(_) | Answer::Malformed));
        if !is_map {
            return Err(ClientError::NoMap);
        }
        self.shared.has_map.store(true, Ordering::Relaxed);
        Ok(())
    }
}

#[expect(clippy::wildcard_enum_match_arm, reason = "a reply of any other kind is equally wrong")]
fn machine_in(reply: Reply) -> Result<Option<MachineStatus>, ClientError> {
    match reply {
        Reply::Answer { answer, .. } => Ok(extension::decode(&answer)),
        Reply::Rejected(rejection) => Err(rejection.into()),
        other => Err(ClientError::unexpected(&other)),
    }
}
