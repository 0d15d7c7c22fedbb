//! Requests that callers send to a node, and the replies.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::status::{Members, Status};
use crate::id::{LeaderEpoch, LogIndex, NodeId, PartitionId, PeerName};
use crate::partition::controller::Explanation;
use crate::partition::metadata::{self, Command, Outcome};
use crate::partition::replicas::io::{Answer, PartitionRequest, PartitionRequestError};
use crate::payload;
use crate::raft::{ChangeError, Entry, Position, Step};
use crate::session::Proposal;

/// Origin of a request, taken from the caller's certificate.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub enum Caller {
    /// A node of the cluster.
    Node(NodeId),
    /// An application.
    Client,
    /// An administrator, who has more rights than an application.
    Operator,
}

/// A request to a node.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Request {
    /// Append this proposal to the log, and reply after it has been applied.
    ///
    /// A follower forwards it to the leader if it is safe to send again: if it belongs to a session, opens one, or is
    /// a command to the metadata. Otherwise the follower replies with the address of the leader. Of the metadata,
    /// clients may change only topics; operators may also change nodes and plans.
    Propose(Proposal),
    /// Query the state machine with a linearizable read (Herlihy and Wing 1990): the answer reflects every write that
    /// was acknowledged before. Any node answers.
    Query {
        /// The query.
        #[serde(serialize_with = "payload::plain")]
        query: Bytes,
    },
    /// Query the state machine of this node, even if it is far behind.
    QueryStale {
        /// The query.
        #[serde(serialize_with = "payload::plain")]
        query: Bytes,
    },
    /// Return the [`Status`] of this node.
    Status,
    /// Return committed log entries that this node has. Not for clients.
    Entries {
        /// Index of the first entry.
        from: LogIndex,
        /// Maximum number of entries.
        limit: u32,
    },
    /// Return the members of the cluster.
    Members,
    /// Add a node as a learner. Its data folder must be empty before it can join. For operators.
    AddMember {
        /// ID of the node. It must never have been used before.
        node: NodeId,
        /// Address at which other nodes reach it.
        address: PeerName,
        /// Whether it becomes a voter as soon as it has caught up.
        votes: bool,
    },
    /// Promote, demote or remove members in one change; the reply is sent when the change is committed. For
    /// operators; a node may remove itself.
    ChangeMembers(Vec<Step>),
    /// Transfer leadership to another voter. For operators.
    HandOver {
        /// The next leader; `None` selects the voter that has most of the log.
        to: Option<NodeId>,
    },
    /// Return the whole metadata with a linearizable read. Any node answers.
    Metadata,
    /// Return the commands to the metadata after this index. The reply is sent as soon as there is a command; after
    /// five seconds without one it is empty. Any node answers.
    FollowMetadata {
        /// Index up to which the caller has the metadata.
        after: LogIndex,
    },
    /// Send a producer's or consumer's request to a partition. The partition's leader answers.
    Ask {
        /// ID of the partition.
        partition: PartitionId,
        /// Leader epoch of the node that receives the request, as far as the caller knows; `None` skips the check.
        epoch: Option<LeaderEpoch>,
        /// Content of the request.
        ask: PartitionRequest,
    },
    /// Explain the controller's decisions about a node. The leader answers.
    Explain {
        /// ID of the node.
        node: NodeId,
    },
    /// Write the node's last inputs to a file (see [`crate::flight`]). Not for clients. The node's driver answers if
    /// it records the node.
    Record,
}

