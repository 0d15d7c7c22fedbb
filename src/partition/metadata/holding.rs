//! The copies of partitions that the survivor of a forced recovery holds.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::base::id::{NodeId, PartitionId, TopicId};

/// How complete a node's copy of a partition is.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Holding {
    /// The node has every committed record.
    Complete,
    /// The node has a replica that may lack committed records.
    Partial,
    /// The node has no replica.
    Nothing,
}

/// The partitions of a node that was restored from the backup of a whole cluster. All that are not listed are complete.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Copies {
    pub(crate) node: NodeId,
    /// Topics that were deleted before their records were copied.
    pub(crate) deleted: BTreeSet<TopicId>,
    pub(crate) partial: BTreeSet<PartitionId>,
    pub(crate) missing: BTreeSet<PartitionId>,
}

impl Copies {
    #[cfg(feature = "storage")]
    pub(crate) fn complete(node: NodeId) -> Copies {
        Copies { node, deleted: BTreeSet::new(), partial: BTreeSet::new(), missing: BTreeSet::new() }
    }
}
