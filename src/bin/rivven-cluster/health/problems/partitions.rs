//! Problems of partitions, grouped by their worst symptom.

use std::collections::BTreeSet;

use rivven_cluster::id::NodeId;
use rivven_cluster::partition::metadata::{Metadata, Partition, TopicSpec};
use rivven_cluster::quic::{ClusterHealth, CrowdedPartition};

use super::finding::{Finding, Severity};
use super::phrases::nodes;
use crate::plural::{counted, counted_are};

/// Maximum number of partitions that a problem names.
const NAMED_MAX: usize = 4;

/// Partitions with the same symptom.
#[derive(Default)]
struct Group<'a> {
    count: usize,
    /// The topic and the number of the first [`NAMED_MAX`] partitions.
    named: Vec<(&'a str, usize)>,
    /// The nodes that they wait for.
    nodes: BTreeSet<NodeId>,
}

#[derive(Default)]
struct Groups<'a> {
    leaderless: Group<'a>,
    rejecting: Group<'a>,
    out_of_sync: Group<'a>,
    moving: Group<'a>,
    lacking_replicas: Group<'a>,
}

pub fn examine(health: &ClusterHealth, findings: &mut Vec<Finding>) {
    let Some(metadata) = &health.metadata else { return };
    let mut groups = Groups::default();
    for (_, topic) in metadata.topics() {
        for (number, partition) in topic.partitions.iter().enumerate() {
            groups.add(&topic.spec, number, partition);
        }
    }
    let Groups { leaderless, rejecting, out_of_sync, moving, lacking_replicas } = groups;
    findings.extend(without_leader(health, metadata, &leaderless));
    if let Some(topic) = rejecting.topic() {
        let message =
            format!("{} cannot be written, with fewer replicas in sync than `min_in_sync`", rejecting.list());
        let next = format!("bring back {}; see `topic describe {topic}`", rejecting.awaited());
        findings.push(Finding::problem("partitions_reject_writes", message, next));
    }
    if let Some(topic) = out_of_sync.topic() {
        let message =
            format!("replicas on {} are out of sync for {}", out_of_sync.awaited(), out_of_sync.list());
        let next = if out_of_sync.can_return(health) {
            format!(
                "repair the problems above, and the replicas catch up by themselves; see `topic describe {topic}`"
            )
        } else {
            format!(
                "`plan show`; if too few nodes remain, add one, or run `topic configure {topic} --replicas N`"
            )
        };
        findings.push(Finding::problem("partitions_under_replicated", message, next));
    }
    if moving.count > 0 {
        let message = format!("{} being moved: {}", counted_are(moving.count, "partition"), moving.names());
        let severity = if moving.nodes.is_empty() { Severity::Note } else { Severity::Problem };
        findings.push(Finding {
            severity,
            ..Finding::note("partitions_moving", message, "wait; `plan show` has the progress")
        });
    }
    if lacking_replicas.count > 0 {
        let message =
            format!("there are fewer replicas than the topic specifies for {}", lacking_replicas.list());
        let next =
            "add a node with `token create` and `join`, or add space; `plan show` says what is missing";
        findings.push(Finding::problem("partitions_lack_replicas", message, next));
    }
    if let Some(CrowdedPartition { topic, partition, rack, replicas, .. }) = health.crowded.first() {
        let mut message =
            format!("{topic}/{partition} could span more racks: it has {replicas} replicas in rack {rack:?}");
        if health.crowded.len() > 1 {
            message += &format!(", and so could {} more", health.crowded.len() - 1);
        }
        findings.push(Finding::problem(
            "partitions_crowded",
            message,
            "wait; `plan show` says what the moves wait for",
        ));
    }
}

fn without_leader(health: &ClusterHealth, metadata: &Metadata, leaderless: &Group<'_>) -> Option<Finding> {
    let topic = leaderless.topic()?;
    let message = format!("{} cannot be read or written without {}", leaderless.list(), leaderless.awaited());
    let last_resort = if metadata.topic_named(topic).is_some_and(|(_, topic)| topic.spec.replicas > 1) {
        format!("`topic elect {topic} --unsafe`, which loses records")
    } else {
        format!(
            "save the other partitions with `consume {topic} --partition N`, and run `topic delete {topic}`, because it has no other replica"
        )
    };
    let next = if leaderless.can_return(health) {
        format!("bring back {}. Only if that is lost for good, {last_resort}", leaderless.awaited())
    } else {
        format!("a removed node cannot return, so {last_resort}")
    };
    Some(Finding::problem("partitions_leaderless", message, next))
}

impl<'a> Groups<'a> {
    fn add(&mut self, topic: &'a TopicSpec, number: usize, partition: &Partition) {
        let mut absent: Vec<NodeId> = partition.replicas.clone();
        absent.retain(|node| !partition.in_sync.contains(node));
        let is_being_added = |node: &NodeId| partition.adding().any(|added| added == *node);
        let group = if partition.leader.is_none() {
            let complete: Vec<NodeId> = [&partition.in_sync[..], &partition.eligible[..]].concat();
            if !complete.is_empty() {
                absent = complete;
            }
            &mut self.leaderless
        } else if partition.in_sync.len() < partition.min_in_sync(topic.min_in_sync) {
            &mut self.rejecting
        } else if !absent.iter().all(is_being_added) {
            absent.retain(|node| !is_being_added(node));
            &mut self.out_of_sync
        } else if partition.reassignment.is_some() {
            &mut self.moving
        } else if partition.replicas.len() < usize::from(topic.replicas) {
            &mut self.lacking_replicas
        } else {
            return;
        };
        group.count += 1;
        group.nodes.extend(absent);
        if group.named.len() < NAMED_MAX {
            group.named.push((&topic.name, number));
        }
    }
}

impl Group<'_> {
    /// Returns the topic of the first partition, unless the group is empty.
    fn topic(&self) -> Option<&str> {
        self.named.first().map(|(topic, _)| *topic)
    }

    /// Returns whether any of the nodes that they wait for has not been removed.
    fn can_return(&self, health: &ClusterHealth) -> bool {
        let members = health.members.iter().map(|member| &member.node);
        members.chain(&health.suspended).any(|node| self.nodes.contains(node))
    }

    fn names(&self) -> String {
        let named: Vec<String> =
            self.named.iter().map(|(topic, number)| format!("{topic}/{number}")).collect();
        named.join(", ") + if self.count > named.len() { ", …" } else { "" }
    }

    fn list(&self) -> String {
        format!("{} ({})", counted(self.count, "partition"), self.names())
    }

    fn awaited(&self) -> String {
        if self.nodes.is_empty() { "more replicas".to_owned() } else { nodes(self.nodes.iter().copied()) }
    }
}
