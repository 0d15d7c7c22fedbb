//! (Ours) After the faults end, each partition reaches its replication factor and its best spread, if the disks allow it.
//!
//! The spread is checked by trying every exchange of one replica, independently of the code that it checks.

use rivven_cluster::id::{NodeId, PartitionId};
use rivven_cluster::partition::metadata::{Metadata, NodeState};

/// Describes a partition that a move could bring closer to its replication factor or its best spread. `has_space` says whether it fits on a node.
///
/// Only partitions whose replicas are all in sync count, because no other move can complete.
pub(crate) fn misplacement(
    metadata: &Metadata,
    has_space: &dyn Fn(PartitionId, NodeId) -> bool,
) -> Option<String> {
    metadata.all_partitions().find_map(|(id, partition)| {
        let spec = &metadata.topic(id.topic)?.spec;
        let is_in_sync_and_staying =
            |node: &NodeId| partition.in_sync.contains(node) && accepts_replicas(metadata, *node);
        if partition.reassignment.is_some() || !partition.replicas.iter().all(is_in_sync_and_staying) {
            return None;
        }
        let candidates: Vec<NodeId> =
            candidate_nodes(metadata, &partition.replicas).filter(|node| has_space(id, *node)).collect();
        let replica_count = partition.replicas.len();
        let replication_factor = usize::from(spec.replicas);
        let can_grow =
            !candidates.is_empty() && replica_count + candidates.len() >= usize::from(spec.min_in_sync);
        let description = if replica_count > replication_factor {
            "has too many replicas"
        } else if replica_count < replication_factor && can_grow {
            "lacks a replica"
        } else if replica_count == replication_factor
            && candidates.iter().any(|node| improves_spread(metadata, &partition.replicas, *node))
        {
            "could span more racks"
        } else {
            return None;
        };
        Some(format!("partition {id} {description}, and nodes {candidates:?} have room: {partition:?}"))
    })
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

/// Checks whether fewer pairs of replicas share a rack if `node` takes the place of one of them.
fn improves_spread(metadata: &Metadata, replicas: &[NodeId], node: NodeId) -> bool {
    let same_rack_pairs = |replicas: &[NodeId]| {
        let racks: Vec<&String> =
            replicas.iter().filter_map(|node| metadata.node(*node)?.rack.as_ref()).collect();
        let others_in_rack = |rack: &&String| racks.iter().filter(|other| *other == rack).count() - 1;
        racks.iter().map(others_in_rack).sum::<usize>()
    };
    (0..replicas.len()).any(|position| {
        let mut exchanged = replicas.to_vec();
        exchanged[position] = node;
        same_rack_pairs(&exchanged) < same_rack_pairs(replicas)
    })
}
