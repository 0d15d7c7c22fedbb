//! Requests for the metadata: fetch all of it, follow its changes, and change it.

use crate::id::{LogIndex, NodeId};
use crate::node::{Rejection, Reply, Request};
use crate::partition::controller::Explanation;
use crate::partition::metadata::{Command, Metadata, Outcome, Refusal};
use crate::quic::{Client, ClientError};
use crate::raft::Position;
use crate::session::Proposal;
use crate::wire::codec;

/// Result of a command to the metadata.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Ordered {
    /// Position of the command in the log.
    pub at: Position,
    /// Outcome of the command, or the reason for its refusal.
    pub answer: Result<Outcome, Refusal>,
}

/// Committed commands to the metadata, up to some index.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Followed {
    /// Index up to which `commands` is complete.
    pub applied: LogIndex,
    /// Each command with its index. Refused commands are left out.
    pub commands: Vec<(LogIndex, Command)>,
}

#[expect(clippy::wildcard_enum_match_arm, reason = "a reply of any other kind is equally wrong")]
impl Client {
    /// Fetches the metadata and the index that it corresponds to. It includes everything that was acknowledged before.
    ///
    /// # Errors
    ///
    /// As [`Client::query`].
    pub async fn metadata(&self) -> Result<(LogIndex, Metadata), ClientError> {
        match self.carry_out(|| Request::Metadata).await? {
            Reply::Metadata { applied, state } => {
                let metadata = codec::decode_state(&state);
                Ok((applied, metadata.map_err(|error| ClientError::Answer(error.to_string()))?))
            }
            other => Err(ClientError::unexpected(&other)),
        }
    }

    /// Commits and executes a command to the metadata.
    ///
    /// The client resends the command when its answer is lost. The command names the version that it is based on, so a
    /// copy changes nothing. But the returned answer may be the one to the copy: an unknown topic or a different
    /// partition count may be the effect of this very command. Clients may change topics; all else needs an operator's
    /// certificate.
    ///
    /// # Errors
    ///
    /// As [`Client::propose`]. A refusal of the command is not an error but an [answer](Ordered::answer).
    pub async fn propose_metadata(&self, command: Command) -> Result<Ordered, ClientError> {
        let proposal = Proposal::Metadata(Box::new(command));
        match self.carry_out(|| Request::Propose(proposal.clone())).await? {
            Reply::Ordered { at, answer } => Ok(Ordered { at, answer: *answer }),
            other => Err(ClientError::unexpected(&other)),
        }
    }

    /// Returns the commands to the metadata after index `after`. Waits a few seconds if there are none yet.
    ///
    /// Returns `None` if the node does not keep commands that old any more: then [fetch](Client::metadata) a full copy.
    ///
    /// # Errors
    ///
    /// As [`Client::query`].
    pub async fn watch_metadata(&self, after: LogIndex) -> Result<Option<Followed>, ClientError> {
        let until = self.now() + self.patience();
        match self.carry_out_until(until, || Request::FollowMetadata { after }, true).await {
            Ok((Reply::Followed { applied, commands }, _)) => Ok(Some(Followed { applied, commands })),
            Ok((other, _)) => Err(ClientError::unexpected(&other)),
            Err(ClientError::Rejected(Rejection::Forgotten)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns the controller's verdict on a node, with the reasons.
    ///
    /// # Errors
    ///
    /// As [`Client::query`]; [`Rejection::NoPartitions`] if partitioning is not configured on the leader.
    pub async fn explain(&self, node: NodeId) -> Result<Explanation, ClientError> {
        match self.carry_out(|| Request::Explain { node }).await? {
            Reply::Explained(explanation) => Ok(*explanation),
            other => Err(ClientError::unexpected(&other)),
        }
    }
}
