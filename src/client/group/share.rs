//! Partition assignment. Each member computes for itself which partitions it acquires and revokes.
//!
//! A member's *quota* is the number of partitions that it is to own. Quotas differ by at most one, and older members have the
//! larger ones. No quota shrinks when a member leaves, and none grows when a member joins, so as few partitions as possible move.

use std::collections::BTreeSet;

use crate::base::primitives::to_usize;

/// What one member has to change.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct Rebalance {
    /// Number of partitions that the member is to own.
    pub(super) quota: usize,
    /// Partitions that the member owns beyond its quota, or that the topic no longer has.
    pub(super) to_revoke: Vec<u32>,
    /// Partitions without an owner that the member is to acquire, in ascending order.
    pub(super) to_acquire: Vec<u32>,
}

/// Returns what the member at `own_rank` has to change.
///
/// `owned_by_rank` has the partitions of each member, the oldest member first. A member's *rank* is its index in that list.
pub(super) fn plan_rebalance(
    partition_count: u32,
    owned_by_rank: &[&BTreeSet<u32>],
    own_rank: usize,
) -> Rebalance {
    let member_count = owned_by_rank.len();
    let base_quota = to_usize(partition_count) / member_count;
    let remainder = to_usize(partition_count) % member_count;
    let quota_of = |rank: usize| if rank < remainder { base_quota + 1 } else { base_quota };
    let shortfall_of = |rank: usize| {
        // Partitions that the topic no longer has do not count.
        let owned_count = owned_by_rank[rank].range(..partition_count).count();
        quota_of(rank).saturating_sub(owned_count)
    };
    let quota = quota_of(own_rank);
    let shortfall = shortfall_of(own_rank);

    // The member keeps its partitions with the lowest numbers.
    let kept_count = quota - shortfall;
    let to_revoke = owned_by_rank[own_rank].iter().skip(kept_count).copied().collect();

    // The members divide the unowned partitions in the order of their ranks, so no two choose the same one.
    let owned_by_anyone: BTreeSet<u32> = owned_by_rank.iter().copied().flatten().copied().collect();
    let unowned = (0..partition_count).filter(|partition_number| !owned_by_anyone.contains(partition_number));
    let shortfall_of_older_members: usize = (0..own_rank).map(shortfall_of).sum();
    let to_acquire = unowned.skip(shortfall_of_older_members).take(shortfall).collect();
    Rebalance { quota, to_revoke, to_acquire }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn changes(partitions: u32, owned: &[&[u32]]) -> Vec<(Vec<u32>, Vec<u32>)> {
        let owned: Vec<BTreeSet<u32>> = owned.iter().map(|own| own.iter().copied().collect()).collect();
        let owned: Vec<_> = owned.iter().collect();
        (0..owned.len())
            .map(|rank| plan_rebalance(partitions, &owned, rank))
            .map(|it| (it.to_revoke, it.to_acquire))
            .collect()
    }

    #[test]
    fn new_member_waits_until_surplus_partitions_are_revoked() {
        let expected = [(vec![2], vec![]), (vec![], vec![]), (vec![], vec![])];
        assert_eq!(changes(5, &[&[0, 1, 2], &[3, 4], &[]]), expected);
    }

    #[test]
    fn free_partitions_are_assigned_and_nonexistent_ones_are_revoked() {
        assert_eq!(changes(5, &[&[1, 7], &[4]]), [(vec![7], vec![0, 2]), (vec![], vec![3])]);
    }
}
