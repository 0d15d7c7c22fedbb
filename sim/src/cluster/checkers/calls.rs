//! (Ours) Judges the calls of all programs, and the elections of a run that is on trial.

use core::time::Duration;

use rivven_cluster::partition::metadata::Partition;
use rivven_cluster::primitives::to_u64;

use super::liveness::{Liveness, judged, lacks_session};
use super::service::{CallReport, Needs, Service};
use super::{Checkers, Exemption, Rule, broken};
use crate::cluster::app::history::History;
use crate::cluster::scenario::shape::Shape;

/// Most elections that a healthy quorum may hold while it is judged: a resignation, and the return of a preferred voter.
const ELECTIONS_MAX: u64 = 3;

impl Checkers {
    /// Checks the outcome of a call that has just ended.
    pub fn called(&mut self, report: CallReport) {
        let began = Duration::from_nanos(report.began);
        let Some((rule, times)) = &self.service.judged else { return };
        let rule = *rule;
        if !times.contains(&began) || !times.contains(&self.now) {
            return;
        }
        let Some(failure) = report.failure else { return self.count(rule) };
        if report.may_follow_suspension && self.service.was_suspended(began) {
            return self.exempt(Exemption::AccessSuspended);
        }
        let is_for_records = !matches!(report.needs, Needs::Quorum | Needs::Node(_));
        if is_for_records && report.may_follow_suspension && self.service.was_denied_by_slow_node(began) {
            return self.exempt(Exemption::OutdatedPolicy);
        }
        let has_lost_session = self.service.old_session_refused.is_some_and(|at| began <= at);
        if has_lost_session && report.may_follow_suspension && report.needs == Needs::Quorum {
            return self.exempt(Exemption::OwnerlessLease);
        }
        let removed: Vec<u64> = self.removed().collect();
        if report.node.is_some_and(|node| removed.contains(&node)) {
            return self.exempt(Exemption::RemovedCaller);
        }
        self.service.sick.extend(removed);
        self.service.placed(self.copies.metadata(), self.now);
        if let Some(exemption) = self.service.exemption(&report.needs, began) {
            return self.exempt(exemption);
        }
        let Service { sick, stopped, .. } = &self.service;
        let faulty: Vec<u64> = sick.iter().chain(stopped).copied().collect();
        let mut what =
            format!("from {began:?} to {:?}, with only the nodes {faulty:?} out, {failure}", self.now);
        if let Needs::Topic(name) | Needs::Commit(name) | Needs::SteadyLeaders(name) = &report.needs
            && let Some((id, topic)) = self.copies.metadata().and_then(|metadata| metadata.topic_named(name))
        {
            let describe =
                |it: &Partition| format!("{:?} of {:?} led by {:?}", it.in_sync, it.replicas, it.leader);
            let partitions: Vec<String> = topic.partitions.iter().map(describe).collect();
            what += &format!("; topic {id} has {}", partitions.join(", ").replace("NodeId", ""));
        }
        self.broken(rule, what);
    }

    /// Checks that the leadership of a healthy quorum does not flap.
    pub(super) fn judge_election(&mut self, node: u64) {
        self.service.leads(node, self.copies.metadata(), self.now);
        if self
            .service
            .judged
            .as_ref()
            .is_some_and(|(rule, times)| *rule == Rule::Availability && times.contains(&self.now))
        {
            self.service.elections += 1;
            let what = format!("node {node} wins election {} of a healthy quorum", self.service.elections);
            let verdict =
                if self.service.elections > ELECTIONS_MAX { broken(Rule::Leadership, what) } else { Ok(()) };
            self.judge(Rule::Leadership, verdict);
        }
    }

    /// Records that the programs are about to lose their access, or that they have it again.
    pub fn suspends(&mut self, begins: bool) {
        self.service.suspends(begins, self.now);
    }

    /// Records that the operator has finished all procedures.
    pub fn operator_is_done(&mut self) {
        self.service.stops(None, self.copies.metadata(), self.now);
    }

    /// Records that the cluster has not formed before its lasting faults, so that it has no quorum.
    pub fn cannot_form(&mut self) {
        self.service.judged = None;
        self.exempt(Exemption::FounderMissing);
    }

    /// Records the progress of a large state that the quorum awaits. `now` is in milliseconds.
    ///
    /// Progress restarts the recovery time, unless that has already expired or the transfer has taken too long.
    pub(crate) fn quorum_awaits_state(&mut self, shape: &Shape, bytes: u64, now: u64) {
        let deadline = shape.faults_until.max(self.awaited_until) + shape.service_bound();
        // The rows cross the link up to three times: until the refusal, for the estimate, and into the database.
        let bits_max = 3 * 8 * shape.on_disk.map_or(0, |limits| limits.capacity);
        let latest = shape.faults_until + shape.service_bound() + bits_max / shape.link_kbits.max(1);
        if bytes > self.awaited_bytes && now < deadline.min(latest) {
            self.awaited_until = now;
        }
        self.awaited_bytes = bytes;
    }

    /// Returns for how many milliseconds after the faults the quorum has awaited a large state.
    pub(crate) fn awaited_for(&self, shape: &Shape) -> u64 {
        self.awaited_until.saturating_sub(shape.faults_until)
    }

    /// Returns a shape in which the recovery begins once the quorum has the state that it awaited.
    pub(super) fn with_awaited_state(&self, shape: &Shape) -> Shape {
        Shape {
            faults_until: shape.faults_until.max(self.awaited_until),
            quorum_until: shape.quorum_until.max(self.awaited_until),
            ..shape.clone()
        }
    }

    /// Checks the calls of the application's clients, in any run.
    pub(super) fn judge_liveness(&mut self, shape: &Shape, history: &History) {
        if self.awaited_until > shape.faults_until {
            self.exempt(Exemption::QuorumFetches);
        }
        let shape = &self.with_awaited_state(shape);
        self.count_all(Rule::Liveness, to_u64(judged(shape, history).count()));
        self.note(Liveness::judge(shape, history));
        for _ in judged(shape, history).filter(|operation| lacks_session(operation)) {
            self.exempt(Exemption::SessionsFull);
        }
    }
}
