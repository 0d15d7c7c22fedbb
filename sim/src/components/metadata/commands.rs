//! Generates metadata commands. Most are nearly valid, because they usually carry the current epochs.
//!
//! In each `match` on a draw, the width of an arm's range is its weight. A *record* is what the metadata stores about a node, a
//! topic or a partition. Small numbers are drawn from 0 on, so that some of them are invalid.
//!
//! The fuzz corpus depends on the order of the draws in [`random_command`], so further variations belong in [`mutate_fields`].
#![expect(deprecated, reason = "released programs use `Recovery::Balanced`")]

use rivven_cluster::id::{BootId, LogIndex, NodeEpoch, NodeId, PartitionId, Token, TopicId};
use rivven_cluster::partition::metadata::command::Registration;
use rivven_cluster::partition::metadata::{
    Alteration, Command, Election, FenceReason, Metadata, Partition, PlanPart, Recovery, TopicSpec,
};
use rivven_cluster::partition::planner::Change;
use rivven_cluster::partition::retention::Retention;
use rivven_cluster::rng::Stream;

use crate::cluster::world::identities::node_id;
use crate::kit::runtime::choice::{below, pick};

/// Number of nodes. Their IDs begin at 1.
pub(super) const NODE_COUNT: u64 = 5;
const TOPIC_NAME_BYTES_MAX: u64 = 249;

/// Draws any command. `last_index` is the index of the last command that was applied.
pub(super) fn random_command(rng: &mut Stream, metadata: &Metadata, last_index: LogIndex) -> Command {
    let node = random_node(rng);
    let node_epoch = random_node_epoch(rng, metadata, node);
    // The version of a node's record is the index of its last change. A command has to name the current one.
    let seen_version = match metadata.node(node) {
        Some(node_record) => node_record.changed,
        None => last_index,
    };
    match rng.below(20) {
        0..=2 => Command::RegisterNode(random_registration(rng, metadata, node)),
        3..=5 => Command::UnfenceNode { node, epoch: node_epoch, seen: seen_version, applied: last_index },
        6 => Command::FenceNode { node, epoch: node_epoch, seen: seen_version, reason: FenceReason::Dead },
        7 => Command::BeginShutdown { node, epoch: node_epoch, seen: seen_version },
        8 => Command::SetDraining { node, seen: seen_version, is_draining: rng.chance(1, 2) },
        9 => Command::SetShare { node, seen: seen_version, weight: random_below(rng, 3), rack: None },
        10 => Command::DeregisterNode { node, epoch: node_epoch },
        11 => Command::CreateTopic { spec: random_topic_spec(rng), assignments: random_assignments(rng) },
        12..=17 => random_topic_command(rng, metadata),
        _ => random_plan_command(rng, metadata),
    }
}

fn random_registration(rng: &mut Stream, metadata: &Metadata, node: NodeId) -> Registration {
    let node_record = metadata.node(node);
    // A token identifies a disk, and a boot ID a process. Both are 1 for a node that is not registered.
    let registered_token = node_record.map_or(1, |node_record| node_record.token.value());
    let registered_boot = node_record.map_or(1, |node_record| node_record.boot.value());
    let registered_epoch = node_record.map(|node_record| node_record.epoch);
    let expected_epoch =
        if registered_epoch.is_some() && !rng.chance(1, 8) { registered_epoch } else { None };
    let cleanly_ended_epoch =
        if registered_epoch.is_some() && rng.chance(1, 4) { registered_epoch } else { None };
    let is_durable = !rng.chance(1, 4);
    let weight = random_below(rng, 3);
    let rack = rng.chance(1, 2).then(|| random_rack(rng));
    let is_same_disk = rng.chance(3, 4);
    let token = if is_same_disk { registered_token } else { registered_token + 1 };
    let is_same_process = rng.chance(1, 2);
    let boot = if is_same_process { registered_boot } else { registered_boot.saturating_add(1) };
    let address = "node:1".parse().expect("a sound name");
    Registration {
        known: expected_epoch,
        ended: cleanly_ended_epoch,
        is_durable,
        weight,
        rack,
        ..Registration::new(node, Token::new(token), BootId::new(boot), address)
    }
}

fn random_topic_command(rng: &mut Stream, metadata: &Metadata) -> Command {
    let topic_count = metadata.topics().count();
    // A draw needs a positive bound. If there are no topics, the command deletes one that does not exist.
    let position = below(rng, topic_count.max(1));
    let Some((topic, topic_record)) = metadata.topics().nth(position) else {
        return Command::DeleteTopic { topic: TopicId::new(rng.below(3)) };
    };
    let partition_count = u32::try_from(topic_record.partitions.len()).expect("a few");
    match rng.below(16) {
        0 => Command::DeleteTopic { topic },
        // `from` is the number of partitions that the sender expects.
        1 => Command::AddPartitions { topic, from: partition_count, assignments: random_assignments(rng) },
        2 => Command::ConfigureTopic {
            topic,
            // One version in eight is too new.
            version: if rng.chance(7, 8) { topic_record.version } else { topic_record.version + 1 },
            min_in_sync: rng.chance(1, 2).then(|| random_below(rng, 4)),
            recovery: rng.chance(1, 2).then(|| random_recovery(rng)),
            retention: None,
        },
        _ => {
            let number = random_below(rng, u64::from(partition_count));
            random_partition_command(rng, metadata, PartitionId { topic, number })
        }
    }
}

