//! The mover, which starts and cancels the reassignments for all changes: the controller's repairs, and those of a plan.
//!
//! It derives their progress from the metadata in each heartbeat interval, and all of them share one set of limits.
//!
//! - A reassignment starts only if its new replicas are on active nodes with [room](super::disks) for them.
//! - One that waits for an inactive or full node counts against no limit, so it holds up no other.
//! - It is canceled if a copy would fill its node, or has not grown for [`plan_patience`](super::Settings::plan_patience).
//!   That also holds for one that an operator has started directly.
//! - A plan skips a change whose reassignment was canceled. It skips its blocked changes `plan_patience` after all others are done.
//! - A plan leaves a partition alone once a repair of it has begun, and skips a change that the repairs would undo.
//! - A partition loses replicas only after those that stay have responded.

use std::collections::BTreeSet;

use super::disks::QUERIED_MAX;
use super::moves::{Move, MoveList, MoveObstacle, MoveProgress, MoveReason};
use super::status::{ChangeStatus, StepInput, change_status, reassignment_obstacle};
use super::{Controller, Subject};
use crate::base::id::{NodeId, PartitionId};
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::partition::metadata::{ActivePlan, Command, Metadata, Partition};
use crate::partition::planner::Change;
use crate::partition::planner::steps::{self, Step};

/// Maximum number of reassignments that are started or canceled in one review.
const REASSIGNMENTS_PER_REVIEW_MAX: usize = 64;
/// Number of heartbeat intervals after which a copy that does not grow is canceled, if its source is damaged.
const DAMAGE_TIMEOUT_HEARTBEATS: u32 = 5;
/// Maximum number of moves in a [`MoveList`].
const LISTED_MOVES_MAX: usize = 100;

impl Controller {
    /// Returns the commands that start and cancel reassignments, and finish a plan.
    pub(super) fn move_replicas(&mut self, now: Instant, metadata: &Metadata) -> Vec<Command> {
        self.moves.sync_with_plan(metadata);
        if now < self.moves.next_check_at {
            return Vec::new();
        }
        // A plan is ignored while parts of it have yet to be submitted.
        let plan = metadata.plan().filter(|plan| plan.is_complete || plan.is_cancelled);
        let reassigning: Vec<_> = metadata.reassigning().take(QUERIED_MAX).collect();
        self.disks.track_copies(now, &reassigning, metadata);
        if plan.is_none() && reassigning.is_empty() && self.moves.repairs.is_empty() {
            self.disks.clear_reports();
            return Vec::new();
        }
        // The rest of this function takes time for each change, so it runs only once per heartbeat interval.
        self.moves.next_check_at = now + self.settings.beat_interval;
        if let Some(plan) = plan
            && plan.is_cancelled
        {
            return self.revert_plan(now, plan, metadata);
        }
        let mut commands = self.cancel_failed_reassignments(now, &reassigning, metadata);
        self.drop_obsolete_repairs(metadata);
        let mut statuses = self.plan_statuses(plan, metadata);
        if let Some(plan) = plan {
            commands.extend(self.advance_plan(now, plan, &statuses));
        }
        let mut ready_repairs = BTreeSet::new();
        for (id, change) in &self.moves.repairs {
            let repair_status = change_status(change, metadata, &self.disks);
            if matches!(repair_status, ChangeStatus::Ready(_)) {
                ready_repairs.insert(*id);
            }
            let overrides_plan =
                matches!(repair_status, ChangeStatus::Ready(_) | ChangeStatus::AwaitingReports);
            if overrides_plan || !statuses.contains_key(id) {
                statuses.insert(*id, repair_status);
            }
        }
        let pending_partitions: BTreeSet<PartitionId> = statuses.keys().copied().collect();
        for steps::Start { partition, target } in
            self.select_steps_to_start(now, statuses, &reassigning, metadata)
        {
            let Some(partition_state) = metadata.partition(partition) else { continue };
            if ready_repairs.contains(&partition) {
                self.moves.exclude_from_plan(partition);
            }
            commands.push(Command::StartReassignment { partition, epoch: partition_state.epoch, target });
        }
        self.disks.queue_queries(now, &pending_partitions, metadata, self.settings.beat_interval);
        commands
    }

