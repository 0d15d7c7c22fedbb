//! (Ours) Passes the reports of `cluster_health` to their checker, and demands a healthy one at the end of a run.

use core::time::Duration;
use std::collections::BTreeSet;

use rivven_cluster::id::NodeId;
use rivven_cluster::node::{NotReady, Problem};
use rivven_cluster::quic::ClusterHealth;

use super::health::{HealthCall, check_report, describe_unhealthy_partition};
use super::readiness::CATCH_UP_VALIDITY;
use super::{Checkers, Rule};

impl Checkers {
    /// Checks a report of `cluster_health`, unless the nodes may have disagreed on the membership during the call.
    pub fn on_health_report(&mut self, called_at_ns: u64, report: ClusterHealth) {
        let called_at = Duration::from_nanos(called_at_ns);
        let membership = self.committed_log.members();
        let lists_current_members = report.members.iter().map(|member| member.node).eq(membership.members());
        let is_membership_unchanged = self.health.members_changed_at < called_at;
        // Within `CATCH_UP_VALIDITY`, a node either learns of a change or stops being ready.
        let is_membership_known_to_all = self.health.members_changed_at + CATCH_UP_VALIDITY < called_at;
        if is_membership_known_to_all || (lists_current_members && is_membership_unchanged) {
            let is_metadata_unchanged = self.health.metadata_changed_at < called_at;
            let metadata = if is_metadata_unchanged { self.replayed_log.metadata() } else { None };
            let active_members = self.health.active_members(membership, called_at);
            let verdict = check_report(&report, &active_members, membership, metadata);
            self.record_check(Rule::Health, verdict);
        }
        self.health.last_call = Some(HealthCall { called_at, report });
    }

    /// Describes why the last report does not show that the running nodes have recovered, or returns `None` if it does.
    ///
    /// Only a call that began at or after `since` counts.
    pub fn describe_health_problem(&self, since: Duration, running_nodes: &BTreeSet<u64>) -> Option<String> {
        let report = match &self.health.last_call {
            Some(HealthCall { called_at, report }) if *called_at >= since => report,
            Some(_) | None => return Some("`health` has not answered".to_owned()),
        };
        if report.leader.is_none() {
            return Some("`health` finds no leader".to_owned());
        }
        let is_running = |node: NodeId| running_nodes.contains(&node.value());
        let membership = self.committed_log.members();
        let is_fully_replicated = membership.members().all(is_running)
            && self
                .replayed_log
                .metadata()
                .is_some_and(|metadata| describe_unhealthy_partition(metadata).is_none());
        let excused_reasons = self.excused_not_ready_reasons();
        // A suspended node is no member, and may have lost its disk for good since its suspension.
        let is_excused = |problem: &Problem| {
            matches!(problem, Problem::Suspended { node, .. }
                if !is_running(*node) && membership.suspended().contains_key(node))
        };
        for member in report.members.iter().filter(|member| is_running(member.node)) {
            let description = if let Some(reason) = &member.not_ready
                && !excused_reasons.contains(reason)
            {
                reason.clone()
            } else if is_fully_replicated
                && let Some(problem) = member.problems.iter().find(|problem| !is_excused(problem))
            {
                problem.to_string()
            } else {
                continue;
            };
            return Some(format!("`health` says of node {}: {description}", member.node));
        }
        if is_fully_replicated && (report.leaderless > 0 || report.under_replicated > 0) {
            return Some("`health` misses replicas".to_owned());
        }
        None
    }

    /// Returns the reasons for which a member may rightly not be ready, in the words of a report: it has yet to take over the
    /// replicas of a removed node.
    fn excused_not_ready_reasons(&self) -> Vec<String> {
        let mut reasons = Vec::new();
        for removed_node in self.removed_nodes().filter_map(NodeId::new) {
            if let Some(metadata) = self.replayed_log.metadata()
                && metadata.partitions_of(removed_node).next().is_some()
            {
                reasons.push(NotReady::TakingOver(removed_node).to_string());
                reasons.push(NotReady::TakeoverStalled(removed_node).to_string());
            }
        }
        reasons
    }
}
