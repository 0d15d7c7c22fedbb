//! The moves that a partition needs regardless of the balance: it gets its missing replicas, and is spread over the racks.
//!
//! A new replica goes to the rack with the fewest replicas of its partition. There, a node that has the records already
//! comes first, and then the one with the least load for its weight.

use core::cmp::Reverse;
use std::collections::BinaryHeap;

use super::super::hash;
use super::board::{Board, NO_NODE, Row};
use crate::base::id::{NodeId, PartitionId};
use crate::base::primitives::to_usize;

/// Returns whether a node may get a copy of a partition. If it may, it gets one.
pub(crate) type Admit<'a> = &'a mut dyn FnMut(PartitionId, NodeId) -> bool;

/// Fills the empty slots of a row, as far as nodes are admitted.
pub(super) fn fill(board: &mut Board<'_>, number: usize, admit: Admit<'_>) {
    for slot in to_usize(board.rows[number].first)..to_usize(board.rows[number].end) {
        if board.slots[slot] == NO_NODE
            && let Some(node) = choose(board, &board.rows[number], u32::MAX, admit)
        {
            board.put(slot, node);
        }
    }
}

/// Moves replicas out of the fullest rack of a row, for as long as another rack has at least two fewer.
pub(super) fn spread(board: &mut Board<'_>, number: usize, admit: Admit<'_>) {
    loop {
        let row = &board.rows[number];
        let movable = board
            .slots_of(row)
            .iter()
            .copied()
            .filter(|node| *node != NO_NODE && board.accepts_replicas(*node));
        let Some(from) = movable.max_by_key(|node| in_rack_of(board, row, *node)) else { return };
        let Some(max) = in_rack_of(board, row, from).checked_sub(2) else { return };
        let Some(to) = choose(board, row, max, admit) else { return };
        board.replace(number, from, to);
    }
}

/// Returns the best node for another replica of a row, among those whose racks have at most `max` of its replicas.
fn choose(board: &Board<'_>, row: &Row, max: u32, admit: Admit<'_>) -> Option<u32> {
    let recipients = board.racks.iter().flat_map(|rack| &rack.recipients).copied();
    let free =
        recipients.filter(|node| !board.slots_of(row).contains(node) && in_rack_of(board, row, *node) <= max);
    let rank = |node: u32| {
        let entry = &board.node_entries[to_usize(node)];
        let load =
            (u128::from(board.load[to_usize(node)] + entry.burden + 1) << 32) / u128::from(entry.weight);
        (in_rack_of(board, row, node), !board.had_replica(row, node), load, hash::score(row.key, entry.hash))
    };
    let mut ranked: BinaryHeap<_> = free.map(|node| Reverse((rank(node), node))).collect();
    while let Some(Reverse((_, node))) = ranked.pop() {
        if board.had_replica(row, node) || admit(board.partition(row), board.node_entries[to_usize(node)].id)
        {
            return Some(node);
        }
    }
    None
}

/// Returns the number of a row's replicas in the rack of a node, or 0 if the node has no rack.
fn in_rack_of(board: &Board<'_>, row: &Row, node: u32) -> u32 {
    let rack = board.rack_of(node);
    if rack == board.pool() { 0 } else { board.count_in_rack(board.slots_of(row), rack) }
}
