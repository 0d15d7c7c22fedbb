//! Compares a partition with what its topic asks for.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::moves::MoveReason;
use crate::base::id::{NodeId, PartitionId};
use crate::partition::metadata::{Metadata, Partition};
use crate::partition::planner::Change;
use crate::partition::spread::Racks;

/// What the controller knows of the nodes beyond the metadata.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Goal {
    /// Nodes that are being evacuated.
    pub(super) evacuating: BTreeSet<NodeId>,
    /// Nodes whose replicas will not catch up soon: they have been fenced for longer than a move waits, or are full.
    pub(super) stuck: BTreeSet<NodeId>,
    /// Whether the operator has disabled all automatic moves but evacuations.
    pub(super) is_evacuation_only: bool,
}

/// A goal, with the metadata that it is compared with.
pub(super) struct Comparison<'a> {
    pub(super) goal: &'a Goal,
    pub(super) metadata: &'a Metadata,
    racks: Racks<'a>,
}

impl Goal {
    pub(super) fn compare_with<'a>(&'a self, metadata: &'a Metadata) -> Comparison<'a> {
        Comparison { goal: self, metadata, racks: Racks::of(metadata) }
    }

    /// Returns whether a replica would keep a move from completing.
    pub(super) fn is_stuck(&self, node: NodeId, partition: &Partition) -> bool {
        self.stuck.contains(&node) && !partition.in_sync.contains(&node)
    }
}

impl Comparison<'_> {
    /// Returns why the controller has to move a partition. A partition that is being reassigned is assessed by its target.
    pub(super) fn move_reason(&self, id: PartitionId, partition: &Partition) -> Option<MoveReason> {
        // Without a leader there is nothing to copy from.
        partition.leader?;
        if let Some(reason) = self.reason_to_move_from(id, partition.target()) {
            return Some(reason);
        }
        let reassignment = partition.reassignment.as_deref()?;
        let is_stuck = reassignment.target.iter().any(|node| self.goal.is_stuck(*node, partition));
        if is_stuck { self.reason_to_move_from(id, &reassignment.original) } else { None }
    }

    /// Returns whether the nodes have changed since a plan was made, so that the rest of this change would need a repair.
    pub(super) fn is_outdated(&self, change: &Change) -> bool {
        let Some(partition) = self.metadata.partition(change.partition) else { return false };
        let adds_evacuating_node = change
            .to
            .iter()
            .any(|node| !partition.replicas.contains(node) && self.goal.evacuating.contains(node));
        let crowds_a_rack = self.reason_to_move_from(change.partition, &change.to)
            == Some(MoveReason::TooFewRacks)
            && self.reason_to_move_from(change.partition, &partition.replicas).is_none();
        partition.reassignment.is_none() && (crowds_a_rack || adds_evacuating_node)
    }

    /// Returns why a partition cannot stay on these replicas.
    pub(super) fn reason_to_move_from(&self, id: PartitionId, replicas: &[NodeId]) -> Option<MoveReason> {
        if let Some(node) = replicas.iter().copied().find(|node| self.goal.evacuating.contains(node)) {
            let is_draining = self.metadata.node(node).is_some_and(|record| record.is_draining);
            return Some(if is_draining { MoveReason::Draining(node) } else { MoveReason::NodeGone(node) });
        }
        let replication_factor = usize::from(self.metadata.topic(id.topic)?.spec.replicas);
        if self.goal.is_evacuation_only {
            None
        } else if replicas.len() < replication_factor {
            Some(MoveReason::TooFewReplicas)
        } else if replicas.len() > replication_factor {
            Some(MoveReason::TooManyReplicas)
        } else if self.racks.crowding(replicas).is_some() {
            Some(MoveReason::TooFewRacks)
        } else {
            None
        }
    }
}