/// The reply to a [`Request`].
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Reply {
    /// The command was committed, and applied exactly once.
    Done {
        /// Position of the command in the log.
        at: Position,
        /// Answer of the state machine.
        #[serde(serialize_with = "payload::plain")]
        answer: Bytes,
    },
    /// The command was not appended and never will be. It is safe to retry.
    Rejected(#[serde(with = "crate::node::extension::rejection")] Rejection),
    /// The command may or may not take effect. A retry may apply it twice, unless the command belongs to a session.
    Unknown,
    /// A session was opened.
    Opened {
        /// ID of the session.
        session: LogIndex,
    },
    /// The command's session has expired, or its client has already acknowledged the answer. This attempt was not
    /// applied; an earlier one may have been.
    Expired,
    /// Answer of the state machine to a query.
    Answer {
        /// Index up to which this node had applied the log.
        applied: LogIndex,
        /// Content of the answer.
        #[serde(serialize_with = "payload::plain")]
        answer: Bytes,
    },
    /// Status of this node.
    Status(Box<Status>),
    /// Committed entries without gaps. Fewer than requested if the node has no more, or if they exceed
    /// [`Limits::entries_bytes_max`](crate::node::Limits::entries_bytes_max).
    Entries(Vec<Entry>),
    /// Members of the cluster.
    Members(Box<Members>),
    /// The leadership transfer is complete.
    HandedOver {
        /// The current leader, if known already.
        leader: Option<NodeId>,
    },
    /// The command to the metadata was committed, and then applied or refused.
    Ordered {
        /// Position of the command in the log.
        at: Position,
        /// Result of the command.
        answer: Box<Result<Outcome, metadata::Refusal>>,
    },
    /// A copy of the metadata.
    Metadata {
        /// Index up to which the copy includes the log.
        applied: LogIndex,
        /// Encoded state, from which [`Metadata`](crate::partition::metadata::Metadata) is decoded.
        state: Bytes,
    },
    /// Commands to the metadata, in order, without those that were refused.
    Followed {
        /// Index up to which the list is complete.
        applied: LogIndex,
        /// Each command, with its index.
        commands: Vec<(LogIndex, Command)>,
    },
    /// The controller's explanation of its decisions about a node.
    Explained(Box<Explanation>),
    /// Answer to a producer or consumer, or the reason why the request failed.
    Told(Result<Answer, PartitionRequestError>),
    /// The node's last inputs were written to a file.
    Recorded {
        /// Path of the file on the node.
        path: String,
        /// Number of recorded steps.
        steps: u64,
        /// Length of the file in bytes.
        bytes: u64,
    },
}

impl Reply {
    /// Returns the approximate number of bytes of user data in the reply. The rest is short and not counted.
    #[must_use]
    pub fn bulk(&self) -> usize {
        match self {
            Reply::Done { answer, .. } | Reply::Answer { answer, .. } => answer.len(),
            Reply::Metadata { state, .. } => state.len(),
            Reply::Entries(entries) => entries.iter().map(Entry::length).sum(),
            Reply::Told(Ok(Answer::Consumed { batches, .. })) => {
                batches.iter().map(|batch| batch.records.len()).sum()
            }
            Reply::Status(status) => {
                let members = status.gossip.as_ref().map_or(0, |gossip| gossip.members.len());
                members.saturating_mul(MEMBER_BYTES)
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

/// Approximate number of bytes that describe one member in a status.
const MEMBER_BYTES: usize = 64;

/// Reason why a request was rejected. Nothing was changed.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, thiserror::Error)]
#[non_exhaustive]
pub enum Rejection {
    /// This node is not the leader. Send the request to the leader.
    #[error("this node is not the leader{}", leader_hint(.leader, .address))]
    NotLeader {
        /// ID of the leader, if known.
        leader: Option<NodeId>,
        /// Address of the leader, if known.
        address: Option<PeerName>,
    },
    /// A limit on the work in progress is reached. Retry in a moment.
    #[error("too many requests are in progress on this node; retry in a moment")]
    Busy,
    /// The command is too large. Send a smaller one.
    #[error("a command of {length} bytes is larger than the limit of {limit}")]
    TooLarge {
        /// Length of the command in bytes.
        length: u64,
        /// Maximum length in bytes.
        limit: u64,
    },
    /// The command is empty.
    #[error("the command is empty; send at least one byte")]
    Empty,
    /// The cluster has not formed yet. Wait until it has.
    #[error("the cluster has not formed yet")]
    NotFormed,
    /// This node has halted and needs an operator. Send the request to another node.
    #[error("this node has halted; send the request to another node")]
    Halted,
    /// No majority confirmed the read index in time, so nothing was read. Retry.
    #[error("no majority of the voters confirmed the read in time; retry the read")]
    Unconfirmed,
    /// The caller's certificate does not allow this request. Use an operator's certificate.
    #[error("this certificate does not allow the request; use an operator's certificate")]
    Forbidden,
    /// The membership cannot be changed in this way.
    #[error("{0}")]
    Change(#[from] ChangeError),
    /// The members that are up are no majority of the old or the new membership, so the cluster could not continue.
    /// Repair or start members first.
    #[error(
        "the members that are up are not a majority of the voters before or after the change; start or repair members first"
    )]
    NoMajority,
    /// The learner is down or lacks a part of the log, so as a voter it would reduce availability. Start it, or wait
    /// until it has caught up.
    #[error("node {0} is down or has not caught up with the log yet; start it, or wait")]
    NotCaughtUp(NodeId),
    /// The change would take the vote from the leader, which transfers leadership to another voter first. Retry in a
    /// moment.
    #[error("the change takes the vote from the leader, which transfers leadership first; retry in a moment")]
    HandingOver,
    /// No other voter is up that could become the leader.
    #[error("no other voter that could become the leader is up")]
    NoSuccessor,
    /// The other voter did not take over in time. This node is still the leader.
    #[error("the other voter did not take over in time; this node is still the leader")]
    StillLeads,
    /// The node does not keep commands that are so old. Fetch the whole metadata again.
    #[error("the metadata index is too old; fetch a full copy")]
    Forgotten,
    /// This node takes no part in partitioning. Configure it first.
    #[error(
        "partitioning is off on this node; add a `cluster.partitioning` section to its configuration file"
    )]
    NoPartitions,
    /// A member has not registered yet, and may not understand the new feature level. Wait until it has registered,
    /// or remove it.
    #[error(
        "member {0} has not registered, so its supported features are unknown; wait until it registers, or remove it"
    )]
    Unregistered(NodeId),
    /// The node's inputs were not written to a file. Enable the recorder, or free space where it writes.
    #[error("the node's inputs were not saved: {0}")]
    NotRecorded(String),
    /// An older cluster of the same name exists, so this one accepts no writes. Stop one of the two;
    /// [`Request::Status`] returns the details.
    #[error(
        "node {member} belongs to an older cluster of the same name, so this cluster accepts no writes; stop one of the two"
    )]
    YoungerCluster {
        /// A member of the older cluster.
        member: NodeId,
    },
    /// The disk of this node is full, and the command would make the state larger. Delete something, or free some space.
    #[error(
        "the disk of the leader is full, so it only accepts deletions; delete keys or topics, or free some space"
    )]
    DiskFull,
    /// The state machine panicked on this query, with this message. The node continues. Do not retry: every node would panic.
    #[error("the state machine panicked on this query: {0}; correct the query or the state machine")]
    QueryPanicked(String),
}

fn leader_hint(leader: &Option<NodeId>, address: &Option<PeerName>) -> String {
    match (leader, address) {
        (Some(leader), Some(address)) => format!("; send the request to node {leader} at {address}"),
        (Some(leader), None) => format!("; send the request to node {leader}"),
        (None, _) => ", and no leader is known; retry in a moment".to_owned(),
    }
}
