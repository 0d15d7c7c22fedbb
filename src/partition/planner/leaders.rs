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
//!
//! In the [`PlacementTable`], a *row* is a partition, a *slot* is one of its replicas, and a node is a `u32` index. The
//! load in [`Quotas`] is here the number of rows that a node leads. Only a *recipient*, a node that takes new replicas, gets or
//! gives up a leadership.

use super::chain::{PathSearch, Step};
use super::quota::Quotas;
use super::table::{NO_NODE, PlacementTable, Row};
use crate::base::primitives::to_usize;

/// Changes the order of replicas until the leaderships are as close to their quotas as possible.
pub(super) fn balance(table: &mut PlacementTable<'_>, mut quotas: Quotas) {
    let overloaded_nodes: Vec<u32> = quotas.overloaded_nodes().collect();
    if overloaded_nodes.is_empty() {
        return;
    }
    let mut rows_by_leader = vec![Vec::new(); table.nodes.len()];
    for (row_index, row) in table.rows.iter().enumerate() {
        if let Some(leader_node) = movable_leader(table, row) {
            rows_by_leader[to_usize(leader_node)].push(row_index);
        }
    }
    for &node in &overloaded_nodes {
        transfer_directly(table, &mut quotas, &mut rows_by_leader, node);
    }
    for &node in &overloaded_nodes {
        transfer_along_paths(table, &mut quotas, &mut rows_by_leader, node);
    }
}

/// Moves the surplus leaderships of a node directly to nodes that have a replica and too few leaderships, as far as
/// possible.
fn transfer_directly(
    table: &mut PlacementTable<'_>,
    quotas: &mut Quotas,
    rows_by_leader: &mut [Vec<usize>],
    node: u32,
) {
    let mut position = 0;
    while quotas.is_overloaded(node) && position < rows_by_leader[to_usize(node)].len() {
        let row_index = rows_by_leader[to_usize(node)][position];
        let best_candidate =
            leader_candidates(table, row_index).max_by_key(|candidate| quotas.deficit(*candidate));
        if let Some(new_leader) = best_candidate
            && quotas.deficit(new_leader) > 0
        {
            // This puts another row at `position`.
            rows_by_leader[to_usize(node)].swap_remove(position);
            rows_by_leader[to_usize(new_leader)].push(row_index);
            make_leader(table, row_index, new_leader);
            quotas.load[to_usize(node)] -= 1;
            quotas.load[to_usize(new_leader)] += 1;
        } else {
            position += 1;
        }
    }
}

/// Moves the surplus leaderships of a node along augmenting paths, as far as possible.
fn transfer_along_paths(
    table: &mut PlacementTable<'_>,
    quotas: &mut Quotas,
    rows_by_leader: &mut [Vec<usize>],
    node: u32,
) {
    while quotas.is_overloaded(node) {
        let visit_neighbors = |search: &mut PathSearch<'_>, from: u32| {
            for &row_index in &rows_by_leader[to_usize(from)] {
                for to in leader_candidates(table, row_index) {
                    search.visit(Step::Move { row_index, from, to });
                }
                if search.has_found_path() {
                    return;
                }
            }
        };
        let Some(path) = PathSearch::starting_at(quotas, node).run(visit_neighbors) else { return };
        for step in path.steps_from_end() {
            // The other steps change only the quotas.
            let Step::Move { row_index, from, to } = step else { continue };
            make_leader(table, row_index, to);
            let old_leader_rows = &mut rows_by_leader[to_usize(from)];
            let position =
                old_leader_rows.iter().position(|other| *other == row_index).expect("it leads the row");
            old_leader_rows.swap_remove(position);
            rows_by_leader[to_usize(to)].push(row_index);
        }
        path.update_quotas(quotas);
    }
}

/// Returns the followers of a row that could lead it.
fn leader_candidates(table: &PlacementTable<'_>, row_index: usize) -> impl Iterator<Item = u32> {
    let followers = table.slots_of(&table.rows[row_index]).iter().skip(1).copied();
    followers.filter(move |node| can_lead(table, *node))
}

/// Returns the number of rows that each node leads. It is 0 for unavailable nodes.
pub(super) fn leadership_counts(table: &PlacementTable<'_>) -> Vec<u64> {
    let mut leadership_counts = vec![0; table.nodes.len()];
    for leader_node in table.rows.iter().filter_map(|row| movable_leader(table, row)) {
        leadership_counts[to_usize(leader_node)] += 1;
    }
    leadership_counts
}

/// Returns the leader of a row, unless the row has none, or its leader is unavailable.
fn movable_leader(table: &PlacementTable<'_>, row: &Row) -> Option<u32> {
    let node = *table.slots_of(row).first()?;
    can_lead(table, node).then_some(node)
}

/// Returns whether the content of a slot is a node that may lead. An empty slot has [`NO_NODE`].
fn can_lead(table: &PlacementTable<'_>, node: u32) -> bool {
    node != NO_NODE && table.is_recipient(node)
}

/// Makes a node the first one in a row. The others keep their order.
fn make_leader(table: &mut PlacementTable<'_>, row_index: usize, node: u32) {
    let slots = &mut table.slots[table.rows[row_index].slot_range()];
    let position = slots.iter().position(|slot| *slot == node).expect("it has a replica");
    slots[..=position].rotate_right(1);
}
