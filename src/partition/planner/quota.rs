//! Quotas: the load that each node should have. It is the node's share by weight, rounded so that the sum is right.
//!
//! The *load* of a node is its number of replicas, or of preferred leaderships. In the [`PlacementTable`], a *row* is a
//! partition, a *slot* is one of its replicas, and a node is a `u32` index.
//!
//! A share is a fraction, and the quota is the share rounded down or up. Some nodes and racks cannot take their share,
//! for example because a rack may have only one replica of each partition. They take what they can. The rest is
//! distributed among the others, again by weight, until no node or rack exceeds its limit.
//!
//! Which shares are rounded up is decided in this order. First come nodes that have more than their rounded-down share
//! already, since that saves moves. Then come those with the fewest replicas of partitions outside the table, and
//! then those with the largest remainders (Hamilton's method).
//!
//! All arithmetic is in integers: a share is a number of replicas times a weight, divided by the sum of the weights.

use core::cmp::Reverse;
use core::ops::Range;

use super::table::{NO_RACK_CAP, PlacementTable, Row, fixed_point_ratio};
use crate::base::id::NodeId;
use crate::base::primitives::{saturating_u32, to_usize};
use crate::base::sorted_map::SortedMap;

/// The current and the intended load of each node. All lists are indexed by node.
pub(super) struct Quotas {
    /// Current load.
    pub(super) load: Vec<u64>,
    /// Intended load: `share_floor` or `share_ceil`.
    pub(super) quota: Vec<u64>,
    /// Share, rounded down.
    pub(super) share_floor: Vec<u64>,
    /// Share, rounded up.
    pub(super) share_ceil: Vec<u64>,
}

impl Quotas {
    pub(super) fn nodes(&self) -> Range<u32> {
        0..saturating_u32(self.load.len())
    }

    /// Returns how far a node is below its quota.
    pub(super) fn deficit(&self, node: u32) -> u64 {
        self.quota[to_usize(node)].saturating_sub(self.load[to_usize(node)])
    }

    /// Returns whether a node is above its quota.
    pub(super) fn is_overloaded(&self, node: u32) -> bool {
        self.load[to_usize(node)] > self.quota[to_usize(node)]
    }

    pub(super) fn overloaded_nodes(&self) -> impl Iterator<Item = u32> {
        self.nodes().filter(|node| self.is_overloaded(*node))
    }

    /// Returns whether a node's share has a fraction, and is rounded down at present.
    pub(super) fn can_round_up(&self, node: u32) -> bool {
        self.quota[to_usize(node)] < self.share_ceil[to_usize(node)]
    }

    /// Returns whether a node's share has a fraction, and is rounded up at present.
    pub(super) fn can_round_down(&self, node: u32) -> bool {
        self.quota[to_usize(node)] > self.share_floor[to_usize(node)]
    }

    /// Returns whether each node is exactly at its quota.
    pub(super) fn are_met(&self) -> bool {
        self.load == self.quota
    }
}

/// A node that takes new replicas, and therefore gets a share.
#[derive(Clone, Copy)]
struct Recipient {
    node: u32,
    rack: usize,
    weight: u64,
    /// Current load.
    load: u64,
    /// Maximum load that it can take.
    load_max: u64,
    /// Its load from partitions outside the table, divided by its weight, in units of 2^-32. The lowest is rounded up first.
    external_load_per_weight: u128,
    /// Hash that breaks ties.
    tie_breaker: u64,
}

impl Recipient {
    fn new(table: &PlacementTable<'_>, node: u32, load: u64, load_max: u64) -> Recipient {
        let node_info = table.node(node);
        Recipient {
            node,
            rack: node_info.rack,
            weight: u64::from(node_info.weight),
            load,
            load_max,
            external_load_per_weight: fixed_point_ratio(node_info.external_load, node_info.weight),
            tie_breaker: node_info.hash,
        }
    }
}

