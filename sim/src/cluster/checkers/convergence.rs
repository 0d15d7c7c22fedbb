//! (Ours) The state in which a run may end: every node has caught up, and all work is done.

use core::time::Duration;
use std::collections::BTreeSet;

use rivven_cluster::client::ProducerSettings;
use rivven_cluster::id::{LogIndex, NodeId};
use rivven_cluster::kv::TRANSACTIONS;
use rivven_cluster::partition::controller;
use rivven_cluster::sorted_map::SortedMap;

use super::{Checkers, Coordination, Exemption, Rule, newest_metadata};
use crate::cluster::scenario::conditions::Trial;
use crate::cluster::scenario::shape::Shape;

impl Checkers {
    /// Describes a record that the consumer group has yet to process. `running_nodes` are the nodes that are not lost.
    pub fn group_backlog(&self, running_nodes: &BTreeSet<u64>) -> Option<String> {
        let is_checked = self.feature_level() >= TRANSACTIONS && !self.ignored_rules.contains(&Rule::Groups);
        if !is_checked {
            return None;
        }
        let metadata = newest_metadata(&self.replayed_log, &self.metadata)?;
        self.groups.backlog(metadata, running_nodes, &self.records)
    }

    /// Returns whether some partition has its only complete copies on running nodes that an operator wants to remove.
    fn would_removal_lose_records(&self, running_nodes: &BTreeSet<u64>) -> bool {
        let Some(metadata) = newest_metadata(&self.replayed_log, &self.metadata) else { return false };
        let is_running = |node: NodeId| running_nodes.contains(&node.value());
        let is_staying = |node: NodeId| is_running(node) && !self.nodes_to_remove.contains(&node);
        let mut leaving_nodes = self.nodes_to_remove.iter().copied().filter(|node| is_running(*node));
        leaving_nodes.any(|node| metadata.partitions_lost_with(node, is_staying).next().is_some())
    }

