//! The planned change for one partition.

use serde::{Deserialize, Serialize};

use crate::base::id::{NodeId, PartitionId};

/// The planned change for one partition.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Change {
    /// ID of the partition.
    pub partition: PartitionId,
    /// Current replicas.
    pub from: Vec<NodeId>,
    /// Target replicas, the preferred leader first.
    pub to: Vec<NodeId>,
}
