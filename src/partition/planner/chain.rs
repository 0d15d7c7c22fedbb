//! Chains of moves: if no node below its quota may take a replica, other replicas each move once to make room.
//!
//! The *load* of a node is its number of replicas, and its *quota* is the load that it should have. A *recipient* is a node that
//! takes new replicas.
//!
//! For example, partition p lacks a replica and may only use node 1, which is at its quota. So p gets a replica on node
//! 1, and partition q moves its replica from node 1 to node 2, which is below its quota:
//!
//! ```text
//!   empty slot ──p──► node 1 ──q──► node 2
//! ```
//!
//! A chain is an augmenting path through the residual graph of the flow, from an empty slot or a node above its quota
//! to a node below its quota (Ford and Fulkerson 1956). Breadth-first search finds a path with the fewest moves.
//! One kind of step is free. A quota is a fractional share that is rounded down or up, so two nodes can
//! swap the direction of their rounding, which moves nothing.
//!
//! In the [`PlacementTable`], a *row* is a partition, a *slot* is one of its replicas, and a node is a `u32` index. The
//! search itself does not depend on replicas, so [`super::leaders`] uses it for leaderships, too.

use core::cmp::Reverse;
use std::collections::VecDeque;

use super::super::hash;
use super::fill::{Unresolved, Vacancy};
use super::quota::Quotas;
use super::table::{NO_NODE, PlacementTable, Row, fixed_point_ratio};
use crate::base::primitives::to_usize;

/// One step of a path. It adds 1 to the load of the next node, or subtracts 1 from that node's quota.
#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    /// Node `to` fills an empty slot of a row. This can only be the first step.
    FillVacancy { row_index: usize, to: u32 },
    /// A replica or the leadership of a row moves from one node to another.
    Move { row_index: usize, from: u32, to: u32 },
    /// The quota of node `rounded_up` grows by one, and that of node `rounded_down` shrinks by one.
    SwapRounding { rounded_up: u32, rounded_down: u32 },
}

impl Step {
    /// Returns the node before this step, or `None` if the step begins at an empty slot.
    fn previous_node(self) -> Option<u32> {
        match self {
            Step::FillVacancy { .. } => None,
            Step::Move { from, .. } => Some(from),
            Step::SwapRounding { rounded_up, .. } => Some(rounded_up),
        }
    }

    fn next_node(self) -> u32 {
        match self {
            Step::FillVacancy { to, .. } | Step::Move { to, .. } => to,
            Step::SwapRounding { rounded_down, .. } => rounded_down,
        }
    }
}

/// A path that a [`PathSearch`] has found.
pub(super) struct AugmentingPath {
    /// The node below its quota at which the path ends.
    end_node: u32,
    /// The step by which each node was reached. `None` for the start node, and for nodes that were not reached.
    step_by_node: Vec<Option<Step>>,
}

impl AugmentingPath {
    pub(super) fn steps_from_end(&self) -> impl Iterator<Item = Step> {
        let step_to = |node: u32| self.step_by_node[to_usize(node)];
        core::iter::successors(step_to(self.end_node), move |step| step.previous_node().and_then(step_to))
    }

    /// Updates the quotas and loads along the path. The caller moves the replicas or leaderships.
    pub(super) fn update_quotas(&self, quotas: &mut Quotas) {
        for step in self.steps_from_end() {
            match step {
                Step::FillVacancy { to, .. } => quotas.load[to_usize(to)] += 1,
                Step::Move { from, to, .. } => {
                    quotas.load[to_usize(to)] += 1;
                    quotas.load[to_usize(from)] -= 1;
                }
                Step::SwapRounding { rounded_up, rounded_down } => {
                    quotas.quota[to_usize(rounded_down)] -= 1;
                    quotas.quota[to_usize(rounded_up)] += 1;
                }
            }
        }
    }
}

/// A breadth-first search for a shortest path to a node below its quota.
pub(super) struct PathSearch<'a> {
    quotas: &'a Quotas,
    /// The step by which each node was reached, or `None` if it was not.
    step_by_node: Vec<Option<Step>>,
    /// Nodes that were reached, and have yet to be expanded.
    queue: VecDeque<u32>,
    /// The node above its quota at which the path begins, or `None` if it begins at an empty slot.
    start_node: Option<u32>,
    /// The first node below its quota that was reached.
    end_node: Option<u32>,
}

