//! Generates metadata commands. Most are nearly valid, because they usually carry the current epochs.
//!
//! The fuzz corpus depends on the order of the draws in [`command`], so further variations belong in [`distort`].
#![expect(deprecated, reason = "released programs use `Recovery::Balanced`")]

use rivven_cluster::id::{BootId, LogIndex, NodeEpoch, NodeId, PartitionId, Token, TopicId};
use rivven_cluster::partition::metadata::command::Registration;
use rivven_cluster::partition::metadata::{
    Alteration, Command, Election, FenceReason, Metadata, Partition, PlanPart, Recovery, TopicSpec,
};
use rivven_cluster::partition::planner::Change;
use rivven_cluster::partition::retention::Retention;
use rivven_cluster::rng::Stream;

pub(super) fn command(draws: &mut Stream, metadata: &Metadata, index: LogIndex) -> Command {
    let node = any_node(draws);
    let record = metadata.node(node);
    let epoch = stale(draws, record.map_or(0, |record| record.epoch.value()));
    let epoch = NodeEpoch::new(epoch);
    let seen = record.map_or(index, |record| record.changed);
    match draws.below(20) {
        0..=2 => Command::RegisterNode(registration(draws, metadata, node)),
        3..=5 => Command::UnfenceNode { node, epoch, seen, applied: index },
        6 => Command::FenceNode { node, epoch, seen, reason: FenceReason::Dead },
        7 => Command::BeginShutdown { node, epoch, seen },
        8 => Command::SetDraining { node, seen, is_draining: draws.chance(1, 2) },
        9 => Command::SetShare { node, seen, weight: small(draws, 3), rack: None },
        10 => Command::DeregisterNode { node, epoch },
        11 => Command::CreateTopic { spec: spec(draws), assignments: assignments(draws) },
        12..=17 => about_a_topic(draws, metadata),
        _ => about_plans(draws, metadata),
    }
}

fn registration(draws: &mut Stream, metadata: &Metadata, node: NodeId) -> Registration {
    let record = metadata.node(node);
    let (token, boot) = record.map_or((1, 1), |record| (record.token.value(), record.boot.value()));
    let epoch = record.map(|record| record.epoch);
    let known = if epoch.is_some() && !draws.chance(1, 8) { epoch } else { None };
    let ended = if epoch.is_some() && draws.chance(1, 4) { epoch } else { None };
    Registration {
        known,
        ended,
        is_durable: !draws.chance(1, 4),
        weight: small(draws, 3),
        rack: draws.chance(1, 2).then(|| format!("rack{}", draws.below(3))),
        ..Registration::new(
            node,
            // One registration in four is from another disk.
            Token::new(token + draws.below(4) / 3),
            BootId::new(boot.saturating_add(draws.below(2))),
            "node:1".parse().expect("a sound name"),
        )
    }
}

fn about_a_topic(draws: &mut Stream, metadata: &Metadata) -> Command {
    let topics = u64::try_from(metadata.topics().count()).expect("a few");
    let chosen = usize::try_from(draws.below(topics.max(1))).expect("a few");
    let Some((topic, record)) = metadata.topics().nth(chosen) else {
        return Command::DeleteTopic { topic: TopicId::new(draws.below(3)) };
    };
    let partitions = u32::try_from(record.partitions.len()).expect("a few");
    match draws.below(16) {
        0 => Command::DeleteTopic { topic },
        1 => Command::AddPartitions { topic, from: partitions, assignments: assignments(draws) },
        2 => Command::ConfigureTopic {
            topic,
            // One version in eight is too new.
            version: record.version + small::<u32>(draws, 8) / 7,
            min_in_sync: draws.chance(1, 2).then(|| small(draws, 4)),
            recovery: draws.chance(1, 2).then(|| recovery(draws)),
            retention: None,
        },
        _ => {
            let number = small(draws, u64::from(partitions));
            about_a_partition(draws, metadata, PartitionId { topic, number })
        }
    }
}

fn about_a_partition(draws: &mut Stream, metadata: &Metadata, partition: PartitionId) -> Command {
    let Some(record) = metadata.partition(partition) else {
        return Command::DeleteTopic { topic: partition.topic };
    };
    let epoch = record.epoch;
    match draws.below(8) {
        0 => Command::ElectLeader { partition, epoch, election: Election::Preferred },
        1 => Command::ElectLeader { partition, epoch, election: Election::Designated(any_node(draws)) },
        2 => Command::ElectLeader { partition, epoch, election: Election::Unclean(any_node(draws)) },
        3 => Command::StartReassignment { partition, epoch, target: any_nodes(draws) },
        4 => Command::CancelReassignment { partition, epoch },
        5 => {
            let more = (0..draws.below(3)).map(|_| alteration(draws, metadata, partition, record)).collect();
            Command::AlterPartitions(more)
        }
        _ => Command::AlterPartition(alteration(draws, metadata, partition, record)),
    }
}

