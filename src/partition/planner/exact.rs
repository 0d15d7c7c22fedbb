//! Minimizes the number of moves: changes the plan along cycles that save moves, until there are none left.
//!
//! A plan is a flow. A flow has minimum cost if and only if its residual graph has no cycle of negative cost (Klein
//! 1967). Costs are compared in this order: missing replicas (one counts as much as sixteen that break a rule),
//! replicas that break a rule, deviations from quotas, moves. So the result has the fewest moves of all plans that are
//! as complete, valid and balanced as possible.
//!
//! The Bellman-Ford algorithm finds the cycles. It examines each arc up to as many times as there are vertices, so it
//! suits plans with a few thousand arcs. For larger plans, the certificate shows how far they are from the lower bound.

use super::input::PlanNodeState;
use super::quota::Quotas;
use super::table::{NO_NODE, PlacementTable, Rack};
use crate::base::primitives::to_usize;

/// Maximum number of times that arcs are examined, for all cycles together: a few seconds at worst.
///
/// Each cycle improves the plan, so the search ends anyway. The limit is for plans that are large, or far from their
/// bound.
const RELAXATIONS_MAX: usize = 1_000_000_000;

/// One arc of the residual graph.
#[derive(Clone, Copy)]
struct Edge {
    from: usize,
    to: usize,
    cost: i64,
    /// `None` for an arc that neither adds nor removes a replica.
    change: Option<ReplicaChange>,
}

/// What an arc does to a row.
#[derive(Clone, Copy)]
struct ReplicaChange {
    row: usize,
    node: u32,
    /// Whether the node gets a replica. Otherwise it loses its replica.
    is_addition: bool,
}

