//! Requests that callers send to a node, and the replies.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::rejection::Rejection;
use super::status::{Members, Status};
pub use crate::application::access::principal::Caller;
use crate::base::id::{LeaderEpoch, LogIndex, NodeId, PartitionId, PeerName};
use crate::base::payload;
use crate::cluster_state::session::Proposal;
use crate::partition::controller::Explanation;
use crate::partition::metadata::{self, Command, Outcome};
use crate::partition::replicas::io::{Answer, PartitionRequest, PartitionRequestError};
use crate::raft::{Entry, Position, Step};

/// A request to a node. The node responds with one [`Reply`].
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Request {
    /// Appends a proposal to the Raft log, and replies once it has been applied.
    ///
    /// A follower forwards an idempotent proposal to the leader: a command in a session, the opening of a session, or a
    /// metadata command. It rejects a command outside a session with [`Rejection::NotLeader`].
    ///
    /// Clients may use metadata commands to manage topics and to raise the cluster's feature level to at most 3. Operators may also
    /// manage nodes, partition leaders and reassignments.
    Propose(Proposal),
    /// Queries the state machine with a linearizable read. Any node can serve it.
    ///
    /// The answer reflects every write that was acknowledged before the query was sent (Herlihy and Wing 1990).
    Query {
        /// The query.
        #[serde(serialize_with = "payload::plain")]
        query: Bytes,
    },
    /// Queries the local state machine without contacting the leader. The answer may be arbitrarily stale.
    QueryStale {
        /// The query.
        #[serde(serialize_with = "payload::plain")]
        query: Bytes,
    },
    /// Returns the [`Status`] of this node.
    Status,
    /// Returns committed entries from this node's Raft log. Only operators and members may send it.
    Entries {
        /// Index of the first entry.
        from: LogIndex,
        /// Maximum number of entries.
        limit: u32,
    },
    /// Returns the members of the cluster.
    Members,
    /// Adds a node as a learner. Only operators may send it.
    ///
    /// The node can join only with an empty data directory.
    AddMember {
        /// ID of the node. It must never have been used before.
        node: NodeId,
        /// Address at which other nodes reach it.
        address: PeerName,
        /// Whether the leader promotes the node to voter once it has caught up.
        votes: bool,
    },
    /// Promotes, demotes or removes members in one membership change, and replies once the change is committed.
    ///
    /// Only operators may send it, except that a node may remove itself.
    ChangeMembers(Vec<Step>),
    /// Transfers leadership to another voter. Only operators may send it.
    #[doc(alias = "TransferLeadership")]
    HandOver {
        /// The new leader. `None` selects the active voter with the most complete log.
        to: Option<NodeId>,
    },
    /// Returns a full copy of the cluster metadata, with a linearizable read. Any node can serve it.
    Metadata,
    /// Long-polls for the metadata commands after a log index. Any node can serve it.
    ///
    /// The node replies as soon as there is such a command. After at most five seconds without one, it replies with an
    /// empty list, or with [`Rejection::Unconfirmed`] if it knows no leader or its own metadata is no longer current.
    #[doc(alias = "WatchMetadata")]
    FollowMetadata {
        /// The log index up to which the caller's copy of the metadata is current.
        after: LogIndex,
    },
    /// A request from a producer or consumer to the leader of a partition. The reply is [`Reply::Told`].
    #[doc(alias("PartitionRequest", "Produce", "Fetch"))]
    Ask {
        /// ID of the partition.
        partition: PartitionId,
        /// The leader epoch that the caller expects the partition to have. `None` skips the check.
        epoch: Option<LeaderEpoch>,
        /// The request to the partition, such as to produce or to consume.
        ask: PartitionRequest,
    },
    /// Explains the partition controller's decisions about a node. Only the Raft leader can serve it.
    Explain {
        /// ID of the node.
        node: NodeId,
    },
    /// Writes a [flight recording](crate::flight) to a file on the node's host. Only operators and members may send it.
    ///
    /// A driver with a flight recorder serves this request itself. If the request reaches the node, it is rejected with
    /// [`Rejection::NotRecorded`].
    #[doc(alias = "WriteFlight")]
    Record,
}

impl Request {
    /// Creates a request that proposes a change of the cluster metadata.
    pub(crate) fn metadata(command: Command) -> Request {
        Request::Propose(Proposal::Metadata(Box::new(command)))
    }
}

