//! Scheduling of a plan: the order of its reassignments, and how many run concurrently.
//!
//! # The problem
//!
//! A plan may move thousands of replicas, which would saturate the network if they all moved at once. Partitions that
//! are one failure away from rejecting writes should be repaired first. Meanwhile the cluster keeps changing: nodes
//! fail, topics are deleted, and operators intervene.
//!
//! # Design
//!
//! A plan has one [`Change`] for each partition that moves. Only the plan is stored, not its progress. The next step is
//! always computed from the plan and the *current* state of each partition ([`Now`]), so neither a controller failover
//! nor a lost command affects the outcome.
//!
//! Each step changes one replica of a partition, and the next step starts when the new replica is in sync. There are
//! two exceptions. Outgoing replicas that are out of sync are all replaced in one step, because a step that kept one of
//! them could wait for it forever. And if a partition has too few replicas, all missing ones are added in one step.
//!
//! ```text
//!   plan: [1,2,3] → [4,5,3]     [1,2,3] ──start [4,2,3]──► [4,2,3] ──start [4,5,3]──► [4,5,3] done
//!   the same, 1 and 2 are down  [1,2,3] ──start [4,5,3]──► [4,5,3] done
//! ```
//!
//! If a partition has a replica that is in neither the source nor the target of its change, another command has
//! reassigned it. The scheduler skips such a partition and reports it as [stale](Schedule::stale).

use core::cmp::Reverse;

use serde::{Deserialize, Serialize};

use super::change::Change;
use crate::base::id::{NodeId, PartitionId};
use crate::base::sorted_map::SortedMap;

/// Limits on the number of replicas that are copied concurrently.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Limits {
    /// Maximum number of concurrent copies to one node, and separately from one node. It must be at least 1.
    pub per_node: u32,
    /// Maximum number of concurrent copies in the cluster. It must be at least 1.
    pub total: u32,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits { per_node: 2, total: 64 }
    }
}

/// Current state of a partition, as far as the scheduler needs it.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Now<'a> {
    /// Current replicas, including those that are being added.
    pub replicas: &'a [NodeId],
    /// Replicas that the current reassignment is adding.
    pub adding: &'a [NodeId],
    /// Whether a reassignment is in progress.
    pub is_reassigning: bool,
    /// The ISR.
    pub in_sync: &'a [NodeId],
    /// Minimum ISR size for committing records.
    pub min_in_sync: usize,
    /// Leader, from which new replicas are copied.
    pub leader: Option<NodeId>,
}

impl Now<'_> {
    /// Returns whether a partition has no replica to spare: some of its replicas are out of sync, and the loss of one
    /// more would stop its writes.
    fn is_at_risk(&self) -> bool {
        let replication_factor = self.replicas.len() - self.adding.len();
        self.in_sync.len() < replication_factor && self.in_sync.len() <= self.min_in_sync
    }
}

/// A reassignment to start.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Start {
    /// ID of the partition.
    pub partition: PartitionId,
    /// Target replicas of this step.
    pub target: Vec<NodeId>,
}

/// The next steps of a plan, and its progress.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Schedule {
    /// Reassignments to start now.
    pub start: Vec<Start>,
    /// Number of changes whose reassignment is in progress.
    pub under_way: usize,
    /// Number of changes that are waiting to start.
    pub waiting: usize,
    /// Number of changes that are done.
    pub done: usize,
    /// Partitions that are skipped, because they were deleted or reassigned by another command, have no leader to copy
    /// from, or would keep a replica that is out of sync.
    pub stale: Vec<PartitionId>,
    /// Whether some changes are held back in favor of partitions that are at risk, as defined for [`next`].
    pub is_paused: bool,
}

impl Schedule {
    /// Returns whether nothing is left to do.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.start.is_empty() && self.under_way == 0 && self.waiting == 0
    }
}

/// Progress of a change.
#[derive(Debug)]
pub(crate) enum ChangeProgress {
    /// The partition has the target replicas of the change.
    Done,
    /// A reassignment of the partition is in progress.
    UnderWay,
    /// Another command has moved the partition to a node that the change does not mention.
    Stale,
    /// The next reassignment is due, with these target replicas.
    NextStep(Vec<NodeId>),
}

