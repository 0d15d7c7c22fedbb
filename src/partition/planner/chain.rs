//! Chains of moves: if no node below its quota may take a replica, other replicas each move once to make room.
//!
//! ```text
//!   p has an empty slot, and may only use rack a      p ──► a1 (full)    q ──► a1 → b1 (has room)
//! ```
//!
//! A chain is an augmenting path through the residual graph of the flow, from a node with too much to a node with too
//! little (Ford and Fulkerson 1956). Breadth-first search finds a path with the fewest moves. Besides moves there is
//! one free step: of two nodes whose share has a fraction, the one that is rounded up and the one that is rounded down
//! can swap roles, which moves nothing.
//!
//! The search itself does not depend on replicas, so [`super::leaders`] uses it for leaderships, too.

use core::cell::RefCell;
use core::cmp::Reverse;
use std::collections::VecDeque;

use super::super::hash;
use super::fill::{Unresolved, Vacancy};
use super::quota::Quotas;
use super::table::{NO_NODE, PlacementTable, fixed_point_ratio};
use crate::base::primitives::to_usize;

/// The step by which the search reached a node.
#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    /// A replica or the leadership of this row moves here from node `from`, or fills an empty slot if that is `NO_NODE`.
    Move { row: usize, from: u32 },
    /// The share of this node is rounded down, and that of node `rounded_up` is rounded up.
    Round { rounded_up: u32 },
}

/// A path that the search found: its last node, and the step by which each node was reached.
pub(super) struct AugmentingPath {
    pub(super) end: u32,
    /// Indexed by node. `None` for the start, and for nodes that the search did not reach.
    steps: Vec<Option<Step>>,
}

impl AugmentingPath {
    /// Returns the steps in reverse order, each with the node that it reaches.
    pub(super) fn backwards(&self) -> impl Iterator<Item = (u32, Step)> {
        let mut next_node = self.end;
        core::iter::from_fn(move || {
            if next_node == NO_NODE {
                return None;
            }
            let node = next_node;
            let step = self.steps[to_usize(node)]?;
            next_node = match step {
                Step::Move { from, .. } => from,
                Step::Round { rounded_up } => rounded_up,
            };
            Some((node, step))
        })
    }
}

/// State of a search: the nodes that were reached so far.
pub(super) struct PathSearch<'a> {
    quotas: &'a Quotas,
    /// The step by which each node was reached, or `None` if it was not.
    steps: Vec<Option<Step>>,
    /// Nodes that were reached, and have yet to be expanded.
    queue: VecDeque<u32>,
    /// The node above its quota at which the path begins, or `NO_NODE` if it begins at an empty slot.
    start: u32,
    /// A node below its quota, if one was reached.
    end: Option<u32>,
}

impl PathSearch<'_> {
    /// Returns whether a path was found, so that the search can stop.
    pub(super) fn has_found_path(&self) -> bool {
        self.end.is_some()
    }

    pub(super) fn is_unreached(&self, node: u32) -> bool {
        node != self.start && self.steps[to_usize(node)].is_none()
    }

    fn reach(&mut self, node: u32, step: Step) {
        self.steps[to_usize(node)] = Some(step);
        if self.end.is_none() && self.quotas.deficit(node) > 0 {
            self.end = Some(node);
        }
    }

    /// Reaches other nodes by rounding.
    ///
    /// With its share rounded up, `rounded_up_node` can keep what it gets. Another node's share is then rounded down, and
    /// that node has one too many if it was at its quota.
    fn reach_by_rounding(&mut self, rounded_up_node: u32) {
        let quotas = self.quotas;
        for (other_node, (quota, share_floor)) in (0..).zip(quotas.quota.iter().zip(&quotas.share_floor)) {
            if quota > share_floor && self.is_unreached(other_node) {
                self.reach(other_node, Step::Round { rounded_up: rounded_up_node });
                // Rounding costs no move, so this node is expanded before those that moves have reached.
                self.queue.push_front(other_node);
            }
        }
    }

    /// Reaches `node` by a move of `row` from `from`.
    pub(super) fn reach_by_move(&mut self, node: u32, row: usize, from: u32) {
        if self.is_unreached(node) {
            self.reach(node, Step::Move { row, from });
            self.queue.push_back(node);
        }
    }
}

