//! The mover, which carries out the controller's repairs and the plan in progress.
//!
//! A *repair* moves a partition whose replicas do not meet the placement goal. A *plan* is stored in the metadata, and comes from
//! an operator or from the evacuation of a node.
//!
//! Both consist of *changes*. A change names the new replicas of one partition, and takes one or more *steps*, each of which is
//! a reassignment. The mover derives their progress from the metadata in each heartbeat interval. It works through a plan in
//! batches of changes, and applies one set of limits to all reassignments.
//!
//! - A reassignment starts only if its new replicas are on active nodes with [free space](super::disks) for them.
//! - A reassignment that waits for an inactive or full node counts against no limit, so it delays no other.
//! - A reassignment is canceled if a copy would fill a disk, or has not grown for
//!   [`plan_patience`](super::Settings::plan_patience). This also applies to those that an operator has started directly.
//! - A plan skips a change whose reassignment was canceled. It skips its blocked changes `plan_patience` after all others are done.
//! - A plan skips a partition whose repair has begun, and a change that the repairs would undo.
//! - A partition loses replicas only after the nodes of its remaining replicas have responded to a disk query.

use std::collections::BTreeSet;

use super::disks::QUERIED_PARTITIONS_MAX;
use super::moves::{Move, MoveList, MoveObstacle, MoveProgress, MoveReason};
use super::status::{ChangeStatus, StepInput, change_status, reassignment_obstacle};
use super::{Controller, Subject};
use crate::base::id::{NodeId, PartitionId};
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::partition::metadata::{ActivePlan, Command, Metadata, Partition};
use crate::partition::planner::Change;
use crate::partition::planner::steps::{self, Step, StepStatus};

