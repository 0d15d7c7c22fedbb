//! Notices partitions that violate the [placement goal](super::goal), and starts a [search](super::search) for their repairs.
//!
//! A *repair* is a change of a partition's replicas. Repairs are kept in memory only, so they neither wait for an operator's plan
//! nor keep one from starting. Each search replaces them, and a new controller finds them again. Only the evacuation of a node is
//! submitted as a plan, if no plan is in progress, so that an operator can follow and cancel it.
//!
//! A *review* is the controller's periodic pass over the nodes and partitions. A node's *watch* is what the controller has observed
//! of it.

use std::collections::BTreeSet;

use super::goal::Goal;
use super::progress::PlanDraft;
use super::search::{Repairs, Search, SearchState, find_repairs};
use super::{Controller, NodeObservation};
use crate::base::id::NodeId;
use crate::base::time::Instant;
use crate::partition::metadata::Metadata;

/// Maximum number of partitions that one review compares with their topics.
const COMPARED_PARTITIONS_MAX: usize = 1024;
/// Number of heartbeat intervals between two searches, unless a node, a plan or a replication factor has changed.
const SEARCH_INTERVAL_HEARTBEATS: u32 = 10;

impl Controller {
    /// Makes the driver run all further searches, which otherwise run inside the review.
    pub(crate) fn delegate_repair_searches(&mut self) {
        if self.moves.search == SearchState::Inline {
            self.moves.search = SearchState::Idle;
        }
    }

    /// Discards the repairs, and looks for new ones in the next review.
    pub(crate) fn restart_repair_search(&mut self, now: Instant) {
        self.moves.discard_repairs(now);
    }

    /// Returns whether the driver should run a search.
    pub(crate) fn wants_repair_search(&self) -> bool {
        self.moves.search == SearchState::Requested
    }

    /// Returns the input of the requested search, if there is one, and marks that search as running.
    pub(crate) fn take_repair_search(&mut self, metadata: &Metadata) -> Option<Search> {
        if !self.wants_repair_search() {
            return None;
        }
        self.moves.search = SearchState::Running;
        Some(Search {
            goal: self.moves.goal.clone(),
            disks: self.disks.clone(),
            skipped_by_plan: self.moves.skipped_by_plan(),
            metadata: metadata.shallow_copy(),
        })
    }

    /// Adopts the result of the driver's search, unless its input has changed in the meantime.
    pub(crate) fn handle_repairs(&mut self, repairs: Repairs) {
        // A change of the input would have made the search `Outdated`.
        let is_input_unchanged = self.moves.search == SearchState::Running;
        self.moves.search = SearchState::Idle;
        if is_input_unchanged {
            self.adopt_repairs(repairs);
        }
    }

    /// Sets the *superseded* members: those whose place another node has taken. They are evacuated as soon as they are fenced.
    pub(crate) fn set_superseded(&mut self, nodes: BTreeSet<NodeId>) {
        self.moves.superseded = nodes;
    }

    /// Returns whether to evacuate a node: it is draining, has been fenced for too long, is superseded,
    /// or is not a member of the Raft group.
    pub(super) fn should_evacuate(
        &self,
        now: Instant,
        node: NodeId,
        metadata: &Metadata,
        observe_node: &dyn Fn(NodeId) -> NodeObservation,
    ) -> bool {
        let replace_after = self.settings.replace_after;
        let fenced_for = self.watches.get(&node).and_then(|watch| watch.fenced_for(now));
        let is_fetching_state = self.watches.get(&node).is_some_and(|watch| watch.fitness.lacks_state);
        let is_replacement_enabled = !replace_after.is_zero();
        let is_due_for_replacement = is_replacement_enabled
            && !is_fetching_state
            && fenced_for.is_some_and(|fenced_for| fenced_for >= replace_after);
        let is_draining = metadata.node(node).is_some_and(|record| record.is_draining);
        let is_superseded = fenced_for.is_some() && self.moves.superseded.contains(&node);
        is_draining || is_due_for_replacement || is_superseded || !observe_node(node).is_member
    }

