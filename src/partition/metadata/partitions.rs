//! Commands for individual partitions: ISR changes, leader elections and reassignments.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::limits::PARTITIONS_ACCEPTED;
use super::node::NodeState;
use super::partition::{ElectionSafety, PARTITION_CHANGE_EFFORT, TopicRules};
use super::{Alteration, Command, Delta, Election, Metadata, Outcome, Partition, Reassignment, Refusal, Why};
use crate::base::effort;
use crate::base::id::{NodeId, PartitionEpoch, PartitionId};
use crate::base::primitives::{to_u64, to_usize};

impl Metadata {
    /// Changes the state of a partition, and updates everything that depends on it. The caller has checked the change.
    pub(super) fn change_partition(
        &mut self,
        id: PartitionId,
        cause: Why,
        edit: impl FnOnce(&mut Partition),
    ) {
        effort::spend(PARTITION_CHANGE_EFFORT);
        let Metadata { state, deltas, leaderless, reassigning, lagging_counts, partitions_by_node, .. } =
            self;
        let nodes = &state.nodes;
        let is_active =
            |node: NodeId| nodes.get(&node).is_some_and(|record| record.state == NodeState::Active);
        let Some(topic) = state.topics.get_mut(&id.topic) else { return };
        let topic = Arc::make_mut(topic);
        let rules = TopicRules {
            min_in_sync: topic.spec.min_in_sync,
            recovery: topic.spec.recovery,
            is_active: &is_active,
        };
        let partition_number = to_usize(id.number);
        let Some(partition) = topic.partitions.get_mut(partition_number) else { return };
        let previous = partition.clone();
        edit(partition);
        let election_safety = partition.finalize_change(&previous, &rules, cause);
        // Update the derived indexes.
        let removed_nodes = previous.replicas.iter().filter(|node| !partition.replicas.contains(node));
        for node in removed_nodes {
            if let Some(partitions) = partitions_by_node.get_mut(node) {
                partitions.remove(&id);
                if partitions.is_empty() {
                    partitions_by_node.remove(node);
                }
            }
        }
        let added_nodes = partition.replicas.iter().filter(|node| !previous.replicas.contains(node));
        for node in added_nodes {
            partitions_by_node.entry(*node).or_default().insert(id);
        }
        previous.remove_from_lagging_counts(lagging_counts);
        partition.add_to_lagging_counts(lagging_counts);
        if partition.reassignment.is_some() {
            reassigning.insert(id);
        } else {
            reassigning.remove(&id);
        }
        if partition.leader.is_none() {
            leaderless.insert(id);
        } else {
            leaderless.remove(&id);
        }
        deltas.push(Delta::Partition(id));
        if election_safety == ElectionSafety::Unclean {
            // The partition may have lost acknowledged records.
            deltas.push(Delta::MayHaveLost(id));
        }
    }

    /// Updates the eligible replicas and the leader of a partition after a change of its topic or of a node.
    pub(super) fn reevaluate_partition(&mut self, id: PartitionId, cause: Why) {
        let no_edit = |_: &mut Partition| ();
        self.change_partition(id, cause, no_edit);
    }

    /// Returns a partition if it has this partition epoch.
    fn partition_at_epoch(
        &self,
        id: PartitionId,
        expected_epoch: PartitionEpoch,
    ) -> Result<&Partition, Refusal> {
        let partition = self.partition(id).ok_or(Refusal::PartitionUnknown(id))?;
        if partition.epoch != expected_epoch {
            return Err(Refusal::PartitionEpochStale { current: partition.epoch });
        }
        Ok(partition)
    }

    /// Returns the configured minimum ISR size of a partition's topic. The partition must exist.
    fn topic_min_in_sync(&self, id: PartitionId) -> u16 {
        self.topic(id.topic).expect("the caller has found the partition").spec.min_in_sync
    }

