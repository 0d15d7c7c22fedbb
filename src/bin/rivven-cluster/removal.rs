//! Finds out what the topics lose when members are removed.

use std::collections::BTreeSet;

use rivven_cluster::id::NodeId;
use rivven_cluster::node::Members;
use rivven_cluster::partition::metadata::Metadata;
use rivven_cluster::sorted_map::SortedMap;

/// The consequences of a removal, as warnings for the operator.
#[derive(Default)]
pub struct Consequences {
    /// Partitions whose only complete copy is on a removed node.
    pub losses: Vec<String>,
    /// Topics that keep their records, but stop accepting writes.
    pub outages: Vec<String>,
}

impl Consequences {
    pub fn of(leaving_nodes: &[NodeId], members: &Members, metadata: &Metadata) -> Consequences {
        let is_remaining_member = |node: NodeId| {
            !leaving_nodes.contains(&node) && members.members.iter().any(|member| member.node == node)
        };
        let losses =
            leaving_nodes.iter().flat_map(|node| losses(*node, is_remaining_member, metadata)).collect();
        let mut unwritable_topics = BTreeSet::new();
        for (id, partition) in metadata.all_partitions() {
            let Some(topic) = metadata.topic(id.topic) else { continue };
            let remaining_in_sync =
                partition.in_sync.iter().filter(|node| is_remaining_member(**node)).count();
            let is_affected = leaving_nodes.iter().any(|node| partition.replicas.contains(node));
            let min_in_sync = partition.min_in_sync(topic.spec.min_in_sync);
            // A partition that keeps no in-sync replica is among the losses.
            if is_affected && remaining_in_sync > 0 && remaining_in_sync < min_in_sync {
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

fn losses(node: NodeId, is_remaining_member: impl Fn(NodeId) -> bool, metadata: &Metadata) -> Vec<String> {
    let mut topics: SortedMap<&str, Vec<String>> = SortedMap::new();
    for (topic, number) in metadata.partitions_lost_with(node, is_remaining_member) {
        topics.entry(topic).or_default().push(number.to_string());
    }
    let describe = |(topic, partition_numbers): (&str, Vec<String>)| {
        let duration_text = if metadata.topic_named(topic).is_some_and(|(_, topic)| topic.spec.replicas > 1) {
            format!("until you give up their records with `topic elect {topic} --unsafe`")
        } else {
            "for good, because the topic has no other replica".to_owned()
        };
        format!(
            "no member but node {node} has a complete copy of these partitions of topic {topic:?}: {}. Without it, they have \
             no leader {duration_text}. To keep them, run `node drain {node}` while the node runs",
            partition_numbers.join(", ")
        )
    };
    topics.into_iter().map(describe).collect()
}