/// Returns the next steps of a plan.
///
/// `state_of` returns the current state of a partition, or `None` if it does not exist.
///
/// A partition is *at risk* if it is under-replicated and its ISR is at or below the minimum size. While such a
/// partition is moving or can move, no other partition starts to copy a replica. A partition that the plan cannot
/// repair does not delay the others.
#[must_use]
pub fn next<'a>(
    changes: &[Change],
    state_of: impl Fn(PartitionId) -> Option<Now<'a>>,
    limits: Limits,
) -> Schedule {
    let mut stale = Vec::new();
    let mut done_count = 0;
    let mut unfinished_steps = Vec::new();
    for change in changes {
        let Some(state) = state_of(change.partition) else {
            stale.push(change.partition);
            continue;
        };
        match change_progress(change, &state) {
            ChangeProgress::Done => done_count += 1,
            ChangeProgress::UnderWay => unfinished_steps.push(Step {
                partition: change.partition,
                state,
                status: StepStatus::UnderWay,
            }),
            ChangeProgress::NextStep(target) if can_complete(&state, &target) => {
                let status = StepStatus::Ready { target };
                unfinished_steps.push(Step { partition: change.partition, state, status });
            }
            // A step that cannot complete would use up the limits and wait forever.
            ChangeProgress::Stale | ChangeProgress::NextStep(_) => stale.push(change.partition),
        }
    }
    let admit_all = &mut |_: PartitionId, _: &[NodeId]| true;
    Schedule { done: done_count, stale, ..select_steps(unfinished_steps, limits, admit_all) }
}

/// A reassignment that is in progress, or could start.
pub(crate) struct Step<'a> {
    pub(crate) partition: PartitionId,
    pub(crate) state: Now<'a>,
    pub(crate) status: StepStatus,
}

pub(crate) enum StepStatus {
    /// The reassignment is in progress, and only counts against the limits.
    UnderWay,
    /// The reassignment could start, with these target replicas.
    Ready { target: Vec<NodeId> },
}

/// A reassignment that could start.
struct ReadyStep<'a> {
    partition: PartitionId,
    state: Now<'a>,
    target: Vec<NodeId>,
}

/// Selects the steps that start now. Those of partitions at risk come first.
///
/// `admit` can veto each step that the limits allow. It gets the partition and the nodes that the step copies to.
/// The fields `done` and `stale` of the result are left to the caller.
pub(crate) fn select_steps(
    steps: Vec<Step<'_>>,
    limits: Limits,
    admit: &mut dyn FnMut(PartitionId, &[NodeId]) -> bool,
) -> Schedule {
    let mut schedule = Schedule::default();
    let mut copy_counts =
        CopyCounts { limits, total: 0, by_destination: SortedMap::new(), by_source: SortedMap::new() };
    let mut ready_steps = Vec::new();
    let mut is_any_at_risk = false;
    for Step { partition, state, status } in steps {
        // A partition without a leader has nothing to copy from, so holding back other partitions would not help it.
        if state.leader.is_some() && state.is_at_risk() {
            is_any_at_risk = true;
        }
        match status {
            StepStatus::Ready { target } => ready_steps.push(ReadyStep { partition, state, target }),
            StepStatus::UnderWay => {
                schedule.under_way += 1;
                for node in state.adding.iter().filter(|node| !state.in_sync.contains(node)) {
                    copy_counts.add(*node, state.leader);
                }
            }
        }
    }
    ready_steps.sort_by_key(|step| (Reverse(step.state.is_at_risk()), step.partition));
    for ReadyStep { partition, state, target } in ready_steps {
        let new_replicas: Vec<NodeId> =
            target.iter().copied().filter(|node| !state.replicas.contains(node)).collect();
        let is_held_back = is_any_at_risk && !state.is_at_risk() && !new_replicas.is_empty();
        if is_held_back {
            schedule.is_paused = true;
        }
        let exceeds_limits = new_replicas.iter().any(|node| !copy_counts.has_capacity(*node, state.leader));
        if is_held_back || exceeds_limits || !admit(partition, &new_replicas) {
            schedule.waiting += 1;
            continue;
        }
        for node in &new_replicas {
            copy_counts.add(*node, state.leader);
        }
        schedule.start.push(Start { partition, target });
    }
    schedule
}

