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

/// Output of `describe --json`.
#[derive(Serialize)]
struct TopicDescription<'a> {
    id: TopicId,
    fenced: Vec<NodeId>,
    #[serde(flatten)]
    topic: &'a Topic,
    /// Offsets of each partition whose leader answers.
    offsets: Vec<Option<PartitionOffsets>>,
}

pub(super) fn list(metadata: &Metadata, as_json: bool) -> Result<(), Failure> {
    if as_json {
        let topics: Vec<TopicDescription> =
            metadata.topics().map(|(id, topic)| description_of(metadata, id, topic, &[])).collect();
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
        let is_under_replicated = |partition: &&Partition| {
            partition.in_sync.len() < partition.replicas.len().max(spec.replicas.into())
        };
        let under_replicated_count = topic.partitions.iter().filter(is_under_replicated).count();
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

fn description_of<'a>(
    metadata: &Metadata,
    id: TopicId,
    topic: &'a Topic,
    offsets: &[Option<PartitionOffsets>],
) -> TopicDescription<'a> {
    let fenced = metadata.nodes().filter(|(_, node_record)| node_record.state == NodeState::Fenced);
    TopicDescription { id, fenced: fenced.map(|(node, _)| node).collect(), topic, offsets: offsets.to_vec() }
}

/// Describes one topic, or all.
pub(super) async fn describe(
    manager: &Arc<PartitionManager>,
    name: Option<&str>,
    as_json: bool,
) -> Result<(), Failure> {
    let names: Vec<String> = match name {
        Some(name) => vec![name.to_owned()],
        None => manager
            .with_metadata(|metadata| metadata.topics().map(|(_, topic)| topic.spec.name.clone()).collect()),
    };
    let requests: Vec<_> =
        names.iter().map(|name| tokio::spawn(fetch_offsets(manager.clone(), name.clone()))).collect();
    let mut offsets = Vec::new();
    for request in requests {
        // A topic that does not exist is noticed below.
        offsets.push(request.await?.unwrap_or_default());
    }
    manager.with_metadata(|metadata| {
        let descriptions = names.iter().zip(&offsets).filter_map(|(name, offsets)| {
            let (id, topic) = metadata.topic_named(name)?;
            Some(description_of(metadata, id, topic, offsets))
        });
        let descriptions: Vec<TopicDescription> = descriptions.collect();
        match (name, &descriptions[..]) {
            (Some(name), []) => Err(Failure(format!("topic {name:?} does not exist"))),
            (Some(_), [only]) if as_json => print_json(only),
            _ if as_json => print_json(&descriptions),
            _ => {
                for (index, description) in descriptions.iter().enumerate() {
                    if index > 0 {
                        println!();
                    }
                    print_description(metadata, description);
                }
                Ok(())
            }
        }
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
    for (node, node_record) in
        metadata.nodes().filter(|(_, node_record)| node_record.state != NodeState::Active)
    {
        let state = match node_record.state {
            NodeState::Fenced => format!("fenced: {}", node_record.reason),
            NodeState::ShuttingDown | NodeState::Active => "shutting down".to_owned(),
        };
        println!("node {node} at {} is {state}", node_record.address);
    }
    println!(
        "{:>9}  {:>6}  {:<16} {:<16} {:>5} {:>10} {:>10} {:>8}  leadership",
        "partition", "leader", "replicas", "in sync", "epoch", "start", "committed", "lag"
    );
    for (number, partition) in topic.partitions.iter().enumerate() {
        let offsets = offsets.get(number).and_then(Option::as_ref);
        let offset_cell = |select: fn(&PartitionOffsets) -> u64| {
            offsets.map_or("?".to_owned(), |offsets| select(offsets).to_string())
        };
        println!(
            "{number:>9}  {:>6}  {:<16} {:<16} {:>5} {:>10} {:>10} {:>8}  {}{}",
            partition.leader.map_or("none".to_owned(), |leader| leader.to_string()),
            format_ids(&partition.replicas),
            format_ids(&partition.in_sync),
            partition.leader_epoch,
            offset_cell(|offsets| offsets.start.value()),
            offset_cell(|offsets| offsets.high_watermark.value()),
            offset_cell(|offsets| offsets.lag.values().max().copied().unwrap_or_default()),
            partition.why,
            format_remarks(partition)
        );
    }
}

/// Describes the exceptional state of a partition, if there is any.
fn format_remarks(partition: &Partition) -> String {
    let mut remarks = String::new();
    if let Some(reassignment) = &partition.reassignment {
        remarks += &format!("; moves to {}", format_ids(&reassignment.target));
    }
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
