//! Draws the administrator's commands, which change the topics and nodes of a simulated cluster.
//!
//! A command is based on the metadata of some node, which may be outdated. So some of the commands make sense and others do
//! not, and the cluster must handle both.
//!
//! A command that changes a node is a compare-and-set: its field `seen` must equal `changed`, the version of the node's record.
//! `rng.between(low, high)` excludes `high`.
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
/// A retention time that is longer than a run.
const LONG_RETENTION_SECONDS: u32 = 600;

/// Draws the next command for a cluster with this metadata. Returns `None` if the drawn kind of command does not apply.
pub fn draw_command(metadata: &Metadata, rng: &mut Stream) -> Option<Command> {
    let partition_count = metadata.partitions();
    let sampled_partition = metadata.all_partitions().nth(random_index(partition_count, rng));
    let sampled_topic = sampled_partition.map(|(id, _)| id.topic);
    // Each kind of command gets one or more of the 16 rolls. The destructive ones need a second draw.
    match rng.below(16) {
        0..=2 => random_topic_command(metadata, format!("topic-{}", rng.below(TOPICS_MAX)), rng),
        3 if rng.chance(1, 3) => Some(Command::DeleteTopic { topic: sampled_topic? }),
        3 | 4 => {
            // The first topic is extended more often than the others.
            let topic = match metadata.topic_named(FIRST_TOPIC) {
                Some((first_topic, _)) if rng.chance(1, 2) => first_topic,
                Some(_) | None => sampled_topic?,
            };
            add_partition(metadata, topic)
        }
        5 | 6 => toggle_draining(metadata, rng),
        7 => plan_rebalance(metadata),
        8 if rng.chance(1, 2) => Some(Command::CancelPlan { plan: metadata.plan()?.id }),
        9 => {
            let (id, partition) = sampled_partition?;
            clean_election(id, partition, rng)
        }
        10 | 11 => {
            let (id, partition) = sampled_partition?;
            reassign(metadata, id, partition, rng)
        }
        12 => change_weight(metadata, rng),
        13 => unclean_election(metadata, rng),
        14 => change_settings(metadata, sampled_topic?, rng),
        15 => raise_feature_level(metadata),
        // The second draw has decided against cancelling the plan.
        _ => None,
    }
}

/// Raises the feature level of the cluster to the latest one, unless it is there already.
fn raise_feature_level(metadata: &Metadata) -> Option<Command> {
    let current_level = metadata.feature_level();
    if current_level >= FEATURE_LEVEL {
        return None;
    }
    Some(Command::SetFeatureLevel { from: current_level, to: FEATURE_LEVEL })
}

/// Elects the preferred replica of a partition, or a random one.
fn clean_election(id: PartitionId, partition: &Partition, rng: &mut Stream) -> Option<Command> {
    let node = random_node(&partition.replicas, rng)?;
    let election = if rng.chance(1, 4) { Election::Preferred } else { Election::Designated(node) };
    Some(Command::ElectLeader { partition: id, epoch: partition.epoch, election })
}

/// Elects any replica of a leaderless partition, even one that lacks acknowledged records.
fn unclean_election(metadata: &Metadata, rng: &mut Stream) -> Option<Command> {
    let id = metadata.leaderless().next()?;
    let partition = metadata.partition(id)?;
    let election = Election::Unclean(random_node(&partition.replicas, rng)?);
    Some(Command::ElectLeader { partition: id, epoch: partition.epoch, election })
}

/// Changes the weight of a random node in the placement of replicas.
fn change_weight(metadata: &Metadata, rng: &mut Stream) -> Option<Command> {
    let (node, node_record) = metadata.nodes().nth(below(rng, SAMPLED_NODES_MAX))?;
    let weight = u32::try_from(rng.between(1, 4)).expect("the weight is small");
    Some(Command::SetShare { node, seen: node_record.changed, weight, rack: node_record.rack.clone() })
}

