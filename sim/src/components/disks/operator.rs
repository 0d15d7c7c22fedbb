//! Draws faults and operator commands, and then checks that the cluster settles: all replicas are placed and in sync.
//!
//! A *move* is a reassignment of a partition's replicas.

use std::time::Duration;

use rivven_cluster::id::{NodeId, PartitionId, TopicId};
use rivven_cluster::node::{Reply, Request};
use rivven_cluster::partition::metadata::{
    Command, FEATURE_LEVEL, NodeState, Partition, Recovery, Topic, TopicSpec,
};
use rivven_cluster::partition::planning;
use rivven_cluster::partition::records::{self, Record};
use rivven_cluster::partition::replica::io::Acks;
use rivven_cluster::partition::replicas::io::{Answer, PartitionRequest, PartitionRequestError, Produce};
use rivven_cluster::partition::retention::Retention;
use rivven_cluster::primitives::{saturating_u32, to_u64, to_usize};
use rivven_cluster::session::Proposal;

use super::cluster::{Cluster, Link, REPLACE_AFTER, SEGMENT_BYTES};
use super::marks::Mark;
use super::rules::replicas_before_move;
use crate::cluster::checkers::placement::describe_misplaced_partition;
use crate::cluster::workload::admin;
use crate::components::driver::Driver as _;
use crate::kit::runtime::choice::{below, pick};

/// Number of faults and operator commands in a run.
const STEP_COUNT: u32 = 8;
/// Time within which the cluster must settle after the faults.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(90);
/// Time for which nothing may move in a settled cluster.
const STABLE_PERIOD: Duration = Duration::from_secs(10);
/// Time after which the controller knows of a record, and each node has measured the space that the record occupies.
const PROPAGATION_DELAY: Duration = Duration::from_millis(2500);
/// Number of segments that a disk needs besides its records: for its reserved space, the active and the next segment,
/// deleted data and the Raft log.
const OVERHEAD_SEGMENTS: u64 = 10;
/// Number of records that [`fill_topic`] writes to each partition.
const RECORDS_PER_FILL: u32 = 16;
/// The byte that the value of each record repeats.
const FILLER_BYTE: u8 = 7;

/// Runs the whole scenario: forms the cluster, takes the random steps, and lets the cluster settle.
pub(super) fn operate(cluster: &mut Cluster) {
    start_all(cluster);
    // The cluster has formed once it has also raised its feature level to the highest one.
    let is_formed = |cluster: &mut Cluster| {
        are_all_active(cluster) && cluster.metadata().feature_level() == FEATURE_LEVEL
    };
    assert!(cluster.run_until(SETTLE_TIMEOUT, is_formed), "the cluster has not formed");
    create_topic(cluster);
    for _ in 0..STEP_COUNT {
        let node = random_node(cluster);
        // Filling a topic and restarting the nodes are twice as likely as each other step.
        match cluster.rng.below(12) {
            0 => create_topic(cluster),
            1 => imitate_restore(cluster),
            2 | 3 => fill_random_topic(cluster),
            4 => stop_rack(cluster, node),
            5 => cluster.stop(node),
            6 | 7 => start_all(cluster),
            8 => change_replication_factor(cluster),
            9 => toggle_draining(cluster, node),
            10 => cut_random_link_to(cluster, node),
            _ => rebalance_or_delete(cluster),
        }
        // The longest delay lets the controller replace the replicas on stopped nodes.
        let delay = *pick(&mut cluster.rng, &[Duration::ZERO, Duration::from_secs(1), REPLACE_AFTER * 2]);
        cluster.run_for(delay);
    }
    settle(cluster);
}

fn start_all(cluster: &mut Cluster) {
    for node in cluster.node_ids() {
        cluster.start(node);
    }
}

/// Stops a node, and all other nodes in its rack.
fn stop_rack(cluster: &mut Cluster, chosen_node: NodeId) {
    let rack = cluster.hosts[&chosen_node].rack.clone();
    for node in cluster.node_ids() {
        let is_in_same_rack = rack.is_some() && cluster.hosts[&node].rack == rack;
        if node == chosen_node || is_in_same_rack {
            cluster.stop(node);
        }
    }
}

