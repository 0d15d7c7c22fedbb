//! Follows the metadata, the disks and the records, and checks the rules that hold at all times.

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
    /// Index of the last change of `metadata`.
    metadata_index: LogIndex,
    /// Number of changes of any partition's replicas.
    pub(super) move_count: u64,
    /// Bytes that were sent to each partition.
    pub(super) produced_bytes: SortedMap<PartitionId, u64>,
    /// End of the acknowledged records of each partition.
    pub(super) acknowledged_end_offsets: SortedMap<PartitionId, Offset>,
    pub(super) full_nodes: BTreeSet<NodeId>,
    /// Nodes whose disks only moves can fill: each had no replica to catch up when a move to it began, and no record was produced since.
    filled_only_by_moves: BTreeSet<NodeId>,
    /// Nodes that have been down since before any partition had a replica too many.
    pub(super) down_before_surplus: BTreeSet<NodeId>,
    /// Whether enough time has passed since the last record for the controller to know of it.
    pub(super) controller_knows_all_records: bool,
}

impl Checker {
    /// Takes the metadata of a node if it is the newest. Returns a description of each change of replicas.
    pub(super) fn observe_metadata(&mut self, index: LogIndex, metadata: &Metadata) -> Vec<String> {
        if index <= self.metadata_index {
            return Vec::new();
        }
        self.metadata_index = index;
        let previous_metadata = core::mem::replace(&mut self.metadata, metadata.clone());
        let mut changes = Vec::new();
        for (id, after) in metadata.all_partitions() {
            let Some(before) = previous_metadata.partition(id) else {
                self.marks
                    .add(Mark::CreatedDuringRestart, (after.in_sync.len() < after.replicas.len()).into());
                continue;
            };
            if before.replicas != after.replicas || before.reassignment != after.reassignment {
                self.observe_move(before, after);
                changes.push(format!("partition {id} is on {:?}, {:?}", after.replicas, after.reassignment));
            }
        }
        changes
    }

    fn observe_move(&mut self, before: &Partition, after: &Partition) {
        self.move_count += 1;
        let drops_in_sync_replica =
            before.reassignment.is_none() && after.replicas.len() < before.in_sync.len();
        if drops_in_sync_replica {
            let kept_down_node = after.replicas.iter().find(|node| self.down_before_surplus.contains(node));
            assert_eq!(
                kept_down_node, None,
                "a partition has dropped a replica in favor of a node that is down"
            );
        }
        let original_replicas =
            before.reassignment.as_ref().map_or(&before.replicas, |reassignment| &reassignment.original);
        if after.reassignment.is_none() {
            let spans_more_racks = after.replicas.len() == original_replicas.len()
                && self.rack_count(&after.replicas) > self.rack_count(original_replicas);
            self.marks.add(Mark::Respread, spans_more_racks.into());
            self.marks.add(Mark::Grown, (after.replicas.len() > original_replicas.len()).into());
            self.marks.add(Mark::Shrunk, (after.replicas.len() < original_replicas.len()).into());
            self.marks.add(
                Mark::Canceled,
                (before.reassignment.is_some() && after.replicas == *original_replicas).into(),
            );
        }
        for node in after.adding().filter(|node| !before.replicas.contains(node)) {
            if self.controller_knows_all_records && !self.is_catching_up(node) {
                self.filled_only_by_moves.insert(node);
            }
        }
    }

    fn rack_count(&self, replicas: &[NodeId]) -> usize {
        let racks = replicas.iter().filter_map(|node| self.metadata.node(*node)?.rack.as_ref());
        racks.collect::<BTreeSet<_>>().len()
    }

    /// Returns whether a node has a replica outside the ISR that no move is adding.
    fn is_catching_up(&self, node: NodeId) -> bool {
        let mut partitions = self.metadata.partitions_of(node).filter_map(|id| self.metadata.partition(id));
        partitions.any(|partition| {
            let is_being_added = partition.adding().any(|added| added == node);
            !partition.in_sync.contains(&node) && !is_being_added
        })
    }

    /// Counts a batch that is being produced.
    pub(super) fn count_produced_bytes(&mut self, id: PartitionId, bytes: u64) {
        *self.produced_bytes.entry(id).or_default() += bytes;
        self.controller_knows_all_records = false;
        self.filled_only_by_moves.clear();
    }

    /// Records whether a disk is full, which no move may cause. Returns whether that has changed.
    pub(super) fn observe_disk(&mut self, node: NodeId, is_full: bool) -> bool {
        let has_changed = if is_full { self.full_nodes.insert(node) } else { self.full_nodes.remove(&node) };
        if has_changed {
            assert!(
                !(is_full && self.filled_only_by_moves.contains(&node)),
                "a move has filled the disk of node {node}"
            );
            self.marks.add(if is_full { Mark::Filled } else { Mark::SpaceFreed }, 1);
        }
        has_changed
    }
}