/// Changes a random subset of the settings of a topic.
fn change_settings(metadata: &Metadata, topic: TopicId, rng: &mut Stream) -> Option<Command> {
    let version = metadata.topic(topic)?.version;
    let new_min_in_sync = u16::try_from(rng.between(1, 3)).expect("the count is small");
    // A setting that is `None` stays unchanged.
    let min_in_sync = rng.chance(3, 4).then_some(new_min_in_sync);
    let retention = rng.chance(1, 2).then(|| random_retention(rng));
    let recovery =
        rng.chance(1, 6).then(|| *pick(rng, &[Recovery::Manual, Recovery::Balanced, Recovery::Unclean]));
    Some(Command::ConfigureTopic { topic, version, min_in_sync, recovery, retention })
}

/// Draws the number of replicas of a partition, which is mostly the maximum.
fn random_replica_count(rng: &mut Stream) -> usize {
    *pick(rng, &[1, 2, REPLICAS_MAX, REPLICAS_MAX, REPLICAS_MAX, REPLICAS_MAX, REPLICAS_MAX, REPLICAS_MAX])
}

fn random_node(nodes: &[NodeId], rng: &mut Stream) -> Option<NodeId> {
    if nodes.is_empty() { None } else { Some(*pick(rng, nodes)) }
}

/// Draws an index into a list of this length. For an empty list it returns 0, at which a lookup finds nothing.
fn random_index(length: usize, rng: &mut Stream) -> usize {
    below(rng, length.max(1))
}

/// Places the partitions of a new topic on nodes. Returns the replicas of each, or `None` if there are too few nodes.
fn assign_new_topic(
    metadata: &Metadata,
    name: &str,
    partition_count: u32,
    replication_factor: u16,
) -> Option<Vec<Vec<NodeId>>> {
    let first_partition = 0;
    planning::assign(metadata, name, (first_partition, partition_count), replication_factor).ok()
}

/// Draws the command that creates a topic with this name.
pub(super) fn random_topic_command(metadata: &Metadata, name: String, rng: &mut Stream) -> Option<Command> {
    let partition_count = u32::try_from(rng.between(1, 6)).expect("the count is small");
    let replica_count = metadata.nodes().count().min(random_replica_count(rng));
    let replication_factor = u16::try_from(replica_count).expect("the count is small");
    let assignments = assign_new_topic(metadata, &name, partition_count, replication_factor)?;
    let retention = random_retention(rng);
    let recovery = if rng.chance(1, 10) { Recovery::Unclean } else { Recovery::Manual };
    let majority = replication_factor / 2 + 1;
    let spec = TopicSpec { name, replicas: replication_factor, min_in_sync: majority, recovery, retention };
    Some(Command::CreateTopic { spec, assignments })
}

/// Returns the command that creates the large topic, unless the topic exists.
pub fn large_topic_command(metadata: &Metadata, partition_count: u64) -> Option<Command> {
    if metadata.topic_named(LARGE_TOPIC).is_some() {
        return None;
    }
    let name = LARGE_TOPIC.to_owned();
    let partition_count = u32::try_from(partition_count).ok()?;
    let replication_factor = 3;
    let assignments = assign_new_topic(metadata, &name, partition_count, replication_factor)?;
    let recovery = Recovery::Manual;
    let retention = Retention::default();
    let spec = TopicSpec { name, replicas: replication_factor, min_in_sync: 2, recovery, retention };
    Some(Command::CreateTopic { spec, assignments })
}

/// Returns the command that creates a topic with one replica of each partition.
pub(super) fn unreplicated_topic_command(name: &str, assignments: Vec<Vec<NodeId>>) -> Command {
    let recovery = Recovery::Manual;
    let retention = Retention::default();
    let spec = TopicSpec { name: name.to_owned(), replicas: 1, min_in_sync: 1, recovery, retention };
    Command::CreateTopic { spec, assignments }
}

