//! The state of a partition, and the steps that follow every change to it.
//!
//! A command changes only the fields that it targets. [`Partition::finalize_change`] then updates the others, in this
//! order (KIP-966, KIP-455):
//!
//! 1. Reassignment: it ends when all target replicas are in the ISR.
//! 2. Eligibility: while the ISR is below its minimum size, no record is committed. A replica that drops out of the ISR
//!    at that point still has every committed record, and remains *eligible* for election.
//! 3. Leader: the current leader if it can still lead, else the first ISR member, else an eligible replica, else none.
//! 4. Epochs: the partition epoch is incremented, and so is the leader epoch if the leader changed or a replica was
//!    removed.

use core::cmp::Reverse;
use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::Recovery;
use crate::base::id::{LeaderEpoch, NodeId, PartitionEpoch};
use crate::base::sorted_map::SortedMap;

/// Highest valid leader epoch or partition epoch. Each increment takes a log entry, so a higher one means corrupt data.
const EPOCH_MAX: u64 = u64::MAX / 2;

/// Simulated [effort](crate::base::effort) of creating, changing or deleting one partition.
pub(super) const PARTITION_CHANGE_EFFORT: u64 = 10;

/// The state of a partition in the metadata: its replicas, ISR, leader and epochs.
#[derive(Clone, Debug, Deserialize, Eq, Hash, PartialEq, Serialize)]
pub struct Partition {
    /// Nodes that have a replica, including replicas that are being added. The preferred leader comes first.
    pub replicas: Vec<NodeId>,
    /// The reassignment in progress, if there is one.
    pub reassignment: Option<Box<Reassignment>>,
    /// The ISR, in ascending order. Its members have every committed record, and a commit waits for all of them.
    pub in_sync: Vec<NodeId>,
    /// Replicas outside the ISR that have every committed record, in ascending order: the eligible leader replicas
    /// (ELR) of KIP-966. The list is empty unless the ISR is below its minimum size.
    pub eligible: Vec<NodeId>,
    /// Replicas that were in sync or eligible but may have lost records since, in ascending order: the "last known
    /// ELR" of KIP-966. An unclean election prefers them.
    pub doubted: Vec<NodeId>,
    /// Leader of the partition, if there is one.
    pub leader: Option<NodeId>,
    /// Leader epoch, which is incremented when the leader changes or a replica is removed.
    pub leader_epoch: LeaderEpoch,
    /// Partition epoch, which is incremented by every change to this state.
    pub epoch: PartitionEpoch,
    /// Whether the leader won an unclean election and has not yet reported its recovery.
    pub is_recovering: bool,
    /// Cause of the most recent leader change.
    pub why: Why,
}

/// A reassignment in progress. Until it completes, the partition has both the original and the target replicas.
#[derive(Clone, Debug, Deserialize, Eq, Hash, PartialEq, Serialize)]
pub struct Reassignment {
    /// Replicas before the reassignment.
    pub original: Vec<NodeId>,
    /// Replicas after the reassignment.
    pub target: Vec<NodeId>,
}

/// The cause of a partition's most recent leader change.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Hash, PartialEq, Serialize, thiserror::Error)]
#[non_exhaustive]
pub enum Why {
    /// The topic was created.
    #[error("since it was created")]
    Created,
    /// This node was fenced.
    #[error("since node {0} was fenced")]
    Fenced(NodeId),
    /// This node was unfenced.
    #[error("since node {0} was unfenced")]
    Unfenced(NodeId),
    /// This node began to shut down.
    #[error("since node {0} began to shut down")]
    ShuttingDown(NodeId),
    /// The partition was reassigned.
    #[error("since it was reassigned")]
    Reassigned,
    /// The leader changed the ISR.
    #[error("since its leader changed the ISR")]
    Altered,
    /// The topic's configuration was changed.
    #[error("since its topic was reconfigured")]
    Configured,
    /// The leader was elected on request.
    #[error("since it was elected on request")]
    Elected,
    /// The leader was chosen in an unclean election.
    #[error("since an unclean election: acknowledged records may be lost")]
    Unclean,
}

/// What [`Partition::finalize_change`] needs to know of the topic and the nodes.
pub(super) struct TopicRules<'a> {
    pub(super) min_in_sync: u16,
    /// Whether the topic allows unclean elections.
    pub(super) recovery: Recovery,
    /// Returns whether a node is active.
    pub(super) is_active: &'a dyn Fn(NodeId) -> bool,
}

