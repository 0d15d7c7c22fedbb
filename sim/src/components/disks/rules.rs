//! Observes the metadata, the disks and the records, and checks two rules about *moves*, the reassignments of replicas.
//!
//! - A partition with too many replicas never drops an in-sync one in favor of a node that the controller knows to be down.
//! - A move never fills a disk.

use std::collections::BTreeSet;

use rivven_cluster::id::{LogIndex, NodeId, Offset, PartitionId};
use rivven_cluster::partition::metadata::{Metadata, Partition};
use rivven_cluster::sorted_map::SortedMap;

use super::marks::Mark;
use crate::components::MarkCounts;

#[derive(Default)]
pub(super) struct Checker {
    pub(super) marks: MarkCounts,
    /// The newest metadata of any node.
    pub(super) metadata: Metadata,
    /// Log index of the last change of `metadata`.
    metadata_index: LogIndex,
    /// Number of times that a partition's replicas or its reassignment have changed.
    pub(super) replica_change_count: u64,
    /// Bytes that were sent to each partition.
    pub(super) produced_bytes: SortedMap<PartitionId, u64>,
    /// The offset after the last acknowledged record of each partition.
    pub(super) acknowledged_end_offsets: SortedMap<PartitionId, Offset>,
    /// Nodes whose disks are full.
    pub(super) full_nodes: BTreeSet<NodeId>,
    /// Nodes whose disks nothing but a move can fill.
    ///
    /// Each had no lagging replica when a move to it began, and no record has been produced since.
    fillable_only_by_moves: BTreeSet<NodeId>,
    /// Nodes that have been down since before any partition had more replicas than its replication factor.
    pub(super) down_since_before_surplus_replicas: BTreeSet<NodeId>,
    /// Whether enough time has passed since the last record for the controller to know of it.
    pub(super) controller_knows_all_records: bool,
}

impl Checker {
    /// Adopts the metadata of a node at a log index, if it is the newest. Returns a description of each change of replicas.
    pub(super) fn observe_metadata(&mut self, index: LogIndex, metadata: &Metadata) -> Vec<String> {
        if index <= self.metadata_index {
            return Vec::new();
        }
        self.metadata_index = index;
        let previous_metadata = core::mem::replace(&mut self.metadata, metadata.clone());
        let mut changes = Vec::new();
        for (id, after) in metadata.all_partitions() {
            let Some(before) = previous_metadata.partition(id) else {
                // The partition is new. A replica begins outside the ISR only if its node is inactive.
                let has_inactive_replica = after.in_sync.len() < after.replicas.len();
                self.marks.add_if(Mark::CreatedDuringRestart, has_inactive_replica);
                continue;
            };
            if before.replicas != after.replicas || before.reassignment != after.reassignment {
                self.observe_replica_change(before, after);
                changes.push(format!("partition {id} is on {:?}, {:?}", after.replicas, after.reassignment));
            }
        }
        changes
    }

    /// Checks and counts a change of a partition's replicas, or the start or the end of its reassignment.
    fn observe_replica_change(&mut self, before: &Partition, after: &Partition) {
        self.replica_change_count += 1;
        let was_moving = before.reassignment.is_some();
        let is_moving = after.reassignment.is_some();
        // If fewer replicas remain than were in sync, at least one in-sync replica was dropped.
        let drops_in_sync_replica = !was_moving && after.replicas.len() < before.in_sync.len();
        if drops_in_sync_replica {
            let kept_down_node =
                after.replicas.iter().find(|node| self.down_since_before_surplus_replicas.contains(node));
            assert_eq!(
                kept_down_node, None,
                "a partition has dropped a replica in favor of a node that is down"
            );
        }
        if !is_moving {
            let original_replicas = replicas_before_move(before);
            let spans_more_racks = after.replicas.len() == original_replicas.len()
                && self.rack_count(&after.replicas) > self.rack_count(original_replicas);
            let is_canceled = was_moving && after.replicas == original_replicas;
            self.marks.add_if(Mark::Respread, spans_more_racks);
            self.marks.add_if(Mark::Grown, after.replicas.len() > original_replicas.len());
            self.marks.add_if(Mark::Shrunk, after.replicas.len() < original_replicas.len());
            self.marks.add_if(Mark::Canceled, is_canceled);
        }
        let newly_added_replicas = after.adding().filter(|node| !before.replicas.contains(node));
        for node in newly_added_replicas {
            // The controller can tell whether a replica fits only if it knows all data that the disk will receive.
            if self.controller_knows_all_records && !self.has_lagging_replica(node) {
                self.fillable_only_by_moves.insert(node);
            }
        }
    }

    fn rack_count(&self, replicas: &[NodeId]) -> usize {
        let mut racks = BTreeSet::new();
        for node in replicas {
            if let Some(node_info) = self.metadata.node(*node)
                && let Some(rack) = &node_info.rack
            {
                racks.insert(rack);
            }
        }
        racks.len()
    }

    /// Returns whether a node has a replica outside the ISR that no move is adding.
    fn has_lagging_replica(&self, node: NodeId) -> bool {
        let mut partitions = self.metadata.partitions_of(node).filter_map(|id| self.metadata.partition(id));
        partitions.any(|partition| {
            let is_being_added = partition.adding().any(|added| added == node);
            !partition.in_sync.contains(&node) && !is_being_added
        })
    }

    /// Counts a batch that is being produced. It may fill any disk, and the controller does not know of it yet.
    pub(super) fn count_produced_bytes(&mut self, id: PartitionId, bytes: u64) {
        *self.produced_bytes.entry(id).or_default() += bytes;
        self.controller_knows_all_records = false;
        self.fillable_only_by_moves.clear();
    }

    /// Notes whether the disk of a node is full, which no move may cause. Returns whether its state has changed.
    pub(super) fn observe_disk(&mut self, node: NodeId, is_full: bool) -> bool {
        let has_changed = if is_full { self.full_nodes.insert(node) } else { self.full_nodes.remove(&node) };
        if !has_changed {
            return false;
        }
        if is_full {
            assert!(
                !self.fillable_only_by_moves.contains(&node),
                "a move has filled the disk of node {node}"
            );
            self.marks.add(Mark::Filled, 1);
        } else {
            self.marks.add(Mark::SpaceFreed, 1);
        }
        true
    }
}

/// Returns the replicas that a partition had before its current move, or its replicas if it is not moving.
pub(super) fn replicas_before_move(partition: &Partition) -> &[NodeId] {
    match &partition.reassignment {
        Some(reassignment) => &reassignment.original,
        None => &partition.replicas,
    }
}
