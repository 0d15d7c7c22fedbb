//! Decides whether the replicas of a partition are spread over the racks as well as the available nodes allow.
//!
//! The controller, the health check and the metrics all use this one rule. A node without a rack is a rack of its own.

use super::metadata::{Metadata, NodeRecord, NodeState};
use crate::base::id::NodeId;
use crate::base::sorted_map::SortedMap;

/// Minimum difference between the replica counts of two racks at which moving a replica improves the spread.
const IMBALANCE_MIN: usize = 2;

/// The racks of the *available* nodes, which can take a replica because they are active and not draining.
pub(crate) struct Racks<'a> {
    metadata: &'a Metadata,
    /// Number of available nodes in each rack. The key `None` stands for the nodes without a rack.
    available_by_rack: SortedMap<Option<&'a str>, usize>,
}

/// A rack that holds more replicas of a partition than it has to.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct CrowdedRack<'a> {
    pub(crate) rack: &'a str,
    /// Number of the partition's replicas in the rack.
    pub(crate) replicas: usize,
}

impl<'a> Racks<'a> {
    pub(crate) fn of(metadata: &'a Metadata) -> Racks<'a> {
        let mut available_by_rack = SortedMap::new();
        for (_, node) in metadata.nodes().filter(|(_, node)| is_available(node)) {
            *available_by_rack.entry(node.rack.as_deref()).or_default() += 1;
        }
        Racks { metadata, available_by_rack }
    }

    /// Returns whether a partition has a replica outside of its ISR, has too few replicas, or could span more racks.
    #[cfg(feature = "driver-core")]
    pub(crate) fn lacks_redundancy(
        &self,
        partition: &super::metadata::Partition,
        replication_factor: u16,
    ) -> bool {
        let in_sync_count = partition.in_sync.len();
        in_sync_count < partition.replicas.len()
            || in_sync_count < usize::from(replication_factor)
            || self.find_crowded_rack(partition.original_replicas()).is_some()
    }

    /// Returns the rack with the most of these replicas, if one of them could move to a rack that has at least two fewer.
    pub(crate) fn find_crowded_rack(&self, replicas: &[NodeId]) -> Option<CrowdedRack<'a>> {
        let replica_nodes = || replicas.iter().filter_map(|id| self.metadata.node(*id));
        let replica_nodes_in =
            |rack: Option<&'a str>| replica_nodes().filter(move |node| node.rack.as_deref() == rack);
        let fullest_rack = replica_nodes()
            .filter_map(|node| node.rack.as_deref())
            .map(|rack| CrowdedRack { rack, replicas: replica_nodes_in(Some(rack)).count() })
            .max_by_key(|candidate| candidate.replicas)?;
        if fullest_rack.replicas < IMBALANCE_MIN {
            return None;
        }
        let target_replicas_max = fullest_rack.replicas - IMBALANCE_MIN;
        for (target_rack, available_count) in &self.available_by_rack {
            let occupied_count = replica_nodes_in(*target_rack).filter(|node| is_available(node)).count();
            let has_free_node = occupied_count < *available_count;
            if !has_free_node {
                continue;
            }
            // A free node without a rack counts as an empty rack.
            if target_rack.is_none() || replica_nodes_in(*target_rack).count() <= target_replicas_max {
                return Some(fullest_rack);
            }
        }
        None
    }
}

fn is_available(node: &NodeRecord) -> bool {
    node.state == NodeState::Active && !node.is_draining
}
