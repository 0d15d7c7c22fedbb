//! (Ours) The state in which a run may end: every node has caught up, and all work is done.
//!
//! A node is *lost* if it will never run or reach the cluster again. `running_nodes` are all other nodes.

use core::time::Duration;
use std::collections::BTreeSet;

use rivven_cluster::client::ProducerSettings;
use rivven_cluster::id::{LogIndex, NodeId};
use rivven_cluster::kv::TRANSACTIONS;
use rivven_cluster::partition::controller;
use rivven_cluster::sorted_map::SortedMap;

use super::{Checkers, Coordination, Exemption, Rule, find_latest_metadata};
use crate::cluster::scenario::conditions::Trial;
use crate::cluster::scenario::shape::{DISABLED, Shape};

impl Checkers {
    /// Describes a record that the consumer group has yet to process.
    pub fn describe_group_backlog(&self, running_nodes: &BTreeSet<u64>) -> Option<String> {
        // Consumer groups need transactions.
        if self.feature_level() < TRANSACTIONS || self.ignored_rules.contains(&Rule::Groups) {
            return None;
        }
        let metadata = find_latest_metadata(&self.replayed_log, &self.metadata_rules)?;
        self.groups.describe_backlog(metadata, running_nodes, &self.records)
    }

    /// Returns whether some partition has its only complete copies on running nodes that an operator wants to remove.
    fn would_removal_lose_records(&self, running_nodes: &BTreeSet<u64>) -> bool {
        let Some(metadata) = find_latest_metadata(&self.replayed_log, &self.metadata_rules) else {
            return false;
        };
        let is_running = |node: NodeId| running_nodes.contains(&node.value());
        let is_staying = |node: NodeId| is_running(node) && !self.nodes_to_remove.contains(&node);
        let mut leaving_nodes = self.nodes_to_remove.iter().copied().filter(|node| is_running(*node));
        leaving_nodes.any(|node| metadata.partitions_lost_with(node, is_staying).next().is_some())
    }

    /// Checks that the cluster has recovered after the faults:
    ///
    /// - The cluster has formed.
    /// - All running nodes are members, and voters unless they are configured as learners or were demoted.
    /// - They have applied everything that any node has applied, and none considers its disk full.
    /// - No membership change is half done, and no removal is pending unless it would lose records.
    /// - The sessions of the coordination workload have ended.
    /// - Nodes that gossip see each other as live.
    /// - Metadata and partitions have settled.
    ///
    /// # Errors
    ///
    /// Returns a description of what is missing.
    pub fn check_convergence(&mut self, shape: &Shape, running_nodes: &BTreeSet<u64>) -> Result<(), String> {
        if !self.has_formed() {
            return Err("no cluster has formed".to_owned());
        }
        let members = self.committed_log.members();
        let has_expected_role = |node: u64| {
            let Some(id) = NodeId::new(node) else { return false };
            let is_configured_as_learner = !shape.is_configured_as_voter(node);
            let may_be_learner =
                is_configured_as_learner || self.committed_log.is_demoted(id, self.feature_level());
            members.contains(id) && (members.voters().contains(&id) || may_be_learner)
        };
        if members.is_joint() {
            return Err("a change of the members is half done".to_owned());
        }
        let pending_removal = self.nodes_to_remove.iter().find(|node| members.contains(**node));
        if let Some(node) = pending_removal
            && !self.would_removal_lose_records(running_nodes)
        {
            return Err(format!("node {node} is still a member, which an operator wants to remove"));
        }
        if let Some(node) = running_nodes.iter().find(|node| !has_expected_role(**node)) {
            return Err(format!("node {node} has not got its place among the members"));
        }
        for node in running_nodes {
            if let Some(index) = self.applied_commands.first_unapplied_index(*node) {
                return Err(format!("node {node} has not executed what others have, from {index} on"));
            }
        }
        if let Some(node) = running_nodes.intersection(&self.nodes_with_full_disk).next() {
            return Err(format!("node {node} still accepts only deletions"));
        }
        if let Some(session) = self.coordination.as_ref().and_then(Coordination::unexpired_session) {
            return Err(format!("session {session} has not ended, although no client renews it"));
        }
        if shape.has_gossip()
            && let Some((observer, member)) = self.gossip.missing_live_view(running_nodes)
        {
            return Err(format!("node {observer} does not hold node {member} live"));
        }
        if !shape.has_partitions() {
            return Ok(());
        }
        // After a forced recovery, the survivor must lead each partition of which it has a copy.
        if let Some(id) = self.survivor_metadata.leaderless_partition() {
            return Err(format!("{id} has no leader, though the remaining node has a copy"));
        }
        match self.describe_unsettled_partitions(shape, running_nodes) {
            Some(problem) => Err(problem),
            None => Ok(()),
        }
    }

