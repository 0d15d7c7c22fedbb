//! Quotas: the number of replicas that each node should have. It is the node's share by weight, rounded so that the sum
//! is right.
//!
//! A share is a fraction, and the quota is the share rounded down or up. Some nodes and racks cannot take their share,
//! for example because a rack may have only one replica of each partition. They take what they can. The rest is
//! distributed among the others, again by weight, until no node or rack exceeds its limit.
//!
//! Which shares are rounded up is decided in this order. First come nodes that have more than their rounded-down share
//! already, since that saves moves. Then come those with the fewest replicas that are not part of the plan, and then
//! those with the largest remainders (Hamilton's method).
//!
//! All arithmetic is in integers: a share is a number of replicas times a weight, divided by the sum of the weights.

use core::cmp::Reverse;

use super::table::{NO_NODE, NO_RACK_CAP, PlacementTable, fixed_point_ratio};
use crate::base::id::NodeId;
use crate::base::primitives::{saturating_u32, to_usize};
use crate::base::sorted_map::SortedMap;

/// The current and the intended number of replicas, or of leaderships, on each node. All lists are indexed by node.
pub(super) struct Quotas {
    /// Current amount.
    pub(super) load: Vec<u64>,
    /// Intended amount: `share_floor` or `share_ceil`.
    pub(super) quota: Vec<u64>,
    /// Share, rounded down.
    pub(super) share_floor: Vec<u64>,
    /// Share, rounded up.
    pub(super) share_ceil: Vec<u64>,
}

impl Quotas {
    /// Returns how far a node is below its quota.
    pub(super) fn deficit(&self, node: u32) -> u64 {
        self.quota[to_usize(node)].saturating_sub(self.load[to_usize(node)])
    }

    /// Returns the nodes that are above their quota.
    pub(super) fn overloaded_nodes(&self) -> impl Iterator<Item = u32> {
        (0..)
            .zip(self.load.iter().zip(&self.quota))
            .filter(|(_, (load, quota))| load > quota)
            .map(|(node, _)| node)
    }

    /// Returns whether a node's share has a fraction, and is rounded down at present.
    pub(super) fn can_round_up(&self, node: u32) -> bool {
        self.quota[to_usize(node)] < self.share_ceil[to_usize(node)]
    }

    pub(super) fn are_met(&self) -> bool {
        self.load == self.quota
    }

    pub(super) fn is_overloaded(&self, node: u32) -> bool {
        self.load[to_usize(node)] > self.quota[to_usize(node)]
    }
}

/// A node that takes a share.
#[derive(Clone, Copy)]
struct Recipient {
    node: u32,
    weight: u64,
    /// Maximum amount that it can take.
    load_max: u64,
    /// Current amount.
    load: u64,
    /// Its replicas or leaderships outside the plan, divided by its weight, in units of 2^-32. The lowest is rounded up first.
    external_load_per_weight: u128,
    /// Hash that breaks ties.
    hash: u64,
}

impl Recipient {
    fn new(table: &PlacementTable<'_>, node: u32, load: u64, load_max: u64) -> Recipient {
        let node_info = &table.nodes[to_usize(node)];
        let burden = fixed_point_ratio(node_info.external_load, node_info.weight);
        Recipient {
            node,
            weight: u64::from(node_info.weight),
            load_max,
            load,
            external_load_per_weight: burden,
            hash: node_info.hash,
        }
    }
}

