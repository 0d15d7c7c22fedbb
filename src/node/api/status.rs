//! Status of a node and of its cluster, as reported to operators.

use core::net::SocketAddr;
use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::application::state_machine::{OtherRules, StateGap};
use crate::base::id::{BootId, LogIndex, NodeId, PeerName, Term, WriteId};
use crate::node::api::stats::Stats;
use crate::raft::{self, Indexes};
use crate::{formation, swim};

/// The status of a node, as returned by [`Node::status`](crate::node::Node::status).
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Status {
    /// ID of the node.
    pub node: NodeId,
    /// Address at which other nodes reach it.
    pub address: PeerName,
    /// The boot number, which increases with each start from the same data directory.
    pub boot: BootId,
    /// The node's progress in bootstrapping or joining its cluster.
    pub formation: formation::FormationState,
    /// A problem that needs an operator: the node cannot bootstrap or join a cluster, or has found a conflicting peer.
    ///
    /// A peer conflicts if it belongs to another cluster of the same name, or runs another state machine.
    pub refusal: Option<formation::Refusal>,
    /// The Raft status, or `None` until the node belongs to a cluster.
    pub raft: Option<RaftStatus>,
    /// Connections to other nodes.
    pub peers: Vec<PeerStatus>,
    /// The SWIM status, or `None` until gossip has started.
    pub gossip: Option<GossipStatus>,
    /// Counters since the node was started.
    pub stats: Stats,
    /// Reason why the node has halted, if it has.
    pub halted: Option<Halt>,
}

/// The reason why a node is not [ready](super::Health::ready).
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, thiserror::Error)]
#[non_exhaustive]
pub enum NotReady {
    /// The node has halted.
    #[error("the node has halted: {0}")]
    Halted(Halt),
    /// The node has not bootstrapped or joined a cluster yet.
    #[error("the node belongs to no cluster yet")]
    NoCluster,
    /// The node knows no leader.
    #[error("the cluster has no leader, or this node cannot reach it")]
    NoLeader,
    /// The node has not yet applied this many committed entries.
    #[error("the node has yet to apply {0} log entries")]
    Behind(u64),
    /// The leader has not reported its commit index recently, so the node does not know whether it is behind.
    #[error("the leader has not confirmed that this node has caught up")]
    Unconfirmed,
    /// The node is meant to be a voter, but is still a learner.
    #[error("the node is a learner, and waits for the leader to promote it")]
    AwaitsPromotion,
    /// The member that this node replaces is still a voter.
    #[error(
        "node {0}, which this node replaces, is still a voter; the leader replaces it after 30 s of silence"
    )]
    PredecessorVotes(NodeId),
    /// The replaced or removed member with this ID still has replicas that this node can take over.
    #[error("the replicas of the former node {0} have not all moved yet")]
    TakingOver(NodeId),
    /// The node has replicas, and has not registered with the controller since it started.
    #[error("the node has not registered with the controller since it started")]
    Unregistered,
    /// The node is missing from the ISR of this many of its partitions. Partitions without a leader do not count.
    #[error("the node is not in sync for {0} of its partitions")]
    OutOfSync(u64),
    /// The node's replicas cannot catch up because its disk is full.
    #[error("the node's replicas cannot catch up because its disk is full; delete data, or free some space")]
    DiskFull,
    /// The node's replicas cannot catch up because an operator or a disk failure has fenced it. Restart the node.
    #[error(
        "the node's replicas cannot catch up because it is fenced until it is restarted; see `explain node`"
    )]
    Fenced,
    /// The node has damaged records, and halts so that it can be rebuilt. Only earlier releases report this.
    #[error("the node has damaged records, and is about to be rebuilt from the other nodes")]
    AwaitsRebuild,
    /// A node of a later release reported a reason that this release does not know. The value is its message.
    #[error("{0}")]
    Other(String),
    /// The state machine could not restore the leader's snapshot. The node retries with backoff.
    #[error("the state machine cannot restore the leader's snapshot; the node has logged the reason")]
    SnapshotUnreadable,
    /// The leader's snapshot is larger than this node accepts.
    #[error(
        "the leader's snapshot has {bytes} bytes, but this node accepts {limit}; raise `limits.snapshot_state_bytes_max`"
    )]
    SnapshotTooLarge {
        /// Size of the snapshot.
        bytes: u64,
        /// This node's [`Limits::snapshot_state_bytes_max`](crate::node::Limits::snapshot_state_bytes_max).
        limit: u64,
    },
    /// The node's [database](crate::state_machine::Stored) is incomplete or does not match its log, so the node fetches the state from the leader.
    #[error("{gap}, so the node is fetching the state from a leader; it has received {bytes} bytes")]
    FetchingState {
        /// What is wrong with the database now.
        gap: StateGap,
        /// Bytes received so far.
        bytes: u64,
    },
    /// The disk has not completed a write for several election timeouts.
    #[error("the node's disk does not respond")]
    DiskHung,
    /// The node has replicas, and the controller has not unfenced it yet.
    #[error("the node is fenced until the controller has received its heartbeats for a while")]
    AwaitsUnfencing,
    /// The node has begun a graceful shutdown.
    #[error("the node is shutting down")]
    ShuttingDown,
    /// The node's state machine has diverged.
    ///
    /// See `docs/develop/state-machine-rules.md#when-replicas-diverge`.
    #[error(
        "the node's state machine has diverged from the others; stop the rollout, and restart the node with its previous binary or replace it"
    )]
    Diverged,
    /// The node is not in the ISR of this many of its partitions, and has copied none of their records for 20 s.
    #[error(
        "the node is not in sync for {0} of its partitions, and has copied nothing for 20 s; check their leaders for damaged records"
    )]
    CopyStalled(u64),
    /// The replaced or removed member with this ID still has replicas, and none of them has been moving for 20 s.
    #[error("the replicas of the former node {0} have not all moved, and none is moving; see `plan show`")]
    TakeoverStalled(NodeId),
}

