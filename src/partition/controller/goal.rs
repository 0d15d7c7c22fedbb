//! Decides whether a partition has to move, by comparing its replicas with the placement goal.
//!
//! The goal is that each partition has as many replicas as its replication factor, spread over the racks, and none on a node that
//! is being evacuated.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::moves::MoveReason;
use crate::base::id::{NodeId, PartitionId};
use crate::partition::metadata::{Metadata, Partition};
use crate::partition::planner::Change;
use crate::partition::spread::Racks;

/// The part of the placement goal that the metadata does not contain.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Goal {
    /// Nodes that must lose all their replicas, because they are draining or gone.
    pub(super) evacuating: BTreeSet<NodeId>,
    /// Nodes whose replicas will not catch up soon: their disks are full, or they have been fenced for at least
    /// [`plan_patience`](super::Settings::plan_patience).
    pub(super) stuck: BTreeSet<NodeId>,
    /// Whether the operator has disabled all automatic moves but evacuations.
    pub(super) is_evacuation_only: bool,
}

/// A goal, with the metadata that it is compared with.
pub(super) struct GoalComparison<'a> {
    pub(super) goal: &'a Goal,
    pub(super) metadata: &'a Metadata,
    racks: Racks<'a>,
}

impl Goal {
    pub(super) fn compare_with<'a>(&'a self, metadata: &'a Metadata) -> GoalComparison<'a> {
        GoalComparison { goal: self, metadata, racks: Racks::of(metadata) }
    }

    /// Returns whether the replica on `node` is out of sync and will not catch up soon, so that a move could not complete.
    pub(super) fn is_stuck(&self, node: NodeId, partition: &Partition) -> bool {
        self.stuck.contains(&node) && !partition.in_sync.contains(&node)
    }
}

impl GoalComparison<'_> {
    /// Returns why the controller has to move a partition. A partition that is being reassigned is assessed by its target.
    pub(super) fn move_reason(&self, id: PartitionId, partition: &Partition) -> Option<MoveReason> {
        // Without a leader there is nothing to copy from.
        let has_leader = partition.leader.is_some();
        if !has_leader {
            return None;
        }
        if let Some(reason) = self.reason_to_move_from(id, partition.target_replicas()) {
            return Some(reason);
        }
        // A reassignment that is stuck will not reach its target, so the original replicas count, too.
        let reassignment = partition.reassignment.as_deref()?;
        let is_stuck = reassignment.target.iter().any(|node| self.goal.is_stuck(*node, partition));
        if is_stuck { self.reason_to_move_from(id, &reassignment.original) } else { None }
    }

    /// Returns whether a change of a plan would itself violate the goal, because the nodes have changed since it was planned.
    /// A change whose reassignment is in progress is never outdated.
    pub(super) fn is_outdated(&self, change: &Change) -> bool {
        let Some(partition) = self.metadata.partition(change.partition) else { return false };
        let adds_evacuating_node = change
            .to
            .iter()
            .any(|node| !partition.replicas.contains(node) && self.goal.evacuating.contains(node));
        let reason_after_change = self.reason_to_move_from(change.partition, &change.to);
        let worsens_rack_spread = reason_after_change == Some(MoveReason::TooFewRacks)
            && self.reason_to_move_from(change.partition, &partition.replicas).is_none();
        partition.reassignment.is_none() && (worsens_rack_spread || adds_evacuating_node)
    }

    /// Returns why a partition cannot stay on these replicas, or `None` if they meet the goal.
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
        } else if self.racks.find_crowded_rack(replicas).is_some() {
            Some(MoveReason::TooFewRacks)
        } else {
            None
        }
    }
}
