//! Draws the administrator's commands, which change the topics and nodes of a simulated cluster.
//!
//! A command is based on the metadata of some node, which may be outdated. So some of the commands make sense and others do
//! not, and the cluster must handle both.
#![expect(deprecated, reason = "released programs use `Recovery::Balanced`")]

use rivven_cluster::id::{NodeId, PartitionId, TopicId};
use rivven_cluster::partition::metadata::{
    Command, Election, FEATURE_LEVEL, Metadata, Partition, PlanPart, Recovery, TopicSpec,
};
use rivven_cluster::partition::planning;
use rivven_cluster::partition::retention::Retention;
use rivven_cluster::rng::Stream;

use crate::cluster::app::names::FIRST_TOPIC;
use crate::kit::runtime::choice::{below, pick};

/// Maximum number of topics, besides the large one.
const TOPICS_MAX: u64 = 3;

/// Number of partitions beyond which a topic is not extended.
const PARTITIONS_MAX: u32 = 12;
/// Maximum number of replicas of a partition.
pub(super) const REPLICAS_MAX: usize = 3;

/// Number of nodes from which one is drawn for a change of weight. A draw beyond the last node yields no command.
const SAMPLED_NODES_MAX: usize = 8;
/// Name of the topic with many partitions, in runs that have one.
const LARGE_TOPIC: &str = "large";

/// Draws the next command for a cluster with this metadata.
pub fn draw_command(metadata: &Metadata, rng: &mut Stream) -> Option<Command> {
    let sampled_partition = metadata.all_partitions().nth(below(rng, metadata.partitions().max(1)));
    let sampled_topic = sampled_partition.map(|(id, _)| id.topic);
    match rng.below(16) {
        0..=2 => create_random_topic(metadata, format!("topic-{}", rng.below(TOPICS_MAX)), rng),
        3 if rng.below(3) == 0 => Some(Command::DeleteTopic { topic: sampled_topic? }),
        3 | 4 => {
            // The first topic is extended more often than the others.
            let first_topic = match metadata.topic_named(FIRST_TOPIC) {
                Some((id, _)) if rng.chance(1, 2) => Some(id),
                Some(_) | None => None,
            };
            add_partition(metadata, first_topic.unwrap_or(sampled_topic?))
        }
        5 | 6 => toggle_draining(metadata, rng),
        7 => plan(metadata),
        8 if rng.below(2) == 0 => Some(Command::CancelPlan { plan: metadata.plan()?.id }),
        9 => {
            let (partition, record) = sampled_partition?;
            clean_election(partition, record, rng)
        }
        10 | 11 => {
            let (partition, record) = sampled_partition?;
            reassign(metadata, partition, record, rng)
        }
        12 => change_weight(metadata, rng),
        13 => unclean_election(metadata, rng),
        14 => change_settings(metadata, sampled_topic?, rng),
        15 => {
            let current_level = metadata.feature_level();
            (current_level < FEATURE_LEVEL)
                .then_some(Command::SetFeatureLevel { from: current_level, to: FEATURE_LEVEL })
        }
        _ => None,
    }
}

/// Elects the preferred replica of a partition, or a random one.
fn clean_election(partition: PartitionId, record: &Partition, rng: &mut Stream) -> Option<Command> {
    let node = random_node(&record.replicas, rng)?;
    let election = if rng.chance(1, 4) { Election::Preferred } else { Election::Designated(node) };
    Some(Command::ElectLeader { partition, epoch: record.epoch, election })
}

/// Elects any replica of a leaderless partition. Only an operator does that, because it may lack acknowledged records.
fn unclean_election(metadata: &Metadata, rng: &mut Stream) -> Option<Command> {
    let partition = metadata.leaderless().next()?;
    let record = metadata.partition(partition)?;
    let election = Election::Unclean(random_node(&record.replicas, rng)?);
    Some(Command::ElectLeader { partition, epoch: record.epoch, election })
}

/// Changes the weight of a random node in the placement of replicas.
fn change_weight(metadata: &Metadata, rng: &mut Stream) -> Option<Command> {
    let (node, record) = metadata.nodes().nth(below(rng, SAMPLED_NODES_MAX))?;
    let weight = u32::try_from(rng.between(1, 4)).ok()?;
    Some(Command::SetShare { node, seen: record.changed, weight, rack: record.rack.clone() })
}

/// Changes a random subset of the settings of a topic.
fn change_settings(metadata: &Metadata, topic: TopicId, rng: &mut Stream) -> Option<Command> {
    let version = metadata.topic(topic)?.version;
    let new_min_in_sync = rng.between(1, 3);
    let min_in_sync = if rng.chance(3, 4) { u16::try_from(new_min_in_sync).ok() } else { None };
    let retention = rng.chance(1, 2).then(|| random_retention(rng));
    let recovery =
        rng.chance(1, 6).then(|| *pick(rng, &[Recovery::Manual, Recovery::Balanced, Recovery::Unclean]));
    Some(Command::ConfigureTopic { topic, version, min_in_sync, recovery, retention })
}

/// Draws the number of replicas of a partition.
fn random_replica_count(rng: &mut Stream) -> usize {
    *pick(rng, &[1, 2, REPLICAS_MAX, REPLICAS_MAX, REPLICAS_MAX, REPLICAS_MAX, REPLICAS_MAX, REPLICAS_MAX])
}

fn random_node(nodes: &[NodeId], rng: &mut Stream) -> Option<NodeId> {
    (!nodes.is_empty()).then(|| *pick(rng, nodes))
}

