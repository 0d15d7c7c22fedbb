//! The messages that nodes send each other.
//!
//! A *lineage* is the ID and the generation of a cluster. A [`CallId`] matches a response to its request.

use core::net::SocketAddr;
use core::ops::Range;
use std::collections::BTreeSet;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::fitness::Fitness;
use super::request::Submitted;
use crate::application::state_machine::{Hashes, Rules};
use crate::base::id::{BootId, LogIndex, NodeEpoch, NodeId, Offset, PartitionId, PeerName, Term, Token};
use crate::cluster_state::directory::Listing;
use crate::cluster_state::lineage::{Generation, Lineage, Origin};
use crate::cluster_state::session::{ClusterTime, Proposal};
use crate::node::{CallId, Life, Notice, Reply, SnapshotMessage};
use crate::partition::controller::{DiskQuery, DiskReport, Heartbeat};
use crate::partition::metadata::Alteration;
use crate::partition::replica::io::Batch;
use crate::partition::replicas::message::ReplicaMessage;
use crate::raft::Position;
use crate::{formation, raft};

/// A message from one node to another. The public [`Message`](crate::node::Message) has details on the variants of the same name.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum PeerMessage {
    /// A message of the bootstrap protocol.
    Formation(formation::Message),
    Raft(raft::Message),
    /// Forwards one proposal from a follower to the leader of `term`.
    Forward {
        call: CallId,
        term: Term,
        proposal: Proposal,
    },
    /// Forwards a batch of proposals from a follower to the leader of `term`.
    Forwards {
        term: Term,
        proposals: Vec<(CallId, Submitted)>,
    },
    /// The leader's response to one forwarded proposal.
    Forwarded {
        call: CallId,
        reply: Box<Reply>,
    },
    /// A message of the transfer of a Raft snapshot.
    Snapshot(SnapshotMessage),
    StateTransfer(StateMessage),
    /// Asks the leader for a read index.
    ReadIndex(CallId),
    /// The response to `ReadIndex`. It has no index if the sender cannot determine one.
    ReadIndexAt {
        call: CallId,
        index: Option<LogIndex>,
    },
    /// Asks for the commit index, to learn whether the sender has caught up and whether the recipient hears it.
    Probe(Probe),
    /// The response to `Probe`. Only a leader includes its commit index.
    ProbeResponse {
        probe: Probe,
        commit: Option<LogIndex>,
    },
    /// Asks to join, or announces the address of a member.
    Announce {
        /// The member record that the sender wants in the directory.
        listing: Listing,
        /// Whether the sender's log is intact, new or lost.
        life: Life,
        /// Echoes the leader's challenge, to prove that the announcement is not a delayed duplicate.
        proves: Option<CallId>,
    },
    /// The response to `Announce`, or an unsolicited refusal.
    Notice {
        to: NodeId,
        /// The disk token from the announcement, or `None` if the notice responds to no announcement.
        token: Option<Token>,
        notice: Notice,
    },
    /// Tells a peer the gossip address of the sender.
    Meet {
        address: SocketAddr,
    },
    /// Tells `node` that it was removed from the cluster.
    Dismissed {
        node: NodeId,
    },
    /// A heartbeat for the controller.
    Beat(Box<Heartbeat>),
    /// Asks the controller to change the ISRs of partitions.
    Alterations(Vec<Alteration>),
    /// Asks a node for the space on its disk, and for the sizes of partitions.
    DiskQuery(DiskQuery),
    DiskReport(DiskReport),
    /// A message between the replicas of partitions.
    Replicas(ReplicaMessage),
    /// A request for intact copies of damaged records, or its response.
    Repair(RepairMessage),
    /// Tells a peer which state machine the sender runs.
    Introduction(Introduction),
    /// Tells the leader that the sender's state machine lags behind the commit index.
    Behind,
    /// Tells the leader, or another voter, how well the sender would lead.
    Fitness(Fitness),
    /// The length of the longest command that the sender's full disk has space for, or `None` for no limit. It is sent right
    /// after a `Fitness`.
    CommandLimit(Option<u64>),
    /// The members that do not answer the sender. A leader sends its set to the voters unless it is empty, and each voter responds
    /// with its own set.
    Unreached(BTreeSet<NodeId>),
    /// The request or the response with which members compare the hashes of their state machines.
    HashPoll(HashPoll),
    /// Tells a follower that `node` belongs to an older cluster of the same name, so the follower must reject writes.
    OlderCluster {
        node: NodeId,
        /// Whether writes are rejected until a restart. Otherwise the leader repeats the message for as long as it applies.
        is_final: bool,
    },
    /// Tells a node of another cluster for how long the sender's cluster has had a leader.
    ClusterAge {
        time: ClusterTime,
        /// The sender's member record.
        listing: Listing,
        /// The sender's applied index and term.
        applied: Position,
    },
    /// Tells the leader of another cluster that both clusters count as equally old, so their sets of initial voters break the tie.
    EqualAges,
    /// The request or the response of the handshake in which two connected nodes exchange their lineages.
    Greeting(Box<Greeting>),
    /// Tells a member about a later generation of the cluster.
    Sighting(Box<Sighting>),
    /// Tells a member that the sender stops, because it has learned of this later generation.
    Superseded(Lineage),
    /// A message that only a later release can decode.
    Unknown,
}