    /// Validates a command, as the Raft leader does before it appends the command to the log.
    ///
    /// Canceling or replacing a reassignment removes the replicas that it added, and those may hold some of the
    /// `min_in_sync` copies of an acknowledged record. All releases must apply a command identically, so the leader
    /// checks this rule before it appends the command, and not when the command is applied. This is safe because the
    /// command carries the partition epoch that was checked, and has no effect at any other epoch.
    ///
    /// # Errors
    ///
    /// * [`Refusal::NoneInSync`] if too few replicas with every committed record would remain.
    /// * [`Refusal::PartitionUnknown`] or [`Refusal::PartitionEpochStale`] if the command does not match the partition.
    ///   This can also mean that the log has commands that this metadata has not applied yet.
    /// * [`Refusal::TooManyPartitions`] if the cluster would exceed [`PARTITIONS_ACCEPTED`].
    #[doc(alias = "validate")]
    pub fn judge(&self, command: &Command) -> Result<(), Refusal> {
        let (id, expected_epoch) = match command {
            Command::CreateTopic { assignments, .. } | Command::AddPartitions { assignments, .. } => {
                let partition_count = self.partition_count.saturating_add(assignments.len());
                if partition_count > PARTITIONS_ACCEPTED {
                    return Err(Refusal::TooManyPartitions(to_u64(partition_count)));
                }
                return Ok(());
            }
            Command::CancelReassignment { partition, epoch }
            | Command::StartReassignment { partition, epoch, .. } => (*partition, *epoch),
            Command::RegisterNode(_)
            | Command::FenceNode { .. }
            | Command::UnfenceNode { .. }
            | Command::BeginShutdown { .. }
            | Command::SetDraining { .. }
            | Command::SetShare { .. }
            | Command::DeregisterNode { .. }
            | Command::DeleteTopic { .. }
            | Command::ConfigureTopic { .. }
            | Command::AlterPartition(_)
            | Command::AlterPartitions(_)
            | Command::ElectLeader { .. }
            | Command::SubmitPlan { .. }
            | Command::CancelPlan { .. }
            | Command::FinishPlan { .. }
            | Command::SetFeatureLevel { .. } => return Ok(()),
        };
        let partition = self.partition_at_epoch(id, expected_epoch)?;
        let Some(reassignment) = partition.reassignment.as_deref() else { return Ok(()) };
        // A cancellation keeps only the original replicas. A new reassignment keeps those and its own target.
        let mut remaining_replicas = reassignment.original.clone();
        if let Command::StartReassignment { target, .. } = command {
            remaining_replicas.extend_from_slice(target);
        }
        let min_in_sync = self.topic_min_in_sync(id);
        let keeps_enough_copies =
            partition.keeps_enough_copies(&remaining_replicas, min_in_sync, |node| self.is_active(node));
        if keeps_enough_copies { Ok(()) } else { Err(Refusal::NoneInSync) }
    }

    /// Applies several ISR changes. Each is accepted or rejected on its own.
    pub(super) fn alter_isrs(&mut self, alterations: &[Alteration]) -> Outcome {
        Outcome::Each(alterations.iter().map(|alteration| self.alter_isr(alteration)).collect())
    }

    /// Applies an ISR change that the leader of the partition has proposed.
    pub(super) fn alter_isr(&mut self, alteration: &Alteration) -> Result<Outcome, Refusal> {
        effort::spend(1);
        let Alteration { partition: id, leader, node_epoch, leader_epoch, epoch: partition_epoch, .. } =
            *alteration;
        let node_record = self.node(leader).ok_or(Refusal::NodeUnknown(leader))?;
        if node_record.epoch != node_epoch {
            return Err(Refusal::NodeEpochStale { node: leader, current: Some(node_record.epoch) });
        }
        let partition = self.partition(id).ok_or(Refusal::PartitionUnknown(id))?;
        if partition.leader != Some(leader) || partition.leader_epoch != leader_epoch {
            return Err(Refusal::LeaderStale { leader: partition.leader, epoch: partition.leader_epoch });
        }
        if partition.epoch != partition_epoch {
            return Err(Refusal::PartitionEpochStale { current: partition.epoch });
        }
        let proposed_isr: BTreeSet<NodeId> = alteration.in_sync.iter().map(|(node, _)| *node).collect();
        if !proposed_isr.contains(&leader) {
            return Err(Refusal::NotInSync(leader));
        }
        let is_still_recovering = partition.is_recovering && !alteration.is_recovered;
        for (node, proposed_node_epoch) in &alteration.in_sync {
            let current_node_epoch = self.node(*node).map(|node_record| node_record.epoch);
            let is_valid_member = partition.replicas.contains(node)
                && self.is_active(*node)
                && current_node_epoch == Some(*proposed_node_epoch);
            // Until the leader has recovered from an unclean election, no follower can join the ISR.
            let joins_too_early = is_still_recovering && *node != leader;
            if !is_valid_member || joins_too_early {
                return Err(Refusal::NotInSync(*node));
            }
        }
        let in_sync: Vec<NodeId> = proposed_isr.into_iter().collect();
        let completes_recovery = partition.is_recovering && alteration.is_recovered;
        // A new partition epoch invalidates the leader's earlier proposals.
        let forces_new_epoch = alteration.voids_earlier;
        if partition.in_sync == in_sync && !completes_recovery && !forces_new_epoch {
            return Ok(Outcome::Same);
        }
        self.change_partition(id, Why::Altered, |partition| {
            partition.in_sync = in_sync;
            if completes_recovery {
                partition.is_recovering = false;
            }
        });
        Ok(Outcome::Changed)
    }

