//! Minimizes the number of moves: changes the plan along cycles that save moves, until there are none left.
//!
//! A plan is a flow. A flow has minimum cost if and only if its residual graph has no cycle of negative cost (Klein
//! 1967). Costs are compared in this order: missing replicas (one counts as much as sixteen that break a rule),
//! replicas that break a rule, deviations from quotas, moves. So the result has the fewest moves of all plans that are
//! as complete, valid and balanced as possible.
//!
//! The Bellman-Ford algorithm finds the cycles. It examines each arc up to as many times as there are vertices, so it
//! suits plans with a few thousand arcs. For larger plans, the certificate shows how far they are from the lower bound.

use super::board::{Board, NO_NODE, Rack};
use super::input::PlanNodeState;
use super::quota::Quotas;
use crate::base::primitives::to_usize;

/// Maximum number of times that arcs are examined, for all cycles together: a few seconds at worst.
///
/// Each cycle improves the plan, so the search ends anyway. The limit is for plans that are large, or far from their
/// bound.
const RELAXATIONS_MAX: usize = 1_000_000_000;

/// One arc of the residual graph.
#[derive(Clone, Copy)]
struct Arc {
    from: usize,
    to: usize,
    cost: i64,
    /// `None` for an arc that neither adds nor removes a replica.
    effect: Option<Effect>,
}

/// What an arc does to a row.
#[derive(Clone, Copy)]
struct Effect {
    row: usize,
    node: u32,
    /// Whether the node gets a replica. Otherwise it loses its replica.
    is_addition: bool,
}

/// Improves the plan as long as possible. Returns whether it is proven that no plan is better.
pub(super) fn improve(board: &mut Board<'_>, quotas: &mut Quotas) -> bool {
    // One vertex for each node, one sink, and for each row one vertex plus one per rack.
    let vertex_count = board.node_entries.len() + 1 + board.rows.len() * (1 + board.racks.len());
    let mut relaxation_count = 0_usize;
    loop {
        // Upper limit on the number of arcs: one between each node and each row, and two for each vertex.
        let arc_count_max = 2 * vertex_count + board.rows.len().saturating_mul(board.node_entries.len());
        relaxation_count = relaxation_count.saturating_add(vertex_count.saturating_mul(arc_count_max));
        if relaxation_count > RELAXATIONS_MAX {
            return false;
        }
        let arcs = arcs(board, quotas);
        let Some(cycle) = negative_cycle(vertex_count, &arcs) else { return true };
        apply_cycle(board, quotas, &cycle);
    }
}

/// Numbers of the vertices: first the nodes, then the sink, the rows, and the racks of each row.
struct VertexNumbering {
    node_count: usize,
    row_count: usize,
    rack_count: usize,
}

impl VertexNumbering {
    fn sink(&self) -> usize {
        self.node_count
    }

    fn row(&self, row: usize) -> usize {
        self.node_count + 1 + row
    }

    fn rack(&self, row: usize, rack: usize) -> usize {
        self.node_count + 1 + self.row_count + row * self.rack_count + rack
    }
}

