//! Minimizes the number of moves: changes the plan along cycles that save moves, until there are none left.
//!
//! A plan is a flow: each replica is one unit, which flows from its partition (a *row* of the [`PlacementTable`])
//! through a rack and a node to the sink. A flow has minimum cost if and only if its residual graph has no cycle of
//! negative cost (Klein 1967). From the highest to the lowest, the costs are those of missing replicas, of replicas
//! that exceed a rack cap or a node's capacity, of deviations from a node's share, and of moves. So the result has the
//! fewest moves of all plans that are as complete, valid and balanced as possible.
//!
//! A row has one *slot* for each replica. A *rack cap* limits the replicas of one row in a rack.
//!
//! The Bellman-Ford algorithm finds the cycles. It examines each edge up to as many times as there are vertices, so it
//! suits plans with a few thousand edges. A larger plan only reports a lower bound on its moves ([`Proof::Bounded`]).

use super::certificate::Proof;
use super::input::PlanNodeState;
use super::quota::Quotas;
use super::table::{NO_NODE, PlacementTable, Rack};
use crate::base::primitives::to_usize;

/// Maximum number of times that edges are examined, for all cycles together: a few seconds at worst.
///
/// Each cycle improves the plan, so the search ends anyway. The limit is for plans that are large, or far from the
/// minimum.
const RELAXATIONS_MAX: usize = 1_000_000_000;

/// One edge of the residual graph: a way to route one more unit, or to take one back.
#[derive(Clone, Copy)]
struct Edge {
    from: usize,
    to: usize,
    cost: i64,
    /// `None` for an edge that neither adds nor removes a replica.
    change: Option<ReplicaChange>,
}

impl Edge {
    /// Creates an edge that neither adds nor removes a replica.
    fn new(from: usize, to: usize, cost: i64) -> Edge {
        Edge { from, to, cost, change: None }
    }
}

/// The replica that an edge between a rack and a node adds or removes.
#[derive(Clone, Copy)]
enum ReplicaChange {
    Add { row_index: usize, node: u32 },
    Remove { row_index: usize, node: u32 },
}

/// Improves the plan until it is proven minimal, or until [`RELAXATIONS_MAX`] would be exceeded.
pub(super) fn minimize_moves(table: &mut PlacementTable<'_>, quotas: &mut Quotas) -> Proof {
    let vertices = VertexNumbering {
        node_count: table.nodes.len(),
        row_count: table.rows.len(),
        rack_count: table.racks.len(),
    };
    let vertex_count = vertices.count();
    // There is at most one edge between each node and each row, plus two for each vertex.
    let edge_count_max = 2 * vertex_count + vertices.row_count.saturating_mul(vertices.node_count);
    let relaxations_per_search = vertex_count.saturating_mul(edge_count_max);
    let search_count_max = RELAXATIONS_MAX / relaxations_per_search;
    for _ in 0..search_count_max {
        let edges = residual_edges(table, quotas, &vertices);
        let Some(cycle) = find_negative_cycle(vertex_count, &edges) else { return Proof::Minimal };
        apply_cycle(table, quotas, &cycle);
    }
    Proof::Bounded
}

/// Numbers of the vertices: first the nodes, by their index, then the sink, the rows, and the racks of each row.
struct VertexNumbering {
    node_count: usize,
    row_count: usize,
    rack_count: usize,
}

impl VertexNumbering {
    fn sink(&self) -> usize {
        self.node_count
    }

    fn row(&self, row_index: usize) -> usize {
        self.sink() + 1 + row_index
    }

    fn rack(&self, row_index: usize, rack: usize) -> usize {
        self.first_rack() + row_index * self.rack_count + rack
    }

    fn first_rack(&self) -> usize {
        self.sink() + 1 + self.row_count
    }

    fn count(&self) -> usize {
        self.first_rack() + self.row_count * self.rack_count
    }
}

/// Cost of one replica with each kind of defect, in moves.
///
/// One imbalance outweighs all moves of a plan, and one violation outweighs all imbalances.
struct Costs {
    /// A node has one replica more than the ceiling of its fair share, or one fewer than the floor.
    imbalance: i64,
    /// The replica exceeds a rack cap or the capacity of its node.
    violation: i64,
    /// The replica is missing. This counts as much as sixteen violations.
    missing_replica: i64,
}

impl Costs {
    fn of(table: &PlacementTable<'_>) -> Costs {
        // A plan has at most one move and one imbalance for each slot, so this ratio has a safe margin.
        let tier_ratio = 4 * (i64::try_from(table.slots.len()).expect("bounded") + 1);
        let imbalance = tier_ratio;
        let violation = tier_ratio * imbalance;
        Costs { imbalance, violation, missing_replica: 16 * violation }
    }
}

/// Builds the residual graph of the current plan.
fn residual_edges(table: &PlacementTable<'_>, quotas: &Quotas, vertices: &VertexNumbering) -> Vec<Edge> {
    let costs = Costs::of(table);
    let mut edges = Vec::new();
    push_node_edges(&mut edges, table, quotas, vertices, &costs);
    push_row_edges(&mut edges, table, vertices, &costs);
    edges
}