/// Returns whether a reassignment can complete in the current state: there is a leader to copy from, and the replicas
/// that stay are in sync. A mere reordering of the replicas does not wait for any of them.
fn can_complete(state: &Now<'_>, target: &[NodeId]) -> bool {
    if state.leader.is_none() {
        return false;
    }
    let is_reordering = has_same_nodes(target, state.replicas);
    let mut kept_replicas = target.iter().filter(|node| state.replicas.contains(node));
    is_reordering || kept_replicas.all(|node| state.in_sync.contains(node))
}

/// Returns whether `distinct_nodes` lists the same nodes as `other_nodes`, in any order.
fn has_same_nodes(distinct_nodes: &[NodeId], other_nodes: &[NodeId]) -> bool {
    distinct_nodes.len() == other_nodes.len() && distinct_nodes.iter().all(|node| other_nodes.contains(node))
}

/// Returns the progress of a change, judging by the current state of its partition.
pub(crate) fn change_progress(change: &Change, state: &Now<'_>) -> ChangeProgress {
    let is_in_change = |node: &NodeId| change.from.contains(node) || change.to.contains(node);
    if !state.replicas.iter().all(is_in_change) {
        return ChangeProgress::Stale;
    }
    if state.is_reassigning {
        return ChangeProgress::UnderWay;
    }
    if state.replicas == change.to {
        return ChangeProgress::Done;
    }
    ChangeProgress::NextStep(next_target(change, state))
}

/// Returns the replicas after the next step of a change. An *outgoing* replica is one that `change.to` does not list.
fn next_target(change: &Change, state: &Now<'_>) -> Vec<NodeId> {
    let mut target = state.replicas.to_vec();
    let is_outgoing_and_out_of_sync =
        |node: &NodeId| !change.to.contains(node) && !state.in_sync.contains(node);
    let out_of_sync_count = state.replicas.iter().filter(|node| is_outgoing_and_out_of_sync(node)).count();
    // A step replaces all outgoing replicas that are out of sync, or else a single replica.
    let replaced_count = out_of_sync_count.max(1);
    for _ in 0..replaced_count {
        let incoming_node = change.to.iter().find(|node| !target.contains(node));
        let outgoing_position = target
            .iter()
            .position(is_outgoing_and_out_of_sync)
            .or_else(|| target.iter().position(|node| !change.to.contains(node)));
        match (incoming_node, outgoing_position) {
            (Some(node), Some(position)) => target[position] = *node,
            // Nothing is left to replace, so the partition grows.
            (Some(node), None) => target.push(*node),
            // Nothing is left to add, so all outgoing replicas are removed at once.
            (None, _) => target.clone_from(&change.to),
        }
    }
    // A partition with too few replicas gets all missing ones at once. Otherwise the target might be shorter than the
    // topic's minimum ISR size, and the command would be rejected.
    for node in &change.to {
        if target.len() < change.to.len() && !target.contains(node) {
            target.push(*node);
        }
    }
    // The step that adds the last replica also sets the final order.
    if has_same_nodes(&target, &change.to) {
        target.clone_from(&change.to);
    }
    target
}

/// Numbers of replicas that are being copied: in total, to each node, and from each node.
///
/// The source of a copy is the leader of the partition, or `None` while it has no leader.
struct CopyCounts {
    limits: Limits,
    total: u32,
    by_destination: SortedMap<NodeId, u32>,
    by_source: SortedMap<NodeId, u32>,
}

impl CopyCounts {
    /// Returns whether the limits allow one more copy.
    fn has_capacity(&self, destination: NodeId, source: Option<NodeId>) -> bool {
        let is_below_node_limit = |counts: &SortedMap<NodeId, u32>, node: NodeId| {
            counts.get(&node).copied().unwrap_or(0) < self.limits.per_node
        };
        self.total < self.limits.total
            && is_below_node_limit(&self.by_destination, destination)
            && source.is_none_or(|source| is_below_node_limit(&self.by_source, source))
    }

