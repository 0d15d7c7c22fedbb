//! Problems of partitions, grouped by their worst symptom.

use std::collections::BTreeSet;

use rivven_cluster::id::NodeId;
use rivven_cluster::partition::metadata::{Metadata, NodeState, Partition, TopicSpec};
use rivven_cluster::quic::{ClusterHealth, CrowdedPartition};

use super::finding::{Finding, Severity};
use super::phrases::format_nodes;
use crate::plural::{counted, counted_with_verb};

/// Maximum number of partitions that a problem names.
const LISTED_PARTITIONS_MAX: usize = 4;

/// Partitions with the same symptom.
#[derive(Default)]
struct SymptomGroup<'a> {
    partition_count: usize,
    /// The first [`LISTED_PARTITIONS_MAX`] partitions.
    listed_partitions: Vec<PartitionName<'a>>,
    /// The nodes whose replicas must return or catch up to end the symptom.
    awaited_nodes: BTreeSet<NodeId>,
}

struct PartitionName<'a> {
    topic: &'a str,
    number: usize,
}

/// The partitions by their worst symptom, from the most to the least severe.
#[derive(Default)]
struct SymptomGroups<'a> {
    /// There is no leader, and a node that is down may have all records.
    leaderless: SymptomGroup<'a>,
    /// There is no leader, and no node can bring the missing records.
    incomplete: SymptomGroup<'a>,
    /// The ISR is below its minimum size.
    rejecting_writes: SymptomGroup<'a>,
    /// A replica is outside the ISR, and no reassignment is adding it.
    out_of_sync: SymptomGroup<'a>,
    /// A reassignment is in progress.
    moving: SymptomGroup<'a>,
    /// There are fewer replicas than the replication factor of the topic.
    lacking_replicas: SymptomGroup<'a>,
}

/// Adds one finding for each symptom that any partition has.
pub fn examine(health: &ClusterHealth, findings: &mut Vec<Finding>) {
    let Some(metadata) = &health.metadata else { return };
    let mut groups = SymptomGroups::default();
    for (_, topic) in metadata.topics() {
        for (partition_number, partition) in topic.partitions.iter().enumerate() {
            groups.add(metadata, &topic.spec, partition_number, partition);
        }
    }
    let SymptomGroups { leaderless, incomplete, rejecting_writes, out_of_sync, moving, lacking_replicas } =
        groups;
    findings.extend(explain_leaderless(health, metadata, &leaderless));
    if let Some(topic) = incomplete.first_topic() {
        let message = format!(
            "{} cannot be read or written, because no replica has all records",
            incomplete.describe_partitions()
        );
        findings.push(Finding::problem("partitions_leaderless", message, describe_unclean_election(topic)));
    }
    if let Some(topic) = rejecting_writes.first_topic() {
        let message = format!(
            "{} cannot be written, with fewer replicas in sync than `min_in_sync`",
            rejecting_writes.describe_partitions()
        );
        let next_step =
            format!("bring back {}; see `topic describe {topic}`", rejecting_writes.describe_awaited_nodes());
        findings.push(Finding::problem("partitions_reject_writes", message, next_step));
    }
    if let Some(topic) = out_of_sync.first_topic() {
        let message = format!(
            "replicas on {} are out of sync for {}",
            out_of_sync.describe_awaited_nodes(),
            out_of_sync.describe_partitions()
        );
        let next_step = if out_of_sync.can_any_awaited_node_return(health) {
            format!(
                "repair the problems above, and the replicas catch up by themselves; see `topic describe {topic}`"
            )
        } else {
            format!(
                "`plan show`; if too few nodes remain, add one, or run `topic configure {topic} --replicas N`"
            )
        };
        findings.push(Finding::problem("partitions_under_replicated", message, next_step));
    }
    if moving.partition_count > 0 {
        let message = format!(
            "{} being moved: {}",
            counted_with_verb(moving.partition_count, "partition"),
            moving.format_names()
        );
        // The cluster is unhealthy only while the new replicas are out of sync.
        let severity = if moving.awaited_nodes.is_empty() { Severity::Note } else { Severity::Problem };
        let next_step = "wait; `plan show` has the progress";
        findings.push(Finding::new(severity, "partitions_moving", message, next_step));
    }
    if lacking_replicas.partition_count > 0 {
        let message = format!(
            "there are fewer replicas than the topic specifies for {}",
            lacking_replicas.describe_partitions()
        );
        let next_step =
            "add a node with `token create` and `join`, or add space; `plan show` says what is missing";
        findings.push(Finding::problem("partitions_lack_replicas", message, next_step));
    }
    findings.extend(explain_crowded(&health.crowded));
}

