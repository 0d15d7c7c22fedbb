//! Computes the repairs: the changes of replicas after which each partition meets the [placement goal](super::goal).
//!
//! With thousands of partitions this can take seconds, and a leader that blocks for that long loses its leadership. The
//! driver can therefore run the search on another thread, with a copy of the metadata. Because the metadata may change
//! in the meantime, each change lists the replicas that it was computed for, and the controller compares them with the
//! partition before it starts the move.
//!
//! The *planner* is the algorithm that places replicas. A *plan* is a list of changes that is stored in the metadata.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::disks::Disks;
use super::goal::{Goal, GoalComparison};
use super::moves::MoveReason;
use super::status::{ChangeStatus, change_status};
use crate::base::id::{NodeId, PartitionId};
use crate::base::sorted_map::SortedMap;
use crate::partition::metadata::{Metadata, ShallowMetadata};
use crate::partition::planner::{self, Change, Placement, PlanNode};
use crate::partition::planning;

/// Maximum number of repairs that the controller keeps in memory. Later searches find the others.
const REPAIRS_MAX: usize = 4096;

/// State of the search for repairs.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(super) enum SearchState {
    /// The controller runs the search itself, whenever it reviews the partitions.
    #[default]
    Inline,
    /// The driver runs searches; none is requested.
    Idle,
    /// The driver has not taken the requested search yet.
    Requested,
    /// The driver runs a search.
    Running,
    /// The driver runs a search whose input has changed, so its result will be ignored.
    Outdated,
}

/// Input of a search: a copy of everything it reads.
#[derive(Clone, Debug)]
pub(crate) struct Search {
    pub(super) goal: Goal,
    pub(super) disks: Disks,
    /// Partitions that the active plan skips.
    pub(super) skipped_by_plan: BTreeSet<PartitionId>,
    pub(super) metadata: ShallowMetadata,
}

/// The result of a search.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Repairs {
    pub(crate) changes: Vec<Change>,
    /// Whether the changes evacuate a node, and are to be submitted as a plan. They are then sorted by partition.
    pub(crate) is_plan: bool,
}

impl Search {
    pub(crate) fn run(self) -> Repairs {
        let metadata = Metadata::from(self.metadata);
        find_repairs(&self.goal.compare_with(&metadata), &self.disks, &self.skipped_by_plan)
    }
}

/// Finds the repairs. A partition that fits on no disk still gets a change, which is blocked until there is free space.
pub(super) fn find_repairs(
    comparison: &GoalComparison<'_>,
    disks: &Disks,
    skipped_by_plan: &BTreeSet<PartitionId>,
) -> Repairs {
    let GoalComparison { goal, metadata, .. } = *comparison;
    let plan_targets = active_plan_targets(comparison, disks, skipped_by_plan);
    let (nodes, mut placements) = planner_input(comparison, &plan_targets);
    let mut projected_disks = disks.clone();
    let mut try_reserve_space = |id: PartitionId, node: NodeId| {
        let leader = metadata.partition(id).and_then(|partition| partition.leader);
        let fits = leader.is_some_and(|leader| projected_disks.copy_obstacle(id, leader, node).is_none());
        if fits {
            projected_disks.reserve_space(id, node);
        }
        fits
    };
    let mut changes = compute_safe_changes(&nodes, &placements, metadata, &mut try_reserve_space);
    let change_can_proceed = |change: &Change| can_proceed(change, metadata, disks);
    let evacuates = |change: &Change| {
        let Some(partition) = metadata.partition(change.partition) else { return false };
        partition.replicas.iter().any(|node| goal.evacuating.contains(node) && !change.to.contains(node))
    };
    let starts_evacuation_plan = metadata.plan().is_none()
        && changes.iter().any(|change| evacuates(change) && change_can_proceed(change));
    if starts_evacuation_plan {
        changes.retain(change_can_proceed);
        return Repairs { changes, is_plan: true };
    }
    // The partitions that have no change yet fit nowhere. They are planned regardless of free space.
    let has_change = |id: PartitionId| changes.binary_search_by_key(&id, |change| change.partition).is_ok();
    placements.retain(|placement| !has_change(placement.partition));
    let mut ignore_space = |_: PartitionId, _: NodeId| true;
    changes.extend(compute_safe_changes(&nodes, &placements, metadata, &mut ignore_space));
    let isr_size =
        |change: &Change| metadata.partition(change.partition).map(|partition| partition.in_sync.len());
    // Changes that can proceed come first, because `false` sorts first, and among them the partitions with the smallest ISR.
    changes.sort_by_cached_key(|change| (!change_can_proceed(change), isr_size(change)));
    changes.truncate(REPAIRS_MAX);
    Repairs { changes, is_plan: false }
}

/// Returns whether a change is neither finished nor blocked.
fn can_proceed(change: &Change, metadata: &Metadata, disks: &Disks) -> bool {
    !matches!(change_status(change, metadata, disks), ChangeStatus::Finished | ChangeStatus::Blocked(_))
}

