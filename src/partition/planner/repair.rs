//! Repairs, which ignore the balance: a partition gets its missing replicas, and is spread over the racks.
//!
//! A new replica goes to the rack with the fewest replicas of its partition. Within that rack, a node that has the
//! records already comes first, and then the node with the least load for its weight.
//!
//! In the [`PlacementTable`], a *row* is a partition, a *slot* is one of its replicas, and a node is a `u32` index.
//! A *recipient* is a node that takes new replicas.

use core::cmp::Reverse;
use std::collections::BinaryHeap;

use super::super::hash;
use super::table::{NO_NODE, NO_RACK_CAP, PlacementTable, Row, fixed_point_ratio};
use crate::base::id::{NodeId, PartitionId};
use crate::base::primitives::to_usize;

/// Decides whether a node may get a copy of a partition. If it returns `true`, the copy is planned, so the callback
/// may reserve disk space for it.
pub(crate) type Admit<'a> = &'a mut dyn FnMut(PartitionId, NodeId) -> bool;

/// Fills the empty slots of a row. A slot stays empty if `admit` rejects all candidates.
pub(super) fn fill_vacancies(table: &mut PlacementTable<'_>, row_index: usize, admit: Admit<'_>) {
    for slot in table.rows[row_index].slot_range() {
        if table.slots[slot] == NO_NODE
            && let Some(node) = choose_recipient(table, &table.rows[row_index], NO_RACK_CAP, admit)
        {
            table.set_slot(slot, node);
        }
    }
}

/// Moves replicas out of the fullest rack of a row, for as long as another rack has at least two fewer.
pub(super) fn spread_over_racks(table: &mut PlacementTable<'_>, row_index: usize, admit: Admit<'_>) {
    // With a difference of one, a move would only make the other rack the fullest.
    const DIFFERENCE_MIN: u32 = 2;

    loop {
        let row = &table.rows[row_index];
        // Replicas on unavailable nodes stay where they are.
        let source_candidates = table.nodes_of(row).filter(|node| table.is_recipient(*node));
        let Some(source) = source_candidates.max_by_key(|node| replicas_in_rack_of(table, row, *node)) else {
            return;
        };
        let replicas_in_source_rack = replicas_in_rack_of(table, row, source);
        if replicas_in_source_rack < DIFFERENCE_MIN {
            return;
        }
        let rack_replicas_max = replicas_in_source_rack - DIFFERENCE_MIN;
        let Some(recipient) = choose_recipient(table, row, rack_replicas_max, admit) else { return };
        table.replace_node(row_index, source, recipient);
    }
}

/// Returns the best node for another replica of a row, among those whose racks have at most `rack_replicas_max` of its
/// replicas.
fn choose_recipient(
    table: &PlacementTable<'_>,
    row: &Row,
    rack_replicas_max: u32,
    admit: Admit<'_>,
) -> Option<u32> {
    let mut candidates: BinaryHeap<Reverse<Candidate>> = table
        .recipients()
        .filter(|node| !table.slots_of(row).contains(node))
        .filter(|node| replicas_in_rack_of(table, row, *node) <= rack_replicas_max)
        .map(|node| Reverse(Candidate::new(table, row, node)))
        .collect();
    while let Some(Reverse(Candidate { node, needs_copy, .. })) = candidates.pop() {
        if !needs_copy || admit(table.partition(row), table.node(node).id) {
            return Some(node);
        }
    }
    None
}

/// A node that could take a replica of a row. The fields are compared in order, and the least candidate is the best.
#[derive(Eq, Ord, PartialEq, PartialOrd)]
struct Candidate {
    /// Number of the row's replicas that are in the node's rack already.
    replicas_in_rack: u32,
    /// Whether the node lacks the records of the partition.
    needs_copy: bool,
    /// Number of replicas that the node would have, divided by its weight.
    load_per_weight: u128,
    tie_breaker: u64,
    node: u32,
}

impl Candidate {
    fn new(table: &PlacementTable<'_>, row: &Row, node: u32) -> Candidate {
        let node_info = table.node(node);
        let load_with_replica = table.load[to_usize(node)] + node_info.external_load + 1;
        Candidate {
            replicas_in_rack: replicas_in_rack_of(table, row, node),
            needs_copy: !table.had_replica(row, node),
            load_per_weight: fixed_point_ratio(load_with_replica, node_info.weight),
            tie_breaker: hash::score(row.partition_hash, node_info.hash),
            node,
        }
    }
}

/// Returns the number of a row's replicas in the rack of a node, or 0 if the node has no rack.
fn replicas_in_rack_of(table: &PlacementTable<'_>, row: &Row, node: u32) -> u32 {
    let rack = table.rack_of(node);
    if table.is_pseudo_rack(rack) { 0 } else { table.count_in_rack(table.slots_of(row), rack) }
}