/// Draws a retention: a few records, a few seconds, longer than a run, or unlimited.
fn random_retention(rng: &mut Stream) -> Retention {
    let bytes = rng.chance(1, 4).then(|| rng.between(0, 1000));
    // This is always drawn, but applies only if the time is not short.
    let is_time_long = rng.chance(1, 3);
    let seconds = if rng.chance(1, 4) {
        Some(u32::try_from(rng.between(1, 21)).expect("the time is short"))
    } else if is_time_long {
        Some(LONG_RETENTION_SECONDS)
    } else {
        None
    };
    Retention { bytes, seconds }
}

/// Adds one partition to a topic, unless it has the maximum.
fn add_partition(metadata: &Metadata, id: TopicId) -> Option<Command> {
    let topic = metadata.topic(id)?;
    let partition_count = u32::try_from(topic.partitions.len()).ok()?;
    if partition_count >= PARTITIONS_MAX {
        return None;
    }
    let name = &topic.spec.name;
    let replication_factor = topic.spec.replicas;
    let added_count = 1;
    let assignments =
        planning::assign(metadata, name, (partition_count, added_count), replication_factor).ok()?;
    // The cluster refuses the command unless the topic still has `from` partitions.
    Some(Command::AddPartitions { topic: id, from: partition_count, assignments })
}

/// Starts or ends the draining of a node. Only one node drains at a time.
fn toggle_draining(metadata: &Metadata, rng: &mut Stream) -> Option<Command> {
    if let Some((node, node_record)) = metadata.nodes().find(|(_, node_record)| node_record.is_draining) {
        return Some(Command::SetDraining { node, seen: node_record.changed, is_draining: false });
    }
    let nodes: Vec<NodeId> = metadata.nodes().map(|(node, _)| node).collect();
    let node = random_node(&nodes, rng)?;
    Some(Command::SetDraining { node, seen: metadata.node(node)?.changed, is_draining: true })
}

/// Returns the command that rebalances the cluster, unless it is balanced.
pub(crate) fn plan_rebalance(metadata: &Metadata) -> Option<Command> {
    // Only draining nodes are evacuated.
    let is_evacuated_anyway = |_node| false;
    let nodes = planning::nodes(metadata, is_evacuated_anyway);
    let changes = planning::rebalance(metadata, &nodes).ok()?.changes;
    if changes.is_empty() {
        return None;
    }
    // The whole plan is in one part. The cluster refuses it if another plan has been submitted since.
    let part = PlanPart::First { last: metadata.last_plan() };
    Some(Command::SubmitPlan { part, changes, is_last: true })
}

/// Draws the next command of an operator who only starts, replaces and cancels reassignments.
pub fn draw_reassignment(metadata: &Metadata, rng: &mut Stream) -> Option<Command> {
    let moving_partitions: Vec<PartitionId> = metadata
        .all_partitions()
        .filter(|(_, partition)| partition.reassignment.is_some())
        .map(|(id, _)| id)
        .collect();
    let all_partitions: Vec<PartitionId> = metadata.all_partitions().map(|(id, _)| id).collect();
    let candidates =
        if moving_partitions.is_empty() || rng.chance(1, 3) { all_partitions } else { moving_partitions };
    let id = *candidates.get(random_index(candidates.len(), rng))?;
    reassign(metadata, id, metadata.partition(id)?, rng)
}

/// Moves a partition to random nodes, or cancels its reassignment.
fn reassign(
    metadata: &Metadata,
    id: PartitionId,
    partition: &Partition,
    rng: &mut Stream,
) -> Option<Command> {
    let epoch = partition.epoch;
    if partition.reassignment.is_some() && rng.chance(1, 2) {
        return Some(Command::CancelReassignment { partition: id, epoch });
    }
    let mut candidates: Vec<NodeId> = metadata.nodes().map(|(node, _)| node).collect();
    let mut target_replicas = Vec::new();
    let replica_count = random_replica_count(rng);
    while target_replicas.len() < replica_count {
        let Some(node) = random_node(&candidates, rng) else { break };
        candidates.retain(|other| *other != node);
        target_replicas.push(node);
    }
    Some(Command::StartReassignment { partition: id, epoch, target: target_replicas })
}