/// Adds the edges between the sink and each node that accepts new replicas.
fn push_node_edges(
    edges: &mut Vec<Edge>,
    table: &PlacementTable<'_>,
    quotas: &Quotas,
    vertices: &VertexNumbering,
    costs: &Costs,
) {
    for (node, node_info) in table.nodes.iter().enumerate() {
        let accepts_replicas = node_info.state == PlanNodeState::Takes;
        if !accepts_replicas {
            continue;
        }
        // Cost of one more replica on the node, if it has `load` replicas.
        let marginal_cost = |load: u64| {
            if load < quotas.share_floor[node] {
                -costs.imbalance
            } else if load >= node_info.capacity {
                costs.violation
            } else if load < quotas.share_ceil[node] {
                0
            } else {
                costs.imbalance
            }
        };
        let load = quotas.load[node];
        // A rack cap may be exceeded if necessary, but a full node never gets another replica.
        if load < node_info.capacity {
            edges.push(Edge::new(node, vertices.sink(), marginal_cost(load)));
        }
        if load > 0 {
            edges.push(Edge::new(vertices.sink(), node, -marginal_cost(load - 1)));
        }
    }
}

/// Adds the edges between each row and its racks, and between those racks and their nodes.
fn push_row_edges(
    edges: &mut Vec<Edge>,
    table: &PlacementTable<'_>,
    vertices: &VertexNumbering,
    costs: &Costs,
) {
    for (row_index, row) in table.rows.iter().enumerate() {
        let slots = table.slots_of(row);
        let row_vertex = vertices.row(row_index);
        // A missing replica is a unit that flows from its row directly to the sink.
        edges.push(Edge::new(row_vertex, vertices.sink(), costs.missing_replica));
        if slots.contains(&NO_NODE) {
            edges.push(Edge::new(vertices.sink(), row_vertex, -costs.missing_replica));
        }
        // The recipients are the nodes of the rack that accept new replicas.
        for (rack, Rack { recipients, .. }) in table.racks.iter().enumerate() {
            let rack_vertex = vertices.rack(row_index, rack);
            let rack_cap = table.rack_cap_for(row, rack);
            // Cost of one more replica of the row in the rack, if it has `count` replicas there.
            let marginal_cost = |count: u32| if count < rack_cap { 0 } else { costs.violation };
            let replicas_in_rack = table.count_in_rack(slots, rack);
            edges.push(Edge::new(row_vertex, rack_vertex, marginal_cost(replicas_in_rack)));
            let has_movable_replica = slots.iter().any(|node| recipients.contains(node));
            if has_movable_replica {
                edges.push(Edge::new(rack_vertex, row_vertex, -marginal_cost(replicas_in_rack - 1)));
            }
            for &node in recipients {
                let node_vertex = to_usize(node);
                // A replica that stays where it was before the plan is not a move.
                let move_cost = if table.had_replica(row, node) { 0 } else { 1 };
                if slots.contains(&node) {
                    let change = Some(ReplicaChange::Remove { row_index, node });
                    edges.push(Edge { from: node_vertex, to: rack_vertex, cost: -move_cost, change });
                } else {
                    let change = Some(ReplicaChange::Add { row_index, node });
                    edges.push(Edge { from: rack_vertex, to: node_vertex, cost: move_cost, change });
                }
            }
        }
    }
}

/// Finds a cycle of edges with a negative total cost.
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
        if last_relaxed.is_none() {
            break;
        }
    }
    // A pass that relaxed no edge proves that there is no negative cycle.
    let mut current_vertex = last_relaxed?;
    // Going back as many steps as there are vertices, from a vertex that the last pass changed, always ends on a cycle.
    let predecessor_edge = |vertex: usize| edges[incoming_edge[vertex].expect("it was reached")];
    for _ in 0..vertex_count {
        current_vertex = predecessor_edge(current_vertex).from;
    }
    let mut cycle = Vec::new();
    let cycle_start = current_vertex;
    loop {
        cycle.push(predecessor_edge(current_vertex));
        current_vertex = predecessor_edge(current_vertex).from;
        if current_vertex == cycle_start {
            return Some(cycle);
        }
    }
}

/// Changes the plan along a cycle. In each row, the nodes that lose a replica are replaced by those that get one.
fn apply_cycle(table: &mut PlacementTable<'_>, quotas: &mut Quotas, cycle: &[Edge]) {
    // Removals come first, so that each addition finds an empty slot.
    for edge in cycle {
        if let Some(ReplicaChange::Remove { row_index, node }) = edge.change {
            table.replace_node(row_index, node, NO_NODE);
            quotas.load[to_usize(node)] -= 1;
        }
    }
    for edge in cycle {
        if let Some(ReplicaChange::Add { row_index, node }) = edge.change {
            table.replace_node(row_index, NO_NODE, node);
            quotas.load[to_usize(node)] += 1;
        }
    }
}