/// Returns the target replicas of the partitions that the active plan is going to move. A target with a node that is being
/// evacuated is left out, because its partition needs a repair anyway.
fn active_plan_targets<'a>(
    comparison: &GoalComparison<'a>,
    disks: &Disks,
    skipped_by_plan: &BTreeSet<PartitionId>,
) -> SortedMap<PartitionId, &'a [NodeId]> {
    let GoalComparison { goal, metadata, .. } = *comparison;
    let is_pending = |change: &&Change| {
        !skipped_by_plan.contains(&change.partition)
            && !change.to.iter().any(|node| goal.evacuating.contains(node))
            && can_proceed(change, metadata, disks)
    };
    let Some(plan) = metadata.plan() else { return SortedMap::new() };
    plan.changes.iter().filter(is_pending).map(|change| (change.partition, &change.to[..])).collect()
}

/// Returns the planner's input: the nodes, and the partitions that need a repair. The replicas of all other partitions count
/// as the existing load ([`PlanNode::burden`]) of their nodes.
///
/// A move completes only when all its replicas are in sync. So a repair also replaces the replicas that will not catch up
/// soon, unless the partition merely spans too few racks.
fn planner_input(
    comparison: &GoalComparison<'_>,
    active_plan_targets: &SortedMap<PartitionId, &[NodeId]>,
) -> (Vec<PlanNode>, Vec<Placement>) {
    let GoalComparison { goal, metadata, .. } = *comparison;
    let mut replica_counts: SortedMap<NodeId, u64> = SortedMap::new();
    let mut placements = Vec::new();
    // There is one placement for each partition, in the same order.
    let all_placements = planning::placements(metadata);
    for (mut placement, (id, partition)) in all_placements.into_iter().zip(metadata.all_partitions()) {
        let active_plan_target = active_plan_targets.get(&id).copied();
        let move_reason = comparison.move_reason(id, partition);
        if active_plan_target.is_none()
            && let Some(move_reason) = move_reason
        {
            if move_reason != MoveReason::TooFewRacks {
                placement.replicas.retain(|node| !goal.is_stuck(*node, partition));
            }
            placements.push(placement);
        } else {
            for node in active_plan_target.unwrap_or(partition.target_replicas()) {
                *replica_counts.entry(*node).or_default() += 1;
            }
        }
    }
    let mut nodes = planning::nodes(metadata, |node| goal.evacuating.contains(&node));
    for node in &mut nodes {
        node.burden = replica_counts.get(&node.id).copied().unwrap_or(0);
    }
    (nodes, placements)
}

/// Runs the planner, and returns those of its changes that lose no redundancy, sorted by partition.
///
/// The planner places a new replica on a node only if `fits_on_node` accepts it.
fn compute_safe_changes(
    nodes: &[PlanNode],
    placements: &[Placement],
    metadata: &Metadata,
    fits_on_node: &mut dyn FnMut(PartitionId, NodeId) -> bool,
) -> Vec<Change> {
    // The planner fails only on invalid input, such as a weight of 0. It then proposes nothing.
    let changes = planner::repair(nodes, placements, fits_on_node).unwrap_or_default();
    let mut planned_replicas: SortedMap<_, _> =
        changes.into_iter().map(|change| (change.partition, change.to)).collect();
    let mut safe_changes = Vec::new();
    for placement in placements {
        // A placement that the planner leaves as it is can still be a change, because `planner_input` has removed stuck replicas.
        let target =
            planned_replicas.remove(&placement.partition).unwrap_or_else(|| placement.replicas.clone());
        if let Some(change) = safe_change(placement.partition, target, metadata) {
            safe_changes.push(change);
        }
    }
    safe_changes
}

/// Returns the change that moves a partition to the replicas `to`, unless it changes nothing or leaves too few replicas.
fn safe_change(id: PartitionId, mut to: Vec<NodeId>, metadata: &Metadata) -> Option<Change> {
    let partition = metadata.partition(id)?;
    let spec = &metadata.topic(id.topic)?.spec;
    let from = partition.target_replicas().to_vec();
    // A repair may remove replicas only down to the replication factor. So an in-sync replica for which the planner has found no
    // replacement stays, even on a draining node.
    let replication_factor = usize::from(spec.replicas);
    let kept_count_min = from.len().min(replication_factor);
    for node in from.iter().filter(|node| partition.in_sync.contains(node)) {
        if to.len() < kept_count_min && !to.contains(node) {
            to.push(*node);
        }
    }
    let has_same_replicas = to.len() == from.len() && to.iter().all(|node| from.contains(node));
    let has_enough_replicas = to.len() >= kept_count_min && to.len() >= usize::from(spec.min_in_sync);
    (has_enough_replicas && !has_same_replicas).then_some(Change { partition: id, from, to })
}
