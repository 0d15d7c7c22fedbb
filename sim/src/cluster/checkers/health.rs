//! (Ours) `cluster_health` reports that the cluster is healthy, or that a node can be stopped, only if that is true.
//!
//! A report is assembled from many requests, so it is compared with what was true throughout the call. A cluster that has
//! recovered from its faults must also report that it is healthy.

use core::time::Duration;
use std::collections::BTreeSet;

use rivven_cluster::id::NodeId;
use rivven_cluster::partition::metadata::Metadata;
use rivven_cluster::quic::{ClusterHealth, MemberHealth};
use rivven_cluster::raft::Membership;
use rivven_cluster::sorted_map::SortedMap;

use super::readiness::CATCH_UP_VALIDITY;
use super::{Rule, Verdict, violated};

/// Remembers when each node was last active, and the last health report.
#[derive(Default)]
pub struct Health {
    /// Time of each node's last step, which shows that its process was running.
    last_step_at: SortedMap<u64, Duration>,
    /// Time at which each node was last the leader, or received a Raft message.
    last_raft_contact_at: SortedMap<u64, Duration>,
    /// Time of the last committed change of the metadata.
    pub(super) metadata_changed_at: Duration,
    /// Time of the last committed change of the members.
    pub(super) members_changed_at: Duration,
    /// Replication factor of each topic. It changes without a metadata command.
    replication_factors: Vec<u16>,
    pub(super) last_call: Option<HealthCall>,
}

/// A completed call of `cluster_health`.
pub(super) struct HealthCall {
    pub(super) called_at: Duration,
    pub(super) report: ClusterHealth,
}

impl Health {
    /// Records that the process of a node has taken a step.
    pub fn on_step(&mut self, node: u64, now: Duration) {
        self.last_step_at.insert(node, now);
    }

    /// Records that a node takes part in consensus.
    pub fn record_raft_contact(&mut self, node: u64, now: Duration) {
        self.last_raft_contact_at.insert(node, now);
    }

    /// Records the replication factors after a committed entry.
    pub(super) fn record_replication_factors(&mut self, metadata: &Metadata, now: Duration) {
        let factors = || metadata.topics().map(|(_, topic)| topic.spec.replicas);
        if !factors().eq(self.replication_factors.iter().copied()) {
            self.replication_factors = factors().collect();
            self.metadata_changed_at = now;
        }
    }

    /// Returns the members that may rightly count as ready in a call that began at this time.
    pub(super) fn active_members(&self, membership: &Membership, called_at: Duration) -> BTreeSet<NodeId> {
        let is_active = |node: &NodeId| {
            let has_stepped_since_call =
                self.last_step_at.get(&node.value()).is_some_and(|at| *at >= called_at);
            // A node stays ready for `CATCH_UP_VALIDITY` after it has last caught up with a leader.
            let is_in_contact = self
                .last_raft_contact_at
                .get(&node.value())
                .is_some_and(|at| *at + CATCH_UP_VALIDITY >= called_at);
            has_stepped_since_call && is_in_contact
        };
        membership.members().filter(is_active).collect()
    }
}

/// Checks a report. `metadata` is `None` if it has changed during the call, and then the partitions are not checked.
pub(super) fn check_report(
    report: &ClusterHealth,
    active_members: &BTreeSet<NodeId>,
    membership: &Membership,
    metadata: Option<&Metadata>,
) -> Verdict {
    let problem = match membership.members().find(|node| !active_members.contains(node)) {
        Some(node) => Some(format!("node {node} is out")),
        None => metadata.and_then(describe_unhealthy_partition),
    };
    if let Some(problem) = problem
        && report.is_healthy()
    {
        return violated(Rule::Health, format!("the cluster is healthy, although {problem}"));
    }
    let stoppable_members = report.members.iter().filter(|member| member.stop_obstacle.is_none());
    for MemberHealth { node, .. } in stoppable_members {
        if let Some(obstacle) = describe_stop_obstacle(*node, active_members, membership, metadata) {
            return violated(Rule::Health, format!("node {node} can be stopped, although {obstacle}"));
        }
    }
    Ok(())
}

/// Describes a partition that has no leader, has too few in-sync replicas, or spans too few racks.
pub(super) fn describe_unhealthy_partition(metadata: &Metadata) -> Option<String> {
    let (id, partition) = metadata.all_partitions().find(|(id, partition)| {
        // A partition without a topic needs only the replicas that it has.
        let required_in_sync = match metadata.topic(id.topic) {
            Some(topic) => usize::from(topic.spec.replicas).max(partition.replicas.len()),
            None => partition.replicas.len(),
        };
        partition.leader.is_none()
            || partition.in_sync.len() < required_in_sync
            || super::placement::could_span_more_racks(metadata, &partition.replicas)
    })?;
    Some(format!("{id} lacks a copy: {partition:?}"))
}

/// Describes why the cluster cannot spare a node. Without `metadata`, only the quorum is checked.
fn describe_stop_obstacle(
    node: NodeId,
    active_members: &BTreeSet<NodeId>,
    membership: &Membership,
    metadata: Option<&Metadata>,
) -> Option<String> {
    let other_active_members: BTreeSet<NodeId> =
        active_members.iter().copied().filter(|other| *other != node).collect();
    if !membership.is_quorum(&other_active_members) {
        return Some(format!("{other_active_members:?} are no quorum of {membership:?}"));
    }
    let metadata = metadata?;
    for id in metadata.partitions_of(node) {
        let Some(partition) = metadata.partition(id) else { continue };
        let Some(topic) = metadata.topic(id.topic) else { continue };
        let remaining_in_sync =
            partition.in_sync.iter().filter(|other| other_active_members.contains(other)).count();
        if remaining_in_sync < partition.min_in_sync(topic.spec.min_in_sync) {
            return Some(format!("too few other replicas are in sync for {id}: {partition:?}"));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_that_the_quorum_needs_cannot_be_stopped() {
        let all = [1, 2, 3].map(|id| NodeId::new(id).unwrap());
        let can_stop = |active_members: &[NodeId]| {
            describe_stop_obstacle(
                all[0],
                &active_members.iter().copied().collect(),
                &Membership::of_voters(all),
                None,
            )
            .is_none()
        };
        assert_eq!([can_stop(&all), can_stop(&all[..2])], [true, false]);
    }
}