/// Number of unapplied committed entries that [`Status::check_ready`] tolerates. A busy node always has some.
const UNAPPLIED_ENTRIES_MAX: u64 = 10_000;

impl Status {
    /// Checks that the node knows a leader, and has at most 10,000 committed entries left to apply.
    ///
    /// A status does not contain the leader's commit index, so a node that lags far behind can pass this check.
    ///
    /// # Errors
    ///
    /// Returns the reason why the node is not ready.
    #[deprecated(note = "use `Health::ready`, which compares the node with the leader")]
    pub fn check_ready(&self) -> Result<(), NotReady> {
        if let Some(halt) = &self.halted {
            return Err(NotReady::Halted(halt.clone()));
        }
        let raft = self.raft.as_ref().ok_or(NotReady::NoCluster)?;
        if raft.leader.is_none() {
            return Err(NotReady::NoLeader);
        }
        let unapplied_entry_count = raft.indexes.commit.value().saturating_sub(raft.indexes.applied.value());
        if unapplied_entry_count > UNAPPLIED_ENTRIES_MAX {
            return Err(NotReady::Behind(unapplied_entry_count));
        }
        Ok(())
    }
}

/// The members of a cluster.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Members {
    /// ID of the leader, if known.
    pub leader: Option<NodeId>,
    /// Whether the cluster is in joint consensus: in the middle of a change of several members.
    pub is_joint: bool,
    /// The members, in ascending order of ID.
    pub members: Vec<MemberStatus>,
    /// Members that were suspended because of a damaged disk. They can rejoin under the same ID.
    pub suspended: Vec<NodeId>,
    /// IDs of removed members, which cannot be reused.
    pub removed: Vec<NodeId>,
}

/// Status of one member.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct MemberStatus {
    /// ID of the member.
    pub node: NodeId,
    /// Role of the member: voter, learner or outgoing voter.
    pub part: Part,
    /// Address of the member, if known.
    pub address: Option<PeerName>,
    /// The member's match index: the last entry that it is known to have. Only the leader reports it.
    pub matched: Option<LogIndex>,
    /// Time since the last message from the member. Only the leader reports it.
    pub silent: Option<Duration>,
}

/// Role of a member in the Raft membership.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[doc(alias("MemberRole", "Suffrage"))]
pub enum Part {
    /// A member that votes.
    Voter,
    /// A member that receives the log, but does not vote.
    Learner,
    /// A voter that belongs only to the old configuration of a joint consensus. It votes until the change is complete.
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
    /// IDs of the voters, in ascending order. During joint consensus, this includes the outgoing voters.
    pub voters: Vec<NodeId>,
    /// IDs of the learners, in ascending order.
    pub learners: Vec<NodeId>,
}

/// A connection to another node.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct PeerStatus {
    /// Address that this node dials.
    pub name: PeerName,
    /// ID of the node that was last reached at this address.
    pub node: Option<NodeId>,
    /// Whether the connection is up, or why it is down.
    pub state: LinkState,
}

/// SWIM status of a node.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct GossipStatus {
    /// State of the node's own SWIM membership.
    pub lifecycle: swim::Lifecycle,
    /// The local health multiplier, from 0 (healthy) to 7. It rises when the node itself is slow (Lifeguard §4.1).
    pub health: u32,
    /// Number of members that the node remembers, including dead members and itself.
    pub total: usize,
    /// Up to 1,024 members, in ascending order of ID.
    pub members: Vec<GossipMember>,
}