/// The reply to a [`Request`].
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Reply {
    /// The command was committed and applied.
    Done {
        /// Position of the command in the log.
        at: Position,
        /// Answer of the state machine.
        #[serde(serialize_with = "payload::plain")]
        answer: Bytes,
    },
    /// The request had no effect and never will have, so it is safe to retry.
    Rejected(#[serde(with = "crate::node::compat::rejection")] Rejection),
    /// The outcome is unknown: the command may or may not take effect.
    ///
    /// A retry may apply it twice, unless the command belongs to a session.
    Unknown,
    /// A session was opened.
    Opened {
        /// ID of the session, which is the index of the log entry that opened it.
        session: LogIndex,
    },
    /// The command's session has expired, or the client has already confirmed that it has received the command's answer.
    ///
    /// This attempt was not applied, but an earlier one may have been.
    Expired,
    /// The state machine's answer to a query.
    Answer {
        /// Index up to which this node had applied the log.
        applied: LogIndex,
        /// Content of the answer.
        #[serde(serialize_with = "payload::plain")]
        answer: Bytes,
    },
    /// Status of this node.
    Status(Box<Status>),
    /// Consecutive committed entries.
    ///
    /// There are fewer than requested if the node has no more, or if they would exceed
    /// [`Limits::entries_bytes_max`](crate::node::Limits::entries_bytes_max).
    Entries(Vec<Entry>),
    /// Members of the cluster.
    Members(Box<Members>),
    /// The leadership transfer is complete.
    #[doc(alias = "LeadershipTransferred")]
    HandedOver {
        /// The new leader, if this node already knows it.
        leader: Option<NodeId>,
    },
    /// The metadata command was committed, and then either applied or rejected.
    #[doc(alias = "MetadataApplied")]
    Ordered {
        /// Position of the command in the log.
        at: Position,
        /// Result of the command.
        answer: Box<Result<Outcome, metadata::Refusal>>,
    },
    /// A copy of the metadata.
    Metadata {
        /// The log index up to which the copy is current.
        applied: LogIndex,
        /// The encoded [`Metadata`](crate::partition::metadata::Metadata).
        state: Bytes,
    },
    /// The reply to [`Request::FollowMetadata`]: the metadata commands in log order, without the rejected ones.
    #[doc(alias = "MetadataChanges")]
    Followed {
        /// Index up to which the list is complete.
        applied: LogIndex,
        /// Each command, with its index.
        commands: Vec<(LogIndex, Command)>,
    },
    /// The controller's explanation of its decisions about a node.
    Explained(Box<Explanation>),
    /// The reply to [`Request::Ask`]: the result of a producer's or consumer's request.
    #[doc(alias("PartitionReply", "PartitionResponse"))]
    Told(Result<Answer, PartitionRequestError>),
    /// The flight recording was written to a file.
    #[doc(alias = "FlightWritten")]
    Recorded {
        /// Path of the file on the node's host.
        path: String,
        /// Number of the node's steps in the recording.
        steps: u64,
        /// Length of the file in bytes.
        bytes: u64,
    },
}

impl Reply {
    /// Estimates the size of the reply's payload in bytes. Small fields are not counted.
    #[must_use]
    #[doc(alias = "payload_size")]
    pub fn bulk(&self) -> usize {
        match self {
            Reply::Done { answer, .. } | Reply::Answer { answer, .. } => answer.len(),
            Reply::Metadata { state, .. } => state.len(),
            Reply::Entries(entries) => entries.iter().map(Entry::length).sum(),
            Reply::Told(Ok(Answer::Consumed { batches, .. })) => {
                batches.iter().map(|batch| batch.records.len()).sum()
            }
            Reply::Status(status) => {
                let member_count = status.gossip.as_ref().map_or(0, |gossip| gossip.members.len());
                member_count.saturating_mul(GOSSIP_MEMBER_BYTES)
            }
            Reply::Told(_)
            | Reply::Rejected(_)
            | Reply::Unknown
            | Reply::Opened { .. }
            | Reply::Expired
            | Reply::Ordered { .. }
            | Reply::Followed { .. }
            | Reply::Explained(_)
            | Reply::Members(_)
            | Reply::HandedOver { .. }
            | Reply::Recorded { .. } => 0,
        }
    }
}

/// Approximate size of one gossip member in a status, in bytes.
const GOSSIP_MEMBER_BYTES: usize = 64;