    /// Compares some partitions with their topics, and begins a search if one is due.
    pub(super) fn reconcile_partitions(
        &mut self,
        now: Instant,
        metadata: &Metadata,
        observe_node: &dyn Fn(NodeId) -> NodeObservation,
    ) {
        let goal = self.derive_goal(now, metadata, observe_node);
        let have_evacuations_changed = goal.evacuating != self.moves.goal.evacuating;
        let has_new_plan = metadata.last_plan() != self.moves.last_plan;
        if have_evacuations_changed || has_new_plan {
            self.moves.discard_repairs(now);
        }
        if have_evacuations_changed && metadata.plan().is_none() {
            // The evacuation plan that awaits submission is for other nodes.
            self.moves.draft = None;
        }
        self.moves.goal = goal;
        self.moves.last_plan = metadata.last_plan();
        let is_submitting_or_reverting_plan = self.moves.draft.is_some()
            || metadata.plan().is_some_and(|plan| !plan.is_complete || plan.is_cancelled);
        let can_start_search = matches!(self.moves.search, SearchState::Inline | SearchState::Idle);
        if is_submitting_or_reverting_plan || !can_start_search || now < self.moves.next_search_at {
            return;
        }
        let needs_search = self.scan_for_needed_move(metadata);
        if !needs_search {
            return;
        }
        self.moves.next_search_at =
            now + self.settings.beat_interval.saturating_mul(SEARCH_INTERVAL_HEARTBEATS);
        if self.moves.search == SearchState::Inline {
            self.adopt_repairs(find_repairs(
                &self.moves.goal.compare_with(metadata),
                &self.disks,
                &self.moves.skipped_by_plan(),
            ));
        } else {
            self.moves.search = SearchState::Requested;
        }
    }

    /// Derives the placement goal from the current state of the nodes.
    fn derive_goal(
        &self,
        now: Instant,
        metadata: &Metadata,
        observe_node: &dyn Fn(NodeId) -> NodeObservation,
    ) -> Goal {
        let node_ids = || metadata.nodes().map(|(node, _)| node);
        let is_unavailable = |node: &NodeId| {
            let Some(watch) = self.watches.get(node) else { return false };
            let stuck_after = self.settings.plan_patience;
            let is_fenced_too_long =
                watch.fenced_for(now).is_some_and(|fenced_for| fenced_for >= stuck_after);
            // A node that is fetching its state is running, and will be unfenced afterwards.
            let is_fetching_state = watch.fitness.lacks_state;
            is_fenced_too_long && !is_fetching_state
        };
        Goal {
            evacuating: node_ids()
                .filter(|node| self.should_evacuate(now, *node, metadata, observe_node))
                .collect(),
            // The replicas on these nodes will not catch up soon.
            stuck: node_ids().filter(|node| is_unavailable(node) || self.disks.is_full(*node)).collect(),
            // A `replace_after` of zero disables all other automatic moves.
            is_evacuation_only: self.settings.replace_after.is_zero(),
        }
    }

    /// Returns whether a search is needed.
    ///
    /// Each call compares a limited number of partitions with the goal, and stops at the first that has to move. The next call
    /// begins with the partition at which this one has stopped.
    fn scan_for_needed_move(&mut self, metadata: &Metadata) -> bool {
        let goal = &self.moves.goal;
        if !self.moves.repairs.is_empty()
            || goal.evacuating.iter().any(|node| metadata.replica_count(*node) > 0)
        {
            return true;
        }
        let comparison = goal.compare_with(metadata);
        let first_id = || metadata.all_partitions().next().map(|(id, _)| id);
        let Some(start_id) = self.moves.next_to_compare.take().or_else(first_id) else { return false };
        for (compared_count, (id, partition)) in metadata.partitions_from(start_id).enumerate() {
            let needs_move = comparison.move_reason(id, partition).is_some();
            if needs_move || compared_count == COMPARED_PARTITIONS_MAX {
                self.moves.next_to_compare = Some(id);
                return needs_move;
            }
        }
        false
    }

    /// Replaces the repairs with the result of a search. An evacuation becomes the draft of a plan instead.
    fn adopt_repairs(&mut self, repairs: Repairs) {
        let Repairs { changes, is_plan: is_evacuation_plan } = repairs;
        self.moves.repairs.clear();
        // A node may have crashed since its last report, so it must respond again before a repair relies on it.
        self.disks.reset_liveness();
        if is_evacuation_plan {
            self.moves.draft = Some(PlanDraft { changes, has_begun: false });
        } else {
            self.moves.repairs.extend(changes.into_iter().map(|change| (change.partition, change)));
        }
    }
}