    /// Checks that the cluster has recovered after the faults. `running_nodes` are the nodes that are not lost.
    /// - The cluster has formed.
    /// - All nodes that are not lost are members, and voters unless they are configured as learners or were demoted.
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
        let members = self.committed.members();
        let has_expected_role = |node: u64| {
            let Some(id) = NodeId::new(node) else { return false };
            let may_be_learner = !shape.votes(node) || self.committed.is_demoted(id, self.feature_level());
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
            if let Some(index) = self.applied_commands.first_gap(*node) {
                return Err(format!("node {node} has not executed what others have, from {index} on"));
            }
        }
        if let Some(node) = running_nodes.iter().find(|node| self.is_disk_full.get(node) == Some(&true)) {
            return Err(format!("node {node} still accepts only deletions"));
        }
        if let Some(session) = self.coordination.as_ref().and_then(Coordination::unexpired_session) {
            return Err(format!("session {session} has not ended, although no client renews it"));
        }
        let has_gossip = shape.gossip_period > 0;
        if has_gossip && let Some((observer, member)) = self.gossip.missing_live_view(running_nodes) {
            return Err(format!("node {observer} does not hold node {member} live"));
        }
        let has_partitions = shape.beat_interval > 0;
        if !has_partitions {
            return Ok(());
        }
        if let Some(id) = self.survivor.leaderless_partition() {
            return Err(format!("{id} has no leader, though the remaining node has a copy"));
        }
        match self.unsettled_partitions(shape, running_nodes) {
            Some(problem) => Err(problem),
            None => Ok(()),
        }
    }

    /// Describes metadata, a placement or records that have not settled yet.
    fn unsettled_partitions(&mut self, shape: &Shape, running_nodes: &BTreeSet<u64>) -> Option<String> {
        if let Some(problem) = self.metadata.unsettled(running_nodes, self.removed_nodes()) {
            return Some(problem);
        }
        let replaces_replicas_automatically = shape.relieve_after > 0;
        let always_has_space = |_, _| true;
        if replaces_replicas_automatically
            && let Some(metadata) = self.metadata.newest()
            && let Some(problem) = super::placement::misplacement(metadata, &always_has_space)
        {
            return Some(problem);
        }
        if self.ignored_rules.contains(&Rule::Records) {
            return None;
        }
        self.records.unsettled(newest_metadata(&self.replayed_log, &self.metadata)?, running_nodes)
    }

    /// Returns a number that changes while a reassignment copies records.
    pub(crate) fn reassignment_progress(&self) -> u64 {
        newest_metadata(&self.replayed_log, &self.metadata)
            .map_or(0, |metadata| self.records.reassignment_progress(metadata))
    }

    /// Returns the default timeout that a run may be waiting for: a plan's, or else a producer's.
    pub(crate) fn awaited_timeout(&self, may_produce: bool) -> Option<Duration> {
        if self.metadata.awaits_plan(&self.removed_nodes().collect()) {
            // The controller waits before it cancels the plan, and as long again before it makes the next one.
            return Some(2 * controller::Settings::default().plan_patience);
        }
        may_produce.then(|| ProducerSettings::default().timeout)
    }

    /// Describes a voter that should lead instead of the leader, in a run without faults.
    pub fn overlooked_preferred_voter(&mut self, shape: &Shape) -> Option<String> {
        if shape.trial != Some(Trial::Graceful) || !shape.has_priorities {
            return None;
        }
        self.count_check(Rule::Leadership);
        let leader = self.latest_leader.node;
        let mut voters = self.committed.members().voters().iter();
        let voter = voters.find(|voter| shape.priority(voter.value()) > shape.priority(leader))?;
        Some(format!("node {leader} leads, although node {voter} has a higher priority"))
    }

    /// Describes a request that one of these nodes has not answered.
    pub fn unanswered_request(&self, nodes: &BTreeSet<u64>) -> Option<String> {
        self.conservation.describe_overdue_request(nodes, self.now)
    }

    /// Counts what a run that has converged with these nodes was excused from.
    pub fn on_converged(&mut self, shape: &Shape, running_nodes: &BTreeSet<u64>) {
        self.count_check(Rule::Liveness);
        let absent_nodes: BTreeSet<u64> =
            (1..=shape.nodes).filter(|node| !running_nodes.contains(node)).collect();
        let is_stranded_joiner = |node: &u64| {
            *node > shape.initial_members()
                && shape.peers(*node).iter().all(|peer| absent_nodes.contains(peer))
        };
        if absent_nodes.iter().any(is_stranded_joiner) {
            self.exempt(Exemption::StrandedNewcomer);
        }
    }

    /// Checks that nodes that have applied the same entries have equal states. `states` has the applied index and the state of each node.
    pub fn compare_states<S: PartialEq>(&mut self, states: &SortedMap<u64, (LogIndex, S)>) {
        let mut first_by_index = SortedMap::new();
        for (node, (applied, state)) in states {
            let (first_node, first_state) = *first_by_index.entry(applied).or_insert((node, state));
            if state != first_state {
                self.record_violation(
                    Rule::StateMachineSafety,
                    format!("nodes {first_node} and {node} executed the same commands and differ"),
                );
            }
        }
    }

    /// Returns `lost_nodes` together with the joining nodes that cannot reach the cluster: they are not members, or have lost their state, and all
    /// addresses that they know belong to lost nodes.
    pub fn add_stranded_joiners(&self, shape: &Shape, mut lost_nodes: BTreeSet<u64>) -> BTreeSet<u64> {
        let members = self.committed.members();
        let is_member = |node: u64| NodeId::new(node).is_some_and(|node| members.contains(node));
        let knows_only_lost_peers =
            |node: &u64| shape.peers(*node).iter().all(|peer| lost_nodes.contains(peer));
        let lacks_state = |node: &u64| {
            !is_member(*node)
                || self.wiped_nodes.contains(node)
                || self.applied_commands.has_executed_nothing(*node)
        };
        let joiners = (shape.initial_members() + 1..=shape.nodes).filter(lacks_state);
        let stranded: Vec<u64> = joiners.filter(knows_only_lost_peers).collect();
        lost_nodes.extend(stranded);
        lost_nodes
    }
}
