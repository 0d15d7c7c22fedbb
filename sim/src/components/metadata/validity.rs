//! A model of the commands that the metadata accepts.
//!
//! A command about a node carries in `seen` the version of the node's record that it is based on. That version must equal
//! the record's `changed`, unless the command changes nothing.

use std::collections::BTreeSet;

use rivven_cluster::id::{LogIndex, NodeId, PartitionId};
use rivven_cluster::partition::metadata::command::Registration;
use rivven_cluster::partition::metadata::{
    Alteration, Command, Election, FenceReason, Metadata, NodeRecord, NodeState, Partition, PlanPart,
    TopicSpec,
};
use rivven_cluster::partition::planner::Change;
use rivven_cluster::primitives::to_usize;

/// Feature level from which new replicas avoid draining nodes, and a new partition needs only a majority of active ones.
const DRAIN_AWARE_LEVEL: u16 = 7;

/// Maximum length of the name of a topic.
const TOPIC_NAME_BYTES_MAX: usize = 249;

/// Returns whether the metadata must accept a command.
///
/// The node, topic or partition that the command names must exist, and be in the epoch that the command expects.
pub(super) fn is_valid(metadata: &Metadata, command: &Command) -> bool {
    let node_in_epoch = |node, epoch| metadata.node(node).filter(|record| record.epoch == epoch);
    let partition_in_epoch = |id, epoch| metadata.partition(id).filter(|partition| partition.epoch == epoch);
    match *command {
        Command::RegisterNode(ref registration) => can_register(metadata, registration),
        Command::FenceNode { node, epoch, seen, reason } => {
            node_in_epoch(node, epoch).is_some_and(|record| can_fence(record, seen, reason))
        }
        Command::UnfenceNode { node, epoch, seen, applied: applied_index } => {
            node_in_epoch(node, epoch).is_some_and(|record| can_unfence(record, seen, applied_index))
        }
        Command::BeginShutdown { node, epoch, seen } => {
            let Some(record) = node_in_epoch(node, epoch) else { return false };
            let changes_nothing = record.state == NodeState::ShuttingDown;
            changes_nothing || (is_active(metadata, node) && record.changed == seen)
        }
        Command::SetDraining { node, seen, is_draining } => {
            let Some(record) = metadata.node(node) else { return false };
            let changes_nothing = record.is_draining == is_draining;
            record.changed == seen || changes_nothing
        }
        Command::SetShare { node, seen, weight, ref rack } => {
            let Some(record) = metadata.node(node) else { return false };
            let changes_nothing = record.weight == weight && record.rack == *rack;
            weight > 0 && (record.changed == seen || changes_nothing)
        }
        Command::DeregisterNode { node, epoch } => {
            let Some(record) = node_in_epoch(node, epoch) else { return false };
            record.state == NodeState::Fenced && metadata.partitions_of(node).count() == 0
        }
        Command::CreateTopic { ref spec, ref assignments } => match metadata.topic_named(&spec.name) {
            // Creating the same topic again is idempotent.
            Some((_, topic)) => topic.spec == *spec && topic.partitions.len() == assignments.len(),
            None => is_valid_spec(spec) && can_assign(metadata, spec, assignments),
        },
        Command::DeleteTopic { topic } => metadata.topic(topic).is_some(),
        Command::AddPartitions { topic: id, from: first_new_number, ref assignments } => {
            let Some(topic) = metadata.topic(id) else { return false };
            topic.partitions.len() == to_usize(first_new_number)
                && can_assign(metadata, &topic.spec, assignments)
        }
        Command::ConfigureTopic { topic: id, version, min_in_sync, .. } => {
            let Some(topic) = metadata.topic(id) else { return false };
            let valid_minimums = 1..=topic.spec.replicas;
            topic.version == version && min_in_sync.is_none_or(|minimum| valid_minimums.contains(&minimum))
        }
        Command::AlterPartition(ref alteration) => partition_in_epoch(alteration.partition, alteration.epoch)
            .is_some_and(|partition| can_alter_isr(metadata, partition, alteration)),
        // A batch is always accepted, and has a result for each alteration.
        Command::AlterPartitions(_) => true,
        Command::ElectLeader { partition: id, epoch, election } => {
            partition_in_epoch(id, epoch).is_some_and(|partition| can_elect(metadata, partition, election))
        }
        Command::StartReassignment { partition: id, epoch, ref target } => {
            let Some(topic) = metadata.topic(id.topic) else { return false };
            let Some(partition) = partition_in_epoch(id, epoch) else { return false };
            target.len() >= usize::from(topic.spec.min_in_sync)
                && can_reassign(metadata, id, partition, target)
        }
        Command::CancelReassignment { partition: id, epoch } => {
            let Some(partition) = partition_in_epoch(id, epoch) else { return false };
            let Some(reassignment) = &partition.reassignment else { return false };
            can_reassign(metadata, id, partition, &reassignment.original)
        }
        Command::SubmitPlan { part, ref changes, .. } => can_submit_plan(metadata, part, changes),
        Command::CancelPlan { plan } | Command::FinishPlan { plan } => {
            metadata.plan().is_some_and(|active_plan| active_plan.id == plan)
        }
        Command::SetFeatureLevel { from, to } => can_set_feature_level(metadata, from, to),
    }
}