    /// Cancels the reassignments whose copies would fill a disk, or have stalled.
    fn cancel_failed_reassignments(
        &mut self,
        now: Instant,
        reassigning: &[(PartitionId, &Partition)],
        metadata: &Metadata,
    ) -> Vec<Command> {
        let mut commands = Vec::new();
        for (id, partition) in reassigning {
            let is_source_damaged = self.disks.is_leader_log_damaged(*id);
            let mut timeout = self.settings.plan_patience;
            if is_source_damaged {
                timeout = timeout.min(self.settings.beat_interval.saturating_mul(DAMAGE_TIMEOUT_HEARTBEATS));
            }
            let has_failed = |(node, advanced_at): &(NodeId, Instant)| {
                let stalled_since = self.observing_since.max(*advanced_at);
                self.disks.is_overcommitted(*node)
                    || stalled_since + timeout <= self.moves.metadata_current_at(now)
            };
            let Some((target, _)) = self.disks.copies_of(*id, partition).find(has_failed) else { continue };
            // If the whole reassignment cannot be canceled safely, only the failed copy is dropped from it.
            let cancel =
                cancel_command(*id, metadata).or_else(|| drop_replica_command(*id, target, metadata));
            let Some(cancel) = cancel else { continue };
            if let Some(source) = partition.leader
                && !is_source_damaged
            {
                self.disks.back_off(source, target, now + self.settings.plan_patience, metadata);
            }
            self.moves.abandon(*id);
            commands.push(cancel);
            if commands.len() == REASSIGNMENTS_PER_REVIEW_MAX {
                break;
            }
        }
        commands
    }

    /// Forgets the repairs that are done, and those that a later change of the topic or the nodes has made wrong.
    fn drop_obsolete_repairs(&mut self, metadata: &Metadata) {
        let comparison = self.moves.goal.compare_with(metadata);
        self.moves.repairs.retain(|id, change| {
            let Some(partition) = metadata.partition(*id) else { return false };
            let Some(topic) = metadata.topic(id.topic) else { return false };
            let replicas_min = change.from.len().min(usize::from(topic.spec.replicas));
            let keeps_enough_replicas =
                change.to.len() >= replicas_min.max(usize::from(topic.spec.min_in_sync));
            comparison.move_reason(*id, partition).is_some() && keeps_enough_replicas
        });
    }

    /// Returns the states of the changes that are left in the current part of a plan.
    fn plan_statuses(
        &self,
        plan: Option<&ActivePlan>,
        metadata: &Metadata,
    ) -> SortedMap<PartitionId, ChangeStatus> {
        let changes = self.unskipped_changes(plan, metadata);
        let statuses = changes.map(|change| (change.partition, change_status(change, metadata, &self.disks)));
        statuses.filter(|(_, status)| *status != ChangeStatus::Finished).collect()
    }