/// Computes the quotas of replicas.
pub(super) fn for_replicas(table: &PlacementTable<'_>) -> Quotas {
    let limits = ReplicaLimits::of(table);
    let recipient_of = |&node: &u32| {
        let load_max = table.node(node).capacity.min(limits.node_limit);
        Recipient::new(table, node, table.load[to_usize(node)], load_max)
    };
    let recipients_by_rack: Vec<Vec<Recipient>> =
        table.racks.iter().map(|rack| rack.recipients.iter().map(recipient_of).collect()).collect();
    let mut uncapped_racks: Vec<usize> = (0..table.racks.len()).collect();
    let mut undistributed_load = limits.distributable_count;
    let mut final_shares = Vec::new();
    // A rack whose share exceeds its limit gets exactly the limit. The others share the rest, which increases their
    // shares.
    loop {
        let recipients: Vec<Recipient> =
            uncapped_racks.iter().flat_map(|rack| &recipients_by_rack[*rack]).copied().collect();
        let tentative_shares = exact_shares(&recipients, undistributed_load);
        let exceeds_limit = |rack: &usize| {
            let rack_shares: Vec<&Share> =
                tentative_shares.iter().filter(|share| share.recipient.rack == *rack).collect();
            sum_exceeds(&rack_shares, limits.rack_limits[*rack])
        };
        let Some(position) = uncapped_racks.iter().position(exceeds_limit) else {
            final_shares.extend(tentative_shares);
            break;
        };
        let rack = uncapped_racks.remove(position);
        final_shares.extend(exact_shares(&recipients_by_rack[rack], limits.rack_limits[rack]));
        undistributed_load -= limits.rack_limits[rack];
    }
    round_shares(&table.load, &final_shares, limits.distributable_count, Some(&limits.rack_limits))
}

/// Computes the quotas of leaderships, given the number of rows that each node leads.
pub(super) fn for_leaderships(table: &PlacementTable<'_>, leadership_counts: &[u64]) -> Quotas {
    leadership_quotas(leadership_counts, &leadership_recipients(table, leadership_counts))
}

/// Computes the quotas of leaderships for new partitions, whose preferred leaders cost nothing to change.
///
/// `existing_leaderships` counts the existing partitions that each node leads. The shares of the nodes that lead the
/// fewest are rounded up.
pub(super) fn for_new_leaderships(
    table: &PlacementTable<'_>,
    leadership_counts: &[u64],
    existing_leaderships: &SortedMap<NodeId, u64>,
) -> Quotas {
    let mut recipients = leadership_recipients(table, leadership_counts);
    for recipient in &mut recipients {
        let existing_count = existing_leaderships.get(&table.node(recipient.node).id).copied().unwrap_or(0);
        recipient.external_load_per_weight = fixed_point_ratio(existing_count, recipient.weight);
        // A node's current load does not affect the rounding, because moving a new leadership is free.
        recipient.load = 0;
    }
    leadership_quotas(leadership_counts, &recipients)
}

/// Returns the nodes that get a share of the leaderships. Each can lead at most as many rows as it has replicas.
fn leadership_recipients(table: &PlacementTable<'_>, leadership_counts: &[u64]) -> Vec<Recipient> {
    let recipient_of = |node: u32| {
        let replica_count = table.load[to_usize(node)];
        Recipient::new(table, node, leadership_counts[to_usize(node)], replica_count)
    };
    table.recipients().map(recipient_of).collect()
}

fn leadership_quotas(leadership_counts: &[u64], recipients: &[Recipient]) -> Quotas {
    let total_load = leadership_counts.iter().sum();
    let shares = exact_shares(recipients, total_load);
    let rack_limits = None;
    round_shares(leadership_counts, &shares, total_load, rack_limits)
}

/// The number of replicas to distribute, and the limits of racks and nodes.
struct ReplicaLimits {
    /// Number of *movable* replicas, as far as the racks can take them. The other replicas are *pinned*: their node keeps
    /// them, but takes no new ones.
    distributable_count: u64,
    /// Maximum number of these replicas on one node: one for each row that has a movable replica.
    node_limit: u64,
    /// Maximum number of these replicas in each rack.
    rack_limits: Vec<u64>,
}