    pub(super) fn elect(
        &mut self,
        id: PartitionId,
        expected_epoch: PartitionEpoch,
        election: Election,
    ) -> Result<Outcome, Refusal> {
        let partition = self.partition_at_epoch(id, expected_epoch)?;
        let node = match election {
            // The preferred leader is the first replica.
            Election::Preferred => partition.replicas[0],
            Election::Designated(node) => node,
            Election::Unclean(node) => return self.elect_unclean(id, node),
        };
        if partition.leader == Some(node) {
            return Ok(Outcome::Same);
        }
        if !partition.in_sync.contains(&node) || !self.is_active(node) {
            return Err(Refusal::NotEligible(node));
        }
        self.change_partition(id, Why::Elected, |partition| partition.leader = Some(node));
        Ok(Outcome::Changed)
    }

    /// Elects a replica that may lack acknowledged records. The partition must have no leader.
    fn elect_unclean(&mut self, id: PartitionId, node: NodeId) -> Result<Outcome, Refusal> {
        let partition = self.partition(id).ok_or(Refusal::PartitionUnknown(id))?;
        if let Some(leader) = partition.leader {
            // The refusal means that a leader exists, so an unclean election is not needed.
            return Err(Refusal::IsEligible(leader));
        }
        if !partition.replicas.contains(&node) || !self.is_active(node) {
            return Err(Refusal::NotEligible(node));
        }
        self.change_partition(id, Why::Unclean, |partition| {
            partition.make_sole_leader(node);
            // The new leader may lack records of the eligible replicas. Their logs diverge, so they lose eligibility.
            for eligible_node in partition.eligible.clone() {
                partition.mark_possible_data_loss(eligible_node);
            }
            partition.is_recovering = true;
        });
        self.deltas.push(Delta::MayHaveLost(id));
        Ok(Outcome::Changed)
    }

    /// Starts a reassignment, or replaces the one in progress. The original replicas stay until all replicas of the
    /// target are in sync (KIP-455).
    pub(super) fn start_reassignment(
        &mut self,
        id: PartitionId,
        expected_epoch: PartitionEpoch,
        target: &[NodeId],
    ) -> Result<Outcome, Refusal> {
        let partition = self.partition_at_epoch(id, expected_epoch)?;
        let min_in_sync = self.topic_min_in_sync(id);
        let distinct_nodes: BTreeSet<&NodeId> = target.iter().collect();
        if distinct_nodes.len() != target.len() || target.len() < usize::from(min_in_sync) {
            // The target is invalid, and the refusal states its minimum size.
            return Err(Refusal::Target(min_in_sync));
        }
        let original_replicas = partition.original_replicas().to_vec();
        for node in target {
            if self.node(*node).is_none() {
                return Err(Refusal::NodeUnknown(*node));
            }
            if !original_replicas.contains(node) && !self.is_active(*node) {
                return Err(Refusal::NodeIsNotActive(*node));
            }
            // The same refusal covers a draining node.
            if !partition.replicas.contains(node) && self.refuses_new_replicas(*node) {
                return Err(Refusal::NodeIsNotActive(*node));
            }
        }
        if partition.reassignment.is_none() && partition.replicas == target {
            return Ok(Outcome::Same);
        }
        let outgoing_replicas = original_replicas.iter().filter(|node| !target.contains(node));
        let replicas: Vec<NodeId> = target.iter().chain(outgoing_replicas).copied().collect();
        let keeps_committed_records = partition.keeps_everything(&replicas);
        if !keeps_committed_records {
            return Err(Refusal::NoneInSync);
        }
        let target = target.to_vec();
        self.change_partition(id, Why::Reassigned, |partition| {
            partition.replicas = replicas;
            let is_same_set = target.len() == original_replicas.len()
                && target.iter().all(|node| original_replicas.contains(node));
            // A new order of the same replicas takes effect at once.
            partition.reassignment = if is_same_set {
                None
            } else {
                Some(Box::new(Reassignment { original: original_replicas, target }))
            };
        });
        Ok(Outcome::Changed)
    }

    pub(super) fn cancel_reassignment(
        &mut self,
        id: PartitionId,
        expected_epoch: PartitionEpoch,
    ) -> Result<Outcome, Refusal> {
        let partition = self.partition_at_epoch(id, expected_epoch)?;
        let reassignment = partition.reassignment.as_deref().ok_or(Refusal::NotReassigning)?;
        let keeps_committed_records = partition.keeps_everything(&reassignment.original);
        if !keeps_committed_records {
            return Err(Refusal::NoneInSync);
        }
        let original_replicas = reassignment.original.clone();
        self.change_partition(id, Why::Reassigned, |partition| {
            partition.reassignment = None;
            partition.replicas = original_replicas;
        });
        Ok(Outcome::Changed)
    }
}
