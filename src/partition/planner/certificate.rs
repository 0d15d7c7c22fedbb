//! The quality of a plan, including a lower bound on the number of moves.
//!
//! A *move* copies one replica to a node that does not have it. A node's *share* is its part of all replicas by weight,
//! and its *quota* is the share rounded down or up. In the [`PlacementTable`], a *row* is a partition, and a *slot* is
//! one of its replicas. A slot holds the index of a node, not its ID. A *recipient* is a node that takes new replicas.

use serde::{Deserialize, Serialize};

use super::leaders;
use super::quota::Quotas;
use super::table::{NO_NODE, PlacementTable};
use crate::base::id::{NodeId, PartitionId};
use crate::base::primitives::{saturating_u64, to_u64, to_usize};

/// The quality of a plan: its cost, the resulting balance, and the constraints that it could not meet.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Certificate {
    /// Number of replicas that must be copied to nodes that do not have them.
    pub moves: u64,
    /// Lower bound on the moves of any plan that is equally valid, complete and balanced.
    ///
    /// It counts the replicas that have no node or exceed their node's share, as far as another node can take them.
    pub moves_bound: u64,
    /// Whether the number of moves is proven to be minimal.
    pub proof: Proof,
    /// Replica load of the most loaded node before the plan, in millionths of its weighted share. A value of 1,000,000
    /// means perfect balance.
    pub replicas_before: u64,
    /// Replica load of the most loaded node after the plan, in the same unit.
    pub replicas_after: u64,
    /// Preferred-leader load of the most loaded node before the plan, in millionths of its weighted share.
    pub leaders_before: u64,
    /// Preferred-leader load of the most loaded node after the plan, in the same unit.
    pub leaders_after: u64,
    /// Constraints that could not be met.
    pub unsatisfied: Vec<Unsatisfied>,
}

/// Whether the number of moves in a plan is proven to be minimal.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Proof {
    /// No plan has fewer moves.
    Minimal,
    /// There may be plans with fewer moves, but none with fewer than [`Certificate::moves_bound`].
    Bounded,
}

/// A constraint that a plan could not meet.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, thiserror::Error)]
#[non_exhaustive]
pub enum Unsatisfied {
    /// A partition has too few replicas. Add nodes, or bring unavailable ones back.
    #[error("partition {partition} lacks {missing} of its replicas: too few nodes can take one")]
    Replicas {
        /// ID of the partition.
        partition: PartitionId,
        /// Number of replicas that it lacks.
        missing: u32,
    },
    /// A partition has too many replicas in one rack. Add nodes in other racks.
    #[error(
        "partition {partition} has {replicas} replicas in the rack of node {node}; the limit is {allowed}"
    )]
    Rack {
        /// ID of the partition.
        partition: PartitionId,
        /// A node in that rack.
        node: NodeId,
        /// Number of its replicas in that rack.
        replicas: u32,
        /// Maximum number of its replicas that one rack should have.
        allowed: u32,
    },
    /// A node has more replicas than its share, because rack or replication constraints allow no other placement.
    #[error("node {node} has {replicas} replicas, more than its share of {share}")]
    Balance {
        /// ID of the node.
        node: NodeId,
        /// Number of its replicas.
        replicas: u64,
        /// Its share of the replicas, rounded up.
        share: u64,
    },
}

/// The load of the most loaded node before the plan, in millionths of its share.
pub(super) struct InitialBalance {
    replica_load: u64,
    leader_load: u64,
}

impl InitialBalance {
    /// Measures a table that has not been changed yet. Replicas that cannot stay do not count.
    pub(super) fn measure(table: &PlacementTable<'_>) -> InitialBalance {
        InitialBalance {
            replica_load: highest_load_in_millionths(table, &table.load),
            leader_load: highest_load_in_millionths(table, &leaders::leadership_counts(table)),
        }
    }
}

