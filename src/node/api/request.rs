//! Requests that callers send to a node, and the replies.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::status::{Members, Status};
use crate::application::access::Denial;
pub use crate::application::access::principal::Caller;
use crate::base::id::{LeaderEpoch, LogIndex, NodeId, PartitionId, PeerName};
use crate::base::payload;
use crate::cluster_state::session::Proposal;
use crate::partition::controller::Explanation;
use crate::partition::metadata::{self, Command, Outcome};
use crate::partition::replicas::io::{Answer, PartitionRequest, PartitionRequestError};
use crate::raft::{ChangeError, Entry, Position, Step};

/// A request to a node. The node responds with one [`Reply`].
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Request {
    /// Appends a proposal to the Raft log, and replies once it has been applied.
    ///
    /// A follower forwards an idempotent proposal to the leader: a command in a session, the opening of a session, or a
    /// metadata command. It rejects a command outside a session with [`Rejection::NotLeader`].
    ///
    /// Clients may use metadata commands to manage topics and to raise the feature level up to 3. Operators may also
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
    /// The node replies as soon as there is such a command. After five seconds without one, it replies with an empty
    /// list, or with [`Rejection::Unconfirmed`] if it knows no leader.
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
        /// Content of the request.
        ask: PartitionRequest,
    },
    /// Explains the controller's decisions about a node. Only the Raft leader can serve it.
    Explain {
        /// ID of the node.
        node: NodeId,
    },
    /// Writes a [flight recording](crate::flight) to a file on the node's host. Only operators and members may send it.
    ///
    /// A driver with a flight recorder serves this request itself. The node rejects it with
    /// [`Rejection::NotRecorded`].
    #[doc(alias = "WriteFlight")]
    Record,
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
    Rejected(#[serde(with = "rejection")] Rejection),
    /// The outcome is unknown: the command may or may not take effect.
    ///
    /// A retry may apply it twice, unless the command belongs to a session.
    Unknown,
    /// A session was opened.
    Opened {
        /// ID of the session.
        session: LogIndex,
    },
    /// The command's session has expired, or the client has already acknowledged the command's answer.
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
        /// Number of recorded steps.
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

/// The reason why a node rejected a request. A rejected request has no effect.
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
    /// The node applies backpressure because it has too many requests in flight. Retry after a short delay.
    #[error("too many requests are in progress on this node; retry in a moment")]
    Busy,
    /// The command exceeds [`Limits::command_bytes_max`](crate::node::Limits::command_bytes_max). Send a smaller one.
    #[error("the command has {length} bytes, which is larger than the limit of {limit} bytes")]
    TooLarge {
        /// Length of the command in bytes.
        length: u64,
        /// Maximum length in bytes.
        limit: u64,
    },
    /// The command is empty.
    #[error("the command is empty; send at least one byte")]
    Empty,
    /// The node has not bootstrapped or joined a cluster yet. Retry later.
    #[error("the cluster has not formed yet")]
    NotFormed,
    /// This node has halted and needs an operator. Send the request to another node.
    #[error("this node has halted; send the request to another node")]
    Halted,
    /// The node could not confirm in time that its state is current, because it cannot reach a quorum. Retry.
    #[error("the read was not confirmed by a quorum in time; retry the read")]
    Unconfirmed,
    /// The caller's certificate does not allow this request. Use an operator's certificate.
    #[error(
        "this certificate does not allow the request; use an operator's certificate (`--operator` in the CLI)"
    )]
    Forbidden,
    /// The membership change is invalid, or another one is in progress.
    #[error("{0}")]
    Change(#[from] ChangeError),
    /// The live voters are not a quorum of the old or of the new membership, so the change would stall the cluster.
    ///
    /// Start or repair members first.
    #[error(
        "the live voters would not form a quorum before or after the change; start or repair members first"
    )]
    #[doc(alias = "NoQuorum")]
    NoMajority,
    /// The learner is down or lagging, so promoting it would reduce availability. Start it, or let it catch up.
    #[error("node {0} is down or has not caught up with the log yet; start it, or wait")]
    NotCaughtUp(NodeId),
    /// The leader is transferring leadership. Retry after a short delay.
    ///
    /// A leader does that when it shuts down gracefully, and before a change that demotes or removes it.
    #[error("the leader is transferring leadership; retry in a moment")]
    #[doc(alias = "TransferringLeadership")]
    HandingOver,
    /// Leadership cannot be transferred, because no suitable voter is up.
    #[error("cannot transfer leadership: no other voter that could become the leader is up")]
    NoSuccessor,
    /// The leadership transfer timed out, and this node is still the leader.
    #[error("the leadership transfer timed out; this node is still the leader")]
    #[doc(alias = "LeadershipTransferTimeout")]
    StillLeads,
    /// The node has discarded the metadata commands after the requested index. Fetch a full copy of the metadata.
    #[error("the metadata index is too old; fetch a full copy")]
    #[doc(alias = "Compacted")]
    Forgotten,
    /// Partitioning is disabled on this node. Enable it in the node's configuration.
    #[error(
        "partitioning is off on this node; add a `cluster.partitioning` section to its configuration file"
    )]
    NoPartitions,
    /// The feature level cannot be raised, because this member has not registered its support for the new level.
    ///
    /// Wait until the member registers, or remove it.
    #[error(
        "member {0} has not registered, so its supported features are unknown; wait until it registers, or remove it"
    )]
    Unregistered(NodeId),
    /// The flight recording was not written. Enable the flight recorder, or free space in its directory.
    #[error("the flight recording was not written: {0}")]
    NotRecorded(String),
    /// Split brain: an older cluster of the same name exists, so this cluster accepts no writes.
    ///
    /// Stop one of the two clusters. [`Request::Status`] returns the details.
    #[error(
        "node {member} belongs to an older cluster of the same name, so this cluster accepts no writes; stop one of the two"
    )]
    #[doc(alias = "SplitBrain")]
    YoungerCluster {
        /// A member of the older cluster.
        member: NodeId,
    },
    /// The leader's disk is full, and the command would grow the state. Delete data, or free disk space.
    #[error(
        "the leader's disk is full, so it only accepts deletions; delete keys or topics, or free some space"
    )]
    DiskFull,
    /// The state machine panicked on this query, with this message.
    ///
    /// The node keeps running. Do not retry, because the query would panic on every node.
    #[error("the state machine panicked on this query: {0}; correct the query or the state machine")]
    QueryPanicked(String),
    /// The caller lacks a [permission](crate::access), or is revoked or removed. Contains the reason.
    #[error("access denied: {0}")]
    #[doc(alias = "PermissionDenied")]
    Denied(String),
    /// The change would remove a running node that has the only complete copy of a partition. Names the node and the partition.
    ///
    /// Drain the node first, or delete the topic. A node that is down can always be removed.
    #[error("the removal would lose records: {0}")]
    OnlyCopy(String),
}