fn random_partition_command(rng: &mut Stream, metadata: &Metadata, partition: PartitionId) -> Command {
    let partition_record = metadata.partition(partition).expect("the partition was drawn from its topic");
    let partition_epoch = partition_record.epoch;
    match rng.below(8) {
        0 => Command::ElectLeader { partition, epoch: partition_epoch, election: Election::Preferred },
        1 => Command::ElectLeader {
            partition,
            epoch: partition_epoch,
            election: Election::Designated(random_node(rng)),
        },
        2 => Command::ElectLeader {
            partition,
            epoch: partition_epoch,
            election: Election::Unclean(random_node(rng)),
        },
        3 => Command::StartReassignment { partition, epoch: partition_epoch, target: random_nodes(rng) },
        4 => Command::CancelReassignment { partition, epoch: partition_epoch },
        5 => {
            let alterations = (0..rng.below(3))
                .map(|_| random_alteration(rng, metadata, partition, partition_record))
                .collect();
            Command::AlterPartitions(alterations)
        }
        _ => Command::AlterPartition(random_alteration(rng, metadata, partition, partition_record)),
    }
}

/// Draws a proposal to shrink or expand the ISR. It usually comes from the partition's leader.
fn random_alteration(
    rng: &mut Stream,
    metadata: &Metadata,
    partition: PartitionId,
    partition_record: &Partition,
) -> Alteration {
    let node_epoch_of =
        |node: NodeId| metadata.node(node).map(|node_record| node_record.epoch).unwrap_or_default();
    let leader = match partition_record.leader {
        Some(leader) if !rng.chance(1, 8) => leader,
        Some(_) | None => random_node(rng),
    };
    let mut in_sync: Vec<NodeId> = partition_record.in_sync.clone();
    let shrinks_isr = rng.chance(1, 2);
    if shrinks_isr {
        in_sync.retain(|node| *node == leader || rng.chance(1, 2));
    } else {
        for node in &partition_record.replicas {
            if rng.chance(1, 2) {
                in_sync.push(*node);
            }
        }
        in_sync.sort_unstable();
        in_sync.dedup();
    }
    Alteration {
        partition,
        leader,
        node_epoch: node_epoch_of(leader),
        leader_epoch: partition_record.leader_epoch,
        epoch: partition_record.epoch,
        in_sync: in_sync.into_iter().map(|node| (node, node_epoch_of(node))).collect(),
        // Whether the leader has recovered from an unclean election.
        is_recovered: rng.chance(1, 4),
        // Whether the leader's earlier proposals become invalid, even if the ISR stays the same.
        voids_earlier: rng.chance(1, 8),
    }
}

/// Draws a command that submits or ends a reassignment plan, or sometimes one that sets the feature level.
fn random_plan_command(rng: &mut Stream, metadata: &Metadata) -> Command {
    let last_plan = metadata.last_plan();
    let is_plan_in_progress = metadata.plan().is_some();
    if is_plan_in_progress
        && let Some(plan) = last_plan
        && rng.chance(1, 2)
    {
        return match rng.below(3) {
            0 => Command::CancelPlan { plan },
            1 => Command::FinishPlan { plan },
            _ => Command::SetFeatureLevel { from: metadata.feature_level(), to: random_below(rng, 3) },
        };
    }
    let mut moved_partitions = Vec::new();
    for (partition, partition_record) in metadata.all_partitions() {
        if rng.chance(1, 2) {
            moved_partitions.push((partition, partition_record.replicas.clone()));
        }
    }
    let changes = moved_partitions
        .into_iter()
        .map(|(partition, from)| Change { partition, from, to: random_nodes(rng) })
        .collect();
    // A plan is submitted in parts. The first one names the previous plan.
    let is_last_part = rng.chance(3, 4);
    Command::SubmitPlan { part: PlanPart::First { last: last_plan }, changes, is_last: is_last_part }
}

fn random_topic_spec(rng: &mut Stream) -> TopicSpec {
    TopicSpec {
        name: format!("topic{}", rng.below(4)),
        replicas: random_below(rng, 4),
        min_in_sync: random_below(rng, 4),
        recovery: random_recovery(rng),
        retention: Retention::default(),
    }
}

pub(super) fn random_recovery(rng: &mut Stream) -> Recovery {
    match rng.below(3) {
        0 => Recovery::Manual,
        1 => Recovery::Balanced,
        _ => Recovery::Unclean,
    }
}

