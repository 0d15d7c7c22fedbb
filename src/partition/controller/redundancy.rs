//! Adds replicas to partitions that have fewer than their topics ask for, as after a recovery or a restore.
//!
//! This needs no plan: it only adds, so it never has to choose between partitions. It begins no copy while there is a plan, and
//! keeps to the same limits. Its progress is in the metadata, so a new controller continues it.
//!
//! - It chooses nodes that are active, have room and are not draining. It prefers other racks, and then
//!   the least load.
//! - It waits until the replicas have been missing, and the node has been active, for 20 heartbeat intervals.
//! - It skips a partition whose leader has damaged records, until they are repaired or deleted.
//! - `min_in_sync` applies again as soon as a copy begins, so writes to that partition block until enough new replicas
//!   have caught up.
//! - `partitioning.replace_after_s: 0` switches it off. `plan start` then adds the replicas.

use core::ops::Bound;
use core::time::Duration;
use std::collections::BTreeSet;

use super::moves::{cancellation, is_active};
use super::search::SearchState;
use super::{Controller, NodeObservation, Subject};
use crate::base::id::{NodeId, PartitionId};
use crate::base::primitives::{to_u64, to_usize};
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::partition::metadata::{Command, Metadata, NodeRecord, Partition};

/// Number of heartbeat intervals for which replicas must have been missing, and a node active, before it gets one.
const GRACE_BEATS: u32 = 20;
/// Maximum number of partitions that one review examines.
const EXAMINED_MAX: usize = 256;

/// The copies in progress, by the nodes that send and receive them.
#[derive(Default)]
struct Copies {
    total: usize,
    from: SortedMap<NodeId, u32>,
    to: SortedMap<NodeId, u32>,
}

impl Copies {
    fn count(&mut self, leader: Option<NodeId>, added: impl Iterator<Item = NodeId>) {
        for node in added {
            self.total += 1;
            *self.to.entry(node).or_default() += 1;
            leader.into_iter().for_each(|leader| *self.from.entry(leader).or_default() += 1);
        }
    }
}

impl Controller {
    /// Records that a node has damaged records of these partitions. A copy from it would never end, and hold up the others.
    pub(crate) fn note_damage(&mut self, node: NodeId, partitions: BTreeSet<PartitionId>, until: Instant) {
        self.redundancy.damaged.insert(node, (partitions, until));
    }

    fn is_damaged(&self, id: PartitionId, partition: &Partition) -> bool {
        let report = partition.leader.and_then(|leader| self.redundancy.damaged.get(&leader));
        report.is_some_and(|(partitions, _)| partitions.contains(&id))
    }

    /// Returns the commands that add missing replicas, and those that give up an addition which cannot end.
    pub(super) fn restore_redundancy(
        &mut self,
        now: Instant,
        metadata: &Metadata,
        observation: &dyn Fn(NodeId) -> NodeObservation,
    ) -> Vec<Command> {
        let is_short = !metadata.short().is_empty() || !metadata.short_and_moving().is_empty();
        self.redundancy.since = is_short.then(|| self.redundancy.since.unwrap_or(now));
        self.redundancy.damaged.retain(|_, (_, until)| now < *until);
        let is_planning = metadata.plan().is_some()
            || self.moves.draft.is_some()
            || matches!(self.moves.search, SearchState::Requested | SearchState::Running);
        // The metadata does not show a copy that is only proposed.
        let is_waiting = || self.in_progress.keys().any(|subject| matches!(subject, Subject::Partition(_)));
        let grace = self.settings.replace_after.min(self.settings.beat_interval.saturating_mul(GRACE_BEATS));
        let is_due = self.redundancy.since.is_some_and(|since| since + grace <= now) && !grace.is_zero();
        if !is_due || is_planning || is_waiting() {
            return Vec::new();
        }
        let (mut copies, mut commands) = (Copies::default(), Vec::new());
        for id in metadata.short_and_moving().iter().take(EXAMINED_MAX) {
            let Some(partition) = metadata.partition(*id) else { continue };
            copies.count(partition.leader, partition.adding());
            // The new replica counts towards `min_in_sync`, so records may be waiting for it.
            if self.is_damaged(*id, partition) || partition.adding().any(|node| !is_active(metadata, node)) {
                commands.extend(cancellation(*id, metadata));
            }
        }
        let has_room = |(node, _): &(NodeId, &NodeRecord)| {
            let watch = self.watches.get(node);
            watch.is_some_and(|it| it.active_for(now) >= Some(grace) && it.speed.delay < Duration::MAX)
                && !self.is_given_up(now, *node, metadata, observation)
        };
        let candidates: Vec<(NodeId, &NodeRecord)> = metadata.nodes().filter(has_room).collect();
        let later =
            (self.redundancy.after.take().map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        for (examined, id) in (1..).zip(metadata.short().range(later).take(EXAMINED_MAX)) {
            commands.extend(self.addition(*id, metadata, &candidates, &mut copies));
            self.redundancy.after = (examined == EXAMINED_MAX).then_some(*id);
        }
        commands
    }

    /// Returns the command that adds as many of the missing replicas of a partition as there are nodes for, if the limits allow it.
    fn addition(
        &self,
        id: PartitionId,
        metadata: &Metadata,
        candidates: &[(NodeId, &NodeRecord)],
        copies: &mut Copies,
    ) -> Option<Command> {
        let (partition, spec) = (metadata.partition(id)?, &metadata.topic(id.topic)?.spec);
        let (limits, leader) = (self.settings.limits, partition.leader?);
        let is_busy = |counts: &SortedMap<NodeId, u32>, node| {
            counts.get(&node).is_some_and(|it| *it >= limits.per_node)
        };
        if copies.total >= to_usize(limits.total)
            || is_busy(&copies.from, leader)
            || self.is_damaged(id, partition)
        {
            return None;
        }
        let target = target_of(partition, usize::from(spec.replicas), metadata, candidates, copies);
        let added = &target[partition.replicas.len()..];
        let is_enough = !added.is_empty() && target.len() >= usize::from(spec.min_in_sync);
        if !is_enough || added.iter().any(|node| is_busy(&copies.to, *node)) {
            return None;
        }
        copies.count(Some(leader), added.iter().copied());
        Some(Command::StartReassignment { partition: id, epoch: partition.epoch, target })
    }
}

/// Returns the replicas of a partition, followed by new ones: in the racks that have the fewest, on the nodes with the least load.
fn target_of(
    partition: &Partition,
    wanted: usize,
    metadata: &Metadata,
    candidates: &[(NodeId, &NodeRecord)],
    copies: &Copies,
) -> Vec<NodeId> {
    let mut target = partition.replicas.clone();
    while target.len() < wanted {
        let cost = |(node, record): &&(NodeId, &NodeRecord)| {
            let racks = target.iter().filter_map(|other| metadata.node(*other)?.rack.as_ref());
            let neighbours = racks.filter(|rack| Some(*rack) == record.rack.as_ref()).count();
            let load =
                to_u64(metadata.replica_count(*node)) + u64::from(copies.to.get(node).copied().unwrap_or(0));
            (neighbours, (load << u16::BITS) / u64::from(record.weight).max(1))
        };
        let free = candidates.iter().filter(|(node, _)| !target.contains(node));
        let Some((node, _)) = free.min_by_key(cost) else { break };
        target.push(*node);
    }
    target
}