impl From<Denial> for Rejection {
    fn from(denial: Denial) -> Rejection {
        Rejection::Denied(denial.to_string())
    }
}

fn leader_hint(leader: &Option<NodeId>, address: &Option<PeerName>) -> String {
    match (leader, address) {
        (Some(leader), Some(address)) => format!("; send the request to node {leader} at {address}"),
        (Some(leader), None) => format!("; send the request to node {leader}"),
        (None, _) => ", and no leader is known; retry in a moment".to_owned(),
    }
}

/// Encodes a [`Rejection`] so that every released client can decode it. For serde's `with`.
pub(crate) mod rejection {
    use serde::{Deserialize as _, Deserializer, Serialize as _, Serializer};

    use super::Rejection;
    use crate::base::payload;

    const QUERY_PANICKED: &str = "the state machine panicked on this query: ";
    const DENIED: &str = "access denied: ";
    const ONLY_COPY: &str = "the removal would lose records: ";

    /// Returns [`Rejection::DiskFull`] in the form that releases before 0.1.2 can decode.
    pub(in crate::node) fn disk_full() -> Rejection {
        Rejection::NotRecorded(Rejection::DiskFull.to_string())
    }

    /// Returns the rejection that a released variant carries, or else that variant.
    pub(crate) fn carried(rejection: Rejection) -> Rejection {
        let Rejection::NotRecorded(text) = &rejection else { return rejection };
        if let Some(text) = text.strip_prefix(QUERY_PANICKED) {
            Rejection::QueryPanicked(text.to_owned())
        } else if let Some(text) = text.strip_prefix(DENIED) {
            Rejection::Denied(text.to_owned())
        } else if let Some(text) = text.strip_prefix(ONLY_COPY) {
            Rejection::OnlyCopy(text.to_owned())
        } else if rejection == disk_full() {
            Rejection::DiskFull
        } else {
            rejection
        }
    }

    pub(in crate::node) fn serialize<S: Serializer>(
        rejection: &Rejection,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let (prefix, text) = if let Rejection::QueryPanicked(text) = rejection {
            (QUERY_PANICKED, text)
        } else if let Rejection::Denied(text) = rejection {
            (DENIED, text)
        } else if let Rejection::OnlyCopy(text) = rejection {
            (ONLY_COPY, text)
        } else {
            return rejection.serialize(serializer);
        };
        Rejection::NotRecorded(format!("{prefix}{}", payload::shown(text))).serialize(serializer)
    }

    pub(in crate::node) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Rejection, D::Error> {
        // A follower passes the carrier of a full disk on as it is, because its client may be of an earlier release.
        let rejection = Rejection::deserialize(deserializer)?;
        Ok(if rejection == disk_full() { rejection } else { carried(rejection) })
    }
}