/// Draws the command that creates a topic with this name.
pub(super) fn create_random_topic(metadata: &Metadata, name: String, rng: &mut Stream) -> Option<Command> {
    let partition_count = u32::try_from(rng.between(1, 6)).ok()?;
    let replica_count = metadata.nodes().count().min(random_replica_count(rng));
    let replicas = u16::try_from(replica_count).ok()?;
    let assignments = planning::assign(metadata, &name, (0, partition_count), replicas).ok()?;
    let retention = random_retention(rng);
    let recovery = if rng.chance(1, 10) { Recovery::Unclean } else { Recovery::Manual };
    let spec = TopicSpec { name, replicas, min_in_sync: replicas / 2 + 1, recovery, retention };
    Some(Command::CreateTopic { spec, assignments })
}

/// Returns the command that creates the large topic, unless the topic exists.
pub fn create_large_topic(metadata: &Metadata, partition_count: u64) -> Option<Command> {
    let name = LARGE_TOPIC.to_owned();
    let replicas = 3;
    if metadata.topic_named(LARGE_TOPIC).is_some() {
        return None;
    }
    let assignments =
        planning::assign(metadata, LARGE_TOPIC, (0, u32::try_from(partition_count).ok()?), replicas).ok()?;
    let recovery = Recovery::Manual;
    let retention = Retention::default();
    let spec = TopicSpec { name, replicas, min_in_sync: 2, recovery, retention };
    Some(Command::CreateTopic { spec, assignments })
}

/// Returns the command that creates a topic with one replica of each partition.
pub(super) fn create_unreplicated_topic(name: &str, assignments: Vec<Vec<NodeId>>) -> Command {
    let recovery = Recovery::Manual;
    let retention = Retention::default();
    let spec = TopicSpec { name: name.to_owned(), replicas: 1, min_in_sync: 1, recovery, retention };
    Command::CreateTopic { spec, assignments }
}

/// Draws a retention: a few records, a few seconds, longer than a run, or unlimited.
fn random_retention(rng: &mut Stream) -> Retention {
    let bytes = rng.chance(1, 4).then(|| rng.between(0, 1000));
    let long_seconds = if rng.chance(1, 3) { Some(600) } else { None };
    let short_seconds = if rng.chance(1, 4) { u32::try_from(1 + rng.below(20)).ok() } else { None };
    let seconds = short_seconds.or(long_seconds);
    Retention { bytes, seconds }
}

fn add_partition(metadata: &Metadata, id: TopicId) -> Option<Command> {
    let topic = metadata.topic(id)?;
    let partition_count = u32::try_from(topic.partitions.len()).ok()?;
    if partition_count >= PARTITIONS_MAX {
        return None;
    }
    let name = &topic.spec.name;
    let replicas = topic.spec.replicas;
    let added_count = 1;
    let assignments = planning::assign(metadata, name, (partition_count, added_count), replicas).ok()?;
    Some(Command::AddPartitions { topic: id, from: partition_count, assignments })
}

/// Starts or ends the draining of a node. Only one node drains at a time.
fn toggle_draining(metadata: &Metadata, rng: &mut Stream) -> Option<Command> {
    let (node, is_draining) = match metadata.nodes().find(|(_, record)| record.is_draining) {
        Some((draining_node, _)) => (draining_node, false),
        None => {
            let nodes: Vec<NodeId> = metadata.nodes().map(|(node, _)| node).collect();
            (random_node(&nodes, rng)?, true)
        }
    };
    Some(Command::SetDraining { node, seen: metadata.node(node)?.changed, is_draining })
}

/// Returns the command that rebalances the cluster, unless it is balanced.
pub(crate) fn plan(metadata: &Metadata) -> Option<Command> {
    let is_given_up = |_| false;
    let nodes = planning::nodes(metadata, is_given_up);
    let changes = planning::rebalance(metadata, &nodes).ok()?.changes;
    let part = PlanPart::First { last: metadata.last_plan() };
    (!changes.is_empty()).then_some(Command::SubmitPlan { part, changes, is_last: true })
}

/// Draws the next command of an operator who only starts, replaces and cancels reassignments.
pub fn draw_reassignment(metadata: &Metadata, rng: &mut Stream) -> Option<Command> {
    let moving_partitions: Vec<PartitionId> = metadata
        .all_partitions()
        .filter(|(_, record)| record.reassignment.is_some())
        .map(|(id, _)| id)
        .collect();
    let all_partitions: Vec<PartitionId> = metadata.all_partitions().map(|(id, _)| id).collect();
    let candidates =
        if moving_partitions.is_empty() || rng.chance(1, 3) { all_partitions } else { moving_partitions };
    let id = *candidates.get(below(rng, candidates.len().max(1)))?;
    reassign(metadata, id, metadata.partition(id)?, rng)
}

/// Moves a partition to random nodes, or cancels its reassignment.
fn reassign(
    metadata: &Metadata,
    partition: PartitionId,
    record: &Partition,
    rng: &mut Stream,
) -> Option<Command> {
    let epoch = record.epoch;
    if record.reassignment.is_some() && rng.below(2) == 0 {
        return Some(Command::CancelReassignment { partition, epoch });
    }
    let mut candidates: Vec<NodeId> = metadata.nodes().map(|(node, _)| node).collect();
    let mut target = Vec::new();
    let replica_count = random_replica_count(rng);
    while target.len() < replica_count {
        let Some(node) = random_node(&candidates, rng) else { break };
        candidates.retain(|other| *other != node);
        target.push(node);
    }
    Some(Command::StartReassignment { partition, epoch, target })
}