/// Finds a shortest path to a node below its quota.
///
/// The path begins at `start`, a node with too much. If `start` is `NO_NODE`, it begins at the nodes that `seed`
/// reaches. `expand` reports the nodes to which a replica or leadership of a node could move.
pub(super) fn search(
    quotas: &Quotas,
    start: u32,
    seed: impl FnOnce(&mut PathSearch<'_>),
    mut expand: impl FnMut(u32, &mut PathSearch<'_>),
) -> Option<AugmentingPath> {
    let steps = vec![None; quotas.load.len()];
    let mut search = PathSearch { quotas, steps, queue: VecDeque::new(), start, end: None };
    // One rounding step reaches every node that rounding can reach, so a second one is useless.
    let mut has_rounded = false;
    if start != NO_NODE {
        search.queue.push_back(start);
    }
    seed(&mut search);
    while search.end.is_none() {
        let node = search.queue.pop_front()?;
        if !has_rounded && quotas.can_round_up(node) {
            has_rounded = true;
            search.reach_by_rounding(node);
        }
        expand(node, &mut search);
    }
    search.end.map(|end| AugmentingPath { end, steps: search.steps })
}

/// Updates the quotas and amounts along a path. The caller moves the replicas or leaderships.
pub(super) fn update_quotas(quotas: &mut Quotas, path: &AugmentingPath) {
    for (node, step) in path.backwards() {
        if let Step::Round { rounded_up } = step {
            quotas.quota[to_usize(node)] -= 1;
            quotas.quota[to_usize(rounded_up)] += 1;
        }
    }
    for (node, step) in path.backwards() {
        if let Step::Move { from, .. } = step {
            quotas.load[to_usize(node)] += 1;
            if from != NO_NODE {
                quotas.load[to_usize(from)] -= 1;
            }
        }
    }
}

/// Places by chains the replicas that no single move could place, as far as possible. The remaining missing replicas go
/// to any node that may take them at all.
pub(super) fn place_by_chains(table: &mut PlacementTable<'_>, quotas: &mut Quotas, unresolved: Unresolved) {
    if unresolved.vacancies.is_empty() && unresolved.overloaded_nodes.is_empty() {
        return;
    }
    let mut rows_by_node = RowsByNode::of(table);
    let mut unfilled_vacancies = Vec::new();
    for vacancy in unresolved.vacancies {
        match find_replica_path(table, quotas, &rows_by_node, PathStart::VacancyInRow(vacancy.row_index)) {
            Some(path) => apply_path(table, quotas, &mut rows_by_node, &path),
            None => unfilled_vacancies.push(vacancy),
        }
    }
    for node in unresolved.overloaded_nodes {
        while quotas.is_overloaded(node) {
            let Some(path) = find_replica_path(table, quotas, &rows_by_node, PathStart::OverloadedNode(node))
            else {
                break;
            };
            apply_path(table, quotas, &mut rows_by_node, &path);
        }
    }
    // Rows with a dropped replica go first: it may be put back on its node, and copying another one instead is useless.
    unfilled_vacancies.sort_by_key(|vacancy| Reverse(table.has_tentative_drop(vacancy.row_index)));
    for Vacancy { row_index: row, slot } in unfilled_vacancies {
        if let Some(node) = fallback_node(table, quotas, row) {
            table.set_slot(slot, node);
            quotas.load[to_usize(node)] += 1;
        }
    }
}

/// The rows that have a replica on each node.
struct RowsByNode(Vec<Vec<usize>>);

impl RowsByNode {
    fn of(table: &PlacementTable<'_>) -> RowsByNode {
        let mut rows_by_node = vec![Vec::new(); table.nodes.len()];
        for (row_index, row) in table.rows.iter().enumerate() {
            for node in table.slots_of(row).iter().filter(|node| **node != NO_NODE) {
                rows_by_node[to_usize(*node)].push(row_index);
            }
        }
        RowsByNode(rows_by_node)
    }
}

/// The reason for a chain of moves.
#[derive(Clone, Copy)]
enum PathStart {
    VacancyInRow(usize),
    OverloadedNode(u32),
}

/// Finds a shortest chain of replica moves that ends at a node below its quota.
fn find_replica_path(
    table: &PlacementTable<'_>,
    quotas: &Quotas,
    rows_by_node: &RowsByNode,
    start: PathStart,
) -> Option<AugmentingPath> {
    // Nodes that were not reached yet, by rack, so that none is examined repeatedly.
    let unreached_by_rack: RefCell<Vec<Vec<u32>>> =
        RefCell::new(table.racks.iter().map(|rack| rack.recipients.clone()).collect());
    // Reaches each node to which the replica of `row` on node `from` may move.
    let reach_by_moving = |row: usize, from: u32, search: &mut PathSearch<'_>| {
        let slots = table.slots_of(&table.rows[row]);
        for (rack, unreached_nodes) in unreached_by_rack.borrow_mut().iter_mut().enumerate() {
            if !unreached_nodes.is_empty() && table.rack_has_room(&table.rows[row], rack, from) {
                // Only the nodes that have a replica of this row already stay unreached.
                unreached_nodes.retain(|node| {
                    let has_replica = slots.contains(node);
                    if !has_replica {
                        search.reach_by_move(*node, row, from);
                    }
                    has_replica
                });
            }
        }
    };

    let expand = |node: u32, search: &mut PathSearch<'_>| {
        for row in &rows_by_node.0[to_usize(node)] {
            if search.has_found_path() {
                return;
            }
            reach_by_moving(*row, node, search);
        }
    };
    match start {
        PathStart::VacancyInRow(row) => {
            search(quotas, NO_NODE, |search| reach_by_moving(row, NO_NODE, search), expand)
        }
        PathStart::OverloadedNode(node) => {
            let no_seed = |_: &mut PathSearch<'_>| ();
            search(quotas, node, no_seed, expand)
        }
    }
}