/// Computes the quotas of replicas. A node that takes no new replicas keeps its current load as its quota.
pub(super) fn for_replicas(table: &PlacementTable<'_>) -> Quotas {
    let mut quotas = Quotas {
        load: table.load.clone(),
        quota: table.load.clone(),
        share_floor: table.load.clone(),
        share_ceil: table.load.clone(),
    };
    let limits = DistributionLimits::of(table);
    let mut uncapped_racks: Vec<usize> = (0..table.racks.len()).collect();
    let recipient = |node: &u32| {
        let load_max = table.nodes[to_usize(*node)].capacity.min(limits.row_count);
        Recipient::new(table, *node, table.load[to_usize(*node)], load_max)
    };
    let recipients_by_rack: Vec<Vec<Recipient>> =
        table.racks.iter().map(|rack| rack.recipients.iter().map(recipient).collect()).collect();
    let mut undistributed = limits.total;
    let mut final_shares = Vec::new();
    // A rack whose share exceeds its limit gets exactly the limit. The others share the rest, which increases their
    // shares.
    loop {
        let uncapped_recipients: Vec<Recipient> =
            uncapped_racks.iter().flat_map(|rack| recipients_by_rack[*rack].iter().copied()).collect();
        let tentative_shares = exact_shares(&uncapped_recipients, undistributed);
        let exceeds_limit = |rack: &usize| {
            let rack_shares: Vec<Share> = tentative_shares
                .iter()
                .filter(|(recipient, _)| table.nodes[to_usize(recipient.node)].rack == *rack)
                .map(|(_, share)| *share)
                .collect();
            sum_exceeds(&rack_shares, limits.by_rack[*rack])
        };
        let Some(position) = uncapped_racks.iter().position(exceeds_limit) else {
            final_shares.extend(tentative_shares);
            break;
        };
        let rack = uncapped_racks.remove(position);
        final_shares.extend(exact_shares(&recipients_by_rack[rack], limits.by_rack[rack]));
        undistributed -= limits.by_rack[rack];
    }
    let rack_limit_of = |recipient: &Recipient| {
        let rack = table.nodes[to_usize(recipient.node)].rack;
        RackLimit { rack, limit: limits.by_rack[rack] }
    };
    round_shares(&mut quotas, &final_shares, limits.total, rack_limit_of);
    quotas
}

/// Computes the quotas of leaderships: by weight, but at most one for each replica of the node.
pub(super) fn for_leaderships(table: &PlacementTable<'_>, leadership_counts: &[u64]) -> Quotas {
    leadership_quotas(table, leadership_counts, |recipient| recipient)
}

/// Computes the quotas of leaderships for new partitions, whose order costs nothing to change.
///
/// `existing_leaderships` counts the existing partitions that each node leads. The nodes that lead the fewest are rounded up.
pub(super) fn for_new_leaderships(
    table: &PlacementTable<'_>,
    leadership_counts: &[u64],
    existing_leaderships: &SortedMap<NodeId, u64>,
) -> Quotas {
    leadership_quotas(table, leadership_counts, |recipient| {
        let existing_count =
            existing_leaderships.get(&table.nodes[to_usize(recipient.node)].id).copied().unwrap_or(0);
        // With an amount of 0, no node is preferred for what it leads already, so the burden decides.
        Recipient {
            load: 0,
            external_load_per_weight: fixed_point_ratio(existing_count, recipient.weight),
            ..recipient
        }
    })
}

/// Computes the quotas of leaderships. `adjust` can change the properties by which a node's share is rounded.
fn leadership_quotas(
    table: &PlacementTable<'_>,
    leadership_counts: &[u64],
    adjust: impl Fn(Recipient) -> Recipient,
) -> Quotas {
    let mut quotas = Quotas {
        load: leadership_counts.to_vec(),
        quota: leadership_counts.to_vec(),
        share_floor: leadership_counts.to_vec(),
        share_ceil: leadership_counts.to_vec(),
    };
    let recipient = |node: &u32| {
        Recipient::new(table, *node, leadership_counts[to_usize(*node)], table.load[to_usize(*node)])
    };
    let recipients: Vec<Recipient> =
        table.racks.iter().flat_map(|rack| &rack.recipients).map(recipient).map(adjust).collect();
    let total = leadership_counts.iter().sum();
    let shares = exact_shares(&recipients, total);
    round_shares(&mut quotas, &shares, total, |_| RackLimit::UNLIMITED);
    quotas
}