fn random_assignments(rng: &mut Stream) -> Vec<Vec<NodeId>> {
    (0..rng.below(4)).map(|_| random_nodes(rng)).collect()
}

/// Draws up to three consecutive nodes, or rarely the same node several times.
pub(super) fn random_nodes(rng: &mut Stream) -> Vec<NodeId> {
    let start = rng.below(NODE_COUNT);
    let count = rng.below(4);
    let repeats_one_node = rng.chance(1, 16);
    let stride = if repeats_one_node { 0 } else { 1 };
    (0..count).map(|position| node_id(1 + (start + position * stride) % NODE_COUNT)).collect()
}

pub(super) fn random_node(rng: &mut Stream) -> NodeId {
    NodeId::new(1 + rng.below(NODE_COUNT)).expect("not zero")
}

/// Changes fields of a command to values that [`random_command`] does not draw.
pub(super) fn mutate_fields(rng: &mut Stream, metadata: &Metadata, command: &mut Command) {
    match command {
        // `features` is the highest feature level that the node supports.
        Command::RegisterNode(registration) => registration.features = random_below(rng, 4),
        Command::FenceNode { reason, .. } => *reason = FenceReason::Disk,
        // The node has applied its own registration, whose index is its epoch, or is one entry short of it.
        Command::UnfenceNode { epoch, applied, .. } => {
            let lag = rng.below(2);
            *applied = LogIndex::new(epoch.value().saturating_sub(lag));
        }
        Command::SetShare { rack, .. } => *rack = Some(random_rack(rng)),
        Command::CreateTopic { spec, assignments } => {
            spec.name = random_unusual_topic_name(rng);
            // The other fields are valid, so that the name decides the result.
            spec.replicas = 1;
            spec.min_in_sync = 1;
            *assignments = vec![vec![random_node(rng)]];
        }
        Command::AlterPartition(alteration) => match rng.below(4) {
            0 => alteration.in_sync.retain(|_| rng.chance(1, 2)),
            1 => alteration.leader_epoch = alteration.leader_epoch.next(),
            2 => alteration.partition.number += 1,
            _ => {
                let node = random_node(rng);
                alteration.in_sync.push((node, random_node_epoch(rng, metadata, node)));
            }
        },
        Command::SubmitPlan { part, changes, is_last } => {
            changes.retain(|change| !change.to.is_empty());
            *is_last = rng.chance(1, 2);
            // Turn the command into a later part of the plan in progress.
            if let Some(plan) = metadata.plan() {
                let submitted_count = u32::try_from(plan.changes.len()).expect("a few");
                let leaves_gap = rng.chance(1, 8);
                let first_position = if leaves_gap { submitted_count + 1 } else { submitted_count };
                *part = PlanPart::Further { plan: plan.id, from: first_position };
                changes.retain(|_| rng.chance(1, 4));
            }
        }
        Command::DeregisterNode { .. } | Command::SetFeatureLevel { .. } => {
            *command = Command::SetFeatureLevel { from: random_below(rng, 3), to: random_below(rng, 4) };
        }
        // Simulated delays and duplicates already make the fields of these commands stale.
        Command::BeginShutdown { .. }
        | Command::SetDraining { .. }
        | Command::DeleteTopic { .. }
        | Command::AddPartitions { .. }
        | Command::ConfigureTopic { .. }
        | Command::AlterPartitions(_)
        | Command::ElectLeader { .. }
        | Command::StartReassignment { .. }
        | Command::CancelReassignment { .. }
        | Command::CancelPlan { .. }
        | Command::FinishPlan { .. } => {}
    }
}

/// Draws a name that repeats one character. It may be empty, have invalid characters, or be at the length limit or above it.
fn random_unusual_topic_name(rng: &mut Stream) -> String {
    let is_long = rng.chance(1, 4);
    let length = if is_long { TOPIC_NAME_BYTES_MAX + rng.below(2) } else { rng.below(4) };
    let character = *pick(rng, &[".", "-", "a", "/", "é"]);
    character.repeat(length.try_into().expect("a few"))
}

fn random_rack(rng: &mut Stream) -> String {
    format!("rack{}", rng.below(3))
}

/// Draws the node's current epoch, or sometimes one that is outdated or too new. An unregistered node has epoch 0.
fn random_node_epoch(rng: &mut Stream, metadata: &Metadata, node: NodeId) -> NodeEpoch {
    let current_epoch = metadata.node(node).map_or(0, |node_record| node_record.epoch.value());
    let epoch = match rng.below(16) {
        0 => current_epoch.saturating_sub(1),
        1 => current_epoch.saturating_add(1),
        _ => current_epoch,
    };
    NodeEpoch::new(epoch)
}

/// Draws from `0..bound`, as any integer type.
pub(super) fn random_below<N: TryFrom<u64, Error: core::fmt::Debug>>(rng: &mut Stream, bound: u64) -> N {
    N::try_from(rng.below(bound)).expect("a small number")
}