/// Whether a change of a partition has elected a leader that may lack acknowledged records.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum ElectionSafety {
    /// The leader is unchanged, has every committed record, or there is none.
    Clean,
    /// The new leader may lack acknowledged records.
    Unclean,
}

impl Partition {
    /// Creates a partition whose replicas are all in sync, and whose first replica is the leader.
    pub(super) fn new(replicas: &[NodeId]) -> Partition {
        let mut in_sync = replicas.to_vec();
        in_sync.sort_unstable();
        Partition {
            replicas: replicas.to_vec(),
            reassignment: None,
            in_sync,
            eligible: Vec::new(),
            doubted: Vec::new(),
            leader: replicas.first().copied(),
            leader_epoch: LeaderEpoch::new(1),
            epoch: PartitionEpoch::new(1),
            is_recovering: false,
            why: Why::Created,
        }
    }

    /// Iterates over the nodes to which the current reassignment adds a replica.
    pub fn adding(&self) -> impl Iterator<Item = NodeId> {
        self.reassignment.iter().flat_map(|reassignment| {
            reassignment.target.iter().copied().filter(|node| !reassignment.original.contains(node))
        })
    }

    /// Iterates over the replicas that are out of sync although the partition has a leader. Replicas that a
    /// reassignment is adding do not count: the partition has never relied on them.
    pub(super) fn lagging_replicas(&self) -> impl Iterator<Item = NodeId> {
        let has_leader = self.leader.is_some();
        let is_lagging = move |node: &NodeId| has_leader && !self.in_sync.contains(node);
        self.original_replicas().iter().copied().filter(is_lagging)
    }

    /// Increments the count of each node that has a lagging replica of this partition.
    pub(super) fn add_to_lagging_counts(&self, counts: &mut SortedMap<NodeId, usize>) {
        for node in self.lagging_replicas() {
            *counts.entry(node).or_default() += 1;
        }
    }

    /// Undoes [`add_to_lagging_counts`](Partition::add_to_lagging_counts).
    pub(super) fn remove_from_lagging_counts(&self, counts: &mut SortedMap<NodeId, usize>) {
        for node in self.lagging_replicas() {
            let Some(count) = counts.get_mut(&node) else { continue };
            *count -= 1;
            if *count == 0 {
                counts.remove(&node);
            }
        }
    }

    /// Returns the effective minimum ISR size: the topic's minimum, capped at the number of replicas.
    ///
    /// A replica that is being added counts only once it has caught up, so that copying it does not block writes.
    #[must_use]
    pub fn min_in_sync(&self, topic_min_in_sync: u16) -> usize {
        let is_catching_up = |node: &NodeId| !self.in_sync.contains(node) && !self.eligible.contains(node);
        let catching_up_count = self.adding().filter(is_catching_up).count();
        usize::from(topic_min_in_sync).min(self.replicas.len() - catching_up_count)
    }

    /// Returns whether the ISR has its minimum size, in which case no replica outside of it stays eligible.
    ///
    /// Unlike [`min_in_sync`](Partition::min_in_sync), this minimum counts replicas that are still catching up,
    /// because all releases must compute the same state. The difference is safe: an ISR between the two minimums
    /// can commit only if no replica is eligible, so no eligible replica misses a commit.
    fn isr_meets_minimum(&self, topic_min_in_sync: u16) -> bool {
        self.in_sync.len() >= usize::from(topic_min_in_sync).min(self.replicas.len())
    }

    /// Returns the replicas that the partition has after its reassignment, or else its replicas.
    pub(crate) fn target_replicas(&self) -> &[NodeId] {
        self.reassignment.as_ref().map_or(&self.replicas, |reassignment| &reassignment.target)
    }

    /// Returns the replicas that the partition had before its reassignment, or else its replicas.
    pub(crate) fn original_replicas(&self) -> &[NodeId] {
        self.reassignment.as_ref().map_or(&self.replicas, |reassignment| &reassignment.original)
    }

    /// Returns whether keeping only `replicas` is safe for committed records.
    ///
    /// This is the case if one of them has every committed record, or if no replica at all is known to have them.
    #[must_use]
    pub fn keeps_everything(&self, replicas: &[NodeId]) -> bool {
        let complete_replicas = if self.in_sync.is_empty() { &self.eligible } else { &self.in_sync };
        complete_replicas.is_empty() || complete_replicas.iter().any(|node| replicas.contains(node))
    }