fn apply_path(
    table: &mut PlacementTable<'_>,
    quotas: &mut Quotas,
    rows_by_node: &mut RowsByNode,
    path: &AugmentingPath,
) {
    for (node, step) in path.backwards() {
        let Step::Move { row, from } = step else { continue };
        table.replace_node(row, from, node);
        rows_by_node.0[to_usize(node)].push(row);
        if from != NO_NODE {
            rows_by_node.0[to_usize(from)].retain(|other_row| *other_row != row);
        }
    }
    update_quotas(quotas, path);
}

/// Chooses a node for a replica that does not fit anywhere.
///
/// It prefers a rack that has room for the replica, then a node that has the replica already, then the node whose quota
/// is exceeded least.
fn fallback_node(table: &PlacementTable<'_>, quotas: &Quotas, row: usize) -> Option<u32> {
    let row = &table.rows[row];
    let slots = table.slots_of(row);
    let recipients = table.racks.iter().flat_map(|rack| rack.recipients.iter().copied());
    let can_take_replica = |node: &u32| {
        !slots.contains(node) && table.load[to_usize(*node)] < table.nodes[to_usize(*node)].capacity
    };
    recipients.filter(can_take_replica).min_by_key(|node| {
        let node_info = &table.nodes[to_usize(*node)];
        let excess = (quotas.load[to_usize(*node)] + 1).saturating_sub(quotas.quota[to_usize(*node)]);
        FallbackRank {
            exceeds_rack_cap: !table.rack_has_room(row, node_info.rack, NO_NODE),
            needs_copy: !table.had_replica(row, *node),
            excess_per_weight: fixed_point_ratio(excess, node_info.weight),
            tie_breaker: Reverse(hash::score(row.partition_hash, node_info.hash)),
            node: *node,
        }
    })
}

/// The order of [`fallback_node`]: the least is chosen.
#[derive(Eq, Ord, PartialEq, PartialOrd)]
struct FallbackRank {
    exceeds_rack_cap: bool,
    needs_copy: bool,
    excess_per_weight: u128,
    tie_breaker: Reverse<u64>,
    node: u32,
}