/// Improves the plan as long as possible. Returns whether it is proven that no plan is better.
pub(super) fn minimize_moves(table: &mut PlacementTable<'_>, quotas: &mut Quotas) -> bool {
    // One vertex for each node, one sink, and for each row one vertex plus one per rack.
    let vertex_count = table.nodes.len() + 1 + table.rows.len() * (1 + table.racks.len());
    let mut relaxation_count = 0_usize;
    loop {
        // Upper limit on the number of arcs: one between each node and each row, and two for each vertex.
        let edge_count_max = 2 * vertex_count + table.rows.len().saturating_mul(table.nodes.len());
        relaxation_count = relaxation_count.saturating_add(vertex_count.saturating_mul(edge_count_max));
        if relaxation_count > RELAXATIONS_MAX {
            return false;
        }
        let edges = edges(table, quotas);
        let Some(cycle) = find_negative_cycle(vertex_count, &edges) else { return true };
        apply_cycle(table, quotas, &cycle);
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
fn edges(table: &PlacementTable<'_>, quotas: &Quotas) -> Vec<Edge> {
    let vertices = VertexNumbering {
        node_count: table.nodes.len(),
        row_count: table.rows.len(),
        rack_count: table.racks.len(),
    };
    // A move costs 1. One unit of each kind of cost outweighs all units of the kind before it, except that a missing
    // replica counts as sixteen violations.
    let slot_bound = i64::try_from(table.slots.len()).expect("bounded") + 1;
    let imbalance_cost = 4 * slot_bound;
    let violation_cost = 16 * slot_bound * slot_bound;
    let vacancy_cost = 16 * violation_cost;
    let mut edges = Vec::new();
    for (node, node_info) in table.nodes.iter().enumerate() {
        if node_info.state != PlanNodeState::Takes {
            continue;
        }
        // Cost of one more replica on the node, if it has `load`.
        let marginal_cost = |load: u64| {
            if load < quotas.share_floor[node] {
                -imbalance_cost
            } else if load >= node_info.capacity {
                violation_cost
            } else if load < quotas.share_ceil[node] {
                0
            } else {
                imbalance_cost
            }
        };
        let load = quotas.load[node];
        // A rule may be broken if necessary, but the capacity of a node is never exceeded.
        if load < node_info.capacity {
            edges.push(Edge { from: node, to: vertices.sink(), cost: marginal_cost(load), change: None });
        }
        if load > 0 {
            edges.push(Edge {
                from: vertices.sink(),
                to: node,
                cost: -marginal_cost(load - 1),
                change: None,
            });
        }
    }
    for (row_index, row) in table.rows.iter().enumerate() {
        let slots = table.slots_of(row);
        let row_vertex = vertices.row(row_index);
        let sink = vertices.sink();
        edges.push(Edge { from: row_vertex, to: sink, cost: vacancy_cost, change: None });
        if slots.contains(&NO_NODE) {
            edges.push(Edge { from: sink, to: row_vertex, cost: -vacancy_cost, change: None });
        }
        for (rack, Rack { recipients, .. }) in table.racks.iter().enumerate() {
            let replicas_in_rack = table.count_in_rack(slots, rack);
            let has_movable_replica = slots.iter().any(|node| recipients.contains(node));
            let marginal_cost =
                |count: u32| if count < table.rack_cap_for(row, rack) { 0 } else { violation_cost };
            let rack_vertex = vertices.rack(row_index, rack);
            let cost = marginal_cost(replicas_in_rack);
            edges.push(Edge { from: row_vertex, to: rack_vertex, cost, change: None });
            if has_movable_replica {
                let cost = -marginal_cost(replicas_in_rack - 1);
                edges.push(Edge { from: rack_vertex, to: row_vertex, cost, change: None });
            }
            for node in recipients {
                let move_cost = if table.had_replica(row, *node) { 0 } else { 1 };
                let has_replica = slots.contains(node);
                let change = Some(ReplicaChange { row: row_index, node: *node, is_addition: !has_replica });
                edges.push(if has_replica {
                    Edge { from: to_usize(*node), to: rack_vertex, cost: -move_cost, change }
                } else {
                    Edge { from: rack_vertex, to: to_usize(*node), cost: move_cost, change }
                });
            }
        }
    }
    edges
}

/// Finds a cycle of arcs with a negative total cost.
fn find_negative_cycle(vertex_count: usize, edges: &[Edge]) -> Option<Vec<Edge>> {
    let mut distance = vec![0_i64; vertex_count];
    let mut incoming_edge: Vec<Option<usize>> = vec![None; vertex_count];
    let mut last_relaxed = None;
    for _ in 0..vertex_count {
        last_relaxed = None;
        for (edge_index, edge) in edges.iter().enumerate() {
            let distance_via_edge = distance[edge.from] + edge.cost;
            if distance_via_edge < distance[edge.to] {
                distance[edge.to] = distance_via_edge;
                incoming_edge[edge.to] = Some(edge_index);
                last_relaxed = Some(edge.to);
            }
        }
        // A pass without a change proves that there is no negative cycle.
        last_relaxed?;
    }
    // Going back as many steps as there are vertices, from a vertex that still changes, always ends on the cycle.
    let predecessor_edge = |vertex: usize| edges[incoming_edge[vertex].expect("it was reached")];
    let mut current_vertex = last_relaxed?;
    for _ in 0..vertex_count {
        current_vertex = predecessor_edge(current_vertex).from;
    }
    let mut cycle = Vec::new();
    let start = current_vertex;
    loop {
        cycle.push(predecessor_edge(current_vertex));
        current_vertex = predecessor_edge(current_vertex).from;
        if current_vertex == start {
            return Some(cycle);
        }
    }
}

/// Changes the plan along a cycle. In each row, the nodes that lose a replica are replaced by those that get one.
fn apply_cycle(table: &mut PlacementTable<'_>, quotas: &mut Quotas, cycle: &[Edge]) {
    let changes = || cycle.iter().filter_map(|edge| edge.change);
    for ReplicaChange { row, node, .. } in changes().filter(|change| !change.is_addition) {
        table.replace_node(row, node, NO_NODE);
        quotas.load[to_usize(node)] -= 1;
    }
    for ReplicaChange { row, node, .. } in changes().filter(|change| change.is_addition) {
        table.replace_node(row, NO_NODE, node);
        quotas.load[to_usize(node)] += 1;
    }
}