    /// Returns whether `replicas` includes enough replicas that have every committed record: the minimum ISR size, or
    /// all such replicas if there are fewer.
    ///
    /// Replicas on inactive nodes do not count: they may never come back, and must not block an operator who wants to
    /// replace them.
    pub(super) fn keeps_enough_copies(
        &self,
        replicas: &[NodeId],
        topic_min_in_sync: u16,
        is_active: impl Fn(NodeId) -> bool,
    ) -> bool {
        let complete_replicas = || self.in_sync.iter().chain(&self.eligible).filter(|node| is_active(**node));
        let kept_count = complete_replicas().filter(|node| replicas.contains(node)).count();
        let required_count = self.min_in_sync(topic_min_in_sync).min(complete_replicas().count());
        kept_count >= required_count
    }

    /// Marks that `node` may have lost records: it is neither in sync nor eligible any longer.
    pub(super) fn mark_possible_data_loss(&mut self, node: NodeId) {
        self.in_sync.retain(|listed_node| *listed_node != node);
        self.eligible.retain(|listed_node| *listed_node != node);
        insert_sorted(&mut self.doubted, node);
    }

    /// Updates the fields that depend on a change of this partition. `previous` is the state before the change.
    pub(super) fn finalize_change(
        &mut self,
        previous: &Partition,
        rules: &TopicRules<'_>,
        cause: Why,
    ) -> ElectionSafety {
        self.finish_reassignment_if_done();
        self.update_eligible(previous, rules);
        let election_safety = self.elect_if_needed(rules);
        // The election may have added the leader to an empty ISR, which is enough if the minimum is 1.
        if self.isr_meets_minimum(rules.min_in_sync) {
            self.clear_eligible_and_doubted();
        }
        let has_removed_replica = previous.replicas.iter().any(|node| !self.replicas.contains(node));
        if self.leader != previous.leader {
            self.why = cause;
        }
        if self.leader != previous.leader || has_removed_replica {
            self.leader_epoch = self.leader_epoch.next();
        }
        self.epoch = self.epoch.next();
        election_safety
    }

    /// Switches to the target replicas if all of them are in sync, and removes former replicas from the ISR.
    fn finish_reassignment_if_done(&mut self) {
        if let Some(Reassignment { target, .. }) = self.reassignment.as_deref()
            && target.iter().all(|node| self.in_sync.contains(node))
            && let Some(reassignment) = self.reassignment.take()
        {
            self.replicas = reassignment.target;
        }
        self.in_sync.retain(|node| self.replicas.contains(node));
    }

    /// Updates the eligible replicas. If the ISR is below its minimum size, the replicas that have just left it are
    /// eligible, because nothing is committed without them.
    fn update_eligible(&mut self, previous: &Partition, rules: &TopicRules<'_>) {
        if self.isr_meets_minimum(rules.min_in_sync) {
            self.clear_eligible_and_doubted();
            return;
        }
        for node in &previous.in_sync {
            insert_sorted(&mut self.eligible, *node);
        }
        let is_replica_outside_isr =
            |node: &NodeId| self.replicas.contains(node) && !self.in_sync.contains(node);
        self.eligible.retain(|node| is_replica_outside_isr(node) && !self.doubted.contains(node));
        self.doubted.retain(is_replica_outside_isr);
    }

    /// Clears both lists, which matter only while the ISR is below its minimum size.
    fn clear_eligible_and_doubted(&mut self) {
        self.eligible.clear();
        self.doubted.clear();
    }

    /// Elects a leader if the current one cannot lead. Only a topic with [`Recovery::Unclean`] elects a replica that is
    /// not eligible.
    fn elect_if_needed(&mut self, rules: &TopicRules<'_>) -> ElectionSafety {
        let can_lead = |node: &NodeId| (rules.is_active)(*node);
        let is_active_isr_member = |node: &NodeId| self.in_sync.contains(node) && can_lead(node);
        if self.leader.as_ref().is_some_and(is_active_isr_member) {
            return ElectionSafety::Clean;
        }
        self.leader = self.replicas.iter().copied().find(is_active_isr_member);
        // A replica outside the ISR is elected only if the ISR is empty.
        if !self.in_sync.is_empty() {
            return ElectionSafety::Clean;
        }
        let is_active_and_eligible = |node: &NodeId| self.eligible.contains(node) && can_lead(node);
        if let Some(node) = self.replicas.iter().copied().find(is_active_and_eligible) {
            self.make_sole_leader(node);
            return ElectionSafety::Clean;
        }
        // An eligible replica is waited for, even though its node is not active.
        if rules.recovery == Recovery::Unclean
            && self.eligible.is_empty()
            && let Some(node) = self.best_unclean_candidate(rules)
        {
            self.make_sole_leader(node);
            self.is_recovering = true;
            return ElectionSafety::Unclean;
        }
        // The partition has no leader.
        ElectionSafety::Clean
    }