/// The number of replicas to distribute, and the limits of racks and nodes.
struct DistributionLimits {
    /// Number of replicas to distribute: the slots that are not on unavailable nodes, as far as the racks can take them.
    total: u64,
    /// Number of partitions with replicas to distribute. A node can have at most one of each.
    row_count: u64,
    /// Maximum number of replicas in each rack.
    by_rack: Vec<u64>,
}

/// The properties of a row that determine how many of its replicas a rack can take.
#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
struct RowShape {
    /// Number of its slots that are not on unavailable nodes.
    movable_count: u32,
    rack_cap: u32,
}

impl DistributionLimits {
    fn of(table: &PlacementTable<'_>) -> DistributionLimits {
        let mut limits = DistributionLimits { total: 0, row_count: 0, by_rack: vec![0; table.racks.len()] };
        let recipient_counts: Vec<u32> =
            table.racks.iter().map(|rack| saturating_u32(rack.recipients.len())).collect();
        // Rows of one shape take the same number of replicas from each rack. So they are counted instead of processed
        // one by one.
        let mut row_count_by_shape = SortedMap::new();
        for row in &table.rows {
            let slots = table.slots_of(row);
            let unavailable_nodes =
                slots.iter().filter(|node| **node != NO_NODE && !table.is_recipient(**node));
            let movable_count = row.slot_count()
                - u32::try_from(unavailable_nodes.clone().count()).expect("at most the factor");
            limits.total += u64::from(movable_count);
            if movable_count > 0 {
                limits.row_count += 1;
            }
            *row_count_by_shape.entry(RowShape { movable_count, rack_cap: row.rack_cap }).or_insert(0) += 1;
            // Each replica that stays on an unavailable node reduces what its rack can take by one, unless the rack has
            // room to spare. The limit wraps below zero here, because the next loop adds what the rack can take.
            let mut unavailable_by_rack = SortedMap::new();
            for node in unavailable_nodes {
                let rack = table.rack_of(*node);
                let usable_slots_max = movable_count.min(recipient_counts[rack]);
                let unavailable_in_rack = unavailable_by_rack.entry(rack).or_insert(0_u32);
                let capacity = table.rack_cap_for(row, rack).saturating_sub(*unavailable_in_rack);
                // What the rack could take of this row without this replica, minus what it can take with it: 0 or 1.
                let lost_capacity =
                    usable_slots_max.min(capacity) - usable_slots_max.min(capacity.saturating_sub(1));
                *unavailable_in_rack += 1;
                limits.by_rack[rack] = limits.by_rack[rack].wrapping_sub(u64::from(lost_capacity));
            }
        }
        for (shape, row_count) in row_count_by_shape {
            for (rack, recipient_count) in recipient_counts.iter().enumerate() {
                let cap = if table.is_pseudo_rack(rack) { NO_RACK_CAP } else { shape.rack_cap };
                let replicas_per_row = shape.movable_count.min(cap).min(*recipient_count);
                limits.by_rack[rack] =
                    limits.by_rack[rack].wrapping_add(u64::from(replicas_per_row) * row_count);
            }
        }
        let mut total_capacity = 0_u64;
        for (rack, limit) in table.racks.iter().zip(&mut limits.by_rack) {
            let capacities = rack
                .recipients
                .iter()
                .map(|node| table.nodes[to_usize(*node)].capacity.min(limits.row_count));
            *limit = capacities.fold(0, u64::saturating_add).min(*limit);
            total_capacity = total_capacity.saturating_add(*limit);
        }
        limits.total = limits.total.min(total_capacity);
        limits
    }
}

/// A node's exact share: `whole + remainder / denominator`.
#[derive(Clone, Copy)]
struct Share {
    whole: u64,
    remainder: u128,
    denominator: u128,
}