fn alteration(
    draws: &mut Stream,
    metadata: &Metadata,
    partition: PartitionId,
    record: &Partition,
) -> Alteration {
    let session = |node: NodeId| metadata.node(node).map(|node| node.epoch).unwrap_or_default();
    let leader = match record.leader {
        Some(leader) if !draws.chance(1, 8) => leader,
        _ => any_node(draws),
    };
    let mut in_sync: Vec<NodeId> = record.in_sync.clone();
    if draws.chance(1, 2) {
        in_sync.retain(|node| *node == leader || draws.chance(1, 2));
    } else {
        for node in &record.replicas {
            if draws.chance(1, 2) {
                in_sync.push(*node);
            }
        }
        in_sync.sort_unstable();
        in_sync.dedup();
    }
    Alteration {
        partition,
        leader,
        node_epoch: session(leader),
        leader_epoch: record.leader_epoch,
        epoch: record.epoch,
        in_sync: in_sync.into_iter().map(|node| (node, session(node))).collect(),
        is_recovered: draws.chance(1, 4),
        voids_earlier: draws.chance(1, 8),
    }
}

fn about_plans(draws: &mut Stream, metadata: &Metadata) -> Command {
    let last = metadata.last_plan();
    if metadata.plan().is_some()
        && let Some(plan) = last
        && draws.chance(1, 2)
    {
        return match draws.below(3) {
            0 => Command::CancelPlan { plan },
            1 => Command::FinishPlan { plan },
            _ => Command::SetFeatureLevel { from: metadata.feature_level(), to: small(draws, 3) },
        };
    }
    let mut moved = Vec::new();
    for (partition, record) in metadata.all_partitions() {
        if draws.chance(1, 2) {
            moved.push((partition, record.replicas.clone()));
        }
    }
    let changes =
        moved.into_iter().map(|(partition, from)| Change { partition, from, to: any_nodes(draws) }).collect();
    Command::SubmitPlan { part: PlanPart::First { last }, changes, is_last: draws.chance(3, 4) }
}

fn spec(draws: &mut Stream) -> TopicSpec {
    TopicSpec {
        name: format!("topic{}", draws.below(4)),
        replicas: small(draws, 4),
        min_in_sync: small(draws, 4),
        recovery: recovery(draws),
        retention: Retention::default(),
    }
}

pub(super) fn recovery(draws: &mut Stream) -> Recovery {
    match draws.below(3) {
        0 => Recovery::Manual,
        1 => Recovery::Balanced,
        _ => Recovery::Unclean,
    }
}

fn assignments(draws: &mut Stream) -> Vec<Vec<NodeId>> {
    (0..draws.below(4)).map(|_| any_nodes(draws)).collect()
}

pub(super) fn any_nodes(draws: &mut Stream) -> Vec<NodeId> {
    let first = draws.below(5);
    let count = draws.below(4);
    // Mostly without duplicates.
    let step = if draws.chance(1, 16) { 0 } else { 1 };
    (0..count).filter_map(|place| NodeId::new(1 + (first + place * step) % 5)).collect()
}

pub(super) fn any_node(draws: &mut Stream) -> NodeId {
    NodeId::new(1 + draws.below(5)).expect("not zero")
}

/// Changes one field of a command to a value that [`command`] does not draw.
pub(super) fn distort(draws: &mut Stream, metadata: &Metadata, command: &mut Command) {
    match command {
        Command::RegisterNode(registration) => registration.features = small(draws, 4),
        Command::FenceNode { reason, .. } => *reason = FenceReason::Disk,
        Command::UnfenceNode { epoch, applied, .. } => {
            *applied = LogIndex::new(epoch.value().saturating_sub(draws.below(2)));
        }
        Command::SetShare { rack, .. } => *rack = Some(format!("rack{}", draws.below(3))),
        Command::CreateTopic { spec, assignments } => {
            let letters = if draws.chance(1, 4) { draws.between(249, 251) } else { draws.below(4) };
            spec.name = [".", "-", "a", "/", "é"][small::<usize>(draws, 5)]
                .repeat(letters.try_into().expect("a few"));
            spec.replicas = 1;
            spec.min_in_sync = 1;
            *assignments = vec![vec![any_node(draws)]];
        }
        Command::AlterPartition(alteration) => match draws.below(4) {
            0 => alteration.in_sync.retain(|_| draws.chance(1, 2)),
            1 => alteration.leader_epoch = alteration.leader_epoch.next(),
            2 => alteration.partition.number += 1,
            _ => {
                let node = any_node(draws);
                let session = metadata.node(node).map_or(0, |record| record.epoch.value());
                alteration.in_sync.push((node, NodeEpoch::new(stale(draws, session))));
            }
        },
        Command::SubmitPlan { part, changes, is_last } => {
            changes.retain(|change| !change.to.is_empty());
            *is_last = draws.chance(1, 2);
            if let Some(plan) = metadata.plan() {
                let submitted = u32::try_from(plan.changes.len()).expect("a few");
                let from = if draws.chance(1, 8) { submitted + 1 } else { submitted };
                *part = PlanPart::Further { plan: plan.id, from };
                changes.retain(|_| draws.chance(1, 4));
            }
        }
        Command::DeregisterNode { .. } | Command::SetFeatureLevel { .. } => {
            *command = Command::SetFeatureLevel { from: small(draws, 3), to: small(draws, 4) };
        }
        // Delays and duplicates make the fields of these commands stale.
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

/// Returns the number, or sometimes one that is outdated or too new.
fn stale(draws: &mut Stream, number: u64) -> u64 {
    match draws.below(16) {
        0 => number.saturating_sub(1),
        1 => number.saturating_add(1),
        _ => number,
    }
}

pub(super) fn small<N: TryFrom<u64, Error: core::fmt::Debug>>(draws: &mut Stream, bound: u64) -> N {
    N::try_from(draws.below(bound)).expect("a small number")
}
