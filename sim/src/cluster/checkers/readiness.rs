//! (Ours, operating) A node reports that it is ready only if the conditions of the manual hold.
//!
//! An operator stops the next node as soon as this one is ready. A false signal costs the quorum or a partition only if the
//! timing is unlucky, so the checker verifies the signal itself, on every node and all the time.

use core::time::Duration;
use std::collections::VecDeque;

use rivven_cluster::id::{LogIndex, NodeId};
use rivven_cluster::partition::metadata::{Metadata, Partition};
use rivven_cluster::raft::Membership;
use rivven_cluster::sorted_map::SortedMap;

use super::{Rule, Verdict, broken};

/// Longest time for which a successful catch-up check counts: six seconds, on the slowest clock.
pub(super) const CATCH_UP_VALIDITY: Duration = Duration::from_secs(11);

/// Remembers what each node must have caught up with.
#[derive(Default)]
pub struct Readiness {
    /// The times at which the commit index of the cluster has advanced, and its new values. Of those older than
    /// [`CATCH_UP_VALIDITY`], only the newest is kept.
    commits: VecDeque<(Duration, LogIndex)>,
    /// Commit index of the cluster when the process of each node started.
    commit_at_start: SortedMap<u64, LogIndex>,
    /// Time at which each node last took a commit index from a deposed leader.
    deposed_leader_contact_at: SortedMap<u64, Duration>,
}

impl Readiness {
    /// Records that the commit index of the cluster has advanced.
    pub fn on_commit(&mut self, index: LogIndex, now: Duration) {
        self.commits.push_back((now, index));
        while self.commits.get(1).is_some_and(|(at, _)| *at + CATCH_UP_VALIDITY <= now) {
            self.commits.pop_front();
        }
    }

    /// Records that a process of `node` started.
    pub fn on_start(&mut self, node: u64) {
        self.commit_at_start.insert(node, self.commits.back().map(|(_, index)| *index).unwrap_or_default());
    }

    /// Records that `node` takes the commit index of a leader that has a successor. The node cannot know of the successor.
    pub fn record_deposed_leader(&mut self, node: u64, now: Duration) {
        self.deposed_leader_contact_at.insert(node, now);
    }

    /// Returns whether a deposed leader may have told a node that it has caught up.
    pub fn trusts_deposed_leader(&self, node: NodeId, now: Duration) -> bool {
        self.deposed_leader_contact_at.get(&node.value()).is_some_and(|at| now < *at + CATCH_UP_VALIDITY)
    }

    /// Checks that a node which reports that it is ready has caught up.
    pub fn check_caught_up(&self, node: NodeId, applied_index: LogIndex, now: Duration) -> Verdict {
        let commit_at_start = self.commit_at_start.get(&node.value()).copied().unwrap_or_default();
        let required_index = match self.commits.front() {
            Some((committed_at, index)) if *committed_at + CATCH_UP_VALIDITY <= now => {
                commit_at_start.max(*index)
            }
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

    /// Checks the role and the replicas of a node that reports that it is ready. It replaces the nodes in `predecessors`.
    pub fn check_role_and_replicas(
        node: NodeId,
        members: &Membership,
        metadata: &Metadata,
        predecessors: &[NodeId],
    ) -> Verdict {
        let violation = |reason: String| readiness_violation(node, &reason);
        if let Some(former_member) =
            predecessors.iter().find(|former_member| members.is_voter(**former_member))
        {
            return violation(format!("its predecessor {former_member} is a voter"));
        }
        let is_out_of_sync = |record: &Partition| record.leader.is_some() && !record.in_sync.contains(&node);
        let is_being_added = |record: &Partition| {
            record.reassignment.as_ref().is_some_and(|reassignment| !reassignment.original.contains(&node))
        };
        if let Some(partition_description) = describe_matching_partition(metadata, node, |record| {
            is_out_of_sync(record) && !is_being_added(record)
        }) {
            return violation(format!("it is not in sync for {partition_description}"));
        }
        let non_draining_members =
            metadata.nodes().filter(|(other, record)| members.contains(*other) && !record.is_draining);
        let is_newest_member = non_draining_members.map(|(candidate, _)| candidate).max() == Some(node);
        if is_newest_member
            && let Some(partition_description) = members.removed().iter().find_map(|former_member| {
                describe_matching_partition(metadata, *former_member, is_out_of_sync)
            })
        {
            return violation(format!("a removed member still has a replica of {partition_description}"));
        }
        Ok(())
    }
}

fn readiness_violation(node: NodeId, reason: &str) -> Verdict {
    broken(Rule::Readiness, format!("node {node} is ready, although {reason}"))
}

/// Finds a partition of a node, and describes it.
fn describe_matching_partition(
    metadata: &Metadata,
    node: NodeId,
    predicate: impl Fn(&Partition) -> bool,
) -> Option<String> {
    let mut partitions = metadata.partitions_of(node).filter_map(|id| Some((id, metadata.partition(id)?)));
    partitions
        .find(|(_, partition)| predicate(partition))
        .map(|(id, partition)| format!("{id}: {partition:?}"))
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