impl ReplicaLimits {
    fn of(table: &PlacementTable<'_>) -> ReplicaLimits {
        let mut movable_count = 0;
        let mut node_limit = 0;
        // Each rack can take equally many replicas of all rows of one shape, so those rows are processed together.
        let mut row_count_by_shape = SortedMap::new();
        for row in &table.rows {
            let shape = RowShape::of(table, row);
            movable_count += u64::from(shape.movable_count);
            if shape.movable_count > 0 {
                node_limit += 1;
            }
            *row_count_by_shape.entry(shape).or_insert(0) += 1;
        }
        let pinned_room_by_rack = room_taken_by_pinned_replicas(table);
        let limit_of_rack = |rack: usize| {
            let room_by_shape = row_count_by_shape
                .iter()
                .map(|(shape, row_count)| u64::from(shape.room_in(table, rack)) * row_count);
            let limit_by_rows = room_by_shape.sum::<u64>() - pinned_room_by_rack[rack];
            let recipients = &table.racks[rack].recipients;
            let limit_by_nodes: u64 =
                recipients.iter().map(|node| table.node(*node).capacity.min(node_limit)).sum();
            limit_by_rows.min(limit_by_nodes)
        };
        let rack_limits: Vec<u64> = (0..table.racks.len()).map(limit_of_rack).collect();
        let distributable_count = movable_count.min(rack_limits.iter().sum());
        ReplicaLimits { distributable_count, node_limit, rack_limits }
    }
}

/// Returns for each rack by how much [`RowShape::room_in`] overestimates its room, because it ignores the pinned replicas.
fn room_taken_by_pinned_replicas(table: &PlacementTable<'_>) -> Vec<u64> {
    let mut taken_room_by_rack = vec![0; table.racks.len()];
    for row in &table.rows {
        let mut pinned_by_rack = SortedMap::new();
        for node in pinned_nodes(table, row) {
            *pinned_by_rack.entry(table.rack_of(node)).or_insert(0) += 1;
        }
        for (rack, pinned_count) in pinned_by_rack {
            let estimated_room = RowShape::of(table, row).room_in(table, rack);
            let remaining_cap = table.rack_cap_for(row, rack).saturating_sub(pinned_count);
            taken_room_by_rack[rack] += u64::from(estimated_room.saturating_sub(remaining_cap));
        }
    }
    taken_room_by_rack
}

/// The properties of a row that determine how many of its replicas a rack can take.
#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
struct RowShape {
    /// Number of its movable replicas.
    movable_count: u32,
    /// Maximum number of its replicas in one rack.
    rack_cap: u32,
}

impl RowShape {
    fn of(table: &PlacementTable<'_>, row: &Row) -> RowShape {
        let pinned_count =
            u32::try_from(pinned_nodes(table, row).count()).expect("at most the replication factor");
        RowShape { movable_count: row.slot_count() - pinned_count, rack_cap: row.rack_cap }
    }

    /// Returns how many movable replicas of such a row a rack can take, if no other replica of the row is in it.
    fn room_in(self, table: &PlacementTable<'_>, rack: usize) -> u32 {
        // The pseudo-rack contains the nodes without a rack.
        let rack_cap = if table.is_pseudo_rack(rack) { NO_RACK_CAP } else { self.rack_cap };
        let recipient_count = saturating_u32(table.racks[rack].recipients.len());
        self.movable_count.min(rack_cap).min(recipient_count)
    }
}

/// Iterates over the nodes of a row that keep their replica, but take no new ones.
fn pinned_nodes(table: &PlacementTable<'_>, row: &Row) -> impl Iterator<Item = u32> {
    table.nodes_of(row).filter(|node| !table.is_recipient(*node))
}

/// A node's exact share: `whole + remainder / denominator`.
struct Share {
    recipient: Recipient,
    whole: u64,
    remainder: u128,
    denominator: u128,
}

