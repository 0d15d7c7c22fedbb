//! Derives the status of a change from the metadata and the nodes' disk reports.
//!
//! A [`Change`] moves one partition `from` its old replicas `to` new ones. It takes one or more *steps*, each of which is a
//! reassignment to *target* replicas.

use super::disks::Disks;
use super::moves::MoveObstacle;
use crate::base::id::{NodeId, PartitionId};
use crate::base::sorted_map::SortedMap;
use crate::partition::metadata::{ActivePlan, Command, Metadata, Partition};
use crate::partition::planner::Change;
use crate::partition::planner::steps::{self, ChangeProgress};

/// The status of a change.
#[derive(Debug, Eq, PartialEq)]
pub(super) enum ChangeStatus {
    /// It is done, or another command has reassigned the partition.
    Finished,
    /// Its reassignment is in progress, and nothing blocks it.
    UnderWay,
    /// Its next reassignment waits for disk reports from the nodes involved.
    AwaitingReports,
    /// Its next reassignment can start, with these target replicas.
    Ready(Vec<NodeId>),
    /// Its reassignment cannot start or complete.
    Blocked(MoveObstacle),
}

/// The data from which the next step of a partition is computed. It owns what [`steps::Now`], the planner's view of the
/// partition's current state, borrows.
pub(super) struct StepInput<'a> {
    partition: &'a Partition,
    /// Replicas that the reassignment in progress is adding.
    adding_replicas: Vec<NodeId>,
    min_in_sync: usize,
}

impl<'a> StepInput<'a> {
    /// Returns `None` if the partition does not exist.
    pub(super) fn of(id: PartitionId, metadata: &'a Metadata) -> Option<StepInput<'a>> {
        let partition = metadata.partition(id)?;
        let topic_min_in_sync = metadata.topic(id.topic)?.spec.min_in_sync;
        let min_in_sync = partition.min_in_sync(topic_min_in_sync);
        Some(StepInput { partition, adding_replicas: partition.adding().collect(), min_in_sync })
    }

    pub(super) fn current_state(&self) -> steps::Now<'_> {
        steps::Now {
            replicas: &self.partition.replicas,
            adding: &self.adding_replicas,
            is_reassigning: self.partition.reassignment.is_some(),
            in_sync: &self.partition.in_sync,
            min_in_sync: self.min_in_sync,
            leader: self.partition.leader,
        }
    }
}

pub(super) fn change_status(change: &Change, metadata: &Metadata, disks: &Disks) -> ChangeStatus {
    let Some(step_input) = StepInput::of(change.partition, metadata) else { return ChangeStatus::Finished };
    let partition = step_input.partition;
    if let Some(target) = redirected_target(change, partition, metadata, disks) {
        return next_step_status(change.partition, partition, target, metadata, disks);
    }
    match steps::change_progress(change, &step_input.current_state()) {
        ChangeProgress::Done | ChangeProgress::Stale => ChangeStatus::Finished,
        ChangeProgress::UnderWay => match reassignment_obstacle(partition, metadata, disks) {
            Some(obstacle) => ChangeStatus::Blocked(obstacle),
            None => ChangeStatus::UnderWay,
        },
        ChangeProgress::NextStep(target) => {
            // A step that only reorders the replicas does not need them to be in sync.
            let is_reordering = target.len() == partition.replicas.len()
                && target.iter().all(|node| partition.replicas.contains(node));
            let is_lagging_replica =
                |node: &&NodeId| partition.replicas.contains(node) && !partition.in_sync.contains(node);
            if partition.leader.is_none() {
                ChangeStatus::Blocked(MoveObstacle::NoLeader)
            } else if !is_reordering && let Some(node) = target.iter().find(is_lagging_replica) {
                ChangeStatus::Blocked(MoveObstacle::OutOfSync(*node))
            } else {
                next_step_status(change.partition, partition, target, metadata, disks)
            }
        }
    }
}