fn cut_random_link_to(cluster: &mut Cluster, recipient: NodeId) {
    let sender = random_node(cluster);
    cluster.print_event(format_args!("no records pass from node {sender} to node {recipient}"));
    cluster.cut_links.insert(Link { from: sender, to: recipient });
}

fn random_node(cluster: &mut Cluster) -> NodeId {
    let nodes = cluster.node_ids();
    *pick(&mut cluster.rng, &nodes)
}

fn random_topic(cluster: &mut Cluster) -> Option<TopicId> {
    let topics: Vec<TopicId> = cluster.metadata().topics().map(|(id, _)| id).collect();
    // The bound of a draw must not be zero.
    let position = below(&mut cluster.rng, topics.len().max(1));
    topics.get(position).copied()
}

/// Sends a request to one of the nodes that act as Raft leaders, if there is any, and ignores the reply.
fn send_to_leader(cluster: &mut Cluster, request: Request) {
    if let Some(leader) = cluster.processes.leaders().pop() {
        cluster.print_event(format_args!("{request:?}"));
        cluster.call_node(leader, request);
    }
}

fn propose(cluster: &mut Cluster, command: Command) {
    send_to_leader(cluster, Request::Propose(Proposal::Metadata(Box::new(command))));
}

fn new_topic_spec(cluster: &Cluster, replication_factor: u16) -> TopicSpec {
    // The request ID makes the name unique.
    let name = format!("topic{}", cluster.processes.last_request_id);
    TopicSpec {
        name,
        replicas: replication_factor,
        min_in_sync: replication_factor / 2 + 1,
        recovery: Recovery::Manual,
        retention: Retention::default(),
    }
}

fn create_topic(cluster: &mut Cluster) {
    let replication_factor = *pick(&mut cluster.rng, &[2, 3, 3, 3, 4, 5]);
    let spec = new_topic_spec(cluster, replication_factor);
    let first_partition = 0;
    let partition_count = 4;
    if let Ok(assignments) = planning::assign(
        cluster.metadata(),
        &spec.name,
        (first_partition, partition_count),
        replication_factor,
    ) {
        propose(cluster, Command::CreateTopic { spec, assignments });
    }
}

/// Creates a topic as it is after the restore of a backup: its records are on one node, but it needs three replicas, two of them in sync.
fn imitate_restore(cluster: &mut Cluster) {
    let initial_factor = 1;
    let final_factor = 3;
    let spec = new_topic_spec(cluster, initial_factor);
    let name = spec.name.clone();
    // The first node always has a large disk.
    let first_node = cluster.node_ids()[0];
    let partition_count = 6;
    let assignments = vec![vec![first_node]; partition_count];
    propose(cluster, Command::CreateTopic { spec, assignments });
    let Some((topic, _)) = cluster.metadata().topic_named(&name) else { return };
    fill_topic(cluster, topic);
    // Each change of a topic's configuration names the version that it replaces.
    let initial_version = 1;
    send_to_leader(cluster, Request::set_replication_factor(topic, initial_version, final_factor));
    let raise_min_in_sync = Command::ConfigureTopic {
        topic,
        version: initial_version + 1,
        min_in_sync: Some(2),
        recovery: None,
        retention: None,
    };
    propose(cluster, raise_min_in_sync);
    // An empty record checks that the move blocks no write.
    let value_bytes = 0;
    write_record(cluster, PartitionId { topic, number: 0 }, value_bytes);
}

fn change_replication_factor(cluster: &mut Cluster) {
    let Some(topic) = random_topic(cluster) else { return };
    let version = cluster.metadata().topic(topic).expect("the topic exists").version;
    let replication_factor = *pick(&mut cluster.rng, &[1, 2, 3, 4, 5]);
    // If no partition has surplus replicas yet, the controller has still to choose which replicas to drop. The checker then
    // expects it not to keep those on the nodes that are down now.
    if !cluster.metadata().topics().any(|(_, topic)| has_surplus_replicas(topic)) {
        let mut down_nodes = cluster.node_ids();
        down_nodes.retain(|node| !cluster.processes.running.contains_key(node));
        cluster.checker.down_since_before_surplus_replicas.extend(down_nodes);
    }
    send_to_leader(cluster, Request::set_replication_factor(topic, version, replication_factor));
}

