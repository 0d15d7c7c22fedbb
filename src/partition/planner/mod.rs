//! The planner, which computes a balanced placement of replicas on nodes.
//!
//! # The problem
//!
//! Hashing does not balance well: with 100,000 partitions on 1000 nodes, the most loaded node gets about a third more
//! than its share. Placements are therefore planned and stored. A plan should be *balanced* (no node exceeds its share,
//! rounded up) and *valid* (the replicas of a partition are on distinct nodes, and spread over the racks). It should
//! also need the *fewest moves*, because each move copies a partition over the network. Finally, the result must not
//! depend on the order of the input.
//!
//! # The algorithm
//!
//! This is a minimum-cost flow problem. Each partition supplies one unit per replica. The units flow through racks,
//! which limit the units of each partition, to nodes, which accept units up to their quota:
//!
//! ```text
//!                  ┌─1─► rack a ─1─► node 1 ─┐ quota 1
//!   partition ─3──►├─1─► rack b ─1─► node 2 ─┼──────────► all replicas
//!   ...            └─1─► rack c ─1─► node 3 ─┘ quota 3
//! ```
//!
//! A unit is free if it goes to a node that already has the replica, and costs one move otherwise. A balanced, valid
//! plan with the fewest moves is therefore a flow of minimum cost. The planner starts from the current placement as a
//! partial flow, and extends it at the lowest cost:
//!
//! 1. `table` builds a table with one row for each partition. It drops the replicas that cannot stay: those on
//!    departing nodes, and surplus replicas in a rack.
//! 2. `quota` computes each node's quota: its share by weight, rounded down or up. It redistributes what a full rack or
//!    node cannot take.
//! 3. `fill` places missing replicas on nodes below their quota, and moves replicas directly from nodes above their
//!    quota to nodes below it. Each costs one move, which is the minimum.
//! 4. `chain` handles replicas that no node below its quota may take. It finds the shortest augmenting path: a chain of
//!    replicas that each move to the next node.
//! 5. `exact` runs if the moves exceed the lower bound and the problem is small. It searches for exchanges that save
//!    moves or place unassigned replicas. When none is left, the plan is optimal (cycle canceling, Klein 1967).
//! 6. `leaders` balances the preferred leaders (the first replica of each partition) with the same kind of search. This
//!    moves no data.
//!
//! The [`Certificate`] reports the quality of the plan, including a lower bound on the moves of any comparable plan.
//!
//! The controller also repairs partitions automatically, without balancing the nodes. For that, `repair` replaces steps
//! 2 to 6: it places the missing replicas on nodes that have room, and spreads each partition over the racks.
//!
//! # Scope
//!
//! The planner neither copies data nor carries out plans: [`steps`] schedules the changes, and the controller proposes
//! them. For the balance, it counts each replica as one unit, whatever its size.
//!
//! The planner proves that a plan has the fewest possible moves only for up to a few thousand pairs of partition and
//! node. For larger clusters, it reports how far the plan can be from the minimum.

mod certificate;
mod chain;
mod change;
mod error;
mod exact;
mod fill;
mod input;
mod leaders;
mod quota;
mod repair;
pub mod steps;
mod table;

use core::ops::RangeInclusive;

pub use self::certificate::{Certificate, Proof, Unsatisfied};
pub use self::change::Change;
pub use self::error::PlanError;
pub use self::input::{Placement, PlanNode, PlanNodeState};
use self::table::PlacementTable;
use crate::base::id::NodeId;
use crate::base::sorted_map::SortedMap;

/// Renamed to [`PlanNodeState`].
#[deprecated(note = "renamed to `PlanNodeState`")]
pub type Standing = PlanNodeState;

/// The result of planning: the changes, and a certificate of their quality.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Plan {
    /// Partitions whose replicas or preferred leader change, in ascending order.
    pub changes: Vec<Change>,
    /// Quality of the plan.
    pub certificate: Certificate,
}