impl PeerMessage {
    /// Returns whether a node of another lineage may send this message, which only tells the two clusters about each other.
    pub(crate) fn may_cross_lineages(&self) -> bool {
        matches!(
            self,
            PeerMessage::Formation(_)
                | PeerMessage::Greeting(_)
                | PeerMessage::ClusterAge { .. }
                | PeerMessage::EqualAges
                | PeerMessage::Notice { token: None, notice: Notice::Refused(_), .. }
        )
    }
}

/// The handshake in which a node tells a peer its lineage: the ID and the generation of its cluster.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub(crate) struct Greeting {
    pub(crate) lineage: Lineage,
    /// How the sender's generation of the cluster began.
    pub(crate) origin: Origin,
    pub(crate) initial_voters: Option<formation::VoterSet>,
    /// The address of the sender.
    pub(crate) address: PeerName,
    /// The address to which the greeting was sent. The response repeats it, which shows which node listens there.
    pub(crate) dialed: PeerName,
    pub(crate) is_response: bool,
    /// Whether the sender's cluster has a member with the ID of the recipient.
    pub(crate) knows_recipient: bool,
}

/// What a member knows about a later generation of its cluster. The recipient responds if it knows more.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub(crate) struct Sighting {
    pub(crate) generation: Generation,
    /// The members that have run at the same time as the later generation, which therefore cannot have replaced them.
    pub(crate) coexisting: BTreeSet<NodeId>,
    /// A member that the later generation seems to have replaced. The sender halts unless the recipient objects.
    pub(crate) displaced: Option<NodeId>,
}

/// A message that transfers the database of a state machine. The database decides what requests and chunks contain.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum StateMessage {
    /// A request for the next chunk: its sequence number, and its content.
    Request(u64, Bytes),
    /// The response: the sequence number of the request, and the chunk.
    Chunk(u64, Bytes),
    /// The sender needs a snapshot at or after this index.
    WantsSnapshot(LogIndex),
}

/// The recent hashes of the sender's state machine, by which the members find out which of them has diverged.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
pub(crate) struct HashPoll {
    /// The oldest and the latest state machine version that the sender's binary supports.
    pub(crate) versions: (u16, u16),
    /// The hashes, each with the log index at which they were computed.
    pub(crate) hashes: Vec<(LogIndex, Hashes)>,
    /// Whether a quorum contradicts the sender's hashes.
    pub(crate) is_outvoted: bool,
    pub(crate) is_reply: bool,
}

/// A readiness probe.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Probe {
    /// The node that has sent the probe.
    pub(crate) node: NodeId,
    /// The process of that node.
    pub(crate) boot: BootId,
    /// Time of sending on the clock of that process, in microseconds.
    pub(crate) sent_micros: u64,
}

/// A message by which a node fetches intact copies of its damaged records.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum RepairMessage {
    Request(RepairRequest),
    /// Repeats the request, with the first batches of its range, or none if the sender cannot supply them.
    Answer(RepairRequest, Vec<Batch>),
}

/// A range of records that a node needs from another replica.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub(crate) struct RepairRequest {
    /// The node epoch of the requester, under which its process is registered with the controller.
    pub(crate) session: NodeEpoch,
    pub(crate) partition: PartitionId,
    pub(crate) offsets: Range<Offset>,
}

/// Tells another node which state machine the sender runs.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Introduction {
    pub(crate) boot: BootId,
    /// The name of the state machine, and the versions of it that the sender's binary supports.
    pub(crate) rules: Rules,
    /// Hash of the initial state of the state machine, if the sender may bootstrap a cluster.
    pub(crate) initial_state: Option<u64>,
    /// Whether the recipient is asked to introduce itself, too.
    pub(crate) wants_reply: bool,
}
