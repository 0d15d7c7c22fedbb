//! Finds out what the topics lose when members are removed.

use std::collections::BTreeSet;

use rivven_cluster::id::NodeId;
use rivven_cluster::node::Members;
use rivven_cluster::partition::metadata::Metadata;
use rivven_cluster::sorted_map::SortedMap;

/// The consequences of a removal, as warnings for the operator.
#[derive(Default)]
pub struct Consequences {
    /// Warnings about partitions whose only complete replica is on a leaving node.
    pub losses: Vec<String>,
    /// Warnings about topics that keep their records, but stop accepting writes.
    pub outages: Vec<String>,
}

impl Consequences {
    pub fn of(leaving_nodes: &[NodeId], members: &Members, metadata: &Metadata) -> Consequences {
        let is_remaining_member = |node: NodeId| {
            !leaving_nodes.contains(&node) && members.members.iter().any(|member| member.node == node)
        };
        let losses = leaving_nodes
            .iter()
            .flat_map(|node| describe_losses(*node, is_remaining_member, metadata))
            .collect();
        let mut unwritable_topics = BTreeSet::new();
        for (id, partition) in metadata.all_partitions() {
            let Some(topic) = metadata.topic(id.topic) else { continue };
            let remaining_isr_size =
                partition.in_sync.iter().filter(|node| is_remaining_member(**node)).count();
            let loses_replica = leaving_nodes.iter().any(|node| partition.replicas.contains(node));
            let min_in_sync = partition.min_in_sync(topic.spec.min_in_sync);
            // A partition that keeps no in-sync replica is reported in `losses` instead.
            if loses_replica && remaining_isr_size > 0 && remaining_isr_size < min_in_sync {
                unwritable_topics.insert(topic.spec.name.as_str());
            }
        }
        let describe_outage = |topic: &str| {
            format!(
                "topic {topic:?} keeps fewer in-sync replicas than its `min_in_sync`, so it stops accepting writes until \
                 another node has a copy"
            )
        };
        Consequences { losses, outages: unwritable_topics.into_iter().map(describe_outage).collect() }
    }
}

/// Returns one warning for each topic that has partitions whose last complete replica is on `node`.
fn describe_losses(
    node: NodeId,
    is_remaining_member: impl Fn(NodeId) -> bool,
    metadata: &Metadata,
) -> Vec<String> {
    let mut lost_partitions_by_topic: SortedMap<&str, Vec<String>> = SortedMap::new();
    for (topic_name, number) in metadata.partitions_lost_with(node, is_remaining_member) {
        lost_partitions_by_topic.entry(topic_name).or_default().push(number.to_string());
    }
    let mut warnings = Vec::new();
    for (topic_name, partition_numbers) in lost_partitions_by_topic {
        let is_replicated =
            metadata.topic_named(topic_name).is_some_and(|(_, topic)| topic.spec.replicas > 1);
        let how_long = if is_replicated {
            format!("until you give up their records with `topic elect {topic_name} --unsafe`")
        } else {
            "for good, because the topic has no other replica".to_owned()
        };
        warnings.push(format!(
            "no member but node {node} has a complete copy of these partitions of topic {topic_name:?}: {}. Without it, they have \
             no leader {how_long}. To keep them, run `node drain {node}` while the node runs",
            partition_numbers.join(", ")
        ));
    }
    warnings
}
