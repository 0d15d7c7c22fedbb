//! What the controller remembers of its repairs, and of its progress through a plan.
//!
//! A *repair* is a change of a partition's replicas that the controller has [computed](super::search) itself. A *plan* is a list
//! of such changes in the metadata. The [mover](super::mover) carries out both. A *review* is the controller's periodic pass
//! over the nodes and partitions.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::goal::Goal;
use super::search::SearchState;
use crate::base::id::{LogIndex, NodeId, PartitionEpoch, PartitionId};
use crate::base::knobs::Knob;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::partition::metadata::{ActivePlan, Command, Metadata, PlanId, Refusal};
use crate::partition::planner::Change;

/// Number of changes of a plan that the mover works on at a time. The next batch begins when these are finished or skipped.
const CHANGES_PER_BATCH: usize = 4096;

/// The state of the search for repairs, and of the mover.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct MoverState {
    /// The placement goal at the last review.
    pub(super) goal: Goal,
    /// ID of the most recent plan, as of the last review.
    pub(super) last_plan: Option<PlanId>,
    /// Members that other nodes have replaced.
    pub(super) superseded: BTreeSet<NodeId>,
    /// Cursor of the pass that looks for partitions whose replicas must move. `None` starts at the first partition.
    pub(super) next_to_compare: Option<PartitionId>,
    /// Where the search runs, and its state.
    pub(super) search: SearchState,
    /// Earliest time of the next search.
    pub(super) next_search_at: Instant,
    /// The changes of the last search that are not done yet.
    pub(super) repairs: SortedMap<PartitionId, Change>,
    /// The evacuation plan that this controller is submitting in parts, if any.
    pub(super) draft: Option<PlanDraft>,
    /// The incomplete plan of another submitter, if any. It is canceled if it stops growing.
    pub(super) foreign_plan: Option<ForeignPlan>,
    /// How far the metadata lags behind the log, if it does.
    lag: Option<Lag>,
    /// Time at which the mover runs next.
    pub(super) next_check_at: Instant,
    /// The plan that the mover is carrying out. The fields below are reset when it changes.
    plan: Option<FollowedPlan>,
    /// Number of the plan's changes in the batches that are finished.
    pub(super) finished_change_count: usize,
    /// Time since which all remaining changes of the current batch have been blocked.
    pub(super) blocked_since: Option<Instant>,
    /// Partitions whose reassignment was refused, each with the partition epoch in the refused command.
    refused: SortedMap<PartitionId, PartitionEpoch>,
    /// Partitions whose reassignment has failed, or that a repair has taken over.
    abandoned: BTreeSet<PartitionId>,
}

/// An incomplete plan that this controller has not submitted.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(super) struct ForeignPlan {
    pub(super) id: PlanId,
    /// Number of its changes.
    pub(super) change_count: usize,
    /// Time at which the controller first saw this `change_count`.
    pub(super) since: Instant,
}

/// Identifies the plan that the mover is carrying out. A cancellation counts as a new plan, because the mover then starts over.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Serialize)]
struct FollowedPlan {
    id: PlanId,
    is_cancelled: bool,
}

/// How far the metadata lags behind the Raft log while the controller's node has committed entries left to apply.
///
/// It holds one sample of the commit index. Once that index is applied, the metadata is current as of the time of the sample.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
struct Lag {
    /// The metadata reflects all entries that were committed at this time.
    current_at: Instant,
    /// Time of the sample. It becomes `current_at` once `next_commit` is applied.
    next_current_at: Instant,
    /// Commit index of the sample.
    next_commit: LogIndex,
}

/// A plan of this controller that is not completely submitted.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct PlanDraft {
    pub(super) changes: Vec<Change>,
    /// Whether the metadata has shown its first part.
    pub(super) has_begun: bool,
}

