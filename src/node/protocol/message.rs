//! The messages that nodes send each other.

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

/// A message from one node to another. [`Message`](crate::node::Message) documents the variants that it shares.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum PeerMessage {
    Formation(formation::Message),
    Raft(raft::Message),
    Forward {
        call: CallId,
        term: Term,
        proposal: Proposal,
    },
    Forwards {
        term: Term,
        proposals: Vec<(CallId, Submitted)>,
    },
    Forwarded {
        call: CallId,
        reply: Box<Reply>,
    },
    Snapshot(SnapshotMessage),
    StateTransfer(StateMessage),
    ReadIndex(CallId),
    ReadIndexAt {
        call: CallId,
        index: Option<LogIndex>,
    },
    /// Asks for the commit index, to learn whether the sender has caught up and whether the recipient hears it.
    Probe(Probe),
    /// Only a leader answers with an index.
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
        /// The challenge of the leader to which this responds.
        proves: Option<CallId>,
    },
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
    /// Tells a node that it was removed.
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
    Repair(RepairMessage),
    Introduction(Introduction),
    /// Tells the leader that the sender's state machine lags behind the commit index.
    Behind,
    /// Tells the leader, or another voter, how well the sender would lead.
    Fitness(Fitness),
    /// The length of the longest command that the sender's full disk has space for, or `None` for no limit. It follows a `Fitness`.
    CommandLimit(Option<u64>),
    /// The members that do not answer the sender. A leader sends its set to the voters unless it is empty, and each voter responds with its own set.
    Unreached(BTreeSet<NodeId>),
    HashPoll(HashPoll),
    /// Tells a follower that this node leads an older cluster of the same name.
    OlderCluster {
        node: NodeId,
        /// Whether the verdict lasts until a restart. Otherwise the leader repeats it for as long as it holds.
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
    Sighting(Box<Sighting>),
    /// Tells a member that the sender stops, because it has learned of this later generation.
    Superseded(Lineage),
    /// A message of a later release.
    Unknown,
}

impl PeerMessage {
    /// Returns whether a node of another lineage may send this: it only helps the two clusters to find out about each other.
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

/// The handshake in which a node tells a peer its lineage.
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
    /// The members that the later generation cannot have replaced.
    pub(crate) coexisting: BTreeSet<NodeId>,
    /// A member that the later generation seems to have replaced. The sender halts unless the recipient objects.
    pub(crate) displaced: Option<NodeId>,
}

/// A message about a state on disk. The database decides what requests and chunks contain.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum StateMessage {
    /// A numbered request for the next chunk.
    Request(u64, Bytes),
    /// The answer to the request with this number.
    Chunk(u64, Bytes),
    /// The sender needs a snapshot at or after this index.
    WantsSnapshot(LogIndex),
}

/// The recent hashes of the sender's state machine, by which the members find out which of them has diverged.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
pub(crate) struct HashPoll {
    /// The oldest and the latest version that its binary supports.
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
    /// The process that has sent it.
    pub(crate) node: NodeId,
    pub(crate) boot: BootId,
    /// Time on the clock of that process, in microseconds.
    pub(crate) sent_micros: u64,
}

/// A message that replaces damaged records.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum RepairMessage {
    Request(RepairRequest),
    /// The first batches of the range, or none if the sender cannot supply them.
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
    /// The name and versions that its binary supports.
    pub(crate) rules: Rules,
    /// Hash of its initial state, if it may bootstrap a cluster.
    pub(crate) initial_state: Option<u64>,
    /// Whether the recipient is asked to introduce itself, too.
    pub(crate) wants_reply: bool,
}