/// Explains *crowded* partitions, whose replicas span fewer racks than they could.
fn explain_crowded(crowded_partitions: &[CrowdedPartition]) -> Option<Finding> {
    let (first, others) = crowded_partitions.split_first()?;
    let CrowdedPartition { topic, partition, rack, replicas: replica_count, .. } = first;
    let mut message = format!(
        "{topic}/{partition} could span more racks: it has {replica_count} replicas in rack {rack:?}"
    );
    if !others.is_empty() {
        message += &format!(", and so could {} more", others.len());
    }
    let next_step = "wait; `plan show` says what the moves wait for";
    Some(Finding::problem("partitions_crowded", message, next_step))
}

fn explain_leaderless(
    health: &ClusterHealth,
    metadata: &Metadata,
    leaderless: &SymptomGroup<'_>,
) -> Option<Finding> {
    let topic = leaderless.first_topic()?;
    let message = format!(
        "{} cannot be read or written without {}",
        leaderless.describe_partitions(),
        leaderless.describe_awaited_nodes()
    );
    let is_replicated =
        metadata.topic_named(topic).is_some_and(|(_, topic_metadata)| topic_metadata.spec.replicas > 1);
    let last_resort = if is_replicated {
        describe_unclean_election(topic)
    } else {
        format!(
            "save the other partitions with `consume {topic} --partition N`, and run `topic delete {topic}`, because it has no other replica"
        )
    };
    let next_step = if leaderless.can_any_awaited_node_return(health) {
        format!(
            "bring back {}. Only if that is lost for good, {last_resort}",
            leaderless.describe_awaited_nodes()
        )
    } else {
        format!("a removed node cannot return, so {last_resort}")
    };
    Some(Finding::problem("partitions_leaderless", message, next_step))
}

fn describe_unclean_election(topic: &str) -> String {
    format!("`topic elect {topic} --unsafe`, which loses records")
}

impl<'a> SymptomGroups<'a> {
    /// Adds a partition to the group of its worst symptom, unless it is healthy.
    fn add(
        &mut self,
        metadata: &Metadata,
        topic: &'a TopicSpec,
        partition_number: usize,
        partition: &Partition,
    ) {
        // The partition waits for its replicas outside the ISR, unless its symptom selects others below.
        let mut awaited_nodes: Vec<NodeId> = partition.replicas.clone();
        awaited_nodes.retain(|node| !partition.in_sync.contains(node));
        let is_being_added = |node: &NodeId| partition.adding().any(|added| added == *node);
        let group = if partition.leader.is_none() {
            // Only a replica with all committed records can become the leader: one in the ISR, or an eligible one (KIP-966).
            let complete_replicas: Vec<NodeId> = [&partition.in_sync[..], &partition.eligible[..]].concat();
            if complete_replicas.is_empty() {
                // An unclean election can choose among the running replicas at once.
                let is_running =
                    |node| metadata.node(node).is_some_and(|record| record.state == NodeState::Active);
                awaited_nodes.retain(|node| !is_running(*node));
            } else {
                awaited_nodes = complete_replicas;
            }
            if awaited_nodes.is_empty() { &mut self.incomplete } else { &mut self.leaderless }
        } else if partition.in_sync.len() < partition.min_in_sync(topic.min_in_sync) {
            &mut self.rejecting_writes
        } else if awaited_nodes.iter().any(|node| !is_being_added(node)) {
            // A replica that a reassignment adds is expected to lag.
            awaited_nodes.retain(|node| !is_being_added(node));
            &mut self.out_of_sync
        } else if partition.reassignment.is_some() {
            &mut self.moving
        } else if partition.replicas.len() < usize::from(topic.replicas) {
            &mut self.lacking_replicas
        } else {
            return;
        };
        group.partition_count += 1;
        group.awaited_nodes.extend(awaited_nodes);
        if group.listed_partitions.len() < LISTED_PARTITIONS_MAX {
            group.listed_partitions.push(PartitionName { topic: &topic.name, number: partition_number });
        }
    }
}

impl SymptomGroup<'_> {
    /// Returns the topic of the first partition, unless the group is empty.
    fn first_topic(&self) -> Option<&str> {
        self.listed_partitions.first().map(|partition| partition.topic)
    }

    /// Returns whether an awaited node is still a member, or is only suspended. A removed node cannot return.
    fn can_any_awaited_node_return(&self, health: &ClusterHealth) -> bool {
        let members = health.members.iter().map(|member| &member.node);
        members.chain(&health.suspended).any(|node| self.awaited_nodes.contains(node))
    }

    fn format_names(&self) -> String {
        let names: Vec<String> = self
            .listed_partitions
            .iter()
            .map(|partition| format!("{}/{}", partition.topic, partition.number))
            .collect();
        let ellipsis = if self.partition_count > names.len() { ", …" } else { "" };
        names.join(", ") + ellipsis
    }

    fn describe_partitions(&self) -> String {
        format!("{} ({})", counted(self.partition_count, "partition"), self.format_names())
    }

    fn describe_awaited_nodes(&self) -> String {
        if self.awaited_nodes.is_empty() {
            "more replicas".to_owned()
        } else {
            format_nodes(self.awaited_nodes.iter().copied())
        }
    }
}
