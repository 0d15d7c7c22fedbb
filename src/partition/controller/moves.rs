//! Submitting, carrying out and canceling plans. The controller also creates plans itself, to evacuate nodes.
//!
//! The progress of a plan is derived from the metadata in each review. The controller holds a plan in memory only until
//! all its parts are submitted. If it loses leadership before that, its successor cancels the incomplete plan after a
//! timeout, and creates a new one if necessary.

use std::collections::BTreeSet;

use super::search::{Search, SearchState, have_replicas, plan_evacuation};
use super::{Controller, NodeObservation, Subject};
use crate::base::id::{NodeId, PartitionEpoch, PartitionId};
use crate::base::knobs::Knob;
use crate::base::primitives::{saturating_u32, to_usize};
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::partition::metadata::{ActivePlan, Command, Metadata, NodeState, PLAN_PART, PlanPart};
use crate::partition::planner::{Change, steps};

/// Maximum number of reassignments that are started or canceled in one review.
const AT_ONCE: usize = 64;
/// Number of heartbeat intervals between two attempts to plan for nodes that are being evacuated.
const PLANS_EVERY: u32 = 10;

impl Controller {
    /// Makes the driver run all further searches.
    pub(crate) fn search_elsewhere(&mut self) {
        if self.moves.search == SearchState::Inline {
            self.moves.search = SearchState::Idle;
        }
    }

    /// Returns whether the driver should run a search.
    pub(crate) fn wants_search(&self) -> bool {
        self.moves.search == SearchState::Requested
    }

    /// Returns the requested search, once.
    pub(crate) fn take_search(&mut self, metadata: &Metadata) -> Option<Search> {
        if !self.wants_search() {
            return None;
        }
        self.moves.search = SearchState::Running;
        let given_up = self.moves.given_up.clone();
        Some(Search { given_up, absent: self.moves.absent.clone(), metadata: metadata.share() })
    }

    /// Accepts the result of the search.
    pub(crate) fn found(&mut self, changes: Vec<Change>) {
        self.moves.search = SearchState::Finished;
        self.moves.draft = (!changes.is_empty()).then_some((false, changes));
    }

    /// Sets the members that other nodes have replaced. They are evacuated as soon as they are fenced.
    pub(crate) fn set_superseded(&mut self, nodes: BTreeSet<NodeId>) {
        self.moves.superseded = nodes;
    }

    /// Returns whether to evacuate a node: it is draining, is not a member of the Raft group, has a successor, or was
    /// unavailable for too long.
    pub(super) fn is_given_up(
        &self,
        now: Instant,
        node: NodeId,
        metadata: &Metadata,
        observation: &dyn Fn(NodeId) -> NodeObservation,
    ) -> bool {
        let patience = self.settings.replace_after;
        let away = self.watches.get(&node).and_then(|watch| watch.fenced_for(now));
        let is_fetching = self.watches.get(&node).is_some_and(|watch| watch.speed.lacks_state);
        let is_replaced = !is_fetching && !patience.is_zero() && away.is_some_and(|away| away >= patience);
        let is_draining = metadata.node(node).is_some_and(|record| record.is_draining);
        let is_superseded = away.is_some() && self.moves.superseded.contains(&node);
        is_draining || is_replaced || is_superseded || !observation(node).is_member
    }

    pub(super) fn reconcile_plan(
        &mut self,
        now: Instant,
        metadata: &Metadata,
        observation: &dyn Fn(NodeId) -> NodeObservation,
    ) -> Vec<Command> {
        if now < self.moves.next_check {
            return Vec::new();
        }
        let Some(plan) = metadata.plan() else {
            self.moves.waits_since = None;
            // That a target of one plan was invalid says nothing about those of the next.
            self.moves.refused.clear();
            return self.begin_plan(now, metadata, observation).into_iter().collect();
        };
        if !plan.is_complete && !plan.is_cancelled {
            return self.continue_submission(now, plan).into_iter().collect();
        }
        self.moves.draft = None;
        // The cost of this grows with the length of the plan, so once per heartbeat interval is enough.
        self.moves.next_check = now + self.settings.beat_interval;
        if !plan.is_cancelled {
            return self.execute(now, plan, metadata);
        }
        let commands = cancel_reassignments(self.moves.part(plan), metadata);
        if !commands.is_empty() {
            return commands;
        }
        let last = self.moves.pass(now, plan);
        let is_asked = |subject: &Subject| matches!(subject, Subject::Partition(_));
        if !last.is_empty() && self.in_progress.keys().any(is_asked) {
            // A reassignment that was proposed before may still be committed. Start again, so that it is canceled,
            // too.
            self.moves.passed.2 = 0;
            return Vec::new();
        }
        last
    }