/// Returns what keeps the reassignment of a partition from completing.
pub(super) fn reassignment_obstacle(
    partition: &Partition,
    metadata: &Metadata,
    disks: &Disks,
) -> Option<MoveObstacle> {
    if partition.leader.is_none() {
        return Some(MoveObstacle::NoLeader);
    }
    let mut lagging_replicas =
        partition.target_replicas().iter().filter(|node| !partition.in_sync.contains(node));
    lagging_replicas.find_map(|node| node_obstacle(*node, metadata, disks))
}

/// Returns what keeps any replica on a node from catching up.
fn node_obstacle(node: NodeId, metadata: &Metadata, disks: &Disks) -> Option<MoveObstacle> {
    if !metadata.is_active(node) {
        Some(MoveObstacle::Inactive(node))
    } else if disks.is_full(node) {
        Some(MoveObstacle::NoRoom(node))
    } else {
        None
    }
}

/// Returns the status of a change whose next step is a reassignment to `target`.
fn next_step_status(
    id: PartitionId,
    partition: &Partition,
    target: Vec<NodeId>,
    metadata: &Metadata,
    disks: &Disks,
) -> ChangeStatus {
    let Some(leader) = partition.leader else { return ChangeStatus::Blocked(MoveObstacle::NoLeader) };
    let new_replicas = || target.iter().copied().filter(|node| !partition.replicas.contains(node));
    let obstacle_on =
        |node| node_obstacle(node, metadata, disks).or_else(|| disks.copy_obstacle(id, leader, node));
    if let Some(obstacle) = new_replicas().find_map(obstacle_on) {
        return ChangeStatus::Blocked(obstacle);
    }
    // The ISR may shrink only to nodes that are known to be running.
    let is_shrinking = target.len() < partition.in_sync.len();
    if is_shrinking && !target.iter().all(|node| disks.is_confirmed_alive(*node, metadata)) {
        return ChangeStatus::AwaitingReports;
    }
    if new_replicas().all(|node| disks.has_reports_for_copy(id, leader, node, metadata)) {
        ChangeStatus::Ready(target)
    } else {
        ChangeStatus::AwaitingReports
    }
}

/// Returns a new target for a reassignment that waits for an unavailable node, if the change removes that node.
///
/// A reassignment cannot always be canceled instead, since its new replicas may be among those that acknowledged records.
/// For the same reason the new target contains the whole ISR. Later steps remove the replicas that the change does not keep.
fn redirected_target(
    change: &Change,
    partition: &Partition,
    metadata: &Metadata,
    disks: &Disks,
) -> Option<Vec<NodeId>> {
    let reassignment = partition.reassignment.as_deref()?;
    let starts_from_current_target = change.from == reassignment.target;
    if !starts_from_current_target || reassignment_obstacle(partition, metadata, disks).is_none() {
        return None;
    }
    let out_of_sync_targets = || change.to.iter().copied().filter(|node| !partition.in_sync.contains(node));
    if out_of_sync_targets().any(|node| node_obstacle(node, metadata, disks).is_some()) {
        return None;
    }
    let mut target = partition.in_sync.clone();
    let missing_count = change.to.len().saturating_sub(target.len());
    target.extend(out_of_sync_targets().take(missing_count));
    let start_command = Command::StartReassignment {
        partition: change.partition,
        epoch: partition.epoch,
        target: target.clone(),
    };
    let is_valid = metadata.judge(&start_command).is_ok();
    is_valid.then_some(target)
}

/// Returns the progress of a plan and the reassignments that may start.
///
/// The changes of partitions for which `is_refused` returns `true` are skipped, and reported as stale.
#[must_use]
pub fn schedule(
    plan: &ActivePlan,
    metadata: &Metadata,
    limits: steps::Limits,
    is_refused: impl Fn(PartitionId) -> bool,
) -> steps::Schedule {
    let mut step_inputs = SortedMap::new();
    for change in &plan.changes {
        if !is_refused(change.partition)
            && let Some(step_input) = StepInput::of(change.partition, metadata)
        {
            step_inputs.insert(change.partition, step_input);
        }
    }
    steps::next(&plan.changes, |id| step_inputs.get(&id).map(StepInput::current_state), limits)
}