/// Returns whether a partition of the topic has more replicas than the replication factor.
fn has_surplus_replicas(topic: &Topic) -> bool {
    let replication_factor = usize::from(topic.spec.replicas);
    topic.partitions.iter().any(|partition| partition.replicas.len() > replication_factor)
}

fn toggle_draining(cluster: &mut Cluster, node: NodeId) {
    let node_info = cluster.metadata().node(node).expect("all nodes have registered");
    let seen_version = node_info.changed;
    let command = Command::SetDraining { node, seen: seen_version, is_draining: !node_info.is_draining };
    propose(cluster, command);
}

fn rebalance_or_delete(cluster: &mut Cluster) {
    let command = if cluster.rng.chance(1, 2) {
        // There is no plan if the cluster is balanced.
        admin::plan_rebalance(cluster.metadata())
    } else {
        random_topic(cluster).map(|topic| Command::DeleteTopic { topic })
    };
    if let Some(command) = command {
        propose(cluster, command);
    }
}

fn fill_random_topic(cluster: &mut Cluster) {
    if let Some(topic) = random_topic(cluster) {
        fill_topic(cluster, topic);
    }
}

/// Writes up to two segments of records to each partition of a topic, unless the partition refuses one.
fn fill_topic(cluster: &mut Cluster, topic: TopicId) {
    let partition_count = cluster.metadata().topic(topic).expect("the topic exists").partitions.len();
    let value_bytes = cluster.rng.between(2000, 8000);
    cluster.print_event(format_args!("topic {topic} gets records of {value_bytes} bytes"));
    for number in 0..saturating_u32(partition_count) {
        for _ in 0..RECORDS_PER_FILL {
            let is_acknowledged = write_record(cluster, PartitionId { topic, number }, value_bytes);
            if !is_acknowledged {
                break;
            }
        }
    }
    cluster.run_for(PROPAGATION_DELAY);
    cluster.checker.controller_knows_all_records = true;
}

/// Produces one record. Returns whether it was acknowledged.
fn write_record(cluster: &mut Cluster, partition: PartitionId, value_bytes: u64) -> bool {
    let Some(leader) = cluster.metadata().partition(partition).and_then(|state| state.leader) else {
        return false;
    };
    let Some(process) = cluster.processes.running.get(&leader) else { return false };
    // The leader decides by its own metadata, which may be older than the checker's.
    let partition_at_leader = process
        .node_machine
        .replicas()
        .and_then(|replicas| replicas.replica(partition))
        .map(|replica| replica.view().partition.clone());
    let records =
        records::encode(&[Record { key: None, value: vec![FILLER_BYTE; to_usize(value_bytes)].into() }]);
    // An empty record is only a probe, which fills no disk.
    if value_bytes > 0 {
        cluster.checker.count_produced_bytes(partition, to_u64(records.len()));
    }
    let produce =
        Produce { acks: Acks::All, timeout: Duration::from_millis(1500), count: 1, stamp: None, records };
    let reply = cluster
        .call_node(leader, Request::Ask { partition, epoch: None, ask: PartitionRequest::Produce(produce) });
    // `Told` is the reply to `Ask`.
    let Some(Reply::Told(result)) = reply else { return false };
    if let Ok(Answer::Produced { first: Some(record_offset) }) = result {
        cluster.checker.acknowledged_end_offsets.insert(partition, record_offset.next());
        return true;
    }
    let lacks_replicas = matches!(result, Err(PartitionRequestError::NotEnoughReplicas { .. }));
    let is_blocked_by_move =
        lacks_replicas && partition_at_leader.as_ref().is_some_and(are_original_replicas_in_sync);
    assert!(!is_blocked_by_move, "a move blocks the writes to {partition}");
    false
}

