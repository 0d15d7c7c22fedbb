//! Decides whether the replicas of a partition are spread over the racks as well as the available nodes allow.
//!
//! The controller, the health check and the metrics all use this one rule. A node without a rack is a rack of its own.

use super::metadata::{Metadata, NodeRecord, NodeState};
use crate::base::id::NodeId;
use crate::base::sorted_map::SortedMap;

/// How many more replicas a rack must have than another one, for a move between them to improve the spread.
const IMBALANCE_MIN: usize = 2;

/// The racks of the nodes that can take a replica: those that are active and not draining.
pub(crate) struct Racks<'a> {
    metadata: &'a Metadata,
    /// Number of those nodes in each rack. `None` counts the nodes without one.
    available_by_rack: SortedMap<Option<&'a str>, usize>,
}

/// A rack that holds more replicas of a partition than it has to.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Crowding<'a> {
    pub(crate) rack: &'a str,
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
    pub(crate) fn is_under_replicated(
        &self,
        partition: &super::metadata::Partition,
        replication_factor: u16,
    ) -> bool {
        partition.in_sync.len() < partition.replicas.len().max(replication_factor.into())
            || self.crowding(partition.original_replicas()).is_some()
    }

    /// Returns the rack with the most of these replicas, if one of them could move to a rack that has at least two fewer.
    pub(crate) fn crowding(&self, replicas: &[NodeId]) -> Option<Crowding<'a>> {
        let records = || replicas.iter().filter_map(|node| self.metadata.node(*node));
        let records_in_rack =
            |rack: Option<&'a str>| records().filter(move |record| record.rack.as_deref() == rack);
        let racks = records().filter_map(|record| record.rack.as_deref());
        let rack_counts = racks.map(|rack| Crowding { rack, replicas: records_in_rack(Some(rack)).count() });
        let fullest_rack = rack_counts.max_by_key(|crowding| crowding.replicas)?;
        if fullest_rack.replicas < IMBALANCE_MIN {
            return None;
        }
        let replicas_max = fullest_rack.replicas - IMBALANCE_MIN;
        let can_take_replica = |(rack, available_count): (&Option<&'a str>, &usize)| {
            let has_free_node =
                records_in_rack(*rack).filter(|record| is_available(record)).count() < *available_count;
            has_free_node && (rack.is_none() || records_in_rack(*rack).count() <= replicas_max)
        };
        self.available_by_rack.iter().any(can_take_replica).then_some(fullest_rack)
    }
}

fn is_available(node: &NodeRecord) -> bool {
    node.state == NodeState::Active && !node.is_draining
}
