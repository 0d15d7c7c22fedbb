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

use super::chain::{self, PathSearch, Step};
use super::quota::Quotas;
use super::table::{NO_NODE, PlacementTable};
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
    for node in overloaded_nodes.iter() {
        transfer_directly(table, &mut quotas, &mut rows_by_leader, *node);
    }
    for node in overloaded_nodes {
        while quotas.is_overloaded(node) {
            let expand = |from: u32, search: &mut PathSearch<'_>| {
                for row in &rows_by_leader[to_usize(from)] {
                    for candidate in leader_candidates(table, *row) {
                        search.reach_by_move(candidate, *row, from);
                    }
                    if search.has_found_path() {
                        return;
                    }
                }
            };
            let Some(path) = chain::search(&quotas, node, |_| (), expand) else { break };
            for (to, step) in path.backwards() {
                let Step::Move { row, from } = step else { continue };
                make_leader(table, row, to);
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
    table: &mut PlacementTable<'_>,
    quotas: &mut Quotas,
    rows_by_leader: &mut [Vec<usize>],
    node: u32,
) {
    let mut position = 0;
    while quotas.is_overloaded(node) && position < rows_by_leader[to_usize(node)].len() {
        let row_index = rows_by_leader[to_usize(node)][position];
        let neediest = leader_candidates(table, row_index).max_by_key(|successor| quotas.deficit(*successor));
        if let Some(successor) = neediest
            && quotas.deficit(successor) > 0
        {
            rows_by_leader[to_usize(node)].swap_remove(position);
            rows_by_leader[to_usize(successor)].push(row_index);
            make_leader(table, row_index, successor);
            quotas.load[to_usize(node)] -= 1;
            quotas.load[to_usize(successor)] += 1;
        } else {
            position += 1;
        }
    }
}

/// Returns the other nodes that could lead a row.
fn leader_candidates(table: &PlacementTable<'_>, row_index: usize) -> impl Iterator<Item = u32> {
    let followers = table.slots_of(&table.rows[row_index]).iter().skip(1).copied();
    followers.filter(|node| *node != NO_NODE && table.is_recipient(*node))
}

/// Returns the number of rows that each node leads.
pub(super) fn leadership_counts(table: &PlacementTable<'_>) -> Vec<u64> {
    let mut leadership_counts = vec![0; table.nodes.len()];
    for leader_node in table.rows.iter().filter_map(|row| movable_leader(table, row)) {
        leadership_counts[to_usize(leader_node)] += 1;
    }
    leadership_counts
}

/// Returns the leader of a row, if it is a node that takes replicas.
fn movable_leader(table: &PlacementTable<'_>, row: &super::table::Row) -> Option<u32> {
    let node = *table.slots_of(row).first()?;
    (node != NO_NODE && table.is_recipient(node)).then_some(node)
}

/// Makes a node the first one in a row. The others keep their order.
fn make_leader(table: &mut PlacementTable<'_>, row_index: usize, node: u32) {
    let slots = &mut table.slots[table.rows[row_index].slot_range()];
    let position = slots.iter().position(|slot| *slot == node).expect("it has a replica");
    slots[..=position].rotate_right(1);
}
