//! Partition assignment. Each member computes for itself which partitions it acquires and revokes.
//!
//! Shares differ by at most one, and older members have the larger ones. No share shrinks when a member leaves, and
//! none grows when a member joins, so as few partitions as possible move.

use std::collections::BTreeSet;

use crate::base::primitives::to_usize;

/// What one member has to change.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct Rebalance {
    /// Number of partitions that the member is to own.
    pub(super) quota: usize,
    /// Partitions that the member owns beyond its quota, or that the topic no longer has.
    pub(super) to_revoke: Vec<u32>,
    /// Partitions without an owner that it is to take, in ascending order.
    pub(super) to_acquire: Vec<u32>,
}

/// Returns the share of the member at `rank`. `owned_by_rank` has the partitions of all members, the oldest member first.
pub(super) fn plan_rebalance(
    partition_count: u32,
    owned_by_rank: &[&BTreeSet<u32>],
    rank: usize,
) -> Rebalance {
    let partition_total = to_usize(partition_count);
    let quota_of = |rank: usize| {
        let smaller_quota = partition_total / owned_by_rank.len();
        if rank < partition_total % owned_by_rank.len() { smaller_quota + 1 } else { smaller_quota }
    };
    let shortfall_of =
        |rank: usize| quota_of(rank).saturating_sub(owned_by_rank[rank].range(..partition_count).count());
    let owned_by_anyone: BTreeSet<u32> = owned_by_rank.iter().copied().flatten().copied().collect();
    let unowned = (0..partition_count).filter(|partition_number| !owned_by_anyone.contains(partition_number));
    let kept_count = quota_of(rank) - shortfall_of(rank);
    let acquired_by_older_members: usize = (0..rank).map(shortfall_of).sum();
    Rebalance {
        quota: quota_of(rank),
        to_revoke: owned_by_rank[rank].iter().skip(kept_count).copied().collect(),
        to_acquire: unowned.skip(acquired_by_older_members).take(shortfall_of(rank)).collect(),
    }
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