/// Builds the residual graph of the current plan.
fn arcs(board: &Board<'_>, quotas: &Quotas) -> Vec<Arc> {
    let vertices = VertexNumbering {
        node_count: board.node_entries.len(),
        row_count: board.rows.len(),
        rack_count: board.racks.len(),
    };
    // A move costs 1. One unit of each kind of cost outweighs all units of the kind before it, except that a missing
    // replica counts as sixteen violations.
    let slot_bound = i64::try_from(board.slots.len()).expect("bounded") + 1;
    let imbalance_cost = 4 * slot_bound;
    let violation_cost = 16 * slot_bound * slot_bound;
    let vacancy_cost = 16 * violation_cost;
    let mut arcs = Vec::new();
    for (node, node_entry) in board.node_entries.iter().enumerate() {
        if node_entry.state != PlanNodeState::Takes {
            continue;
        }
        // Cost of one more replica on the node, if it has `amount`.
        let marginal_cost = |amount: u64| {
            if amount < quotas.floor[node] {
                -imbalance_cost
            } else if amount >= node_entry.capacity {
                violation_cost
            } else if amount < quotas.ceil[node] {
                0
            } else {
                imbalance_cost
            }
        };
        let amount = quotas.amount[node];
        // A rule may be broken if necessary, but the capacity of a node is never exceeded.
        if amount < node_entry.capacity {
            arcs.push(Arc { from: node, to: vertices.sink(), cost: marginal_cost(amount), effect: None });
        }
        if amount > 0 {
            arcs.push(Arc {
                from: vertices.sink(),
                to: node,
                cost: -marginal_cost(amount - 1),
                effect: None,
            });
        }
    }
    for (row_index, row) in board.rows.iter().enumerate() {
        let slots = board.slots_of(row);
        let row_vertex = vertices.row(row_index);
        let sink = vertices.sink();
        arcs.push(Arc { from: row_vertex, to: sink, cost: vacancy_cost, effect: None });
        if slots.contains(&NO_NODE) {
            arcs.push(Arc { from: sink, to: row_vertex, cost: -vacancy_cost, effect: None });
        }
        for (rack, Rack { recipients, .. }) in board.racks.iter().enumerate() {
            let replicas_in_rack = board.count_in_rack(slots, rack);
            let has_movable_replica = slots.iter().any(|node| recipients.contains(node));
            let marginal_cost = |count: u32| if count < board.cap_in(row, rack) { 0 } else { violation_cost };
            let rack_vertex = vertices.rack(row_index, rack);
            let cost = marginal_cost(replicas_in_rack);
            arcs.push(Arc { from: row_vertex, to: rack_vertex, cost, effect: None });
            if has_movable_replica {
                let cost = -marginal_cost(replicas_in_rack - 1);
                arcs.push(Arc { from: rack_vertex, to: row_vertex, cost, effect: None });
            }
            for node in recipients {
                let move_cost = if board.had_replica(row, *node) { 0 } else { 1 };
                let has_replica = slots.contains(node);
                let effect = Some(Effect { row: row_index, node: *node, is_addition: !has_replica });
                arcs.push(if has_replica {
                    Arc { from: to_usize(*node), to: rack_vertex, cost: -move_cost, effect }
                } else {
                    Arc { from: rack_vertex, to: to_usize(*node), cost: move_cost, effect }
                });
            }
        }
    }
    arcs
}

/// Finds a cycle of arcs with a negative total cost.
fn negative_cycle(vertex_count: usize, arcs: &[Arc]) -> Option<Vec<Arc>> {
    let mut distance = vec![0_i64; vertex_count];
    let mut incoming_arc: Vec<Option<usize>> = vec![None; vertex_count];
    let mut last_relaxed = None;
    for _ in 0..vertex_count {
        last_relaxed = None;
        for (arc_index, arc) in arcs.iter().enumerate() {
            let distance_via_arc = distance[arc.from] + arc.cost;
            if distance_via_arc < distance[arc.to] {
                distance[arc.to] = distance_via_arc;
                incoming_arc[arc.to] = Some(arc_index);
                last_relaxed = Some(arc.to);
            }
        }
        // A pass without a change proves that there is no negative cycle.
        last_relaxed?;
    }
    // Going back as many steps as there are vertices, from a vertex that still changes, always ends on the cycle.
    let predecessor_arc = |vertex: usize| arcs[incoming_arc[vertex].expect("it was reached")];
    let mut current_vertex = last_relaxed?;
    for _ in 0..vertex_count {
        current_vertex = predecessor_arc(current_vertex).from;
    }
    let mut cycle = Vec::new();
    let start = current_vertex;
    loop {
        cycle.push(predecessor_arc(current_vertex));
        current_vertex = predecessor_arc(current_vertex).from;
        if current_vertex == start {
            return Some(cycle);
        }
    }
}

/// Changes the plan along a cycle. In each row, the nodes that lose a replica are replaced by those that get one.
fn apply_cycle(board: &mut Board<'_>, quotas: &mut Quotas, cycle: &[Arc]) {
    let effects = || cycle.iter().filter_map(|arc| arc.effect);
    for Effect { row, node, .. } in effects().filter(|effect| !effect.is_addition) {
        board.replace(row, node, NO_NODE);
        quotas.amount[to_usize(node)] -= 1;
    }
    for Effect { row, node, .. } in effects().filter(|effect| effect.is_addition) {
        board.replace(row, NO_NODE, node);
        quotas.amount[to_usize(node)] += 1;
    }
}