/// Returns the number of moves that are still needed: one for each empty slot, and one for each replica above a quota.
///
/// Replicas above a quota do not count if any row had a choice of which surplus replica to drop. With another choice,
/// their nodes might not be above their quotas.
pub(super) fn outstanding_moves(table: &PlacementTable<'_>, quotas: &Quotas) -> u64 {
    let vacancy_count = to_u64(table.slots.iter().filter(|node| **node == NO_NODE).count());
    let had_choice_of_drops = !table.tentative_drops.is_empty();
    if had_choice_of_drops {
        return vacancy_count;
    }
    let excess_by_node =
        quotas.load.iter().zip(&quotas.quota).map(|(load, quota)| load.saturating_sub(*quota));
    vacancy_count + excess_by_node.sum::<u64>()
}

/// Returns a lower bound on the moves of any plan that is as complete and balanced as the table.
///
/// Each of the [outstanding moves](outstanding_moves) that the planner has resolved takes a copy, unless it put a
/// dropped replica back on its node.
pub(super) fn moves_lower_bound(
    table: &PlacementTable<'_>,
    quotas: &Quotas,
    initial_outstanding_moves: u64,
) -> u64 {
    let resolved_moves = initial_outstanding_moves.saturating_sub(outstanding_moves(table, quotas));
    resolved_moves.saturating_sub(to_u64(table.undone_drop_count()))
}

impl Certificate {
    pub(super) fn new(
        table: &PlacementTable<'_>,
        quotas: &Quotas,
        initial_balance: &InitialBalance,
        moves_bound: u64,
        proof: Proof,
    ) -> Certificate {
        Certificate {
            moves: table.move_count(),
            moves_bound,
            proof,
            replicas_before: initial_balance.replica_load,
            replicas_after: highest_load_in_millionths(table, &table.load),
            leaders_before: initial_balance.leader_load,
            leaders_after: highest_load_in_millionths(table, &leaders::leadership_counts(table)),
            unsatisfied: unsatisfied_constraints(table, quotas),
        }
    }
}

/// Returns the highest load of any recipient, in millionths of its share. It is 0 if no recipient has any load.
fn highest_load_in_millionths(table: &PlacementTable<'_>, load_by_node: &[u64]) -> u64 {
    let load_of = |node_index: u32| u128::from(load_by_node[to_usize(node_index)]);
    let weight_of = |node_index: u32| u128::from(table.node(node_index).weight);
    let total_load: u128 = table.recipients().map(load_of).sum();
    let total_weight: u128 = table.recipients().map(weight_of).sum();
    if total_load == 0 {
        return 0;
    }
    // `load / share`, where the share is `total_load * weight / total_weight`.
    let load_in_millionths = |node_index: u32| {
        1_000_000 * load_of(node_index) * total_weight / (total_load * weight_of(node_index))
    };
    saturating_u64(table.recipients().map(load_in_millionths).max().unwrap_or(0))
}

fn unsatisfied_constraints(table: &PlacementTable<'_>, quotas: &Quotas) -> Vec<Unsatisfied> {
    let mut unsatisfied = Vec::new();
    for row in &table.rows {
        let partition = table.partition(row);
        let slots = table.slots_of(row);
        let vacancy_count = slots.iter().filter(|node| **node == NO_NODE).count();
        let missing = row.missing_slot_count + u32::try_from(vacancy_count).expect("at most the factor");
        if missing > 0 {
            unsatisfied.push(Unsatisfied::Replicas { partition, missing });
        }
        // A row whose slots all fit into one rack cannot exceed the cap, which saves the expensive check below.
        if row.rack_cap >= row.slot_count() {
            continue;
        }
        for (position, &node_index) in slots.iter().enumerate() {
            if node_index == NO_NODE {
                continue;
            }
            let rack = table.rack_of(node_index);
            let replicas = table.count_in_rack(slots, rack);
            let allowed = table.rack_cap_for(row, rack);
            // Report each rack once.
            let is_first_in_rack = table.count_in_rack(&slots[..position], rack) == 0;
            if replicas > allowed && is_first_in_rack {
                unsatisfied.push(Unsatisfied::Rack {
                    partition,
                    node: table.node(node_index).id,
                    replicas,
                    allowed,
                });
            }
        }
    }
    for (node_index, node_info) in table.nodes.iter().enumerate() {
        let replicas = table.load[node_index];
        let share = quotas.share_ceil[node_index];
        if replicas > share {
            unsatisfied.push(Unsatisfied::Balance { node: node_info.id, replicas, share });
        }
    }
    unsatisfied
}
