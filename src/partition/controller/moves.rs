//! The description of the moves for operators: what moves, why, and how far it has come.

use serde::{Deserialize, Serialize};

use crate::base::id::{NodeId, PartitionId};

/// The moves that a controller carries out, as returned by `PartitionManager::moves`.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct MoveList {
    /// The first 100 moves. Those in progress come first.
    pub moves: Vec<Move>,
    /// Number of further moves, in progress or waiting. It covers only the controller's current batch, a few thousand at most.
    pub omitted: usize,
}

/// A change of the replicas of one partition that is in progress, or has yet to start.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Move {
    /// ID of the partition.
    pub partition: PartitionId,
    /// Replicas before the move.
    pub from: Vec<NodeId>,
    /// Replicas after the move.
    pub to: Vec<NodeId>,
    /// Why the partition moves.
    pub reason: MoveReason,
    /// How far the move has come.
    pub progress: MoveProgress,
}

/// The reason why a partition moves.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize, thiserror::Error)]
#[non_exhaustive]
pub enum MoveReason {
    /// It has a replica on this draining node.
    #[error("node {0} is draining")]
    Draining(NodeId),
    /// It has a replica on this node, which was removed or replaced, or has been fenced for too long.
    #[error("node {0} is gone")]
    NodeGone(NodeId),
    /// It has fewer replicas than its replication factor.
    #[error("too few replicas")]
    TooFewReplicas,
    /// It has more replicas than its replication factor.
    #[error("too many replicas")]
    TooManyReplicas,
    /// Its replicas could be spread more evenly over the racks.
    #[error("too few racks")]
    TooFewRacks,
    /// An operator's plan or command moves it.
    #[error("requested")]
    Requested,
}

/// How far a move has come.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize, thiserror::Error)]
#[non_exhaustive]
pub enum MoveProgress {
    /// It has not started yet.
    #[error("waiting")]
    Waiting,
    /// Its new replicas are being copied. Both sizes are estimates, and 0 until the nodes have reported them.
    #[error("copying, {copied_bytes} of {total_bytes} bytes")]
    Copying {
        /// Bytes that the new replicas have.
        copied_bytes: u64,
        /// Bytes that the new replicas will have when they are complete.
        total_bytes: u64,
    },
    /// It cannot start or continue.
    #[error("blocked: {0}")]
    Blocked(MoveObstacle),
}

/// What keeps a move from starting or continuing.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize, thiserror::Error)]
#[non_exhaustive]
pub enum MoveObstacle {
    /// The partition has no leader to copy from. Start a node that has a complete replica.
    #[error("the partition has no leader")]
    NoLeader,
    /// The leader cannot read some records. If no replica repairs them, trim the partition.
    #[error("the partition has damaged records")]
    Damaged,
    /// The move needs this node, which is not active. Start it.
    #[error("node {0} is not active")]
    Inactive(NodeId),
    /// The move keeps the replica on this node, which must catch up first.
    #[error("node {0} is not in sync")]
    OutOfSync(NodeId),
    /// The disk of this node has no room for the partition. Add space or a node, or delete records.
    #[error("node {0} has no room for it")]
    NoRoom(NodeId),
    /// A copy from the leader to this node has just been canceled. The controller tries again later.
    #[error("a copy to node {0} has just failed")]
    CopyFailed(NodeId),
}
