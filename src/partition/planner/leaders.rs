//! Chooses the preferred leader of each partition, which is its first replica. Each node should lead according to its
//! weight, as far as its replicas allow.
//!
//! The leadership of a partition can move from node u to node v if v has a replica. So for each node with too many
//! leaderships, the planner searches for the shortest path to a node with too few, as in [`super::chain`], and changes
//! the order of the replicas along it. No data is copied. When there are no such paths left, no order is better
//! balanced (Ford and Fulkerson 1956).
//!
//! If the first replica of a partition is on an unavailable node, the order stays as it is, because that node is
//! expected back.

use super::board::{Board, NO_NODE};
use super::chain::{self, Frontier, Step};
use super::quota::Quotas;
use crate::base::primitives::to_usize;

/// Changes the order of replicas until the leaderships are as close to their quotas as possible.
pub(super) fn balance(board: &mut Board<'_>, mut quotas: Quotas) {
    let overloaded_nodes: Vec<u32> = quotas.overloaded_nodes().collect();
    if overloaded_nodes.is_empty() {
        return;
    }
    let mut rows_by_leader = vec![Vec::new(); board.node_entries.len()];
    for (row_index, row) in board.rows.iter().enumerate() {
        if let Some(leader_node) = leader(board, row) {
            rows_by_leader[to_usize(leader_node)].push(row_index);
        }
    }
    for node in overloaded_nodes.iter() {
        transfer_directly(board, &mut quotas, &mut rows_by_leader, *node);
    }
    for node in overloaded_nodes {
        while quotas.is_overloaded(node) {
            let expand = |from: u32, frontier: &mut Frontier<'_>| {
                for row in &rows_by_leader[to_usize(from)] {
                    for candidate in leader_candidates(board, *row) {
                        frontier.reach_by_move(candidate, *row, from);
                    }
                    if frontier.has_found_path() {
                        return;
                    }
                }
            };
            let Some(path) = chain::search(&quotas, node, |_| (), expand) else { break };
            for (to, step) in path.backwards() {
                let Step::Move { row, from } = step else { continue };
                make_leader(board, row, to);
                let position = rows_by_leader[to_usize(from)]
                    .iter()
                    .position(|other_row| *other_row == row)
                    .expect("it leads the row");
                rows_by_leader[to_usize(from)].swap_remove(position);
                rows_by_leader[to_usize(to)].push(row);
            }
            chain::update_quotas(&mut quotas, &path);
        }
    }
}

/// Moves the surplus leaderships of a node directly to nodes that have a replica and too few leaderships, as far as
/// possible.
fn transfer_directly(
    board: &mut Board<'_>,
    quotas: &mut Quotas,
    rows_by_leader: &mut [Vec<usize>],
    node: u32,
) {
    let mut position = 0;
    while quotas.is_overloaded(node) && position < rows_by_leader[to_usize(node)].len() {
        let row = rows_by_leader[to_usize(node)][position];
        let neediest = leader_candidates(board, row).max_by_key(|successor| quotas.missing(*successor));
        if let Some(successor) = neediest
            && quotas.missing(successor) > 0
        {
            rows_by_leader[to_usize(node)].swap_remove(position);
            rows_by_leader[to_usize(successor)].push(row);
            make_leader(board, row, successor);
            quotas.amount[to_usize(node)] -= 1;
            quotas.amount[to_usize(successor)] += 1;
        } else {
            position += 1;
        }
    }
}

/// Returns the other nodes that could lead a row.
fn leader_candidates(board: &Board<'_>, row: usize) -> impl Iterator<Item = u32> {
    let followers = board.slots_of(&board.rows[row]).iter().skip(1).copied();
    followers.filter(|node| *node != NO_NODE && board.accepts_replicas(*node))
}

/// Returns the number of rows that each node leads.
pub(super) fn leadership_counts(board: &Board<'_>) -> Vec<u64> {
    let mut leadership_counts = vec![0; board.node_entries.len()];
    for leader_node in board.rows.iter().filter_map(|row| leader(board, row)) {
        leadership_counts[to_usize(leader_node)] += 1;
    }
    leadership_counts
}

/// Returns the leader of a row, if it is a node that takes replicas.
fn leader(board: &Board<'_>, row: &super::board::Row) -> Option<u32> {
    let node = *board.slots_of(row).first()?;
    (node != NO_NODE && board.accepts_replicas(node)).then_some(node)
}

/// Makes a node the first one in a row. The others keep their order.
fn make_leader(board: &mut Board<'_>, row: usize, node: u32) {
    let slots = &mut board.slots[board.rows[row].slot_range()];
    let position = slots.iter().position(|slot| *slot == node).expect("it has a replica");
    slots[..=position].rotate_right(1);
}