impl MoverState {
    /// Updates the [`Lag`] from the Raft indexes of the controller's node.
    pub(super) fn record_apply_lag(&mut self, now: Instant, applied_index: LogIndex, commit_index: LogIndex) {
        if commit_index <= applied_index {
            self.lag = None;
            return;
        }
        let current_at = match self.lag {
            // The sample stays until its index is applied.
            Some(lag) if applied_index < lag.next_commit => return,
            Some(lag) => lag.next_current_at,
            None => now,
        };
        self.lag = Some(Lag { current_at, next_current_at: now, next_commit: commit_index });
    }

    /// Returns the time up to which the metadata is known to be current.
    ///
    /// Timeouts are measured against it, because a move that seems stuck may have ended in entries that are not applied yet.
    pub(super) fn metadata_current_at(&self, now: Instant) -> Instant {
        match self.lag {
            Some(lag) => lag.current_at,
            None => now,
        }
    }

    /// Forgets the repairs because their input has changed, and makes the next search due.
    pub(super) fn discard_repairs(&mut self, now: Instant) {
        self.repairs.clear();
        self.next_search_at = now;
        if self.search == SearchState::Running {
            self.search = SearchState::Outdated;
        }
    }

    /// Resets the progress if the plan has changed, and forgets the refusals of partitions that have a new epoch.
    pub(super) fn sync_with_plan(&mut self, metadata: &Metadata) {
        let plan = metadata.plan().map(|plan| FollowedPlan { id: plan.id, is_cancelled: plan.is_cancelled });
        if self.plan != plan {
            self.plan = plan;
            self.finished_change_count = 0;
            self.blocked_since = None;
            self.refused.clear();
            self.abandoned.clear();
        }
        self.refused
            .retain(|id, epoch| metadata.partition(*id).is_some_and(|partition| partition.epoch == *epoch));
    }

    /// Returns the changes of a plan that are to be processed now.
    pub(super) fn current_batch<'a>(&self, plan: &'a ActivePlan) -> &'a [Change] {
        let remaining_changes = plan.changes.get(self.finished_change_count..).unwrap_or_default();
        // The limit is `CHANGES_PER_BATCH`, unless the simulator has lowered it with this knob.
        let batch_length_max = Knob::PartitionsPerStep.or(CHANGES_PER_BATCH);
        let batch_length = remaining_changes.len().min(batch_length_max);
        &remaining_changes[..batch_length]
    }

    /// Advances to the next batch of the plan, which is due at once. After the last batch, returns the command that ends the plan.
    pub(super) fn finish_batch(&mut self, now: Instant, plan: &ActivePlan) -> Option<Command> {
        self.finished_change_count += self.current_batch(plan).len();
        self.blocked_since = None;
        if self.finished_change_count < plan.changes.len() {
            self.next_check_at = now;
            return None;
        }
        Some(Command::FinishPlan { plan: plan.id })
    }

    /// Returns whether the plan skips a partition.
    pub(super) fn is_skipped_by_plan(&self, id: PartitionId) -> bool {
        self.refused.contains_key(&id) || self.abandoned.contains(&id)
    }

    pub(super) fn skipped_by_plan(&self) -> BTreeSet<PartitionId> {
        self.refused.keys().chain(&self.abandoned).copied().collect()
    }

    /// Records that a reassignment has failed. If the partition still has to move, the next search finds another way.
    pub(super) fn abandon_reassignment(&mut self, id: PartitionId) {
        self.repairs.remove(&id);
        self.exclude_from_plan(id);
    }

    /// Makes the plan, if there is one, skip a partition.
    pub(super) fn exclude_from_plan(&mut self, id: PartitionId) {
        if self.plan.is_some() {
            self.abandoned.insert(id);
        }
    }

    /// Records a refused reassignment, so that the plan does not try it again until the partition changes.
    pub(super) fn record_refusal(&mut self, command: &Command, refusal: &Refusal) {
        let is_transient =
            matches!(refusal, Refusal::PartitionEpochStale { .. } | Refusal::NodeIsNotActive(_));
        if let Command::StartReassignment { partition, epoch, .. } = command
            && !is_transient
        {
            self.repairs.remove(partition);
            self.refused.insert(*partition, *epoch);
        }
    }
}
