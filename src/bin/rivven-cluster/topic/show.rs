//! `topic list` and `topic describe`.

use std::sync::Arc;

use rivven_cluster::id::{NodeId, TopicId};
use rivven_cluster::partition::metadata::{Metadata, NodeState, Partition, Topic};
use rivven_cluster::quic::PartitionManager;
use serde::Serialize;

use super::offsets::{PartitionOffsets, fetch_offsets};
use crate::connection::format_ids;
use crate::output::{Failure, print_json};
use crate::plural::counted;

/// A topic in the output of `list --json` and `describe`.
#[derive(Serialize)]
struct TopicDescription<'a> {
    id: TopicId,
    /// All fenced nodes of the cluster, which can neither lead a partition nor be in sync.
    fenced: Vec<NodeId>,
    #[serde(flatten)]
    topic: &'a Topic,
    /// The offsets by partition number, with `None` if the leader has not answered. Empty for `list`.
    offsets: Vec<Option<PartitionOffsets>>,
}

impl<'a> TopicDescription<'a> {
    fn without_offsets(metadata: &Metadata, id: TopicId, topic: &'a Topic) -> TopicDescription<'a> {
        let fenced_nodes = metadata.nodes().filter(|(_, node_record)| node_record.state == NodeState::Fenced);
        TopicDescription {
            id,
            fenced: fenced_nodes.map(|(node, _)| node).collect(),
            topic,
            offsets: Vec::new(),
        }
    }
}

pub(super) fn list(metadata: &Metadata, as_json: bool) -> Result<(), Failure> {
    if as_json {
        let topics: Vec<TopicDescription> = metadata
            .topics()
            .map(|(id, topic)| TopicDescription::without_offsets(metadata, id, topic))
            .collect();
        print_json(&topics)?;
        return Ok(());
    }
    println!(
        "{:<32} {:>10} {:>9} {:>11} {:>10} {:>16}",
        "topic", "partitions", "replicas", "min in sync", "leaderless", "under-replicated"
    );
    for (_, topic) in metadata.topics() {
        let leaderless_count = topic.partitions.iter().filter(|partition| partition.leader.is_none()).count();
        let spec = &topic.spec;
        let replication_factor = usize::from(spec.replicas);
        let has_incomplete_isr = |partition: &&Partition| {
            // A partition can have fewer replicas than the replication factor, or more during a reassignment.
            let expected_isr_size = partition.replicas.len().max(replication_factor);
            partition.in_sync.len() < expected_isr_size
        };
        let under_replicated_count = topic.partitions.iter().filter(has_incomplete_isr).count();
        println!(
            "{:<32} {:>10} {:>9} {:>11} {leaderless_count:>10} {under_replicated_count:>16}",
            spec.name,
            topic.partitions.len(),
            spec.replicas,
            spec.min_in_sync
        );
    }
    Ok(())
}

/// Describes the topic with this name, or all topics.
pub(super) async fn describe(
    manager: &Arc<PartitionManager>,
    requested_name: Option<&str>,
    as_json: bool,
) -> Result<(), Failure> {
    let names: Vec<String> = match requested_name {
        Some(name) => vec![name.to_owned()],
        None => manager
            .with_metadata(|metadata| metadata.topics().map(|(_, topic)| topic.spec.name.clone()).collect()),
    };
    let requests: Vec<_> =
        names.iter().map(|name| tokio::spawn(fetch_offsets(manager.clone(), name.clone()))).collect();
    let mut offsets_by_topic = Vec::new();
    for request in requests {
        // The request fails if the topic does not exist, which the lookup below handles.
        offsets_by_topic.push(request.await?.unwrap_or_default());
    }
    manager.with_metadata(|metadata| {
        let mut descriptions = Vec::new();
        for (name, offsets) in names.iter().zip(offsets_by_topic) {
            if let Some((id, topic)) = metadata.topic_named(name) {
                descriptions.push(TopicDescription {
                    offsets,
                    ..TopicDescription::without_offsets(metadata, id, topic)
                });
            }
        }
        if let Some(name) = requested_name {
            let Some(description) = descriptions.first() else {
                return Err(Failure(format!("topic {name:?} does not exist")));
            };
            // A requested topic is printed as an object, and all topics as an array.
            if as_json {
                return print_json(description);
            }
        } else if as_json {
            return print_json(&descriptions);
        }
        for (index, description) in descriptions.iter().enumerate() {
            if index > 0 {
                println!();
            }
            print_description(metadata, description);
        }
        Ok(())
    })
}

fn print_description(metadata: &Metadata, description: &TopicDescription) {
    let TopicDescription { id, topic, offsets, .. } = description;
    let spec = &topic.spec;
    println!(
        "topic {}, id {id}: {} of {}, of which {} must be in sync",
        spec.name,
        counted(topic.partitions.len(), "partition"),
        counted(spec.replicas, "replica"),
        spec.min_in_sync
    );
    println!("kept: {}", spec.retention);
    for (node, node_record) in metadata.nodes() {
        let state = match node_record.state {
            NodeState::Fenced => format!("fenced: {}", node_record.reason),
            NodeState::ShuttingDown => "shutting down".to_owned(),
            NodeState::Active => continue,
        };
        println!("node {node} at {} is {state}", node_record.address);
    }
    println!(
        "{:>9}  {:>6}  {:<16} {:<16} {:>5} {:>10} {:>10} {:>8}  leadership",
        "partition", "leader", "replicas", "in sync", "epoch", "start", "committed", "lag"
    );
    for (partition_number, partition) in topic.partitions.iter().enumerate() {
        let partition_offsets = offsets.get(partition_number).and_then(Option::as_ref);
        let offset_cell = |select_value: fn(&PartitionOffsets) -> u64| match partition_offsets {
            Some(offsets) => select_value(offsets).to_string(),
            None => "?".to_owned(),
        };
        let leader_change_cause = &partition.why;
        println!(
            "{partition_number:>9}  {:>6}  {:<16} {:<16} {:>5} {:>10} {:>10} {:>8}  {}{}",
            partition.leader.map_or("none".to_owned(), |leader| leader.to_string()),
            format_ids(&partition.replicas),
            format_ids(&partition.in_sync),
            partition.leader_epoch,
            offset_cell(|offsets| offsets.start.value()),
            offset_cell(|offsets| offsets.high_watermark.value()),
            offset_cell(|offsets| offsets.lag.values().max().copied().unwrap_or_default()),
            leader_change_cause,
            format_remarks(partition)
        );
    }
}

/// Returns the remarks at the end of a partition's row, each with a leading `; `. A healthy, settled partition has none.
fn format_remarks(partition: &Partition) -> String {
    let mut remarks = String::new();
    if let Some(reassignment) = &partition.reassignment {
        remarks += &format!("; moves to {}", format_ids(&reassignment.target));
    }
    // `eligible` has the eligible leader replicas (ELR) of KIP-966, and `doubted` has its "last known ELR".
    if !partition.eligible.is_empty() {
        remarks += &format!("; eligible: {}", format_ids(&partition.eligible));
    }
    if !partition.doubted.is_empty() {
        remarks += &format!("; may lack acknowledged records: {}", format_ids(&partition.doubted));
    }
    if partition.is_recovering {
        remarks += "; may have lost acknowledged records";
    }
    remarks
}