    /// Submits the first part of a new plan. If there is none, makes or requests one for the nodes that are being
    /// evacuated.
    fn begin_plan(
        &mut self,
        now: Instant,
        metadata: &Metadata,
        observation: &dyn Fn(NodeId) -> NodeObservation,
    ) -> Option<Command> {
        if matches!(self.moves.search, SearchState::Requested | SearchState::Running) {
            return None;
        }
        let is_given_up = |node: &NodeId| self.is_given_up(now, *node, metadata, observation);
        let given_up: BTreeSet<NodeId> = metadata.nodes().map(|(node, _)| node).filter(is_given_up).collect();
        let is_other = given_up != self.moves.given_up;
        if self.moves.search == SearchState::Finished {
            self.moves.search = SearchState::Idle;
            // The plan was computed for another set of nodes.
            self.moves.draft.take_if(|_| is_other);
        }
        let is_due = now >= self.moves.plans_at || is_other;
        if self.moves.draft.is_none() && is_due {
            self.moves.plans_at = now + self.settings.beat_interval.saturating_mul(PLANS_EVERY);
            let patience = Some(self.settings.plan_patience);
            let absent = self
                .watches
                .iter()
                .filter(|(_, watch)| !watch.speed.lacks_state && watch.fenced_for(now) >= patience);
            self.moves.absent = absent.map(|(node, _)| *node).collect();
            if self.moves.search == SearchState::Inline {
                let found = plan_evacuation(&given_up, &self.moves.absent, metadata);
                self.moves.draft = found.map(|changes| (false, changes));
            } else if have_replicas(&given_up, metadata) {
                self.moves.search = SearchState::Requested;
            }
            self.moves.given_up = given_up;
        }
        let (has_begun, changes) = self.moves.draft.as_ref()?;
        if *has_begun {
            // The plan was submitted in part and is not active any more, so it was canceled.
            self.moves.draft = None;
            return None;
        }
        let part = PlanPart::First { last: metadata.last_plan() };
        let is_last = changes.len() <= Knob::PlanPart.or(PLAN_PART);
        let changes = changes.iter().take(Knob::PlanPart.or(PLAN_PART)).cloned().collect();
        Some(Command::SubmitPlan { part, changes, is_last })
    }

    /// Continues an incomplete plan.
    ///
    /// If its changes match those that this controller has planned, it submits the next part. Otherwise the plan has
    /// another author. It is canceled when it has not grown for [`plan_patience`](super::Settings::plan_patience).
    fn continue_submission(&mut self, now: Instant, plan: &ActivePlan) -> Option<Command> {
        let cancel = Command::CancelPlan { plan: plan.id };
        let so_far = plan.changes.len();
        if let Some((has_begun, changes)) = &mut self.moves.draft
            && changes.len() > so_far
            && is_last_part(&plan.changes, &changes[..so_far])
        {
            *has_begun = true;
            let from = saturating_u32(so_far);
            let part = PlanPart::Further { plan: plan.id, from };
            let is_last = changes.len() - so_far <= Knob::PlanPart.or(PLAN_PART);
            let changes = changes.iter().skip(so_far).take(Knob::PlanPart.or(PLAN_PART)).cloned().collect();
            return Some(Command::SubmitPlan { part, changes, is_last });
        }
        self.moves.draft = None;
        let (id, length, since) = *self.moves.foreign_plan.get_or_insert((plan.id, so_far, now));
        if (id, length) != (plan.id, so_far) {
            self.moves.foreign_plan = Some((plan.id, so_far, now));
            return None;
        }
        (now.saturating_since(since) >= self.settings.plan_patience).then_some(cancel)
    }

    /// Starts the reassignments that may start, and ends the plan when nothing is left to do.
    fn execute(&mut self, now: Instant, plan: &ActivePlan, metadata: &Metadata) -> Vec<Command> {
        let is_as_it_was = |id: &PartitionId, epoch: &mut PartitionEpoch| {
            metadata.partition(*id).is_some_and(|partition| partition.epoch == *epoch)
        };
        self.moves.refused.retain(is_as_it_was);
        let changes = self.moves.part(plan);
        let is_refused = |id: PartitionId| self.moves.refused.contains_key(&id);
        let redirected = redirect(changes, metadata, self.settings.limits.per_node, is_refused);
        if !redirected.is_empty() {
            self.moves.waits_since = None;
            return redirected;
        }
        let schedule = schedule_part(changes, metadata, self.settings.limits, is_refused);
        let mut commands = Vec::new();
        // Changes that are held back in favor of another one do not count, however long that one copies.
        let mut is_waiting = is_stuck(changes, metadata);
        for start in &schedule.start {
            let Some(partition) = metadata.partition(start.partition) else { continue };
            let is_away =
                |node: &&NodeId| !partition.replicas.contains(*node) && !is_active(metadata, **node);
            if start.target.iter().any(|node| is_away(&node)) {
                is_waiting = true;
                continue;
            }
            if commands.len() < AT_ONCE {
                commands.push(Command::StartReassignment {
                    partition: start.partition,
                    epoch: partition.epoch,
                    target: start.target.clone(),
                });
            }
        }
        let is_over = commands.is_empty() && schedule.under_way == 0 && schedule.waiting == 0 && !is_waiting;
        if is_over {
            return self.moves.pass(now, plan);
        }
        if !is_waiting {
            self.moves.waits_since = None;
            return commands;
        }
        let since = *self.moves.waits_since.get_or_insert(now);
        if now.saturating_since(since) >= self.settings.plan_patience {
            // A new plan would probably fail for the same reason, so wait before making one.
            self.moves.plans_at = now + self.settings.plan_patience;
            return vec![Command::CancelPlan { plan: plan.id }];
        }
        commands
    }
}