/// State of one member, as SWIM on this node sees it.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct GossipMember {
    /// ID of the member.
    pub node: NodeId,
    /// The member's gossip address.
    pub address: SocketAddr,
    /// Whether SWIM considers the member alive, suspect or dead, or knows that it has left.
    pub state: swim::State,
    /// The epoch of the member to which `state` refers. An epoch extends SWIM's incarnation number.
    pub epoch: swim::Epoch,
    /// Time since the state last changed, in whole seconds.
    pub since: Duration,
}

/// State of the connection to an address.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum LinkState {
    /// The connection is up.
    Up {
        /// The authenticated ID of the node at that address.
        node: NodeId,
    },
    /// The connection is down.
    Down {
        /// Description of the error.
        reason: String,
    },
}

/// The reason why a node has halted.
///
/// A halted node rejects all requests and ignores all other inputs. Halting does not change its durable state.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, thiserror::Error)]
#[non_exhaustive]
pub enum Halt {
    /// The node was permanently removed from its cluster. Its ID cannot be reused.
    #[error("this node was removed from its cluster; its id must not be used again")]
    Removed,
    /// The cluster's feature level is higher than this release supports.
    #[error(transparent)]
    Outdated(#[from] Outdated),
    /// A snapshot could not be saved. Repair the disk or free space, then restart the node.
    #[error("a snapshot could not be saved: {reason}")]
    SnapshotFailed {
        /// Error that the disk reported.
        reason: String,
    },
    /// Stored records are unreadable. Only earlier releases halt for this reason. Check the disk, then restart the node.
    #[error("stored records cannot be read: {reason}")]
    ReadFailed {
        /// Error that the disk reported.
        reason: String,
    },
    /// A write or sync failed. Repair the disk, then restart the node, which recovers from its durable state.
    #[error("disk write {id} failed, and the node never retries a failed sync: {reason}")]
    WriteFailed {
        /// ID of the batch.
        id: WriteId,
        /// Error that the disk reported.
        reason: String,
    },
    /// The cluster runs another state machine, or a version of it that this binary does not support.
    #[error(transparent)]
    #[doc(alias = "IncompatibleStateMachine")]
    OtherRules(#[from] OtherRules),
    /// The state machine has panicked, or has returned an [`ApplyError`](crate::state_machine::ApplyError).
    #[error(transparent)]
    StateMachineFailed(#[from] StateMachineFailure),
    /// The [database](crate::state_machine::Database) of the state machine has failed outside a command.
    #[error("the state machine's database has failed: {reason}; check its disk, and restart the node")]
    DatabaseFailed {
        /// Error that the database reported.
        #[serde(serialize_with = "crate::base::payload::text")]
        reason: String,
    },
    /// The cluster was recovered or restored without this node.
    #[error(transparent)]
    Superseded(#[from] crate::cluster_state::lineage::Superseded),
}

/// The state machine has panicked or returned an error while it changed its state.
///
/// The node's data directory is intact, and a restart makes the same call again. See
/// `docs/develop/state-machine-rules.md#recover-from-a-poison-command`.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, thiserror::Error)]
#[error(
    "the state machine failed to {} at index {index}, under version {version}: {message}; a restart makes the same call again, so fix the cause first",
    if *.is_restoring { "restore the snapshot" } else { "apply the log entry" }
)]
#[non_exhaustive]
pub struct StateMachineFailure {
    /// Index of the log entry, or of the snapshot.
    pub index: LogIndex,
    /// The version of the state machine that was active at that index.
    pub version: u16,
    /// Whether the state machine was restoring a snapshot.
    pub is_restoring: bool,
    /// Message of the panic or the error.
    #[serde(serialize_with = "crate::base::payload::text")]
    pub message: String,
}

impl Halt {
    /// Returns whether a restart would fail the same way until an operator changes a setting, a file or the binary.
    #[must_use]
    pub fn needs_correction(&self) -> bool {
        match self {
            Halt::Removed
            | Halt::Outdated(_)
            | Halt::OtherRules(_)
            | Halt::StateMachineFailed(_)
            | Halt::Superseded(_) => true,
            Halt::SnapshotFailed { .. }
            | Halt::ReadFailed { .. }
            | Halt::WriteFailed { .. }
            | Halt::DatabaseFailed { .. } => false,
        }
    }
}

/// The cluster's feature level is higher than this release supports.
///
/// Restart the node with a later release. Its data directory is intact.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize, thiserror::Error)]
#[error(
    "the cluster uses feature level {level}, but this version supports only levels up to {understood}: use the version of the other nodes; a downgrade to this version is not possible"
)]
#[doc(alias = "UnsupportedFeatureLevel")]
pub struct Outdated {
    /// Feature level of the cluster.
    pub level: u16,
    /// The highest feature level that this node supports.
    pub understood: u16,
}