/// Returns whether all replicas are in the ISR, apart from those that a move is adding.
fn are_original_replicas_in_sync(partition: &Partition) -> bool {
    // A partition has eligible leader replicas only while its ISR is below the minimum size.
    let is_isr_large_enough = partition.eligible.is_empty();
    is_isr_large_enough && replicas_before_move(partition).iter().all(|node| partition.in_sync.contains(node))
}

/// Ends all faults. The cluster must finish its moves, and then stay as it is.
fn settle(cluster: &mut Cluster) {
    cluster.print_event(format_args!("the faults end"));
    cluster.cut_links.clear();
    start_all(cluster);
    let deadline = cluster.processes.now + SETTLE_TIMEOUT;
    let mut stable_since = cluster.processes.now;
    while cluster.processes.now < stable_since + STABLE_PERIOD {
        let moves_before = cluster.checker.replica_change_count;
        cluster.run_for(Duration::from_secs(1));
        let mut unfinished_work = describe_unfinished_work(cluster);
        if unfinished_work.is_none() && cluster.checker.replica_change_count != moves_before {
            unfinished_work = Some("replicas keep moving".to_owned());
        }
        if let Some(work) = unfinished_work {
            assert!(cluster.processes.now < deadline, "the cluster has not settled: {work}");
            stable_since = cluster.processes.now;
        }
    }
    // A settled cluster can have a misplaced partition only because no disk has space for it.
    let has_unlimited_space = |_partition, _node| true;
    let lacks_space_for_placement =
        describe_misplaced_partition(cluster.metadata(), &has_unlimited_space).is_some();
    cluster.checker.marks.add_if(Mark::LeftShort, lacks_space_for_placement);
    check_acknowledged_records(cluster);
}

fn are_all_active(cluster: &Cluster) -> bool {
    let is_active =
        |node| cluster.metadata().node(node).is_some_and(|node_info| node_info.state == NodeState::Active);
    cluster.node_ids().into_iter().all(is_active)
}

/// Describes what the cluster has yet to do.
fn describe_unfinished_work(cluster: &Cluster) -> Option<String> {
    let metadata = cluster.metadata();
    if !are_all_active(cluster) || metadata.plan().is_some() {
        return Some(format!("a node is not active, or there is a plan: {:?}", metadata.plan()));
    }
    for (partition_id, partition) in metadata.all_partitions() {
        let lagging_replicas: Vec<&NodeId> =
            partition.replicas.iter().filter(|node| !partition.in_sync.contains(node)).collect();
        let waits_for_space = lagging_replicas.iter().any(|node| cluster.checker.full_nodes.contains(node));
        let is_settled = lagging_replicas.is_empty() && partition.reassignment.is_none();
        if !is_settled && !waits_for_space {
            return Some(format!("partition {partition_id} is not in sync, or still moves: {partition:?}"));
        }
    }
    describe_misplaced_partition(metadata, &|partition_id, node| has_space(cluster, partition_id, node))
}

/// Returns whether a partition clearly fits on a node beside the node's other partitions, with a margin of 50%.
fn has_space(cluster: &Cluster, partition_id: PartitionId, node: NodeId) -> bool {
    let produced_bytes =
        |partition_id| cluster.checker.produced_bytes.get(&partition_id).copied().unwrap_or(0);
    let record_bytes = produced_bytes(partition_id)
        + cluster.metadata().partitions_of(node).map(produced_bytes).sum::<u64>();
    let needed_bytes = record_bytes + record_bytes / 2 + OVERHEAD_SEGMENTS * SEGMENT_BYTES;
    needed_bytes <= cluster.hosts[&node].capacity_bytes
}

/// Checks that each in-sync replica has all acknowledged records.
fn check_acknowledged_records(cluster: &Cluster) {
    for (partition_id, end_offset) in &cluster.checker.acknowledged_end_offsets {
        let Some(partition) = cluster.metadata().partition(*partition_id) else {
            // The topic was deleted.
            continue;
        };
        for node in &partition.in_sync {
            let replica =
                cluster.processes.node(*node).replicas().and_then(|replicas| replicas.replica(*partition_id));
            assert!(
                replica.is_some_and(|replica| replica.log().end >= *end_offset),
                "node {node} lacks records of partition {partition_id}"
            );
        }
    }
}
