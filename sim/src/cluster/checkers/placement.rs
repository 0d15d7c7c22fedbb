//! (Ours) After the faults end, each partition reaches its replication factor and spans as many racks as it can, if the
//! disks allow it.
//!
//! To stay independent of the library's planner, the check of the racks tries every exchange of one replica.

use rivven_cluster::id::{NodeId, PartitionId};
use rivven_cluster::partition::metadata::{Metadata, NodeState};

/// Describes a partition that a reassignment could bring closer to its replication factor, or spread over more racks.
/// `has_space` says whether a partition fits on a node.
///
/// Only partitions whose replicas are all in sync count, because no other reassignment can complete.
pub(crate) fn describe_misplaced_partition(
    metadata: &Metadata,
    has_space: &dyn Fn(PartitionId, NodeId) -> bool,
) -> Option<String> {
    for (id, partition) in metadata.all_partitions() {
        let Some(topic) = metadata.topic(id.topic) else { continue };
        let replicas = &partition.replicas;
        let is_in_sync_and_staying =
            |node: &NodeId| partition.in_sync.contains(node) && accepts_replicas(metadata, *node);
        if partition.reassignment.is_some() || !replicas.iter().all(is_in_sync_and_staying) {
            continue;
        }
        let candidates: Vec<NodeId> =
            candidate_nodes(metadata, replicas).filter(|node| has_space(id, *node)).collect();
        let replication_factor = usize::from(topic.spec.replicas);
        let can_reach_min_in_sync = replicas.len() + candidates.len() >= usize::from(topic.spec.min_in_sync);
        let problem = if replicas.len() > replication_factor {
            "has too many replicas"
        } else if replicas.len() < replication_factor && !candidates.is_empty() && can_reach_min_in_sync {
            "lacks a replica"
        } else if replicas.len() == replication_factor
            && candidates.iter().any(|node| improves_spread(metadata, replicas, *node))
        {
            "could span more racks"
        } else {
            continue;
        };
        return Some(format!("partition {id} {problem}, and nodes {candidates:?} have room: {partition:?}"));
    }
    None
}

/// Checks whether a partition could span more racks, whatever the free space of the nodes.
pub(super) fn could_span_more_racks(metadata: &Metadata, replicas: &[NodeId]) -> bool {
    candidate_nodes(metadata, replicas).any(|node| improves_spread(metadata, replicas, node))
}

/// Returns the nodes that could take another replica of a partition with these replicas.
fn candidate_nodes(metadata: &Metadata, replicas: &[NodeId]) -> impl Iterator<Item = NodeId> {
    let nodes = metadata.nodes().map(|(node, _)| node);
    nodes.filter(|node| accepts_replicas(metadata, *node) && !replicas.contains(node))
}

fn accepts_replicas(metadata: &Metadata, node: NodeId) -> bool {
    metadata
        .node(node)
        .is_some_and(|registration| registration.state == NodeState::Active && !registration.is_draining)
}

/// Checks whether fewer pairs of replicas share a rack if `candidate` takes the place of one of them.
fn improves_spread(metadata: &Metadata, replicas: &[NodeId], candidate: NodeId) -> bool {
    (0..replicas.len()).any(|position| {
        let mut exchanged = replicas.to_vec();
        exchanged[position] = candidate;
        count_same_rack_pairs(metadata, &exchanged) < count_same_rack_pairs(metadata, replicas)
    })
}

/// Counts the pairs of replicas that share a rack. A node without a rack shares none.
fn count_same_rack_pairs(metadata: &Metadata, replicas: &[NodeId]) -> usize {
    let registrations = replicas.iter().filter_map(|node| metadata.node(*node));
    let racks: Vec<&String> = registrations.filter_map(|registration| registration.rack.as_ref()).collect();
    let mut pair_count = 0;
    for (position, rack) in racks.iter().enumerate() {
        pair_count += racks[..position].iter().filter(|earlier_rack| *earlier_rack == rack).count();
    }
    pair_count
}
