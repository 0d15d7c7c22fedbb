//! Questions about the state machine of the cluster.

use std::sync::atomic::Ordering;

use tokio::time::sleep;

use super::session::PAUSE;
use crate::about::About;
use crate::id::{LogIndex, PeerName};
use crate::kv::{Answer, Query, Range, decode_answer};
use crate::node::{MachineStatus, Reply, Request};
use crate::quic::{Client, ClientError};

#[expect(clippy::wildcard_enum_match_arm, reason = "a reply of any other kind is equally wrong")]
impl Client {
    /// Returns the name and the versions of one node's state machine, and whether it differs from that of the leader. `None` if
    /// the node runs an earlier version of this library.
    ///
    /// # Errors
    ///
    /// As [`Client::status`].
    pub async fn machine(&self, address: &PeerName) -> Result<Option<MachineStatus>, ClientError> {
        self.ask_about(address, About::Machine).await
    }

    async fn ask_about(
        &self,
        address: &PeerName,
        about: About,
    ) -> Result<Option<MachineStatus>, ClientError> {
        match self.request(address, Request::QueryStale { query: about.query() }).await? {
            Reply::Answer { answer, .. } => Ok(MachineStatus::decode(&answer)),
            Reply::Rejected(rejection) => Err(rejection.into()),
            other => Err(ClientError::unexpected(&other)),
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
    /// [`ClientError::NotUpgraded`] if the node runs an earlier version of this library; else as [`Client::status`].
    pub async fn snapshot(&self, address: &PeerName) -> Result<LogIndex, ClientError> {
        let outdated = || ClientError::NotUpgraded(format!("{address} cannot take a snapshot on order"));
        let ordered = self.ask_about(address, About::Snapshot).await?.ok_or_else(outdated)?;
        let mut status = ordered.clone();
        while status.snapshot < ordered.applied {
            sleep(PAUSE).await;
            status = self.ask_about(address, About::Machine).await?.ok_or_else(outdated)?;
        }
        Ok(status.snapshot)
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
