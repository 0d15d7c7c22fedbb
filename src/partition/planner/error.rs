//! The error for invalid input to the planner.

use crate::base::id::{NodeId, PartitionId};

/// Error for invalid input to the planner.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum PlanError {
    /// A node is listed twice. List it once.
    #[error("node {0} is listed twice")]
    NodeTwice(NodeId),
    /// A partition is listed twice. List it once.
    #[error("partition {0} is listed twice")]
    PartitionTwice(PartitionId),
    /// The weight of a node is 0. To move all replicas off a node, use [`PlanNodeState::Leaves`](super::PlanNodeState::Leaves).
    #[error("node {0} has weight 0: use 1 or more, or plan the node as leaving")]
    Weightless(NodeId),
    /// The replication factor of a partition is 0. Use at least 1.
    #[error("partition {0} has a replication factor of 0: use 1 or more")]
    Factorless(PartitionId),
    /// There are too many replicas. Plan fewer partitions at a time.
    #[error("there are more than {} replicas: plan fewer partitions at a time", u32::MAX)]
    TooMany,
}
