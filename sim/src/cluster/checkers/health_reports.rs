//! (Ours, operating) Passes the answers of `health` to their checker, and demands a good one at the end.

use core::time::Duration;
use std::collections::BTreeSet;

use rivven_cluster::id::NodeId;
use rivven_cluster::node::{NotReady, Problem};
use rivven_cluster::quic::{ClusterHealth, MemberHealth};

use super::health::{check_report, describe_under_replication};
use super::readiness::CATCH_UP_VALIDITY;
use super::{Checkers, Rule};

impl Checkers {
    /// Checks an answer of `cluster_health` whose call began at this time, in nanoseconds.
    pub fn on_health_report(&mut self, called_at: u64, report: ClusterHealth) {
        let called_at = Duration::from_nanos(called_at);
        let membership = self.committed.members();
        let lists_current_members = report.members.iter().map(|member| member.node).eq(membership.members());
        // A node learns of a change as late as it can stay ready without a leader.
        let is_membership_known = self.health.members_changed_at + CATCH_UP_VALIDITY < called_at;
        if is_membership_known || (lists_current_members && self.health.members_changed_at < called_at) {
            let metadata =
                if self.health.metadata_changed_at < called_at { self.replayed_log.metadata() } else { None };
            let verdict = check_report(
                &report,
                &self.health.active_members(membership, called_at),
                membership,
                metadata,
            );
            self.record_check(Rule::Health, verdict);
        }
        self.health.last_report = Some((called_at, report));
    }

    /// Describes what the cluster has reported since this time, unless it is that the nodes in `running_nodes` have recovered.
    pub fn health_complaint(&self, since: Duration, running_nodes: &BTreeSet<u64>) -> Option<String> {
        let report = match &self.health.last_report {
            Some((called_at, report)) if *called_at >= since => report,
            Some(_) | None => return Some("`health` has not answered".to_owned()),
        };
        if report.leader.is_none() {
            return Some("`health` finds no leader".to_owned());
        }
        let is_running = |node: NodeId| running_nodes.contains(&node.value());
        let is_cluster_complete = self.committed.members().members().all(is_running)
            && self
                .replayed_log
                .metadata()
                .is_some_and(|metadata| describe_under_replication(metadata).is_none());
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
        if let Some(complaint) = report.members.iter().find_map(complaint_about) {
            return Some(complaint);
        }
        let misses_replicas = is_cluster_complete && report.leaderless + report.under_replicated > 0;
        misses_replicas.then(|| "`health` misses replicas".to_owned())
    }
}