/// Computes a balanced placement of the replicas, and returns the changes that lead to it.
///
/// The result is deterministic, and does not depend on the order of `nodes` and `placements`. If all constraints can be
/// met, planning again from the result yields no changes. Otherwise it rarely yields any.
///
/// # Example
///
/// ```
/// use rivven_cluster::id::{NodeId, PartitionId, TopicId};
/// use rivven_cluster::proto::partition::hash;
/// use rivven_cluster::proto::partition::planner::{Placement, PlanError, PlanNode, Proof, plan};
///
/// fn main() -> Result<(), PlanError> {
///     let nodes: Vec<PlanNode> = (1..=4).filter_map(NodeId::new).map(PlanNode::new).collect();
///     let new_partition = |number| Placement {
///         partition: PartitionId { topic: TopicId::new(1), number },
///         key: hash::key("my-topic", number),
///         factor: 3,
///         replicas: Vec::new(),
///     };
///     let placements: Vec<Placement> = (0..8).map(new_partition).collect();
///     let planned = plan(&nodes, &placements)?;
///     assert_eq!((planned.changes.len(), planned.certificate.moves), (8, 24));
///     assert_eq!(planned.certificate.proof, Proof::Minimal);
///     assert_eq!(planned.certificate.replicas_after, 1_000_000); // the fullest node, in millionths of its share
///     Ok(())
/// }
/// ```
///
/// # Errors
///
/// Returns a [`PlanError`] if the input is invalid. Unsatisfiable constraints, such as more replicas than nodes, are
/// not an error: the planner meets them as far as possible, and lists the rest in [`Certificate::unsatisfied`].
pub fn plan(nodes: &[PlanNode], placements: &[Placement]) -> Result<Plan, PlanError> {
    let mut table = PlacementTable::new(nodes, placements)?;
    let initial_balance = certificate::InitialBalance::measure(&table);
    let ReplicaBalance { quotas, moves_lower_bound: moves_bound, proof } = balance_replicas(&mut table);
    let leader_quotas = quota::for_leaderships(&table, &leaders::leadership_counts(&table));
    leaders::balance(&mut table, leader_quotas);
    let certificate = Certificate::new(&table, &quotas, &initial_balance, moves_bound, proof);
    Ok(Plan { changes: table.changes(), certificate })
}

/// Places new partitions.
///
/// `existing_leaderships` is the number of existing partitions of which each node is the preferred leader.
pub(crate) fn place_new_partitions(
    nodes: &[PlanNode],
    placements: &[Placement],
    existing_leaderships: &SortedMap<NodeId, u64>,
) -> Result<Vec<Change>, PlanError> {
    let mut table = PlacementTable::new(nodes, placements)?;
    balance_replicas(&mut table);
    let admit_all: repair::Admit<'_> = &mut |_partition, _node| true;
    for row_index in 0..table.rows.len() {
        repair::spread_over_racks(&mut table, row_index, admit_all);
    }
    let leader_quotas =
        quota::for_new_leaderships(&table, &leaders::leadership_counts(&table), existing_leaderships);
    leaders::balance(&mut table, leader_quotas);
    Ok(table.changes())
}

/// Returns the changes that restore the replication factor of each partition and spread its replicas over the racks.
///
/// They do not balance the nodes. `admit` can veto each copy of a partition to a node.
pub(crate) fn repair(
    nodes: &[PlanNode],
    placements: &[Placement],
    admit: repair::Admit<'_>,
) -> Result<Vec<Change>, PlanError> {
    let mut table = PlacementTable::new(nodes, placements)?;
    for row_index in 0..table.rows.len() {
        repair::fill_vacancies(&mut table, row_index, admit);
        repair::spread_over_racks(&mut table, row_index, admit);
    }
    table.restore_order_after_undone_drops();
    Ok(table.changes())
}

/// The result of [`balance_replicas`].
struct ReplicaBalance {
    quotas: quota::Quotas,
    moves_lower_bound: u64,
    /// Whether the number of moves is proven to be minimal.
    proof: Proof,
}

/// Runs steps 2 to 5 of the algorithm in the module documentation.
fn balance_replicas(table: &mut PlacementTable<'_>) -> ReplicaBalance {
    let mut quotas = quota::for_replicas(table);
    // The moves that are needed to fill the vacancies and to meet the quotas.
    let initial_outstanding_moves = certificate::outstanding_moves(table, &quotas);
    let without_direct_move = fill::move_directly(table, &mut quotas);
    chain::place_by_chains(table, &mut quotas, without_direct_move);
    let bound_after_chains = certificate::moves_lower_bound(table, &quotas, initial_outstanding_moves);
    let proof = if quotas.are_met() && table.move_count() <= bound_after_chains {
        Proof::Minimal
    } else {
        exact::minimize_moves(table, &mut quotas)
    };
    // The bound depends on the table, which `minimize_moves` may have changed.
    let moves_bound = certificate::moves_lower_bound(table, &quotas, initial_outstanding_moves);
    table.restore_order_after_undone_drops();
    ReplicaBalance { quotas, moves_lower_bound: moves_bound, proof }
}

/// Returns each node's share of the replicas, rounded down and up. The exhaustive test of the planner uses it.
#[doc(hidden)]
pub fn replica_shares(
    nodes: &[PlanNode],
    placements: &[Placement],
) -> Result<Vec<RangeInclusive<u64>>, PlanError> {
    let table = PlacementTable::new(nodes, placements)?;
    let quotas = quota::for_replicas(&table);
    Ok(quotas.share_floor.iter().zip(&quotas.share_ceil).map(|(floor, ceil)| *floor..=*ceil).collect())
}

#[cfg(test)]
mod tests;
