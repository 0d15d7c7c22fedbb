//! The reasons for which a node rejects a request.

use serde::{Deserialize, Serialize};

use crate::application::access::Denial;
use crate::base::id::{NodeId, PeerName};
use crate::raft::ChangeError;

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
    #[error("the command has {length} bytes, which is {}", describe_exceeded_limit(*limit))]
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
    /// The node could not confirm in time that its state is current. Retry on another node.
    ///
    /// Either it cannot reach a quorum, or its state machine has diverged from those of a quorum.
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
    /// Stop one of the two clusters. [`Request::Status`](crate::node::Request::Status) returns the details.
    #[error(
        "node {member} belongs to an older cluster of the same name, so this cluster accepts no writes; stop one of the two"
    )]
    #[doc(alias = "SplitBrain")]
    YoungerCluster {
        /// A member of the older cluster.
        member: NodeId,
    },
    /// The command would grow the state, and the disk of the leader or of a voter that its quorum needs is full.
    ///
    /// Delete data, or free disk space.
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
    /// The change would remove a running node that has the only complete copy of a partition.
    ///
    /// The text names the node and the partition. Drain the node first, or delete the topic. A node that is down can always be removed.
    #[error("the removal would lose records: {0}")]
    OnlyCopy(String),
}

impl From<Denial> for Rejection {
    fn from(denial: Denial) -> Rejection {
        Rejection::Denied(denial.to_string())
    }
}

/// Returns the end of the message of [`Rejection::NotLeader`].
fn leader_hint(leader: &Option<NodeId>, address: &Option<PeerName>) -> String {
    match (leader, address) {
        (Some(leader), Some(address)) => format!("; send the request to node {leader} at {address}"),
        (Some(leader), None) => format!("; send the request to node {leader}"),
        (None, _) => ", and no leader is known; retry in a moment".to_owned(),
    }
}

/// Describes the limit that a command exceeds.
///
/// A client does not know `command_bytes_max`, so it rejects only a command that does not fit into a request. The description
/// then names the default of `command_bytes_max`, which is lower.
fn describe_exceeded_limit(limit: u64) -> String {
    /// Equals `wire::REQUEST_BYTES_MAX`, which belongs to a higher layer.
    const REQUEST_BYTES_MAX: u64 = 4 * 1024 * 1024 + 64 * 1024;
    /// The bytes that a client reserves for the fields of a request besides the command.
    const REQUEST_OVERHEAD_BYTES: u64 = 1024;
    // The error does not say who rejected the command, but only a client has one of these two limits.
    let is_client_limit = limit == REQUEST_BYTES_MAX || limit == REQUEST_BYTES_MAX - REQUEST_OVERHEAD_BYTES;
    if is_client_limit {
        let default_limit = crate::node::Limits::default().command_bytes_max;
        return format!(
            "more than fits into a request; the default limit of a node is {default_limit} bytes"
        );
    }
    format!("larger than the limit of {limit} bytes")
}