impl<'a> PathSearch<'a> {
    /// Creates a search without a start node. The caller adds the first steps with [`visit`](Self::visit).
    fn new(quotas: &'a Quotas) -> PathSearch<'a> {
        let step_by_node = vec![None; quotas.load.len()];
        PathSearch { quotas, step_by_node, queue: VecDeque::new(), start_node: None, end_node: None }
    }

    /// Creates a search that begins at a node above its quota.
    pub(super) fn starting_at(quotas: &'a Quotas, node: u32) -> PathSearch<'a> {
        PathSearch { queue: VecDeque::from([node]), start_node: Some(node), ..PathSearch::new(quotas) }
    }

    /// Runs the search. `expand` gets each node that was reached, and calls [`visit`](Self::visit) for each move that
    /// is possible from it.
    pub(super) fn run(mut self, mut expand: impl FnMut(&mut PathSearch<'a>, u32)) -> Option<AugmentingPath> {
        // The first node that can round up reaches every node that can round down, so a second one would add nothing.
        let mut has_swapped_rounding = false;
        loop {
            if let Some(end_node) = self.end_node {
                return Some(AugmentingPath { end_node, step_by_node: self.step_by_node });
            }
            let node = self.queue.pop_front()?;
            if !has_swapped_rounding && self.quotas.can_round_up(node) {
                has_swapped_rounding = true;
                self.reach_by_rounding(node);
            }
            expand(&mut self, node);
        }
    }

    /// Returns whether a path was found, so that `expand` can stop.
    pub(super) fn has_found_path(&self) -> bool {
        self.end_node.is_some()
    }

    /// Records a step and queues its next node, unless that node was reached before.
    pub(super) fn visit(&mut self, step: Step) {
        let node = step.next_node();
        if self.start_node == Some(node) || self.step_by_node[to_usize(node)].is_some() {
            return;
        }
        self.step_by_node[to_usize(node)] = Some(step);
        if self.end_node.is_none() && self.quotas.deficit(node) > 0 {
            self.end_node = Some(node);
        }
        match step {
            Step::FillVacancy { .. } | Step::Move { .. } => self.queue.push_back(node),
            // Rounding costs no move, so this node is expanded before those that moves have reached.
            Step::SwapRounding { .. } => self.queue.push_front(node),
        }
    }

    /// Reaches each node that can swap its rounding with node `rounded_up`.
    ///
    /// With its share rounded up, that node can keep one more unit of load. The other node's share is rounded down
    /// instead, so it must pass on one unit if it was at its quota.
    fn reach_by_rounding(&mut self, rounded_up: u32) {
        for rounded_down in self.quotas.nodes() {
            if self.quotas.can_round_down(rounded_down) {
                self.visit(Step::SwapRounding { rounded_up, rounded_down });
            }
        }
    }
}

/// Fills the empty slots and unloads the overloaded nodes that single moves have left.
///
/// A slot that no chain can fill gets a [`fallback_node`].
pub(super) fn place_by_chains(table: &mut PlacementTable<'_>, quotas: &mut Quotas, unresolved: Unresolved) {
    if unresolved.vacancies.is_empty() && unresolved.overloaded_nodes.is_empty() {
        return;
    }
    let mut rows_by_node = index_rows_by_node(table);
    let mut unfilled_vacancies = Vec::new();
    for vacancy in unresolved.vacancies {
        let start = PathStart::Vacancy { row_index: vacancy.row_index };
        match find_replica_path(table, quotas, &rows_by_node, start) {
            Some(path) => apply_path(table, quotas, &mut rows_by_node, &path),
            None => unfilled_vacancies.push(vacancy),
        }
    }
    for node in unresolved.overloaded_nodes {
        let start = PathStart::OverloadedNode(node);
        while quotas.is_overloaded(node) {
            let Some(path) = find_replica_path(table, quotas, &rows_by_node, start) else { break };
            apply_path(table, quotas, &mut rows_by_node, &path);
        }
    }
    // A *tentative drop* is a surplus replica that the plan has removed, and can put back without a copy. Rows with one go first.
    unfilled_vacancies.sort_by_key(|vacancy| Reverse(table.has_tentative_drop(vacancy.row_index)));
    for Vacancy { row_index, slot } in unfilled_vacancies {
        if let Some(node) = fallback_node(table, quotas, &table.rows[row_index]) {
            table.set_slot(slot, node);
            quotas.load[to_usize(node)] += 1;
        }
    }
}

/// Returns, for each node, the indexes of the rows that have a replica on it.
fn index_rows_by_node(table: &PlacementTable<'_>) -> Vec<Vec<usize>> {
    let mut row_indexes = vec![Vec::new(); table.nodes.len()];
    for (row_index, row) in table.rows.iter().enumerate() {
        for node in table.nodes_of(row) {
            row_indexes[to_usize(node)].push(row_index);
        }
    }
    row_indexes
}

/// Where a chain of replica moves begins.
#[derive(Clone, Copy)]
enum PathStart {
    Vacancy { row_index: usize },
    OverloadedNode(u32),
}

/// Finds a shortest chain of replica moves that ends at a node below its quota.
fn find_replica_path(
    table: &PlacementTable<'_>,
    quotas: &Quotas,
    rows_by_node: &[Vec<usize>],
    start: PathStart,
) -> Option<AugmentingPath> {
    // Nodes that no move has reached yet, by rack, so that none is examined repeatedly.
    let mut unreached_by_rack: Vec<Vec<u32>> =
        table.racks.iter().map(|rack| rack.recipients.clone()).collect();
    // Reaches each node that may take a replica of a row: the one on `source_node`, or a new one if that is `None`.
    let mut reach_recipients = |search: &mut PathSearch<'_>, row_index: usize, source_node: Option<u32>| {
        let row = &table.rows[row_index];
        let replica_nodes = table.slots_of(row);
        for (rack, unreached_nodes) in unreached_by_rack.iter_mut().enumerate() {
            if unreached_nodes.is_empty() || !table.rack_has_room(row, rack, source_node) {
                continue;
            }
            let nodes_without_replica = unreached_nodes.extract_if(.., |node| !replica_nodes.contains(node));
            for to in nodes_without_replica {
                search.visit(match source_node {
                    Some(from) => Step::Move { row_index, from, to },
                    None => Step::FillVacancy { row_index, to },
                });
            }
        }
    };
    let search = match start {
        PathStart::Vacancy { row_index } => {
            let mut search = PathSearch::new(quotas);
            let source_node = None;
            reach_recipients(&mut search, row_index, source_node);
            search
        }
        PathStart::OverloadedNode(node) => PathSearch::starting_at(quotas, node),
    };
    search.run(|search, node| {
        for &row_index in &rows_by_node[to_usize(node)] {
            if search.has_found_path() {
                return;
            }
            reach_recipients(search, row_index, Some(node));
        }
    })
}

/// Moves the replicas along a path.
fn apply_path(
    table: &mut PlacementTable<'_>,
    quotas: &mut Quotas,
    rows_by_node: &mut [Vec<usize>],
    path: &AugmentingPath,
) {
    for step in path.steps_from_end() {
        match step {
            Step::FillVacancy { row_index, to } => {
                table.replace_node(row_index, NO_NODE, to);
                rows_by_node[to_usize(to)].push(row_index);
            }
            Step::Move { row_index, from, to } => {
                table.replace_node(row_index, from, to);
                rows_by_node[to_usize(to)].push(row_index);
                rows_by_node[to_usize(from)].retain(|other| *other != row_index);
            }
            Step::SwapRounding { .. } => {}
        }
    }
    path.update_quotas(quotas);
}

/// Chooses a node for a missing replica of a row, even if that exceeds a quota or the *rack cap*: the row's limit per rack.
fn fallback_node(table: &PlacementTable<'_>, quotas: &Quotas, row: &Row) -> Option<u32> {
    let replica_nodes = table.slots_of(row);
    let can_take_replica = |node: &u32| {
        !replica_nodes.contains(node) && table.load[to_usize(*node)] < table.node(*node).capacity
    };
    table.recipients().filter(can_take_replica).min_by_key(|&node| {
        let node_info = table.node(node);
        let load_with_replica = quotas.load[to_usize(node)] + 1;
        let excess = load_with_replica.saturating_sub(quotas.quota[to_usize(node)]);
        let source_node = None;
        FallbackRank {
            exceeds_rack_cap: !table.rack_has_room(row, node_info.rack, source_node),
            needs_copy: !table.had_replica(row, node),
            excess_per_weight: fixed_point_ratio(excess, node_info.weight),
            tie_breaker: Reverse(hash::score(row.partition_hash, node_info.hash)),
            node,
        }
    })
}

/// The preference of [`fallback_node`]. The fields are compared in order, and the least rank is the best.
#[derive(Eq, Ord, PartialEq, PartialOrd)]
struct FallbackRank {
    exceeds_rack_cap: bool,
    /// Whether the node lacks the records of the partition.
    needs_copy: bool,
    /// How far the node would be above its quota, divided by its weight.
    excess_per_weight: u128,
    /// The rendezvous hash of the partition and the node. The highest is the best.
    tie_breaker: Reverse<u64>,
    node: u32,
}
