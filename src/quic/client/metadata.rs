//! Requests that fetch, watch and change the partition metadata.

use super::RequestKind;
use crate::base::codec;
use crate::base::id::{LogIndex, NodeId};
use crate::cluster_state::session::Proposal;
use crate::node::{Rejection, Reply, Request};
use crate::partition::controller::Explanation;
use crate::partition::metadata::{Command, Metadata, Outcome, Refusal};
use crate::quic::{Client, ClientError};
use crate::raft::Position;

/// The result of a committed metadata command, returned by [`Client::propose_metadata`].
#[derive(Clone, Debug, Eq, PartialEq)]
#[doc(alias = "MetadataResult")]
pub struct Ordered {
    /// Position of the command in the Raft log.
    pub at: Position,
    /// The outcome of the command, or the reason why it was rejected.
    pub answer: Result<Outcome, Refusal>,
}

/// Committed metadata commands, returned by [`Client::watch_metadata`].
#[derive(Clone, Debug, Eq, PartialEq)]
#[doc(alias = "MetadataChanges")]
pub struct Followed {
    /// The node's applied index. `commands` is complete up to and including it, so pass it as `after` in the next call.
    pub applied: LogIndex,
    /// The commands with their log indexes. Rejected commands are omitted.
    pub commands: Vec<(LogIndex, Command)>,
}

/// # Partitions
///
/// These are low-level requests. To manage topics, use a [`PartitionManager`](crate::PartitionManager).
#[expect(clippy::wildcard_enum_match_arm, reason = "a reply of any other kind is equally wrong")]
impl Client {
    /// Fetches the partition metadata with a linearizable read, and returns it with its log index.
    ///
    /// # Errors
    ///
    /// Fails like [`Client::query`].
    pub async fn metadata(&self) -> Result<(LogIndex, Metadata), ClientError> {
        match self.call(Request::Metadata).await? {
            Reply::Metadata { applied: applied_index, state: encoded_metadata } => {
                let metadata = codec::decode_state(&encoded_metadata)
                    .map_err(|error| ClientError::Answer(error.to_string()))?;
                Ok((applied_index, metadata))
            }
            other => Err(ClientError::unexpected_answer(&other)),
        }
    }

    /// Proposes a metadata command, and waits until it is applied.
    ///
    /// The client retries when the answer is lost. Each command names the version that it is based on, so a duplicate
    /// changes nothing. However, you may receive the answer to the duplicate. A refusal for an unknown topic or a different
    /// partition count can therefore mean that the first attempt has succeeded.
    ///
    /// A client certificate can change topics. Most other commands require an operator certificate. See
    /// `docs/operate/access.md#roles`.
    ///
    /// # Errors
    ///
    /// Fails like [`Client::propose`]. A command that the metadata rejects is reported in [`Ordered::answer`], not as
    /// an error.
    pub async fn propose_metadata(&self, command: Command) -> Result<Ordered, ClientError> {
        let proposal = Proposal::Metadata(Box::new(command));
        match self.call(Request::Propose(proposal)).await? {
            Reply::Ordered { at, answer } => Ok(Ordered { at, answer: *answer }),
            other => Err(ClientError::unexpected_answer(&other)),
        }
    }

    /// Returns the metadata commands after the log index `after`, and waits a few seconds if there are none.
    ///
    /// Returns `None` if the node no longer has all of those commands. [Fetch](Client::metadata) a full copy in that
    /// case.
    ///
    /// # Errors
    ///
    /// Fails like [`Client::query`].
    pub async fn watch_metadata(&self, after: LogIndex) -> Result<Option<Followed>, ClientError> {
        let mut call = self.prepare_call(
            Request::FollowMetadata { after },
            self.request_timeout(),
            RequestKind::LongPoll,
        );
        match self.run_call(&mut call).await {
            Ok(Reply::Followed { applied, commands }) => Ok(Some(Followed { applied, commands })),
            Ok(other) => Err(ClientError::unexpected_answer(&other)),
            // The node has compacted the commands.
            Err(ClientError::Rejected(Rejection::Forgotten)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns the controller's explanation of why a node is active or fenced.
    ///
    /// # Errors
    ///
    /// Returns [`Rejection::NoPartitions`] in [`ClientError::Rejected`] if partitioning is not configured on the
    /// leader. Otherwise fails like [`Client::query`].
    pub async fn explain(&self, node: NodeId) -> Result<Explanation, ClientError> {
        match self.call(Request::Explain { node }).await? {
            Reply::Explained(explanation) => Ok(*explanation),
            other => Err(ClientError::unexpected_answer(&other)),
        }
    }
}