/// Returns the share of each node in `total_load`, by weight, up to the maximum that it can take.
fn exact_shares(recipients: &[Recipient], total_load: u64) -> Vec<Share> {
    let mut is_full_by_index = vec![false; recipients.len()];
    // The load and the weight of the nodes that are not full.
    let mut remaining_load = u128::from(total_load);
    let mut remaining_weight = recipients.iter().map(|recipient| u128::from(recipient.weight)).sum();
    loop {
        // `remaining_load * weight / remaining_weight > load_max`, without the division.
        let exceeds_max = |recipient: &Recipient| {
            remaining_load * u128::from(recipient.weight) > u128::from(recipient.load_max) * remaining_weight
        };
        let newly_full_indexes: Vec<usize> = (0..recipients.len())
            .filter(|index| !is_full_by_index[*index] && exceeds_max(&recipients[*index]))
            .collect();
        if newly_full_indexes.is_empty() {
            break;
        }
        for index in newly_full_indexes {
            is_full_by_index[index] = true;
            remaining_load = remaining_load.saturating_sub(u128::from(recipients[index].load_max));
            remaining_weight -= u128::from(recipients[index].weight);
        }
    }
    let share_of = |index: usize| {
        let recipient = recipients[index];
        if is_full_by_index[index] {
            return Share { recipient, whole: recipient.load_max, remainder: 0, denominator: 1 };
        }
        let numerator = remaining_load * u128::from(recipient.weight);
        let whole = u64::try_from(numerator / remaining_weight).expect("at most the total");
        Share { recipient, whole, remainder: numerator % remaining_weight, denominator: remaining_weight }
    };
    (0..recipients.len()).map(share_of).collect()
}

/// Returns whether the sum of shares exceeds `limit`.
fn sum_exceeds(shares: &[&Share], limit: u64) -> bool {
    // All shares have the same denominator, except those of full nodes, which have 1 and no remainder.
    let denominator = shares.iter().map(|share| share.denominator).max().unwrap_or(1);
    let whole: u128 = shares.iter().map(|share| u128::from(share.whole)).sum();
    let remainder: u128 = shares.iter().map(|share| share.remainder).sum();
    whole * denominator + remainder > u128::from(limit) * denominator
}

/// The order in which shares are rounded up. The fields are compared in order, and the least rank comes first.
#[derive(Eq, Ord, PartialEq, PartialOrd)]
struct RoundingRank {
    /// Whether the node has more than its rounded-down share already.
    is_above_floor: Reverse<bool>,
    external_load_per_weight: u128,
    fraction: Reverse<u128>,
    tie_breaker: Reverse<u64>,
    node: u32,
}

/// Rounds all shares down, and then some up by one until they add up to `total_load`, as far as `rack_limits` allows.
///
/// A node without a share keeps its current load as its quota.
fn round_shares(
    load_by_node: &[u64],
    shares: &[Share],
    total_load: u64,
    rack_limits: Option<&[u64]>,
) -> Quotas {
    let mut quotas = Quotas {
        load: load_by_node.to_vec(),
        quota: load_by_node.to_vec(),
        share_floor: load_by_node.to_vec(),
        share_ceil: load_by_node.to_vec(),
    };
    let mut quota_by_rack = SortedMap::new();
    let mut undistributed_load = total_load;
    for share in shares {
        let node = to_usize(share.recipient.node);
        quotas.share_floor[node] = share.whole;
        quotas.share_ceil[node] = if share.remainder > 0 { share.whole + 1 } else { share.whole };
        quotas.quota[node] = share.whole;
        *quota_by_rack.entry(share.recipient.rack).or_insert(0) += share.whole;
        undistributed_load -= share.whole;
    }
    let mut fractional_shares: Vec<&Share> = shares.iter().filter(|share| share.remainder > 0).collect();
    fractional_shares.sort_by_key(|share| RoundingRank {
        is_above_floor: Reverse(share.recipient.load > share.whole),
        external_load_per_weight: share.recipient.external_load_per_weight,
        fraction: Reverse(fixed_point_ratio(share.remainder, share.denominator)),
        tie_breaker: Reverse(share.recipient.tie_breaker),
        node: share.recipient.node,
    });
    for share in fractional_shares {
        let Recipient { node, rack, .. } = share.recipient;
        let rack_quota = quota_by_rack.get_mut(&rack).expect("each recipient was counted");
        let rack_has_room = rack_limits.is_none_or(|limits| *rack_quota < limits[rack]);
        if undistributed_load > 0 && rack_has_room {
            quotas.quota[to_usize(node)] += 1;
            *rack_quota += 1;
            undistributed_load -= 1;
        }
    }
    quotas
}
