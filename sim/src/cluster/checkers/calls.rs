//! (Ours) Checks the calls of all programs, and the elections of a run in liveness mode (a `Trial`).

use core::time::Duration;

use rivven_cluster::partition::metadata::Partition;
use rivven_cluster::primitives::{saturating_u64, to_u64};

use super::liveness::{Liveness, lacks_session, required_calls};
use super::service::{CallReport, Needs, Service};
use super::{Checkers, Exemption, Leadership, Rule, broken};
use crate::cluster::app::history::History;
use crate::cluster::scenario::shape::Shape;

/// Most elections that a healthy quorum may hold while it is checked: a resignation, and the return of a preferred voter.
const ELECTIONS_MAX: u64 = 3;

/// Time after the last fault in which a cluster should have formed, in milliseconds.
const BOOTSTRAP_TIMEOUT_MS: u64 = 5000;

impl Checkers {
    /// Checks the outcome of a call that has just ended.
    pub fn on_call(&mut self, report: CallReport) {
        let began_at = Duration::from_nanos(report.began_ns);
        let Some((rule, period)) = self.service.active_rule(self.recovery) else { return };
        if !period.contains(&began_at) || !period.contains(&self.now) {
            return;
        }
        let Some(failure) = report.failure else { return self.count_check(rule) };
        if report.may_follow_suspension && self.service.was_suspended(began_at) {
            return self.exempt(Exemption::AccessSuspended);
        }
        let needs_topic = !matches!(report.needs, Needs::Quorum | Needs::Node(_));
        if needs_topic && report.may_follow_suspension && self.service.was_denied_by_slow_node(began_at) {
            return self.exempt(Exemption::OutdatedPolicy);
        }
        let has_lost_session = self.service.ownerless_session_refused_at.is_some_and(|at| began_at <= at);
        if has_lost_session && report.may_follow_suspension && report.needs == Needs::Quorum {
            return self.exempt(Exemption::OwnerlessLease);
        }
        let removed_nodes: Vec<u64> = self.removed_nodes().collect();
        if report.node.is_some_and(|node| removed_nodes.contains(&node)) {
            return self.exempt(Exemption::RemovedCaller);
        }
        self.service.faulty_nodes.extend(removed_nodes);
        self.service.on_placement(self.replayed_log.metadata(), self.now);
        if let Some(exemption) = self.service.exemption(&report.needs, began_at) {
            return self.exempt(exemption);
        }
        let Service { faulty_nodes, stopped_node, .. } = &self.service;
        let unavailable_nodes: Vec<u64> = faulty_nodes.iter().chain(stopped_node).copied().collect();
        let mut description = format!(
            "from {began_at:?} to {:?}, with only the nodes {unavailable_nodes:?} out, {failure}",
            self.now
        );
        if let Needs::Topic(name) | Needs::Commit(name) | Needs::SteadyLeaders(name) = &report.needs
            && let Some((id, topic)) =
                self.replayed_log.metadata().and_then(|metadata| metadata.topic_named(name))
        {
            let describe = |partition: &Partition| {
                format!("{:?} of {:?} led by {:?}", partition.in_sync, partition.replicas, partition.leader)
            };
            let partitions: Vec<String> = topic.partitions.iter().map(describe).collect();
            description += &format!("; topic {id} has {}", partitions.join(", ").replace("NodeId", ""));
        }
        self.record_violation(rule, description);
    }

    /// Checks that the leadership of a healthy quorum does not flap.
    pub(super) fn check_election(&mut self, node: u64) {
        let active_rule = self.service.active_rule(self.recovery);
        if active_rule.is_some_and(|(rule, period)| rule == Rule::Availability && period.contains(&self.now))
        {
            self.service.election_count += 1;
            let description =
                format!("node {node} wins election {} of a healthy quorum", self.service.election_count);
            let verdict = if self.service.election_count > ELECTIONS_MAX {
                broken(Rule::Leadership, description)
            } else {
                Ok(())
            };
            self.record_check(Rule::Leadership, verdict);
        }
    }

    /// Records that the Raft leader has halted. A faulty node may have worked until now, for example in space that its
    /// disk had reserved.
    pub(super) fn on_leader_halt(&mut self, node: u64) {
        let is_first_faulty_halt = self.service.record_faulty_halt(node, self.now);
        if is_first_faulty_halt {
            self.extend_recovery(Exemption::LateHalt, saturating_u64(self.now.as_millis()));
        }
    }

    /// Records that the programs are about to lose their access, or that they have it again.
    pub fn on_suspension(&mut self, is_start: bool) {
        self.service.on_suspension(is_start, self.now);
    }

    /// Records that the operator has finished all procedures.
    pub fn on_operator_done(&mut self) {
        self.service.on_operator_stop(None, self.replayed_log.metadata(), self.now);
    }

    /// Records that the cluster is disturbed until a time in milliseconds, and has to recover from then on.
    pub(crate) fn extend_recovery(&mut self, cause: Exemption, until_ms: u64) {
        if until_ms > self.recovery.since {
            self.recovery.since = until_ms;
            self.exempt(cause);
        }
    }

    /// Records that the cluster has not formed before its lasting faults, so that it has no quorum.
    pub fn on_bootstrap_failure(&mut self) {
        self.service.trial = None;
        self.exempt(Exemption::FounderMissing);
    }

    /// Returns the initial members whose disk was damaged before the cluster had formed, once the bootstrap is overdue.
    /// Their error message advises to empty the data directory.
    pub fn stuck_initial_members(&mut self, shape: &Shape, now_ms: u64) -> Vec<u64> {
        // The write that forms a cluster can fail, and the only disk that has it can be damaged.
        let has_had_leader = self.latest_leader != Leadership::default();
        let cluster_exists = has_had_leader || (1..=shape.initial_members()).any(|node| self.is_member(node));
        let is_overdue = now_ms >= shape.faults_until + BOOTSTRAP_TIMEOUT_MS;
        if !is_overdue || cluster_exists {
            return Vec::new();
        }
        let stuck_members: Vec<u64> =
            (1..=shape.initial_members()).filter(|node| self.quarantined_nodes.contains(node)).collect();
        if !stuck_members.is_empty() {
            self.extend_recovery(Exemption::FounderMissing, now_ms);
        }
        stuck_members
    }

    /// Checks the calls of the application's clients, in any run.
    pub(super) fn check_liveness(&mut self, shape: &Shape, history: &History) {
        self.count_all(Rule::Liveness, to_u64(required_calls(shape, history).count()));
        self.record_verdict(Liveness::check(shape, history));
        for _ in required_calls(shape, history).filter(|operation| lacks_session(operation)) {
            self.exempt(Exemption::SessionsFull);
        }
    }
}
