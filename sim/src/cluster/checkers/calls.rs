//! (Ours) Checks availability: calls succeed and the leader is stable, unless an [`Exemption`] excuses the cluster.
//!
//! Most of these checks apply only to a run with a `Trial`, in which a quorum stays healthy (TigerBeetle's liveness mode). The
//! other nodes may have *lasting* faults, which outlast the random ones. "Ours" marks a rule that comes from no paper.
//!
//! The *programs* are the workloads that make the calls. A *suspension* is a period in which the access policy denies them.

use core::time::Duration;

use rivven_cluster::partition::metadata::Partition;
use rivven_cluster::primitives::{saturating_u64, to_u64};

use super::liveness::{Liveness, calls_that_must_succeed, has_hit_session_limit};
use super::service::{CallReport, Needs, Service};
use super::{Checkers, Exemption, Leadership, Rule, violated};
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
        let Some((rule, period)) = self.availability.trial_rule_and_period(self.recovery_period) else {
            return;
        };
        if !period.contains(&began_at) || !period.contains(&self.now) {
            return;
        }
        let Some(failure) = &report.failure else {
            self.count_check(rule);
            return;
        };
        if let Some(exemption) = self.access_exemption(&report, began_at) {
            self.record_exemption(exemption);
            return;
        }
        let removed_nodes: Vec<u64> = self.removed_nodes().collect();
        if report.node.is_some_and(|node| removed_nodes.contains(&node)) {
            self.record_exemption(Exemption::RemovedCaller);
            return;
        }
        // A call cannot rely on a removed node, or on the replicas there.
        self.availability.faulty_nodes.extend(removed_nodes);
        self.availability.update_topics(self.replayed_log.metadata(), self.now);
        if let Some(exemption) = self.availability.exemption(&report.needs, began_at) {
            self.record_exemption(exemption);
            return;
        }
        let Service { faulty_nodes, stopped_node, .. } = &self.availability;
        let unavailable_nodes: Vec<u64> = faulty_nodes.iter().chain(stopped_node).copied().collect();
        let mut description = format!(
            "from {began_at:?} to {:?}, with only the nodes {unavailable_nodes:?} out, {failure}",
            self.now
        );
        if let Needs::Topic(name) | Needs::Commit(name) | Needs::SteadyLeaders(name) = &report.needs
            && let Some(metadata) = self.replayed_log.metadata()
            && let Some((id, topic)) = metadata.topic_named(name)
        {
            let describe = |partition: &Partition| {
                format!("{:?} of {:?} led by {:?}", partition.in_sync, partition.replicas, partition.leader)
            };
            let partitions: Vec<String> = topic.partitions.iter().map(describe).collect();
            // Shortens `NodeId(1)` to `(1)`.
            let placement = partitions.join(", ").replace("NodeId", "");
            description += &format!("; topic {id} has {placement}");
        }
        self.record_violation(rule, description);
    }

    /// Returns the exemption for a failed call, if a suspension of the programs' access can explain the failure.
    fn access_exemption(&self, report: &CallReport, began_at: Duration) -> Option<Exemption> {
        if !report.may_be_due_to_suspension {
            return None;
        }
        let needs_topic = !matches!(report.needs, Needs::Quorum | Needs::Node(_));
        // A session from before access control has no owner, so a restricted client may lose it.
        let has_lost_session =
            self.availability.ownerless_session_refused_at.is_some_and(|refused_at| began_at <= refused_at);
        if self.availability.was_suspended_since(began_at) {
            Some(Exemption::AccessSuspended)
        } else if needs_topic && self.availability.was_denied_by_slow_node(began_at) {
            Some(Exemption::OutdatedPolicy)
        } else if has_lost_session && report.needs == Needs::Quorum {
            Some(Exemption::OwnerlessLease)
        } else {
            None
        }
    }

    /// Counts an election that `node` has won, and checks that the leadership of a healthy quorum does not flap.
    pub(super) fn check_election(&mut self, node: u64) {
        let Some((rule, period)) = self.availability.trial_rule_and_period(self.recovery_period) else {
            return;
        };
        if rule != Rule::Availability || !period.contains(&self.now) {
            return;
        }
        self.availability.election_count += 1;
        let election_count = self.availability.election_count;
        let is_flapping = election_count > ELECTIONS_MAX;
        let verdict = if is_flapping {
            violated(
                Rule::Leadership,
                format!("node {node} wins election {election_count} of a healthy quorum"),
            )
        } else {
            Ok(())
        };
        self.record_check(Rule::Leadership, verdict);
    }

    /// Records that the Raft leader has halted.
    ///
    /// A node with a lasting fault may keep working for a while, for example in space that it had reserved on a full disk. Its
    /// first halt then disturbs the cluster again, which gets time to recover.
    pub(super) fn on_leader_halt(&mut self, node: u64) {
        let is_first_faulty_halt = self.availability.record_halt_if_faulty(node, self.now);
        if is_first_faulty_halt {
            self.extend_recovery(Exemption::LateHalt, saturating_u64(self.now.as_millis()));
        }
    }

    /// Records that the programs are about to lose their access.
    pub fn on_suspension_start(&mut self) {
        self.availability.on_suspension_start();
    }

    /// Records that the programs have their access again.
    pub fn on_suspension_end(&mut self) {
        self.availability.on_suspension_end(self.now);
    }

    /// Records that the operator has finished all procedures.
    pub fn on_operator_done(&mut self) {
        let stopped_node = None;
        self.availability.set_stopped_node(stopped_node, self.replayed_log.metadata(), self.now);
    }

    /// Records that the cluster is disturbed until `until_ms`. Its time to recover begins only then.
    pub(crate) fn extend_recovery(&mut self, cause: Exemption, until_ms: u64) {
        if until_ms > self.recovery_period.disturbed_until_ms {
            self.recovery_period.disturbed_until_ms = until_ms;
            self.record_exemption(cause);
        }
    }

    /// Records that the cluster has not formed before the lasting faults began. It has no quorum, so calls may fail.
    pub fn on_bootstrap_failure(&mut self) {
        self.availability.trial = None;
        self.record_exemption(Exemption::FounderMissing);
    }

    /// Returns the initial members that block an overdue bootstrap, because their disks were damaged before the cluster formed.
    ///
    /// An operator has to empty their data directories. If there are any, the cluster gets more time to recover.
    pub fn stuck_initial_members(&mut self, shape: &Shape, now_ms: u64) -> Vec<u64> {
        // The write that forms a cluster can fail, and the only disk that has it can be damaged. So a cluster exists only if
        // it has had a leader, or if a disk still shows it.
        let has_had_leader = self.latest_leadership != Leadership::default();
        let initial_members = || 1..=shape.initial_member_count();
        let cluster_exists =
            has_had_leader || initial_members().any(|node| self.has_membership_on_disk(node));
        let is_bootstrap_overdue = now_ms >= shape.faults_until + BOOTSTRAP_TIMEOUT_MS;
        if !is_bootstrap_overdue || cluster_exists {
            return Vec::new();
        }
        let stuck_members: Vec<u64> =
            initial_members().filter(|node| self.quarantined_nodes.contains(node)).collect();
        if !stuck_members.is_empty() {
            self.extend_recovery(Exemption::FounderMissing, now_ms);
        }
        stuck_members
    }

    /// Checks that the calls of the application's clients succeed once the cluster has had time to recover. It needs no `Trial`.
    pub(super) fn check_liveness(&mut self, shape: &Shape, history: &History) {
        self.count_checks(Rule::Liveness, to_u64(calls_that_must_succeed(shape, history).count()));
        self.record_verdict(Liveness::check(shape, history));
        for call in calls_that_must_succeed(shape, history) {
            if has_hit_session_limit(call) {
                self.record_exemption(Exemption::SessionsFull);
            }
        }
    }
}