    fn add(&mut self, destination: NodeId, source: Option<NodeId>) {
        self.total += 1;
        *self.by_destination.entry(destination).or_insert(0) += 1;
        if let Some(source) = source {
            *self.by_source.entry(source).or_insert(0) += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::id::TopicId;
    use crate::base::primitives::to_usize;

    fn ids(numbers: &[u64]) -> Vec<NodeId> {
        numbers.iter().map(|number| NodeId::new(*number).unwrap()).collect()
    }

    fn partition(number: u32) -> PartitionId {
        PartitionId { topic: TopicId::new(9), number }
    }

    fn change(number: u32, from: &[u64], to: &[u64]) -> Change {
        Change { partition: partition(number), from: ids(from), to: ids(to) }
    }

    fn current_state(replicas: &[NodeId]) -> Now<'_> {
        Now {
            replicas,
            adding: &[],
            is_reassigning: false,
            in_sync: replicas,
            min_in_sync: 2,
            leader: replicas.first().copied(),
        }
    }

    fn targets(schedule: &Schedule) -> Vec<(u32, Vec<u64>)> {
        let values = |start: &Start| start.target.iter().map(|node| node.value()).collect();
        schedule.start.iter().map(|start| (start.partition.number, values(start))).collect()
    }

    /// Executes a plan: what is started is done at once. Returns each step's targets.
    fn execute(changes: &[Change], state: &mut [Vec<NodeId>], limits: Limits) -> Vec<Vec<(u32, Vec<u64>)>> {
        let mut steps = Vec::new();
        loop {
            let of = |partition: PartitionId| state.get(to_usize(partition.number));
            let schedule = next(changes, |partition| of(partition).map(|r| current_state(r)), limits);
            if schedule.start.is_empty() {
                assert!(schedule.is_finished(), "{schedule:?}");
                return steps;
            }
            steps.push(targets(&schedule));
            for start in schedule.start {
                state[to_usize(start.partition.number)] = start.target;
            }
        }
    }

    #[test]
    fn each_step_moves_one_replica_per_partition() {
        let changes = [change(0, &[1, 2, 3], &[4, 5, 3])];
        let mut state = [ids(&[1, 2, 3])];
        let steps = execute(&changes, &mut state, Limits::default());
        assert_eq!(steps, [[(0, vec![4, 2, 3])], [(0, vec![4, 5, 3])]]);
    }

    #[test]
    fn lost_replicas_are_replaced_in_one_step() {
        let changes = [change(0, &[1, 2, 3], &[4, 5, 3]), change(1, &[1, 2, 3], &[4, 5, 3])];
        let state = ids(&[1, 2, 3]);
        let now = |partition: PartitionId| {
            let in_sync = if partition.number == 0 { &state[2..] } else { &state[1..] };
            Some(Now { in_sync, ..current_state(&state) })
        };
        let schedule = next(&changes, now, Limits { per_node: 9, total: 9 });
        assert_eq!(targets(&schedule), [(0, vec![4, 5, 3]), (1, vec![4, 2, 3])]);
    }

    #[test]
    fn growing_shrinking_and_reordering_take_one_step() {
        let changes =
            [change(0, &[1, 2], &[1, 2, 3]), change(1, &[1, 2, 3], &[3]), change(2, &[1, 2], &[2, 1])];
        let mut state = [ids(&[1, 2]), ids(&[1, 2, 3]), ids(&[1, 2])];
        let steps = execute(&changes, &mut state, Limits { per_node: 1, total: 1 });
        assert_eq!(steps, [[(0, vec![1, 2, 3]), (1, vec![3]), (2, vec![2, 1])]]);
    }

    /// After a recovery a partition has one replica, and its topic may want two in sync.
    #[test]
    fn missing_replicas_are_added_in_one_step() {
        let changes = [change(0, &[4], &[7, 8])];
        let steps = execute(&changes, &mut [ids(&[4])], Limits::default());
        assert_eq!(steps, [[(0, vec![7, 8])]]);
    }

    #[test]
    fn no_node_copies_more_than_its_limit() {
        // All are led by node 1, and all go to node 9 or 8.
        let changes: Vec<Change> =
            (0..6).map(|number| change(number, &[1, 2], &[1, if number < 3 { 9 } else { 8 }])).collect();
        let state = ids(&[1, 2]);
        let start = |limits| next(&changes, |_| Some(current_state(&state)), limits).start.len();
        assert_eq!(start(Limits { per_node: 2, total: 9 }), 2, "node 1 is the source of all");
        assert_eq!(start(Limits { per_node: 9, total: 5 }), 5);
        // What is under way counts.
        let adding = ids(&[1, 2, 9]);
        let now = |partition: PartitionId| {
            Some(if partition.number == 0 {
                Now { adding: &adding[2..], is_reassigning: true, in_sync: &state, ..current_state(&adding) }
            } else {
                current_state(&state)
            })
        };
        let schedule = next(&changes, now, Limits { per_node: 2, total: 9 });
        assert_eq!((schedule.start.len(), schedule.under_way, schedule.waiting), (1, 1, 4));
    }

    #[test]
    fn at_risk_partition_pauses_other_moves() {
        let changes = [change(0, &[1, 2, 3], &[1, 2, 4]), change(1, &[1, 2, 3], &[1, 2, 4])];
        let state = ids(&[1, 2, 3]);
        let now = |partition: PartitionId| {
            let in_sync = if partition.number == 1 { &state[..2] } else { &state[..] };
            Some(Now { in_sync, ..current_state(&state) })
        };
        let schedule = next(&changes, now, Limits::default());
        assert_eq!(targets(&schedule), [(1, vec![1, 2, 4])]);
        assert!(schedule.is_paused);
        // While it moves, too: node 3 is gone, and node 4 is being given its replica.
        let moving = ids(&[1, 2, 4, 3]);
        let now = |partition: PartitionId| {
            let is_reassigning = true;
            let in_sync = &moving[..2];
            Some(if partition.number == 1 {
                Now { adding: &moving[2..3], is_reassigning, in_sync, ..current_state(&moving) }
            } else {
                current_state(&state)
            })
        };
        let schedule = next(&changes, now, Limits::default());
        assert_eq!((schedule.start.len(), schedule.waiting, schedule.is_paused), (0, 1, true));
        // A replica that is only being added is not missed.
        let added = ids(&[1, 2, 3, 4]);
        assert!(
            !Now { adding: &added[3..], in_sync: &added[..3], min_in_sync: 3, ..current_state(&added) }
                .is_at_risk()
        );
        // A single replica is never strained: there is none to wait for.
        let single = ids(&[1]);
        assert!(!Now { min_in_sync: 1, ..current_state(&single) }.is_at_risk());
    }

    #[test]
    fn leaderless_partition_does_not_consume_move_limit() {
        let changes = [change(0, &[1, 2], &[1, 3]), change(1, &[1, 2], &[1, 3])];
        let state = ids(&[1, 2]);
        let leader = |partition: PartitionId| (partition.number == 1).then(|| state[0]);
        let now = |partition: PartitionId| Some(Now { leader: leader(partition), ..current_state(&state) });
        let schedule = next(&changes, now, Limits { per_node: 1, total: 1 });
        assert_eq!((targets(&schedule), schedule.stale), (vec![(1, vec![1, 3])], vec![partition(0)]));
    }

    #[test]
    fn concurrently_reassigned_partition_is_skipped() {
        let changes = [change(0, &[1, 2], &[1, 3]), change(1, &[1, 2], &[1, 3])];
        let other = ids(&[1, 7]);
        let now = |partition: PartitionId| (partition.number == 0).then(|| current_state(&other));
        let schedule = next(&changes, now, Limits::default());
        assert_eq!(schedule.stale, [partition(0), partition(1)]);
        assert!(schedule.is_finished());
    }

    #[test]
    fn plan_with_a_waiting_change_is_not_finished() {
        let replicas = ids(&[1, 2]);
        let limits = Limits { per_node: 1, total: 0 };
        let schedule = next(&[change(0, &[1, 2], &[1, 3])], |_| Some(current_state(&replicas)), limits);
        assert_eq!(schedule, Schedule { waiting: 1, ..Schedule::default() });
        assert!(!schedule.is_finished());
    }
}
