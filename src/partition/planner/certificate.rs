//! The quality of a plan, including a lower bound on the number of moves.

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
    /// It counts the replicas that have no node or exceed a quota, to the extent that another node can take them.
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
    /// There may be plans with fewer moves, but none with fewer than the bound.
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
        /// Maximum number that there should be.
        allowed: u32,
    },
    /// A node has more replicas than its share, because rack or replication constraints allow no other placement.
    #[error("node {node} has {replicas} replicas, more than its share of {share}")]
    Balance {
        /// ID of the node.
        node: NodeId,
        /// Number of its replicas.
        replicas: u64,
        /// Maximum number that it should have.
        share: u64,
    },
}

/// The load of the most loaded node before the plan, in millionths of its share.
pub(super) struct InitialBalance {
    replicas: u64,
    leaders: u64,
}

impl InitialBalance {
    /// Rates a board that has not been changed yet. Replicas that cannot stay do not count.
    pub(super) fn of(table: &PlacementTable<'_>) -> InitialBalance {
        InitialBalance {
            replicas: highest_load_in_millionths(table, &table.load),
            leaders: highest_load_in_millionths(table, &leaders::leadership_counts(table)),
        }
    }
}

/// Returns the number of required moves: one for each empty slot, and one for each replica above a quota.
///
/// The latter do not count if replicas were dropped where there was a choice. With another choice, their nodes might
/// not be above their quotas.
pub(super) fn outstanding_moves(table: &PlacementTable<'_>, quotas: &Quotas) -> u64 {
    let vacancy_count = to_u64(table.slots.iter().filter(|node| **node == NO_NODE).count());
    if !table.tentative_drops.is_empty() {
        return vacancy_count;
    }
    let excess_by_node =
        quotas.load.iter().zip(&quotas.quota).map(|(load, quota)| load.saturating_sub(*quota));
    vacancy_count + excess_by_node.sum::<u64>()
}

/// Returns a lower bound on the moves of any plan that achieves as much. Each required move that was made has cost one,
/// unless it put a replica back on its node.
pub(super) fn moves_lower_bound(
    table: &PlacementTable<'_>,
    quotas: &Quotas,
    initial_outstanding_moves: u64,
) -> u64 {
    let undone_drop_count = to_u64(table.undone_drop_count());
    initial_outstanding_moves.saturating_sub(outstanding_moves(table, quotas) + undone_drop_count)
}

impl Certificate {
    pub(super) fn of(
        table: &PlacementTable<'_>,
        quotas: &Quotas,
        initial_balance: &InitialBalance,
        moves_bound: u64,
        is_minimal: bool,
    ) -> Certificate {
        Certificate {
            moves: table.move_count(),
            moves_bound,
            proof: if is_minimal { Proof::Minimal } else { Proof::Bounded },
            replicas_before: initial_balance.replicas,
            replicas_after: highest_load_in_millionths(table, &table.load),
            leaders_before: initial_balance.leaders,
            leaders_after: highest_load_in_millionths(table, &leaders::leadership_counts(table)),
            unsatisfied: unsatisfied(table, quotas),
        }
    }
}

/// Returns the largest amount, in millionths of the node's share, among the nodes that take replicas.
fn highest_load_in_millionths(table: &PlacementTable<'_>, amounts: &[u64]) -> u64 {
    let recipients =
        || table.racks.iter().flat_map(|rack| rack.recipients.iter().map(|node| to_usize(*node)));
    let total_amount: u128 = recipients().map(|node| u128::from(amounts[node])).sum();
    let total_weight: u128 = recipients().map(|node| u128::from(table.nodes[node].weight)).sum();
    let load_in_millionths = |node: usize| {
        // The node's share is `total_amount * weight / total_weight`. Both sides of the ratio are multiplied by `total_weight`.
        let scaled_share = total_amount * u128::from(table.nodes[node].weight);
        let scaled_amount = u128::from(amounts[node]) * total_weight;
        scaled_amount * 1_000_000 / scaled_share.max(1)
    };
    saturating_u64(recipients().map(load_in_millionths).max().unwrap_or(0))
}

fn unsatisfied(table: &PlacementTable<'_>, quotas: &Quotas) -> Vec<Unsatisfied> {
    let mut violations = Vec::new();
    for row in &table.rows {
        let partition = table.partition(row);
        let slots = table.slots_of(row);
        let vacancy_count = slots.iter().filter(|node| **node == NO_NODE).count();
        let missing = row.shortfall + u32::try_from(vacancy_count).expect("at most the factor");
        if missing > 0 {
            violations.push(Unsatisfied::Replicas { partition, missing });
        }
        // A row whose slots all fit into one rack cannot break the cap. Checking it would cost as much as everything else.
        if row.rack_cap >= row.slot_count() {
            continue;
        }
        for (position, node) in slots.iter().enumerate().filter(|(_, node)| **node != NO_NODE) {
            let rack = table.rack_of(*node);
            let replicas = table.count_in_rack(slots, rack);
            let allowed = table.rack_cap_for(row, rack);
            // Report each rack once, at its first node.
            if replicas > allowed && table.count_in_rack(&slots[..position], rack) == 0 {
                let node = table.nodes[to_usize(*node)].id;
                violations.push(Unsatisfied::Rack { partition, node, replicas, allowed });
            }
        }
    }
    for (node, node_info) in table.nodes.iter().enumerate() {
        let replicas = table.load[node];
        let share = quotas.share_ceil[node];
        if replicas > share {
            violations.push(Unsatisfied::Balance { node: node_info.id, replicas, share });
        }
    }
    violations
}