    /// Returns the replica on an active node that probably has the most records.
    fn best_unclean_candidate(&self, rules: &TopicRules<'_>) -> Option<NodeId> {
        let candidates = self.replicas.iter().copied().filter(|node| (rules.is_active)(*node));
        // Doubted replicas come first, because they once had every record. Those that are being added come last. The key
        // sorts `false` before `true`.
        candidates.min_by_key(|node| {
            let is_doubted = self.doubted.contains(node);
            let is_being_added = self.adding().any(|added_node| added_node == *node);
            (Reverse(is_doubted), is_being_added)
        })
    }

    /// Makes `node` the leader, and the only replica in sync.
    pub(super) fn make_sole_leader(&mut self, node: NodeId) {
        self.leader = Some(node);
        self.in_sync = vec![node];
        self.eligible.retain(|listed_node| *listed_node != node);
        self.doubted.retain(|listed_node| *listed_node != node);
    }

    /// Checks the invariants of the partition. Returns a description of the first violation, if any.
    pub(super) fn check_invariants(
        &self,
        topic_min_in_sync: u16,
        is_active: impl Fn(NodeId) -> bool,
    ) -> Result<(), &'static str> {
        let is_strictly_ascending = |nodes: &[NodeId]| nodes.windows(2).all(|pair| pair[0] < pair[1]);
        let are_replicas = |nodes: &[NodeId]| nodes.iter().all(|node| self.replicas.contains(node));
        let mut sorted_replicas = self.replicas.clone();
        sorted_replicas.sort_unstable();
        if sorted_replicas.is_empty() || !is_strictly_ascending(&sorted_replicas) {
            return Err("it has no replicas, or two on one node");
        }
        for nodes in [&self.in_sync, &self.eligible, &self.doubted] {
            if !is_strictly_ascending(nodes) || !are_replicas(nodes) {
                return Err("a node that is in sync, eligible or doubted has no replica, or is listed twice");
            }
        }
        if self.in_sync.iter().any(|node| self.eligible.contains(node) || self.doubted.contains(node)) {
            return Err("a replica in sync is also listed as eligible");
        }
        if self.eligible.iter().any(|node| self.doubted.contains(node)) {
            return Err("an eligible replica is also listed as doubted");
        }
        if self.leader.is_some_and(|leader| !self.in_sync.contains(&leader)) {
            return Err("the leader is not in sync");
        }
        if self.leader.is_none() && !self.in_sync.is_empty() {
            return Err("it has replicas in sync, but no leader");
        }
        if self.leader.is_none() && self.eligible.iter().any(|node| is_active(*node)) {
            return Err("it has an eligible, active replica, but no leader");
        }
        if self.in_sync.iter().any(|node| !is_active(*node)) {
            return Err("a replica in sync is on a node that is not active");
        }
        if self.isr_meets_minimum(topic_min_in_sync) && !self.eligible.is_empty() {
            return Err("a replica is listed as eligible although enough are in sync");
        }
        if self.epoch.value() > EPOCH_MAX || self.leader_epoch.value() > EPOCH_MAX {
            return Err("its epoch exceeds the maximum");
        }
        if let Some(reassignment) = self.reassignment.as_deref() {
            let original_and_target: BTreeSet<&NodeId> =
                reassignment.target.iter().chain(&reassignment.original).collect();
            let replicas: BTreeSet<&NodeId> = self.replicas.iter().collect();
            if original_and_target != replicas {
                return Err("its replicas are not those before and after the reassignment");
            }
            let are_distinct = |nodes: &[NodeId]| nodes.iter().collect::<BTreeSet<_>>().len() == nodes.len();
            let has_nodes = !reassignment.target.is_empty() && !reassignment.original.is_empty();
            if !has_nodes || !are_distinct(&reassignment.target) || !are_distinct(&reassignment.original) {
                return Err("its reassignment names no nodes, or a node twice");
            }
        }
        Ok(())
    }
}

/// Inserts a node into a sorted list, unless it is already there.
pub(super) fn insert_sorted(nodes: &mut Vec<NodeId>, node: NodeId) {
    if let Err(position) = nodes.binary_search(&node) {
        nodes.insert(position, node);
    }
}