    /// Describes metadata, a placement or records that have not settled yet.
    fn describe_unsettled_partitions(
        &mut self,
        shape: &Shape,
        running_nodes: &BTreeSet<u64>,
    ) -> Option<String> {
        if let Some(problem) = self.metadata_rules.describe_unsettled(running_nodes, self.removed_nodes()) {
            return Some(problem);
        }
        // `relieve_after` is the downtime after which the replicas of a node are replaced.
        let replaces_replicas_automatically = shape.relieve_after != DISABLED;
        let always_has_space = |_partition, _node| true;
        if replaces_replicas_automatically
            && let Some(metadata) = self.metadata_rules.newest()
            && let Some(problem) = super::placement::describe_misplaced_partition(metadata, &always_has_space)
        {
            return Some(problem);
        }
        if self.ignored_rules.contains(&Rule::Records) {
            return None;
        }
        let metadata = find_latest_metadata(&self.replayed_log, &self.metadata_rules)?;
        self.records.describe_unsettled(metadata, running_nodes)
    }

    /// Returns a number that changes while a reassignment copies records. It is 0 until there is metadata.
    pub(crate) fn reassignment_progress(&self) -> u64 {
        let Some(metadata) = find_latest_metadata(&self.replayed_log, &self.metadata_rules) else { return 0 };
        self.records.reassignment_progress(metadata)
    }

    /// Returns the library's default timeout that must expire before the run can converge, if any.
    ///
    /// That is the timeout of a blocked placement plan, or else that of a producer if the workload `may_produce` records.
    pub(crate) fn awaited_default_timeout(&self, may_produce: bool) -> Option<Duration> {
        // A plan is a reassignment of the replicas of a partition.
        if self.metadata_rules.has_blocked_plan(&self.removed_nodes().collect()) {
            // The controller waits for `plan_patience` before it cancels the plan, and as long again before it makes the next one.
            return Some(2 * controller::Settings::default().plan_patience);
        }
        may_produce.then(|| ProducerSettings::default().timeout)
    }

    /// Describes a voter with a higher election priority than the leader. Only a run without faults is checked.
    pub fn describe_overlooked_preferred_voter(&mut self, shape: &Shape) -> Option<String> {
        let is_fault_free = shape.trial == Some(Trial::Graceful);
        if !is_fault_free || !shape.has_priorities {
            return None;
        }
        self.count_check(Rule::Leadership);
        let leader = self.latest_leadership.node;
        let mut voters = self.committed_log.members().voters().iter();
        let preferred_voter = voters.find(|voter| shape.priority(voter.value()) > shape.priority(leader))?;
        Some(format!("node {leader} leads, although node {preferred_voter} has a higher priority"))
    }

    /// Describes a request that one of these nodes has not answered.
    pub fn describe_unanswered_request(&self, nodes: &BTreeSet<u64>) -> Option<String> {
        self.request_replies.describe_awaited_request(nodes, self.now)
    }

    /// Returns whether one of these nodes has withheld a reply for longer than it may.
    pub(crate) fn has_overdue_request(&self, nodes: &BTreeSet<u64>) -> bool {
        self.request_replies.has_overdue_request(nodes, self.now)
    }

    /// Counts the liveness check of a run that has converged.
    ///
    /// Also counts an exemption from that check if a joining node was [stranded](Self::with_stranded_joiners).
    pub fn on_converged(&mut self, shape: &Shape, running_nodes: &BTreeSet<u64>) {
        self.count_check(Rule::Liveness);
        let lost_nodes: BTreeSet<u64> =
            (1..=shape.nodes).filter(|node| !running_nodes.contains(node)).collect();
        let is_stranded_joiner = |node: &u64| {
            let is_joiner = *node > shape.initial_member_count();
            is_joiner && shape.peers(*node).iter().all(|peer| lost_nodes.contains(peer))
        };
        if lost_nodes.iter().any(is_stranded_joiner) {
            self.record_exemption(Exemption::StrandedNewcomer);
        }
    }

    /// Checks that nodes that have applied the same entries have equal states.
    ///
    /// `states` has the applied index and the state of each node.
    pub fn compare_states<S: PartialEq>(&mut self, states: &SortedMap<u64, (LogIndex, S)>) {
        // Each node is compared with the first node that has the same applied index.
        let mut first_by_index = SortedMap::new();
        for (node, (applied_index, state)) in states {
            let (first_node, first_state) = *first_by_index.entry(applied_index).or_insert((node, state));
            if state != first_state {
                self.record_violation(
                    Rule::StateMachineSafety,
                    format!("nodes {first_node} and {node} executed the same commands and differ"),
                );
            }
        }
    }

    /// Returns `lost_nodes` together with the *stranded* joining nodes, which cannot reach the cluster.
    ///
    /// Such a node is not a member or has no state, and all peers in its configuration are lost.
    pub fn with_stranded_joiners(&self, shape: &Shape, mut lost_nodes: BTreeSet<u64>) -> BTreeSet<u64> {
        let members = self.committed_log.members();
        let is_member = |node: u64| NodeId::new(node).is_some_and(|id| members.contains(id));
        let knows_only_lost_peers =
            |node: &u64| shape.peers(*node).iter().all(|peer| lost_nodes.contains(peer));
        let must_join = |node: &u64| {
            !is_member(*node)
                || self.wiped_nodes.contains(node)
                || self.applied_commands.has_applied_nothing(*node)
        };
        let joiners = (shape.initial_member_count() + 1..=shape.nodes).filter(must_join);
        let stranded: Vec<u64> = joiners.filter(knows_only_lost_peers).collect();
        lost_nodes.extend(stranded);
        lost_nodes
    }
}
