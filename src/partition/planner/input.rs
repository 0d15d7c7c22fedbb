//! The input of the planner: the nodes, and the current placement of each partition.

use serde::{Deserialize, Serialize};

use crate::base::id::{NodeId, PartitionId};

/// A node that a plan may use.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct PlanNode {
    /// ID of the node.
    pub id: NodeId,
    /// Relative weight, at least 1. The node's share of the replicas is proportional to it.
    pub weight: u32,
    /// Rack or other failure domain. A node without one counts as a rack of its own.
    pub rack: Option<String>,
    /// State of the node: whether it takes new replicas, only keeps its current ones, or loses them all.
    pub standing: PlanNodeState,
    /// Maximum number of replicas on the node, or `None` for no limit. Replicas above it are moved to other nodes.
    pub capacity: Option<u32>,
    /// External load: the number of replicas on the node that are not part of this plan.
    ///
    /// If the replicas of the plan do not divide evenly among the nodes, the remainder goes to the nodes with the least
    /// external load.
    pub burden: u64,
}

impl PlanNode {
    /// Creates a node of weight 1 that accepts replicas, and has no rack and no capacity limit.
    #[must_use]
    pub fn new(id: NodeId) -> PlanNode {
        PlanNode { id, weight: 1, rack: None, standing: PlanNodeState::Takes, capacity: None, burden: 0 }
    }
}

/// How a plan may use a node.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum PlanNodeState {
    /// The node gets its share of the replicas.
    Takes,
    /// The node keeps its replicas but gets no new ones, because it is temporarily unavailable.
    Keeps,
    /// All replicas move off the node, because it is being drained or is permanently lost.
    Leaves,
}

/// A partition and its current replicas.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Placement {
    /// ID of the partition.
    pub partition: PartitionId,
    /// [Hash](crate::partition::hash::key) of the partition, which breaks ties between equally good nodes.
    pub key: u64,
    /// Replication factor: the number of replicas that the partition should have.
    pub factor: u16,
    /// Current replicas, the preferred leader first. The list is empty for a new partition.
    pub replicas: Vec<NodeId>,
}
