//! Messages between nodes.
//!
//! The [`payload`] serializers mark the fields with user data, which a flight recording can redact.

use core::net::SocketAddr;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::request::Reply;
use crate::base::id::{BootId, LogIndex, NodeId, PeerName, Term, Token};
use crate::base::payload;
use crate::cluster_state::directory::Listing;
use crate::cluster_state::session::Proposal;
use crate::formation;
use crate::partition::controller::Heartbeat;
use crate::partition::metadata::Alteration;
use crate::partition::replicas;
use crate::raft::{self, Membership, Position};

/// Number of partitions in a replication message that add 1 to its [weight](Message::weight).
const PARTITIONS_PER_WEIGHT: usize = 4;

/// A message from one node to another.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Message {
    /// A message of the bootstrap protocol: see [`formation`].
    Formation(formation::Message),
    /// A Raft message.
    Raft(raft::Message),
    /// A follower forwards a caller's proposal to the leader. The leader ignores duplicates.
    Forward {
        /// ID of the call, which the response repeats.
        call: CallId,
        /// Term of the leader that the proposal is addressed to.
        term: Term,
        /// The caller's proposal.
        proposal: Proposal,
    },
    /// The response to a `Forward`, or to one proposal of a `Forwards`.
    Forwarded {
        /// ID of the call that this message responds to.
        call: CallId,
        /// Reply for the caller.
        reply: Box<Reply>,
    },
    /// A snapshot chunk from the leader, or the follower's acknowledgment.
    #[doc(alias = "InstallSnapshot")]
    Transfer(SnapshotMessage),
    /// A follower requests a read index from the leader, for all reads that it has received so far (Raft thesis §6.4).
    ReadIndex(CallId),
    /// The response to a `ReadIndex`.
    ReadIndexAt {
        /// ID of the call that this message responds to.
        call: CallId,
        /// The read index, or `None` if the responding node cannot determine it.
        index: Option<LogIndex>,
    },
    /// A node asks to join the cluster, or a member announces its current address.
    #[doc(alias = "JoinRequest")]
    Announce {
        /// The node's member record: its address, the token that identifies its disk, and whether it is to vote.
        listing: Listing,
        /// Whether the node's log is intact, new or lost.
        life: Life,
        /// The challenge from the last [`Notice::Prove`], if this announcement responds to one.
        proves: Option<CallId>,
    },
    /// The response to an `Announce`.
    #[doc(alias = "JoinResponse")]
    Notice {
        /// Node that sent the announcement. Any other node ignores the notice.
        to: NodeId,
        /// The disk token from the announcement.
        token: Token,
        /// Result of the announcement.
        notice: Notice,
    },
    /// The sender's gossip address. A node sends it to a connected peer that SWIM does not consider alive.
    #[doc(alias = "GossipAddress")]
    Meet {
        /// Gossip address of the sender.
        address: SocketAddr,
    },
    /// The recipient was removed from the cluster.
    #[doc(alias = "Removed")]
    Dismissed {
        /// ID of the removed node.
        node: NodeId,
    },
    /// A node's heartbeat to the controller, which runs on the Raft leader.
    #[doc(alias = "ControllerHeartbeat")]
    Beat(Box<Heartbeat>),
    /// A partition leader asks the controller to change the ISRs of its partitions.
    #[doc(alias("AlterPartition", "AlterIsr"))]
    Alterations(Vec<Alteration>),
    /// Replication traffic of partitions: fetch requests and records.
    Records(replicas::io::Message),
    /// A follower forwards a batch of proposals. Requires feature level 2.
    ///
    /// The leader handles each proposal like a `Forward` and responds to it separately.
    Forwards {
        /// Term of the leader that the proposals are addressed to.
        term: Term,
        /// The proposals, each with the call ID that its response repeats.
        wanted: Vec<(CallId, Proposal)>,
    },
}

/// The state of a node's Raft log, as the node reports it in [`Message::Announce`].
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[doc(alias = "LogState")]
pub enum Life {
    /// The node is a member and its log is intact.
    Member,
    /// The node is new and has no log yet.
    New,
    /// The node was a member, but has lost its log to disk damage.
    Damaged,
}

/// The response to a [`Message::Announce`].
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Notice {
    /// Redirects the node to the leader at this address.
    ///
    /// A member that knows no leader also uses this notice to pass on the new address of a member that has moved.
    #[doc(alias = "Redirect")]
    Ask {
        /// ID of the leader, or of the member that has moved.
        leader: NodeId,
        /// Address of that node.
        address: PeerName,
    },
    /// The leader has accepted the announcement and performs the next step of the join.
    #[doc(alias = "Accepted")]
    Noted {
        /// The minimum index of the snapshot from which the joining node may start, or `None` if it is not a member yet.
        begins: Option<LogIndex>,
    },
    /// A challenge that the leader sends before it suspends a damaged member.
    ///
    /// The node must announce itself again with this ID, which proves that the announcement is not a delayed duplicate.
    #[doc(alias = "Challenge")]
    Prove(CallId),
    /// The leader rejects the announcement, for this reason.
    Refused(formation::Refusal),
}

