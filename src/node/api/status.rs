//! Status of a node and of its cluster, as reported to operators.

use core::net::SocketAddr;
use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::formation;
use crate::id::{BootId, LogIndex, NodeId, PeerName, Term, WriteId};
use crate::node::stats::Stats;
use crate::raft::{self, Indexes};
use crate::state_machine::OtherRules;
use crate::swim;

/// Status of a node.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Status {
    /// ID of the node.
    pub node: NodeId,
    /// Address at which other nodes reach it.
    pub address: PeerName,
    /// Number of this start on the node's data folder.
    pub boot: BootId,
    /// Progress of the node in forming or joining its cluster.
    pub formation: formation::FormationState,
    /// Problem that an operator must solve before the node can belong to a cluster, or two clusters of the same name.
    pub refusal: Option<formation::Refusal>,
    /// Raft status, once the cluster has formed.
    pub raft: Option<RaftStatus>,
    /// Connections to other nodes.
    pub peers: Vec<PeerStatus>,
    /// SWIM status, once gossip has started.
    pub gossip: Option<GossipStatus>,
    /// Counters since the node was started.
    pub stats: Stats,
    /// Reason why the node has halted, if it has.
    pub halted: Option<Halt>,
}

/// Reason why a node is not [ready](super::Health::ready).
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, thiserror::Error)]
#[non_exhaustive]
pub enum NotReady {
    /// The node has halted.
    #[error("the node has halted: {0}")]
    Halted(Halt),
    /// The node belongs to no cluster yet.
    #[error("the node belongs to no cluster yet")]
    NoCluster,
    /// The node knows no leader.
    #[error("the cluster has no leader, or this node has lost it")]
    NoLeader,
    /// The node has not yet applied this many committed entries.
    #[error("the node still has to execute {0} entries of the log")]
    Behind(u64),
    /// The leader has not reported its commit index recently, so the node does not know whether it is behind.
    #[error("the leader has not confirmed that this node has caught up")]
    Unconfirmed,
    /// The node is to be a voter, but is still a learner.
    #[error("the node is a learner, and waits for the leader to promote it")]
    AwaitsPromotion,
    /// The member that this node replaces is still a voter.
    #[error(
        "node {0}, which this node replaces, is still a voter; the leader replaces it after 30 s of silence"
    )]
    PredecessorVotes(NodeId),
    /// The member that this node replaces, or one that was removed, still has replicas that this node can take over.
    #[error("the replicas of the former node {0} have not all moved yet")]
    TakingOver(NodeId),
    /// The node has replicas, and has not registered with the controller since it started.
    #[error("the node has not registered with the controller since it started")]
    Unregistered,
    /// The node is not in the ISR of this many of its partitions that have a leader.
    #[error("the node is not in sync for {0} of its partitions")]
    OutOfSync(u64),
    /// The replicas of the node cannot catch up, because its disk is full.
    #[error(
        "the replicas of the node cannot catch up, because its disk is full; delete data, or free some space"
    )]
    DiskFull,
    /// The replicas of the node cannot catch up, because an operator or a failure of its disk has fenced it.
    #[error(
        "the replicas of the node cannot catch up, because it is fenced until it is restarted; see `explain node`"
    )]
    Fenced,
    /// The node has damaged records, and will halt for its rebuild as soon as the leader permits it.
    #[error("the node has damaged records, and is about to be rebuilt from the other nodes")]
    AwaitsRebuild,
    /// A node of a later version has reported a reason that this version does not know.
    #[error("{0}")]
    Other(String),
}

/// Number of committed entries that [`Status::check_ready`] tolerates. A busy node always has some to execute.
const BEHIND_MAX: u64 = 10_000;

impl Status {
    /// Checks that the node knows a leader, and has executed the entries that it knows to be committed.
    ///
    /// A status does not show how far the leader is, so a node that is far behind can pass this check.
    ///
    /// # Errors
    ///
    /// [`NotReady`] with the reason.
    #[deprecated(note = "use `Health::ready`, which compares the node with the leader")]
    pub fn check_ready(&self) -> Result<(), NotReady> {
        if let Some(halt) = &self.halted {
            return Err(NotReady::Halted(halt.clone()));
        }
        let raft = self.raft.as_ref().ok_or(NotReady::NoCluster)?;
        raft.leader.ok_or(NotReady::NoLeader)?;
        match raft.indexes.commit.value().saturating_sub(raft.indexes.applied.value()) {
            behind @ 0..=BEHIND_MAX => _ = behind,
            behind => return Err(NotReady::Behind(behind)),
        }
        Ok(())
    }
}

/// The members of a cluster.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Members {
    /// ID of the leader, if known.
    pub leader: Option<NodeId>,
    /// Whether a joint configuration is in effect: a change of several voters is in progress.
    pub is_joint: bool,
    /// The members, ascending.
    pub members: Vec<MemberStatus>,
    /// Members with damaged disks that are about to be added again.
    pub suspended: Vec<NodeId>,
    /// IDs of removed members, which are never used again.
    pub removed: Vec<NodeId>,
}