    /// Iterates over the changes in the current part of a plan that it does not skip.
    fn unskipped_changes<'a>(
        &'a self,
        plan: Option<&'a ActivePlan>,
        metadata: &'a Metadata,
    ) -> impl Iterator<Item = &'a Change> {
        let comparison = self.moves.goal.compare_with(metadata);
        let changes = match plan {
            Some(plan) => self.moves.current_batch(plan),
            None => &[],
        };
        changes.iter().filter(move |change| {
            !self.moves.is_skipped_by_plan(change.partition) && !comparison.is_outdated(change)
        })
    }

    /// Finishes the current part of a plan if nothing is left to do in it.
    fn advance_plan(
        &mut self,
        now: Instant,
        plan: &ActivePlan,
        remaining_statuses: &SortedMap<PartitionId, ChangeStatus>,
    ) -> Option<Command> {
        if remaining_statuses
            .values()
            .any(|status| matches!(status, ChangeStatus::UnderWay | ChangeStatus::Ready(_)))
        {
            self.moves.blocked_since = None;
            return None;
        }
        let is_skippable = |status: &ChangeStatus| {
            matches!(status, ChangeStatus::Blocked(MoveObstacle::NoLeader | MoveObstacle::OutOfSync(_)))
        };
        let blocked_since = *self.moves.blocked_since.get_or_insert(now);
        let waiting_since = self.observing_since.max(blocked_since);
        let has_timed_out =
            waiting_since + self.settings.plan_patience <= self.moves.metadata_current_at(now);
        if remaining_statuses.values().all(is_skippable) || has_timed_out {
            return self.moves.finish_batch(now, plan);
        }
        None
    }

    /// Selects as many of the reassignments that are ready as the limits and the disks allow, and reserves their room.
    fn select_steps_to_start(
        &mut self,
        now: Instant,
        statuses: SortedMap<PartitionId, ChangeStatus>,
        reassigning: &[(PartitionId, &Partition)],
        metadata: &Metadata,
    ) -> Vec<steps::Start> {
        let unblocked_reassignments = reassigning
            .iter()
            .filter(|(_, partition)| reassignment_obstacle(partition, metadata, &self.disks).is_none());
        // The target of each step, or `None` for a reassignment in progress, which only counts against the limits.
        let mut targets: SortedMap<PartitionId, Option<Vec<NodeId>>> =
            unblocked_reassignments.map(|(id, _)| (*id, None)).collect();
        for (id, status) in statuses {
            if let ChangeStatus::Ready(target) = status {
                targets.insert(id, Some(target));
            }
        }
        let states: Vec<_> = targets.keys().map(|id| StepInput::of(*id, metadata)).collect();
        let mut candidate_steps = Vec::new();
        for ((partition, target), state) in targets.into_iter().zip(&states) {
            if let Some(state) = state {
                candidate_steps.push(Step { partition, state: state.current_state(), target });
            }
        }
        let mut admitted_count = 0;
        let schedule = steps::select(candidate_steps, self.settings.limits, &mut |id, new_replicas| {
            let Some(leader) = metadata.partition(id).and_then(|partition| partition.leader) else {
                return false;
            };
            if admitted_count == REASSIGNMENTS_PER_REVIEW_MAX
                || new_replicas.iter().any(|node| self.disks.obstacle(id, leader, *node).is_some())
            {
                return false;
            }
            admitted_count += 1;
            for node in new_replicas {
                self.disks.begin_copy(now, id, leader, *node);
            }
            true
        });
        schedule.start
    }

    /// Cancels the reassignments of a canceled plan, and then ends it.
    fn revert_plan(&mut self, now: Instant, plan: &ActivePlan, metadata: &Metadata) -> Vec<Command> {
        let changes = self.moves.current_batch(plan).iter();
        let cancellations = changes.filter_map(|change| cancel_command(change.partition, metadata));
        let commands: Vec<Command> = cancellations.take(REASSIGNMENTS_PER_REVIEW_MAX).collect();
        if !commands.is_empty() {
            return commands;
        }
        let Some(finish) = self.moves.finish_batch(now, plan) else { return Vec::new() };
        let has_pending_partition_command =
            self.pending_commands.keys().any(|subject| matches!(subject, Subject::Partition(_)));
        if has_pending_partition_command {
            // A reassignment that was proposed earlier may still be committed. Go through the plan again from its first
            // change, so that such a reassignment is canceled, too.
            self.moves.finished_change_count = 0;
            return Vec::new();
        }
        vec![finish]
    }

    /// Lists the moves that are in progress, and those that have yet to start.
    pub(crate) fn list_moves(&self, metadata: &Metadata) -> MoveList {
        let comparison = self.moves.goal.compare_with(metadata);
        let describe = |partition, from: &[NodeId], to: &[NodeId], progress| {
            let reason = comparison.reason_to_move_from(partition, from).unwrap_or(MoveReason::Requested);
            Move { partition, from: from.to_vec(), to: to.to_vec(), reason, progress }
        };
        let mut moves = Vec::new();
        let mut listed_partitions = BTreeSet::new();
        for (id, partition) in metadata.reassigning().take(QUERIED_MAX) {
            let Some(reassignment) = &partition.reassignment else { continue };
            let progress = match reassignment_obstacle(partition, metadata, &self.disks) {
                Some(obstacle) => MoveProgress::Blocked(obstacle),
                None => self.disks.progress(id, partition),
            };
            listed_partitions.insert(id);
            moves.push(describe(id, &reassignment.original, &reassignment.target, progress));
        }
        let planned_changes =
            self.unskipped_changes(metadata.plan().filter(|plan| !plan.is_cancelled), metadata);
        for change in self.moves.repairs.values().chain(planned_changes) {
            let progress = match change_status(change, metadata, &self.disks) {
                ChangeStatus::Finished | ChangeStatus::UnderWay => continue,
                ChangeStatus::AwaitingReports | ChangeStatus::Ready(_) => MoveProgress::Waiting,
                ChangeStatus::Blocked(obstacle) => MoveProgress::Blocked(obstacle),
            };
            if listed_partitions.insert(change.partition) {
                moves.push(describe(change.partition, &change.from, &change.to, progress));
            }
        }
        let omitted = moves.len().saturating_sub(LISTED_MOVES_MAX);
        moves.truncate(LISTED_MOVES_MAX);
        MoveList { moves, omitted }
    }
}

/// Returns the command that cancels the reassignment of a partition.
fn cancel_command(id: PartitionId, metadata: &Metadata) -> Option<Command> {
    let partition = metadata.partition(id)?;
    let reassignment = partition.reassignment.as_deref()?;
    // A reassignment continues if canceling it could lose records.
    let cancel = Command::CancelReassignment { partition: id, epoch: partition.epoch };
    let is_safe = partition.keeps_everything(&reassignment.original) && metadata.judge(&cancel).is_ok();
    is_safe.then_some(cancel)
}

/// Returns the command that ends the copy to one node, but keeps all complete replicas and the other copies.
fn drop_replica_command(id: PartitionId, failed_node: NodeId, metadata: &Metadata) -> Option<Command> {
    let partition = metadata.partition(id)?;
    let stays = |node: &NodeId| partition.target().contains(node) || partition.in_sync.contains(node);
    let mut target = partition.replicas.clone();
    target.retain(|node| *node != failed_node && stays(node));
    let are_new_replicas_active =
        partition.adding().all(|node| !target.contains(&node) || metadata.is_active(node));
    let meets_min_in_sync = target.len() >= usize::from(metadata.topic(id.topic)?.spec.min_in_sync);
    if !are_new_replicas_active || !meets_min_in_sync || !partition.keeps_everything(&target) {
        return None;
    }
    let start = Command::StartReassignment { partition: id, epoch: partition.epoch, target };
    metadata.judge(&start).is_ok().then_some(start)
}