/// Identifies a call (an RPC) from one node to another. A node never reuses an ID, even across restarts.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub struct CallId {
    /// The node that made the call. Any other node ignores the response.
    pub node: NodeId,
    /// Boot number of that node.
    pub boot: BootId,
    /// Sequence number of the call since that node started.
    pub number: u64,
}

/// The traffic class of a message.
///
/// The QUIC transport sends each lane on its own stream. Messages within a lane stay in order, and a large message in
/// one lane causes no head-of-line blocking in another.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
#[doc(alias = "TrafficClass")]
pub enum Lane {
    /// Small, latency-sensitive messages, such as votes, heartbeats and bootstrap messages.
    Control,
    /// Raft log entries and their acknowledgments, forwarded proposals, and ISR changes.
    Log,
    /// Replication traffic of partitions.
    Records,
    /// Snapshot transfers.
    Snapshot,
}

impl Message {
    /// Returns the lane in which the transport should send this message.
    #[must_use]
    pub fn lane(&self) -> Lane {
        match self {
            Message::Raft(message) => raft_lane(&message.body),
            Message::Forward { .. }
            | Message::Forwards { .. }
            | Message::Forwarded { .. }
            | Message::Alterations(_) => Lane::Log,
            Message::Records(_) => Lane::Records,
            Message::Transfer(_) => Lane::Snapshot,
            Message::Formation(_)
            | Message::ReadIndex(_)
            | Message::ReadIndexAt { .. }
            | Message::Announce { .. }
            | Message::Notice { .. }
            | Message::Beat(_)
            | Message::Meet { .. }
            | Message::Dismissed { .. } => Lane::Control,
        }
    }

    /// Returns the number of inputs that this message counts as, at least 1.
    ///
    /// A node sends no heartbeats until it is drained, and a replication message can carry thousands of partitions. So a
    /// driver that passes several inputs before it drains the node should limit their total weight, for example to 1,024.
    #[must_use]
    pub fn weight(&self) -> usize {
        let Message::Records(message) = self else { return 1 };
        let partition_count = match message {
            replicas::io::Message::Fetch(fetches) => fetches.len(),
            replicas::io::Message::Fetched(deliveries) => deliveries.len(),
        };
        1 + partition_count / PARTITIONS_PER_WEIGHT
    }
}

fn raft_lane(body: &raft::Body) -> Lane {
    match body {
        raft::Body::Append { .. } | raft::Body::AppendAccepted { .. } | raft::Body::AppendRejected { .. } => {
            Lane::Log
        }
        raft::Body::Vote(_)
        | raft::Body::VoteResponse(_)
        | raft::Body::PreVote(_)
        | raft::Body::PreVoteResponse(_)
        | raft::Body::Heartbeat { .. }
        | raft::Body::HeartbeatResponse { .. }
        | raft::Body::TimeoutNow => Lane::Control,
    }
}

/// Describes a snapshot that is being transferred. Every chunk carries a copy.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct SnapshotMeta {
    /// Term of the leader that sends it.
    pub term: Term,
    /// Position of the last log entry that the snapshot contains.
    pub at: Position,
    /// Members at that position.
    pub membership: Membership,
    /// Length of the state in bytes.
    pub length: u64,
    /// XXH3-64 checksum of the state.
    #[serde(serialize_with = "payload::checksum")]
    pub checksum: u64,
}

/// A message of a snapshot transfer from the leader to a follower (Raft §7, InstallSnapshot).
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum SnapshotMessage {
    /// The leader sends a chunk of a snapshot.
    #[doc(alias = "Chunk")]
    Part {
        /// Metadata of the snapshot that the chunk belongs to.
        parcel: SnapshotMeta,
        /// Offset of the chunk within the state, in bytes.
        offset: u64,
        /// Content of the chunk.
        #[serde(serialize_with = "payload::part")]
        bytes: Bytes,
    },
    /// The follower acknowledges what it has received so far.
    Received {
        /// Term of the leader that sends the snapshot.
        term: Term,
        /// Position of the snapshot.
        at: Position,
        /// Number of bytes received without a gap, which is the offset of the next chunk.
        until: u64,
        /// Whether the transfer is complete, because the follower has restored the snapshot or does not need it.
        is_done: bool,
    },
}

impl SnapshotMeta {
    /// Returns whether two snapshots hold the same state, even if leaders of different terms send them.
    pub(in crate::node) fn is_same_state(&self, other: &SnapshotMeta) -> bool {
        self.at == other.at
            && self.length == other.length
            && self.checksum == other.checksum
            && self.membership == other.membership
    }
}