/// Returns whether a reassignment in progress cannot complete, because a node that it needs is unavailable.
fn is_stuck(changes: &[Change], metadata: &Metadata) -> bool {
    let mut moving = changes.iter().filter_map(|change| metadata.partition(change.partition));
    moving.any(|partition| {
        let is_away = |node: &NodeId| !is_active(metadata, *node);
        let moves = partition.reassignment.as_deref();
        moves.is_some_and(|moves| partition.leader.is_none() || moves.target.iter().any(is_away))
    })
}

/// Redirects reassignments that wait for an unavailable node to available nodes, if the plan removes the unavailable
/// one.
///
/// `most` limits the redirected reassignments together with those that make progress. A reassignment cannot always be
/// canceled instead, since its new replicas may be among those that acknowledged records. For the same reason all
/// complete replicas stay until there are enough others. Then the plan continues from there.
fn redirect(
    changes: &[Change],
    metadata: &Metadata,
    most: u32,
    is_refused: impl Fn(PartitionId) -> bool,
) -> Vec<Command> {
    let is_away = |node: &&NodeId| !is_active(metadata, **node);
    let mut room = to_usize(most);
    let mut commands = Vec::new();
    for change in changes {
        let Some(partition) = metadata.partition(change.partition) else { continue };
        let Some(moves) = partition.reassignment.as_deref() else { continue };
        if !moves.target.iter().any(|node| is_away(&node)) {
            room = room.saturating_sub(1);
            continue;
        }
        let is_meant = moves.target == change.from && !is_refused(change.partition);
        if !is_meant || partition.leader.is_none() || change.to.iter().any(|node| is_away(&node)) {
            continue;
        }
        let mut target: Vec<NodeId> =
            partition.in_sync.iter().filter(|node| !is_away(node)).copied().collect();
        let others = change.to.iter().filter(|node| !partition.in_sync.contains(node));
        target.extend(others.take(change.to.len().saturating_sub(target.len())));
        let (partition, epoch) = (change.partition, partition.epoch);
        commands.push(Command::StartReassignment { partition, epoch, target });
    }
    commands.truncate(room);
    commands
}

pub(super) fn is_active(metadata: &Metadata, node: NodeId) -> bool {
    metadata.node(node).is_some_and(|record| record.state == NodeState::Active)
}

/// Cancels the reassignments in progress of a canceled plan.
fn cancel_reassignments(changes: &[Change], metadata: &Metadata) -> Vec<Command> {
    changes.iter().filter_map(|change| cancellation(change.partition, metadata)).take(AT_ONCE).collect()
}

/// Returns the command that cancels the reassignment of a partition.
pub(super) fn cancellation(id: PartitionId, metadata: &Metadata) -> Option<Command> {
    let partition = metadata.partition(id)?;
    let moves = partition.reassignment.as_deref()?;
    // A reassignment continues if canceling it could lose records.
    let cancel = Command::CancelReassignment { partition: id, epoch: partition.epoch };
    let may = partition.keeps_everything(&moves.original) && metadata.judge(&cancel).is_ok();
    may.then_some(cancel)
}

/// Checks that the last submitted part of a plan equals the same part of `changes`. The earlier parts were checked when
/// they were the last.
fn is_last_part(plan: &[Change], changes: &[Change]) -> bool {
    let before = plan.len().saturating_sub(Knob::PlanPart.or(PLAN_PART));
    changes[before..] == plan[before..]
}

/// Returns the progress of a plan and the reassignments that may start.
///
/// Partitions for which `is_refused` returns `true` are skipped, and reported as stale.
#[must_use]
pub fn schedule(
    plan: &ActivePlan,
    metadata: &Metadata,
    limits: steps::Limits,
    is_refused: impl Fn(PartitionId) -> bool,
) -> steps::Schedule {
    schedule_part(&plan.changes, metadata, limits, is_refused)
}

fn schedule_part(
    changes: &[Change],
    metadata: &Metadata,
    limits: steps::Limits,
    is_refused: impl Fn(PartitionId) -> bool,
) -> steps::Schedule {
    let looks = |id: PartitionId| {
        let partition = metadata.partition(id).filter(|_| !is_refused(id))?;
        let min_in_sync = partition.min_in_sync(metadata.topic(id.topic)?.spec.min_in_sync);
        Some((partition, partition.adding().collect::<Vec<NodeId>>(), min_in_sync))
    };
    let seen: SortedMap<PartitionId, _> =
        changes.iter().filter_map(|change| Some((change.partition, looks(change.partition)?))).collect();
    let now = |id: PartitionId| {
        let (partition, adding, min_in_sync) = seen.get(&id)?;
        Some(steps::Now {
            replicas: &partition.replicas,
            adding,
            is_reassigning: partition.reassignment.is_some(),
            in_sync: &partition.in_sync,
            min_in_sync: *min_in_sync,
            leader: partition.leader,
        })
    };
    steps::next(changes, now, limits)
}