fn can_fence(record: &NodeRecord, seen: LogIndex, reason: FenceReason) -> bool {
    let adds_disk_failure = reason == FenceReason::Disk && record.reason != FenceReason::Disk;
    let changes_nothing = record.state == NodeState::Fenced && !adds_disk_failure;
    record.changed == seen || changes_nothing
}

fn can_unfence(record: &NodeRecord, seen: LogIndex, applied_index: LogIndex) -> bool {
    // A node epoch is the log index of the node's registration.
    let has_applied_registration = applied_index.value() >= record.epoch.value();
    let changes_nothing = record.state == NodeState::Active;
    changes_nothing
        || (record.state == NodeState::Fenced && record.changed == seen && has_applied_registration)
}

fn can_set_feature_level(metadata: &Metadata, from: u16, to: u16) -> bool {
    let current_level = metadata.feature_level();
    if to == current_level {
        return true;
    }
    // `features` is the highest level that a node supports.
    let Some(supported_level) = metadata.nodes().map(|(_, node_record)| node_record.features).min() else {
        return false;
    };
    from == current_level && (current_level..=supported_level).contains(&to)
}

fn can_register(metadata: &Metadata, registration: &Registration) -> bool {
    let may_register = match metadata.node(registration.node) {
        Some(node_record) => {
            // `token` identifies a disk, and `boot` a process on that disk.
            let is_same_process =
                node_record.token == registration.token && node_record.boot == registration.boot;
            // A new process must name the node epoch of its predecessor in `known`.
            let replaces_fenced_process =
                registration.known == Some(node_record.epoch) && node_record.state == NodeState::Fenced;
            is_same_process || replaces_fenced_process
        }
        None => registration.known.is_none(),
    };
    may_register && registration.weight > 0 && registration.features >= metadata.feature_level()
}

/// `assignments` has the replica set of each new partition.
fn can_assign(metadata: &Metadata, spec: &TopicSpec, assignments: &[Vec<NodeId>]) -> bool {
    let is_available = |nodes: &Vec<NodeId>| {
        let active_count = nodes.iter().filter(|node| is_active(metadata, **node)).count();
        let required_count =
            if metadata.feature_level() >= DRAIN_AWARE_LEVEL { nodes.len() / 2 + 1 } else { nodes.len() };
        active_count >= required_count && nodes.iter().all(|node| accepts_new_replicas(metadata, *node))
    };
    !assignments.is_empty()
        && assignments.iter().all(|nodes| is_replica_set(nodes) && nodes.len() == usize::from(spec.replicas))
        && assignments.iter().all(is_available)
}

fn accepts_new_replicas(metadata: &Metadata, node: NodeId) -> bool {
    metadata
        .node(node)
        .is_some_and(|node_record| !node_record.is_draining || metadata.feature_level() < DRAIN_AWARE_LEVEL)
}

fn can_alter_isr(metadata: &Metadata, partition: &Partition, alteration: &Alteration) -> bool {
    let is_from_leader =
        partition.leader == Some(alteration.leader) && partition.leader_epoch == alteration.leader_epoch;
    let includes_leader = alteration.in_sync.contains(&(alteration.leader, alteration.node_epoch));
    // After an unclean election, the leader stays alone in the ISR until it reports its recovery.
    let may_have_followers = alteration.is_recovered || !partition.is_recovering;
    let are_all_admissible = alteration.in_sync.iter().all(|(node, epoch)| {
        let is_active_in_epoch = metadata
            .node(*node)
            .is_some_and(|node_record| node_record.epoch == *epoch && node_record.state == NodeState::Active);
        partition.replicas.contains(node)
            && is_active_in_epoch
            && (*node == alteration.leader || may_have_followers)
    });
    is_from_leader && includes_leader && are_all_admissible
}