/// Returns the share of each node in `total`, by weight, up to the maximum that it can take.
fn exact_shares(recipients: &[Recipient], total: u64) -> Vec<(Recipient, Share)> {
    let mut is_full = vec![false; recipients.len()];
    let mut undistributed = u128::from(total);
    let mut total_weight = recipients.iter().map(|recipient| u128::from(recipient.weight)).sum();
    loop {
        // `undistributed * weight / total_weight > load_max`, without the division.
        let exceeds_max = |recipient: &Recipient| {
            undistributed * u128::from(recipient.weight) > u128::from(recipient.load_max) * total_weight
        };
        let newly_full: Vec<usize> = (0..recipients.len())
            .filter(|index| !is_full[*index] && exceeds_max(&recipients[*index]))
            .collect();
        if newly_full.is_empty() {
            break;
        }
        for index in newly_full {
            is_full[index] = true;
            undistributed = undistributed.saturating_sub(u128::from(recipients[index].load_max));
            total_weight -= u128::from(recipients[index].weight);
        }
    }
    let share_of = |(recipient, is_full): (&Recipient, &bool)| {
        if *is_full || total_weight == 0 {
            return (*recipient, Share { whole: recipient.load_max, remainder: 0, denominator: 1 });
        }
        let product = undistributed * u128::from(recipient.weight);
        let whole = u64::try_from(product / total_weight).expect("at most the total");
        (*recipient, Share { whole, remainder: product % total_weight, denominator: total_weight })
    };
    recipients.iter().zip(&is_full).map(share_of).collect()
}

/// Returns whether the sum of shares exceeds `limit`. All shares with a fraction have the same denominator.
fn sum_exceeds(shares: &[Share], limit: u64) -> bool {
    let denominator = shares.iter().map(|share| share.denominator).max().unwrap_or(1);
    let whole: u128 = shares.iter().map(|share| u128::from(share.whole)).sum();
    let remainder: u128 = shares.iter().map(|share| share.remainder).sum();
    whole * denominator + remainder > u128::from(limit) * denominator
}

/// The rack of a node, and the maximum amount in that rack.
struct RackLimit {
    rack: usize,
    limit: u64,
}

impl RackLimit {
    /// Treats all nodes as one rack without a limit.
    const UNLIMITED: RackLimit = RackLimit { rack: 0, limit: u64::MAX };
}

/// The order in which shares are rounded up: the least comes first.
#[derive(Eq, Ord, PartialEq, PartialOrd)]
struct RoundingRank {
    /// Whether the node has more than its rounded-down share already.
    is_above_floor: Reverse<bool>,
    external_load_per_weight: u128,
    fraction: Reverse<u128>,
    tie_breaker: Reverse<u64>,
    node: u32,
}

/// Rounds the shares: all of them down, and then some up by one until the total is reached, as far as the limits of the
/// racks allow.
fn round_shares(
    quotas: &mut Quotas,
    shares: &[(Recipient, Share)],
    total: u64,
    limit_of: impl Fn(&Recipient) -> RackLimit,
) {
    let mut load_by_rack = SortedMap::new();
    let mut undistributed = total;
    for (recipient, share) in shares {
        let node = to_usize(recipient.node);
        quotas.share_floor[node] = share.whole;
        quotas.share_ceil[node] = if share.remainder > 0 { share.whole + 1 } else { share.whole };
        quotas.quota[node] = share.whole;
        *load_by_rack.entry(limit_of(recipient).rack).or_insert(0) += share.whole;
        undistributed -= share.whole;
    }
    let mut fractional_shares: Vec<&(Recipient, Share)> =
        shares.iter().filter(|(_, share)| share.remainder > 0).collect();
    fractional_shares.sort_by_key(|(recipient, share)| RoundingRank {
        is_above_floor: Reverse(recipient.load > share.whole),
        external_load_per_weight: recipient.external_load_per_weight,
        fraction: Reverse(fixed_point_ratio(share.remainder, share.denominator)),
        tie_breaker: Reverse(recipient.hash),
        node: recipient.node,
    });
    for (recipient, _) in fractional_shares {
        let RackLimit { rack, limit } = limit_of(recipient);
        let load_in_rack = load_by_rack.get_mut(&rack).expect("each recipient was counted");
        if undistributed > 0 && *load_in_rack < limit {
            quotas.quota[to_usize(recipient.node)] += 1;
            *load_in_rack += 1;
            undistributed -= 1;
        }
    }
}
