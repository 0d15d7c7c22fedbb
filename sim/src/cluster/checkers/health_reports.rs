//! (Ours, operating) Passes the answers of `health` to their checker, and demands a good one at the end.

use core::time::Duration;
use std::collections::BTreeSet;

use rivven_cluster::id::NodeId;
use rivven_cluster::node::{NotReady, Problem};
use rivven_cluster::quic::{ClusterHealth, MemberHealth};

use super::health::{check, under_replicated_partition};
use super::readiness::CATCH_UP_VALIDITY;
use super::{Checkers, Rule};

impl Checkers {
    /// Checks an answer of `cluster_health` whose call began at this time, in nanoseconds.
    pub fn on_health_report(&mut self, began: u64, health: ClusterHealth) {
        let began = Duration::from_nanos(began);
        let members = self.committed.members();
        let lists_current_members = health.members.iter().map(|member| member.node).eq(members.members());
        // A node learns of a change as late as it can stay ready without a leader.
        let is_membership_known = self.health.members_changed_at + CATCH_UP_VALIDITY < began;
        if is_membership_known || (lists_current_members && self.health.members_changed_at < began) {
            let metadata =
                if self.health.placement_changed_at < began { self.replayed_log.metadata() } else { None };
            let verdict = check(&health, &self.health.active_members(members, began), members, metadata);
            self.record_check(Rule::Health, verdict);
        }
        self.health.last_report = Some((began, health));
    }

    /// Describes what the cluster has reported since this time, unless it is that the nodes in `running` have recovered.
    pub fn health_complaint(&self, since: Duration, running: &BTreeSet<u64>) -> Option<String> {
        let health = match &self.health.last_report {
            Some((began, health)) if *began >= since => health,
            Some(_) | None => return Some("`health` has not answered".to_owned()),
        };
        if health.leader.is_none() {
            return Some("`health` finds no leader".to_owned());
        }
        let is_running = |node: NodeId| running.contains(&node.value());
        let is_cluster_complete = self.committed.members().members().all(is_running)
            && self
                .replayed_log
                .metadata()
                .is_some_and(|metadata| under_replicated_partition(metadata).is_none());
        // The replicas of a removed node may still have to wait for their move.
        let has_replicas = |removed: &NodeId| {
            self.replayed_log
                .metadata()
                .is_some_and(|metadata| metadata.partitions_of(*removed).next().is_some())
        };
        let removed_nodes = self.removed_nodes().filter_map(NodeId::new).filter(has_replicas);
        let takeover_reasons = |removed| [NotReady::TakingOver(removed), NotReady::TakeoverStalled(removed)];
        let justified_reasons: Vec<String> =
            removed_nodes.flat_map(takeover_reasons).map(|reason| reason.to_string()).collect();
        // A suspended node is no member, and may have lost its disk for good since.
        let is_justified = |problem: &Problem| {
            matches!(problem, Problem::Suspended { node, .. }
                if !is_running(*node) && self.committed.members().suspended().contains_key(node))
        };
        let complaint_about = |member: &MemberHealth| {
            if !is_running(member.node) {
                return None;
            }
            let description = match &member.not_ready {
                Some(reason) if !justified_reasons.contains(reason) => reason.clone(),
                _ if is_cluster_complete => {
                    member.problems.iter().find(|problem| !is_justified(problem))?.to_string()
                }
                _ => return None,
            };
            Some(format!("`health` says of node {}: {description}", member.node))
        };
        if let Some(complaint) = health.members.iter().find_map(complaint_about) {
            return Some(complaint);
        }
        let misses_replicas = is_cluster_complete && health.leaderless + health.under_replicated > 0;
        misses_replicas.then(|| "`health` misses replicas".to_owned())
    }
}