/// Status of one member.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct MemberStatus {
    /// ID of the member.
    pub node: NodeId,
    /// Role of the member in the Raft membership.
    pub part: Part,
    /// Address of the member, if known.
    pub address: Option<PeerName>,
    /// Last log index that the member is known to have. Only the leader knows it.
    pub matched: Option<LogIndex>,
    /// Time since the last message from the member. Only the leader knows it.
    pub silent: Option<Duration>,
}

/// Role of a member in the Raft membership.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Part {
    /// A member that votes.
    Voter,
    /// A member that receives the log, but does not vote.
    Learner,
    /// A voter of the old configuration that votes until the joint change is complete.
    Outgoing,
}

/// Raft status of a node.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct RaftStatus {
    /// Role of the node.
    pub role: raft::Role,
    /// Current term of the node.
    pub term: Term,
    /// ID of the leader in this term, if known. May be the node itself.
    pub leader: Option<NodeId>,
    /// Last, persisted, committed and applied index.
    pub indexes: Indexes,
    /// IDs of the voters, ascending. Includes outgoing voters during a joint change.
    pub voters: Vec<NodeId>,
    /// IDs of the learners, ascending.
    pub learners: Vec<NodeId>,
}

/// A connection to another node.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct PeerStatus {
    /// Address that this node dials.
    pub name: PeerName,
    /// ID of the node that answered there last.
    pub node: Option<NodeId>,
    /// Whether the connection is up, or why it is down.
    pub state: LinkState,
}

/// SWIM status of a node.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct GossipStatus {
    /// State of the node's own SWIM membership.
    pub lifecycle: swim::Lifecycle,
    /// Local health score: how slow the node considers itself, from 0 (healthy) to 7 (Lifeguard §4.1).
    pub health: u32,
    /// Number of members that the node remembers, including dead members and itself.
    pub total: usize,
    /// Members by ascending ID; at most 1024.
    pub members: Vec<GossipMember>,
}

/// State of one member, as SWIM on this node sees it.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct GossipMember {
    /// ID of the member.
    pub node: NodeId,
    /// Address of the member for gossip.
    pub address: SocketAddr,
    /// Whether SWIM considers it alive, suspect, dead or gone.
    pub state: swim::State,
    /// Epoch of the member that the state refers to.
    pub epoch: swim::Epoch,
    /// Time since the state last changed, in whole seconds.
    pub since: Duration,
}

/// State of the connection to an address.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum LinkState {
    /// The connection is up.
    Up {
        /// ID of the node that answers, from its certificate.
        node: NodeId,
    },
    /// The connection is down.
    Down {
        /// Description of the error.
        reason: String,
    },
}

/// Reason why a node has halted. Everything durable is untouched.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, thiserror::Error)]
#[non_exhaustive]
pub enum Halt {
    /// The node was removed from its cluster for good. Its ID is never used again.
    #[error("this node was removed from its cluster; its id must not be used again")]
    Removed,
    /// The cluster uses features that this version does not understand.
    #[error(transparent)]
    Outdated(#[from] Outdated),
    /// A snapshot could not be saved. Repair the disk, then start the node again.
    #[error("a snapshot could not be saved: {reason}")]
    SnapshotFailed {
        /// Error that the disk reported.
        reason: String,
    },
    /// Records that were written before cannot be read, and the cluster can rebuild this node. Check the disk, then start the
    /// node again.
    #[error("stored records cannot be read: {reason}")]
    ReadFailed {
        /// Error that the disk reported.
        reason: String,
    },
    /// A write failed. Repair the disk, then start the node again; it reads what is durable.
    #[error("disk write {id} failed, and the node never retries a failed sync: {reason}")]
    WriteFailed {
        /// Number of the batch.
        id: WriteId,
        /// Error that the disk reported.
        reason: String,
    },
    /// The cluster has another state machine, or a version of its rules that this program does not know.
    #[error(transparent)]
    OtherRules(#[from] OtherRules),
}

impl Halt {
    /// Returns whether starting again fails in the same way until something is corrected: a setting, a file, or the version of
    /// the program.
    #[must_use]
    pub fn needs_correction(&self) -> bool {
        match self {
            Halt::Removed | Halt::Outdated(_) | Halt::OtherRules(_) => true,
            Halt::SnapshotFailed { .. } | Halt::ReadFailed { .. } | Halt::WriteFailed { .. } => false,
        }
    }
}

/// The cluster uses features that this version does not understand. Start the node again with a later version: its
/// data folder has lost nothing.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize, thiserror::Error)]
#[error(
    "the cluster uses feature level {level}, but this version supports only levels up to {understood}: use the version of the other nodes; a downgrade to this version is not possible"
)]
pub struct Outdated {
    /// Feature level of the cluster.
    pub level: u16,
    /// Highest feature level that this node understands.
    pub understood: u16,
}
