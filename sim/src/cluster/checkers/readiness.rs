//! (Ours, not from a paper) A node reports that it is ready only if it has caught up, and its role and its replicas are in order.
//!
//! An operator stops the next node as soon as this one is ready. A false signal costs the quorum or a partition only if the
//! timing is unlucky, so the checker verifies the signal itself, on every node and all the time.

use core::time::Duration;
use std::collections::VecDeque;

use rivven_cluster::id::{LogIndex, NodeId};
use rivven_cluster::partition::metadata::{Metadata, Partition};
use rivven_cluster::raft::Membership;
use rivven_cluster::sorted_map::SortedMap;

use super::{Rule, Verdict, violated};

/// Longest time for which a node counts as caught up after it has probed its leader for the commit index. The library allows six
/// probe intervals of about a second, which last longer on a slow clock.
pub(super) const CATCH_UP_VALIDITY: Duration = Duration::from_secs(11);

/// Remembers what each node must have caught up with.
#[derive(Default)]
pub struct Readiness {
    /// The advances of the cluster's commit index, oldest first. Of those older than [`CATCH_UP_VALIDITY`], only the
    /// newest is kept.
    commits: VecDeque<Commit>,
    /// Commit index of the cluster when the process of each node started.
    commit_at_start: SortedMap<u64, LogIndex>,
    /// Time at which each node last took a commit index from a deposed leader.
    stale_commit_index_at: SortedMap<u64, Duration>,
}

/// An advance of the cluster's commit index.
struct Commit {
    index: LogIndex,
    committed_at: Duration,
}

impl Commit {
    /// Checks whether the commit is so old that every ready node must have applied it.
    fn must_be_applied(&self, now: Duration) -> bool {
        self.committed_at + CATCH_UP_VALIDITY <= now
    }
}

impl Readiness {
    /// Records that the commit index of the cluster has advanced.
    pub fn on_commit(&mut self, index: LogIndex, now: Duration) {
        self.commits.push_back(Commit { index, committed_at: now });
        while let Some(second_oldest) = self.commits.get(1)
            && second_oldest.must_be_applied(now)
        {
            self.commits.pop_front();
        }
    }

    /// Records that a process of `node` started.
    pub fn on_start(&mut self, node: u64) {
        let commit_index = self.commits.back().map(|commit| commit.index).unwrap_or_default();
        self.commit_at_start.insert(node, commit_index);
    }

    /// Records that `node` takes the commit index of a deposed leader, which may be itself. It cannot know of the new leader.
    pub fn record_stale_commit_index(&mut self, node: u64, now: Duration) {
        self.stale_commit_index_at.insert(node, now);
    }

    /// Returns whether a deposed leader may have told a node that it has caught up.
    pub fn may_have_stale_commit_index(&self, node: NodeId, now: Duration) -> bool {
        self.stale_commit_index_at
            .get(&node.value())
            .is_some_and(|taken_at| now < *taken_at + CATCH_UP_VALIDITY)
    }

    /// Checks that a node which reports that it is ready has caught up.
    pub fn check_caught_up(&self, node: NodeId, applied_index: LogIndex, now: Duration) -> Verdict {
        let commit_at_start = self.commit_at_start.get(&node.value()).copied().unwrap_or_default();
        let required_index = match self.commits.front() {
            Some(oldest) if oldest.must_be_applied(now) => commit_at_start.max(oldest.index),
            Some(_) | None => commit_at_start,
        };
        if applied_index >= required_index {
            return Ok(());
        }
        readiness_violation(
            node,
            &format!(
                "it has applied only {applied_index}, and {required_index} was committed before its last check"
            ),
        )
    }

    /// Checks the role and the replicas of a node that reports that it is ready. `predecessors` are the nodes that
    /// it replaces.
    pub fn check_role_and_replicas(
        node: NodeId,
        members: &Membership,
        metadata: &Metadata,
        predecessors: &[NodeId],
    ) -> Verdict {
        let violation = |reason: String| readiness_violation(node, &reason);
        if let Some(predecessor) = predecessors.iter().find(|predecessor| members.is_voter(**predecessor)) {
            return violation(format!("its predecessor {predecessor} is a voter"));
        }
        let is_node_out_of_sync =
            |partition: &Partition| partition.leader.is_some() && !partition.in_sync.contains(&node);
        let is_node_being_added = |partition: &Partition| {
            partition.reassignment.as_ref().is_some_and(|reassignment| !reassignment.original.contains(&node))
        };
        // A replica that a reassignment adds does not affect the readiness.
        let needs_catch_up =
            |partition: &Partition| is_node_out_of_sync(partition) && !is_node_being_added(partition);
        if let Some(description) = describe_first_partition_where(metadata, node, needs_catch_up) {
            return violation(format!("it is not in sync for {description}"));
        }
        // Only the staying member with the highest ID is unready until the replicas of removed members are recreated.
        let staying_members =
            metadata.nodes().filter(|(id, registration)| members.contains(*id) && !registration.is_draining);
        let has_highest_id = staying_members.map(|(id, _)| id).max() == Some(node);
        if !has_highest_id {
            return Ok(());
        }
        // A replica on a removed member counts only if its partition has a leader, and `node` is not in the ISR.
        for removed_member in members.removed() {
            if let Some(description) =
                describe_first_partition_where(metadata, *removed_member, is_node_out_of_sync)
            {
                return violation(format!("a removed member still has a replica of {description}"));
            }
        }
        Ok(())
    }
}

fn readiness_violation(node: NodeId, reason: &str) -> Verdict {
    violated(Rule::Readiness, format!("node {node} is ready, although {reason}"))
}

/// Describes the first partition that has a replica on `replica_node` and satisfies `predicate`.
fn describe_first_partition_where(
    metadata: &Metadata,
    replica_node: NodeId,
    predicate: impl Fn(&Partition) -> bool,
) -> Option<String> {
    for id in metadata.partitions_of(replica_node) {
        if let Some(partition) = metadata.partition(id)
            && predicate(partition)
        {
            return Some(format!("{id}: {partition:?}"));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ready_node_has_applied_what_was_committed_before_its_start_and_has_replaced_its_predecessor() {
        let [former_member, node] = [1, 2].map(|id| NodeId::new(id).unwrap());
        let members = Membership::of_voters([former_member, node]);
        let metadata = Metadata::default();
        let mut checker = Readiness::default();
        checker.on_commit(LogIndex::new(7), Duration::ZERO);
        checker.on_start(2);
        checker.on_commit(LogIndex::new(9), Duration::from_secs(1));
        let passes = |applied, predecessors: &[NodeId], seconds| {
            let log = checker.check_caught_up(node, LogIndex::new(applied), Duration::from_secs(seconds));
            log.and(Readiness::check_role_and_replicas(node, &members, &metadata, predecessors)).is_ok()
        };
        assert_eq!(
            [passes(7, &[], 2), passes(6, &[], 2), passes(9, &[former_member], 2)],
            [true, false, false]
        );
    }
}