/// Maximum number of reassignments that are started or canceled in one [review](Controller::review) of the metadata.
const REASSIGNMENTS_PER_REVIEW_MAX: usize = 64;
/// Number of heartbeat intervals after which a stalled copy is canceled if its source, the leader's log, is damaged.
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
        let plan = match metadata.plan() {
            Some(plan) if plan.is_complete || plan.is_cancelled => Some(plan),
            Some(_) | None => None,
        };
        // The mover tracks only as many reassignments as one disk query can list.
        let reassigning: Vec<_> = metadata.reassigning().take(QUERIED_PARTITIONS_MAX).collect();
        self.disks.track_copies(now, &reassigning, metadata);
        if plan.is_none() && reassigning.is_empty() && self.moves.repairs.is_empty() {
            self.disks.clear_reports();
            return Vec::new();
        }
        // The rest of this function examines every change, so it runs only once per heartbeat interval.
        self.moves.next_check_at = now + self.settings.beat_interval;
        if let Some(plan) = plan
            && plan.is_cancelled
        {
            return self.revert_plan(now, plan, metadata);
        }
        let mut commands = self.cancel_failed_reassignments(now, &reassigning, metadata);
        self.drop_obsolete_repairs(metadata);
        let mut change_statuses = self.plan_statuses(plan, metadata);
        if let Some(plan) = plan {
            commands.extend(self.advance_plan(now, plan, &change_statuses));
        }
        let mut ready_repairs = BTreeSet::new();
        for (id, change) in &self.moves.repairs {
            let repair_status = change_status(change, metadata, &self.disks);
            if matches!(repair_status, ChangeStatus::Ready(_)) {
                ready_repairs.insert(*id);
            }
            let overrides_plan =
                matches!(repair_status, ChangeStatus::Ready(_) | ChangeStatus::AwaitingReports);
            if overrides_plan || !change_statuses.contains_key(id) {
                change_statuses.insert(*id, repair_status);
            }
        }
        let unfinished_partitions: BTreeSet<PartitionId> = change_statuses.keys().copied().collect();
        let starts = self.select_steps_to_start(now, change_statuses, &reassigning, metadata);
        for steps::Start { partition: id, target } in starts {
            let Some(partition) = metadata.partition(id) else { continue };
            if ready_repairs.contains(&id) {
                self.moves.exclude_from_plan(id);
            }
            commands.push(Command::StartReassignment { partition: id, epoch: partition.epoch, target });
        }
        self.disks.queue_queries(now, &unfinished_partitions, metadata, self.settings.beat_interval);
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
            let mut stall_timeout = self.settings.plan_patience;
            if is_source_damaged {
                let damage_timeout = self.settings.beat_interval.saturating_mul(DAMAGE_TIMEOUT_HEARTBEATS);
                stall_timeout = stall_timeout.min(damage_timeout);
            }
            let failed_copy = self.disks.copies_in_progress(*id, partition).find(|(node, last_grown_at)| {
                let stalled_since = self.observing_since.max(*last_grown_at);
                self.disks.is_overcommitted(*node)
                    || stalled_since + stall_timeout <= self.moves.metadata_current_at(now)
            });
            let Some((failed_node, _)) = failed_copy else { continue };
            // If the whole reassignment cannot be canceled safely, only the failed copy is dropped from it.
            let Some(command) =
                cancel_command(*id, metadata).or_else(|| drop_replica_command(*id, failed_node, metadata))
            else {
                continue;
            };
            if let Some(source) = partition.leader
                && !is_source_damaged
            {
                self.disks.back_off(source, failed_node, now + self.settings.plan_patience, metadata);
            }
            self.moves.abandon_reassignment(*id);
            commands.push(command);
            if commands.len() == REASSIGNMENTS_PER_REVIEW_MAX {
                break;
            }
        }
        commands
    }

    /// Forgets the repairs that are done, and those that a later change of the topic or the nodes has made wrong.
    fn drop_obsolete_repairs(&mut self, metadata: &Metadata) {
        let goal_comparison = self.moves.goal.compare_with(metadata);
        self.moves.repairs.retain(|id, change| {
            let Some(partition) = metadata.partition(*id) else { return false };
            let Some(topic) = metadata.topic(id.topic) else { return false };
            let replication_factor = usize::from(topic.spec.replicas);
            // A repair may remove replicas only down to the replication factor.
            let kept_count_min = change.from.len().min(replication_factor);
            let keeps_enough_replicas =
                change.to.len() >= kept_count_min && change.to.len() >= usize::from(topic.spec.min_in_sync);
            let must_still_move = goal_comparison.move_reason(*id, partition).is_some();
            must_still_move && keeps_enough_replicas
        });
    }

    /// Returns the statuses of the unfinished changes in the current batch of a plan.
    fn plan_statuses(
        &self,
        plan: Option<&ActivePlan>,
        metadata: &Metadata,
    ) -> SortedMap<PartitionId, ChangeStatus> {
        let changes = self.unskipped_changes(plan, metadata);
        let statuses = changes.map(|change| (change.partition, change_status(change, metadata, &self.disks)));
        statuses.filter(|(_, status)| *status != ChangeStatus::Finished).collect()
    }

    /// Iterates over the changes in the current batch of a plan, except those that are skipped or outdated.
    fn unskipped_changes<'a>(
        &'a self,
        plan: Option<&'a ActivePlan>,
        metadata: &'a Metadata,
    ) -> impl Iterator<Item = &'a Change> {
        let goal_comparison = self.moves.goal.compare_with(metadata);
        let changes = match plan {
            Some(plan) => self.moves.current_batch(plan),
            None => &[],
        };
        changes.iter().filter(move |change| {
            !self.moves.is_skipped_by_plan(change.partition) && !goal_comparison.is_outdated(change)
        })
    }

    /// Finishes the current batch of a plan if its remaining changes, if any, are to be skipped. After the last batch, returns the
    /// command that ends the plan.
    fn advance_plan(
        &mut self,
        now: Instant,
        plan: &ActivePlan,
        remaining_statuses: &SortedMap<PartitionId, ChangeStatus>,
    ) -> Option<Command> {
        let can_proceed =
            |status: &ChangeStatus| matches!(status, ChangeStatus::UnderWay | ChangeStatus::Ready(_));
        if remaining_statuses.values().any(can_proceed) {
            self.moves.blocked_since = None;
            return None;
        }
        // The plan does not wait for these obstacles to clear.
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

    /// Selects as many of the reassignments that are ready as the limits and the disks allow, and reserves their disk space.
    fn select_steps_to_start(
        &mut self,
        now: Instant,
        change_statuses: SortedMap<PartitionId, ChangeStatus>,
        reassigning: &[(PartitionId, &Partition)],
        metadata: &Metadata,
    ) -> Vec<steps::Start> {
        let unblocked_reassignments = reassigning
            .iter()
            .filter(|(_, partition)| reassignment_obstacle(partition, metadata, &self.disks).is_none());
        let mut step_statuses: SortedMap<PartitionId, StepStatus> =
            unblocked_reassignments.map(|(id, _)| (*id, StepStatus::UnderWay)).collect();
        for (id, status) in change_statuses {
            if let ChangeStatus::Ready(target) = status {
                step_statuses.insert(id, StepStatus::Ready { target });
            }
        }
        // The steps borrow from these inputs. An input is `None` if its partition no longer exists.
        let step_inputs: Vec<_> = step_statuses.keys().map(|id| StepInput::of(*id, metadata)).collect();
        let mut candidate_steps = Vec::new();
        for ((id, status), input) in step_statuses.into_iter().zip(&step_inputs) {
            if let Some(input) = input {
                candidate_steps.push(Step { partition: id, state: input.current_state(), status });
            }
        }
        let mut admitted_count = 0;
        // Returns whether a step may start, and if so, reserves the disk space for its copies.
        let mut try_admit = |id: PartitionId, new_replicas: &[NodeId]| {
            let Some(leader) = metadata.partition(id).and_then(|partition| partition.leader) else {
                return false;
            };
            if admitted_count == REASSIGNMENTS_PER_REVIEW_MAX
                || new_replicas.iter().any(|node| self.disks.copy_obstacle(id, leader, *node).is_some())
            {
                return false;
            }
            admitted_count += 1;
            for node in new_replicas {
                self.disks.begin_copy(now, id, leader, *node);
            }
            true
        };
        let schedule = steps::select_steps(candidate_steps, self.settings.limits, &mut try_admit);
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
        let Some(finish_command) = self.moves.finish_batch(now, plan) else { return Vec::new() };
        let has_pending_partition_command =
            self.pending_commands.keys().any(|subject| matches!(subject, Subject::Partition(_)));
        if has_pending_partition_command {
            // A reassignment that was proposed earlier may still be committed. Go through the plan again from its first
            // change, so that such a reassignment is canceled, too.
            self.moves.finished_change_count = 0;
            return Vec::new();
        }
        vec![finish_command]
    }

    /// Lists the moves that are in progress, and those that have yet to start.
    pub(crate) fn list_moves(&self, metadata: &Metadata) -> MoveList {
        let goal_comparison = self.moves.goal.compare_with(metadata);
        let describe = |partition, from: &[NodeId], to: &[NodeId], progress| {
            let reason =
                goal_comparison.reason_to_move_from(partition, from).unwrap_or(MoveReason::Requested);
            Move { partition, from: from.to_vec(), to: to.to_vec(), reason, progress }
        };
        let mut moves = Vec::new();
        let mut listed_partitions = BTreeSet::new();
        for (id, partition) in metadata.reassigning().take(QUERIED_PARTITIONS_MAX) {
            let Some(reassignment) = &partition.reassignment else { continue };
            let progress = match reassignment_obstacle(partition, metadata, &self.disks) {
                Some(obstacle) => MoveProgress::Blocked(obstacle),
                None => self.disks.move_progress(id, partition),
            };
            listed_partitions.insert(id);
            moves.push(describe(id, &reassignment.original, &reassignment.target, progress));
        }
        let uncancelled_plan = metadata.plan().filter(|plan| !plan.is_cancelled);
        let planned_changes = self.unskipped_changes(uncancelled_plan, metadata);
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

/// Returns the command that cancels the reassignment of a partition, unless that could lose committed records.
fn cancel_command(id: PartitionId, metadata: &Metadata) -> Option<Command> {
    let partition = metadata.partition(id)?;
    let reassignment = partition.reassignment.as_deref()?;
    let keeps_committed_records = partition.keeps_everything(&reassignment.original);
    if !keeps_committed_records {
        return None;
    }
    if_valid(Command::CancelReassignment { partition: id, epoch: partition.epoch }, metadata)
}

/// Returns the command that ends the copy to `failed_node`, but keeps the ISR and the other copies, if that is safe.
fn drop_replica_command(id: PartitionId, failed_node: NodeId, metadata: &Metadata) -> Option<Command> {
    let partition = metadata.partition(id)?;
    let is_needed =
        |node: &NodeId| partition.target_replicas().contains(node) || partition.in_sync.contains(node);
    let mut target = partition.replicas.clone();
    target.retain(|node| *node != failed_node && is_needed(node));
    let adds_inactive_node =
        partition.adding().any(|node| target.contains(&node) && !metadata.is_active(node));
    let meets_min_in_sync = target.len() >= usize::from(metadata.topic(id.topic)?.spec.min_in_sync);
    let keeps_committed_records = partition.keeps_everything(&target);
    if adds_inactive_node || !meets_min_in_sync || !keeps_committed_records {
        return None;
    }
    if_valid(Command::StartReassignment { partition: id, epoch: partition.epoch, target }, metadata)
}

/// Returns the command if it passes the validation that the Raft leader runs before it appends a command.
fn if_valid(command: Command, metadata: &Metadata) -> Option<Command> {
    let is_valid = metadata.judge(&command).is_ok();
    is_valid.then_some(command)
}