fn can_elect(metadata: &Metadata, partition: &Partition, election: Election) -> bool {
    match election {
        Election::Preferred => partition.in_sync.contains(&partition.replicas[0]),
        Election::Designated(node) => partition.in_sync.contains(&node),
        Election::Unclean(node) => {
            partition.leader.is_none() && partition.replicas.contains(&node) && is_active(metadata, node)
        }
    }
}

/// New replicas must be on active nodes. Changing the target of a reassignment drops the replicas that only the previous
/// target had, which must leave enough complete copies.
fn can_reassign(metadata: &Metadata, id: PartitionId, partition: &Partition, target: &[NodeId]) -> bool {
    let original_replicas = match &partition.reassignment {
        Some(reassignment) => &reassignment.original,
        None => &partition.replicas,
    };
    let remaining_replicas = [target, original_replicas].concat();
    let mut active_complete_replicas = complete_replicas(partition);
    active_complete_replicas.retain(|node| is_active(metadata, *node));
    let min_in_sync = metadata.topic(id.topic).expect("the partition exists").spec.min_in_sync;
    let are_new_nodes_active =
        target.iter().all(|node| original_replicas.contains(node) || is_active(metadata, *node));
    let avoids_draining_nodes =
        target.iter().all(|node| partition.replicas.contains(node) || accepts_new_replicas(metadata, *node));
    let is_valid_target = is_replica_set(target) && are_new_nodes_active && avoids_draining_nodes;
    let remaining_complete_count =
        active_complete_replicas.iter().filter(|node| remaining_replicas.contains(node)).count();
    let required_complete_count = active_complete_replicas.len().min(usize::from(min_in_sync));
    let keeps_committed_records = partition.keeps_everything(&remaining_replicas);
    is_valid_target && keeps_committed_records && remaining_complete_count >= required_complete_count
}

/// A reassignment plan is submitted in parts, which must arrive in order.
fn can_submit_plan(metadata: &Metadata, part: PlanPart, changes: &[Change]) -> bool {
    let is_next_part = match part {
        PlanPart::First { last: previous_plan } => {
            metadata.plan().is_none() && previous_plan == metadata.last_plan()
        }
        PlanPart::Further { plan, from: submitted_count } => metadata.plan().is_some_and(|active_plan| {
            let accepts_parts = !active_plan.is_complete && !active_plan.is_cancelled;
            active_plan.id == plan && accepts_parts && active_plan.changes.len() == to_usize(submitted_count)
        }),
    };
    let earlier_changes: &[Change] = match metadata.plan() {
        Some(plan) => &plan.changes,
        None => &[],
    };
    let are_partitions_ascending =
        earlier_changes.iter().chain(changes).is_sorted_by(|a, b| a.partition < b.partition);
    let are_targets_valid = changes.iter().all(|change| is_replica_set(&change.to));
    is_next_part && are_partitions_ascending && are_targets_valid
}

pub(super) fn is_valid_spec(spec: &TopicSpec) -> bool {
    let is_reserved = ["", ".", ".."].contains(&spec.name.as_str());
    let has_valid_characters =
        spec.name.chars().all(|character| character.is_ascii_alphanumeric() || "._-".contains(character));
    let is_valid_name = !is_reserved && has_valid_characters && spec.name.len() <= TOPIC_NAME_BYTES_MAX;
    is_valid_name && (1..=spec.replicas).contains(&spec.min_in_sync)
}

/// Returns whether a list has at least one node, and no node twice.
pub(super) fn is_replica_set(nodes: &[NodeId]) -> bool {
    !nodes.is_empty() && BTreeSet::from_iter(nodes).len() == nodes.len()
}

pub(super) fn is_active(metadata: &Metadata, node: NodeId) -> bool {
    metadata.node(node).is_some_and(|node_record| node_record.state == NodeState::Active)
}

/// Returns the replicas that have every committed record: the ISR, and the eligible leader replicas of KIP-966.
pub(super) fn complete_replicas(partition: &Partition) -> Vec<NodeId> {
    [&partition.in_sync[..], &partition.eligible].concat()
}
