//! (Ours, operating) Passes the answers of `health` to their checker, and demands a good one at the end.

use core::time::Duration;
use std::collections::BTreeSet;

use rivven_cluster::id::NodeId;
use rivven_cluster::node::{NotReady, Problem};
use rivven_cluster::quic::{ClusterHealth, MemberHealth};

use super::health::{judge, lacking};
use super::readiness::VALID;
use super::{Checkers, Rule};

impl Checkers {
    /// Checks an answer of `cluster_health` whose call began at this time, in nanoseconds.
    pub fn reports_health(&mut self, began: u64, health: ClusterHealth) {
        let began = Duration::from_nanos(began);
        let members = self.committed.members();
        let has_members = health.members.iter().map(|member| member.node).eq(members.members());
        // A node learns of a change as late as it can stay ready without a leader.
        let is_known = self.health.members_changed + VALID < began;
        if is_known || (has_members && self.health.members_changed < began) {
            let metadata = if self.health.placed < began { self.copies.metadata() } else { None };
            let verdict = judge(&health, &self.health.working(members, began), members, metadata);
            self.judge(Rule::Health, verdict);
        }
        self.health.last = Some((began, health));
    }

    /// Describes what the cluster has reported since this time, unless it is that the nodes in `present` have recovered.
    pub fn complaint(&self, since: Duration, present: &BTreeSet<u64>) -> Option<String> {
        let Some((_, health)) = self.health.last.as_ref().filter(|(began, _)| *began >= since) else {
            return Some("`health` has not answered".to_owned());
        };
        if health.leader.is_none() {
            return Some("`health` finds no leader".to_owned());
        }
        let is_present = |node: NodeId| present.contains(&node.value());
        let is_complete = self.committed.members().members().all(is_present)
            && self.copies.metadata().is_some_and(|metadata| lacking(metadata).is_none());
        // The replicas of a removed node may still have to wait for their move.
        let has_replicas = |former: &NodeId| {
            self.copies.metadata().is_some_and(|metadata| metadata.partitions_of(*former).next().is_some())
        };
        let formers = self.removed().filter_map(NodeId::new).filter(has_replicas);
        let reasons = |former| [NotReady::TakingOver(former), NotReady::TakeoverStalled(former)];
        let true_reasons: Vec<String> = formers.flat_map(reasons).map(|reason| reason.to_string()).collect();
        // A suspended node is no member, and may have lost its disk for good since.
        let is_true = |problem: &Problem| {
            matches!(problem, Problem::Suspended { node, .. }
                if !is_present(*node) && self.committed.members().suspended().contains_key(node))
        };
        let complains = |member: &MemberHealth| {
            if !is_present(member.node) {
                return None;
            }
            let what = match &member.not_ready {
                Some(why) if !true_reasons.contains(why) => why.clone(),
                _ if is_complete => member.problems.iter().find(|problem| !is_true(problem))?.to_string(),
                _ => return None,
            };
            Some(format!("`health` says of node {}: {what}", member.node))
        };
        if let Some(complaint) = health.members.iter().find_map(complains) {
            return Some(complaint);
        }
        let is_lacking = is_complete && health.leaderless + health.under_replicated > 0;
        is_lacking.then(|| "`health` misses replicas".to_owned())
    }
}
