//! The quiet phases of a run, and the conditions under which each one ends.
//!
//! Most of the processor time of a run would go into a healthy cluster whose clients work at full speed. So a phase that is not in
//! liveness mode ends once the operator is done and the cluster has served its clients for a while. A phase gets longer only if
//! the deadline of the recovery moves (see `checkers::recovery`).

use core::time::Duration;
use std::collections::BTreeSet;

use rivven_cluster::primitives::saturating_u64;
use rivven_cluster::raft::BIRTH;
use xxhash_rust::xxh3::xxh3_64;

use crate::cluster::app::history::History;
use crate::cluster::checkers::{Checkers, Exemption, Liveness, Rule};
use crate::cluster::scenario::conditions::Trial;
use crate::cluster::scenario::shape::Shape;
use crate::cluster::workload::actor::{Phase, WorldHandle};

/// Interval between the checks whether a phase can end, in milliseconds.
pub(super) const CHECK_INTERVAL_MILLIS: u64 = 100;
/// Time for which no call may fail before a quiet phase ends, in milliseconds.
const SERVING_MILLIS_MIN: u64 = 2000;

/// The progress of a run through its phases. Times are in milliseconds.
#[derive(Clone, Copy, Default)]
pub(super) struct Phases {
    /// Whether an operator is still carrying out a procedure, although the faults have ended.
    is_awaiting_operator: bool,
    /// Whether the consumer groups have processed their backlog.
    is_drained: bool,
    /// Whether the cluster has converged, is repaired and healthy, and has its preferred leader.
    is_settled: bool,
    /// Hash of what keeps the run from ending.
    last_obstacle_hash: u64,
    /// Time at which that hash last changed.
    obstacle_changed_at: u64,
    /// Time until which the world delays the result of a job, which a request may be waiting for.
    job_delayed_until: u64,
    /// Bytes that were fetched of a large state that the quorum awaits.
    fetched_state_bytes: u64,
}

impl Phases {
    pub(super) fn phase_at(self, shape: &Shape, now: u64) -> Phase {
        if self.is_settled {
            Phase::Settled
        } else if self.is_drained {
            Phase::Drained
        } else {
            Phase::at(shape, now)
        }
    }

    /// Records that the result of a job arrives at `until`. A run that is already overdue does not wait for it.
    pub(super) fn record_delayed_result(&mut self, shape: &Shape, now: u64, until: u64) {
        if now < shape.ends {
            self.job_delayed_until = self.job_delayed_until.max(until);
        }
    }

    /// Records how many bytes were fetched of a large state that the quorum awaits on a slow link.
    ///
    /// Progress restarts the recovery, unless its deadline has passed or the transfer has taken too long.
    pub(super) fn record_state_transfer(
        &mut self,
        planned_shape: &Shape,
        fetched_bytes: u64,
        now: u64,
        checkers: &mut Checkers,
    ) {
        // The rows cross the link up to three times: until the node refuses them for lack of space, for its estimate of the
        // space, and into the database.
        let state_bytes_max = planned_shape.on_disk.map_or(0, |limits| limits.capacity);
        let bits_max = 3 * 8 * state_bytes_max;
        // One kbit/s is one bit per millisecond.
        let transfer_millis_max = bits_max / planned_shape.link_kbits;
        let transfer_deadline =
            planned_shape.faults_until + planned_shape.service_bound() + transfer_millis_max;
        if fetched_bytes > self.fetched_state_bytes
            && now < checkers.recovery.deadline().min(transfer_deadline)
        {
            checkers.extend_recovery(Exemption::QuorumFetches, now);
        }
        self.fetched_state_bytes = fetched_bytes;
    }

    /// Ends the present quiet phase if its work is done, by moving its end in `shape`.
    pub(super) fn advance(
        &mut self,
        shape: &mut Shape,
        now: u64,
        history: &History,
        workload: &WorldHandle,
        checkers: &mut Checkers,
    ) {
        if let Some(goal) = workload.operator_goal() {
            self.is_awaiting_operator = true;
            if now >= shape.quorum_until {
                checkers.record_violation(Rule::Procedures, format!("an operator still waits until {goal}"));
            }
            return;
        }
        if self.is_awaiting_operator {
            self.is_awaiting_operator = false;
            checkers.on_operator_done();
            shape.faults_until = now;
            shape.quorum_until = now;
        }
        shape.recover_from(checkers.recovery.since);
        // Until `quorum_until`, a minority of the nodes keeps its faults.
        let has_faulty_minority = now < shape.quorum_until;
        let phase_start = if has_faulty_minority { shape.faults_until } else { shape.quorum_until };
        // If nothing is committed after the initial snapshot, the cluster has not formed. The minority is then healed
        // at once.
        if has_faulty_minority && checkers.commit_index() <= BIRTH.index {
            checkers.on_bootstrap_failure();
            shape.quorum_until = now;
            return;
        }
        let is_in_liveness_mode = has_faulty_minority && shape.trial == Some(Trial::Lasting);
        if !is_in_liveness_mode
            && Liveness::serving_since_ms(shape, history, phase_start)
                .is_some_and(|serving_since| now >= serving_since + SERVING_MILLIS_MIN)
        {
            if has_faulty_minority {
                shape.quorum_until = now;
            } else {
                shape.work_until = now;
            }
        }
    }

    /// Describes what keeps a cluster whose work is over from having settled, with the rule that demands it.
    fn try_settle(
        &mut self,
        shape: &Shape,
        present_nodes: &BTreeSet<u64>,
        checkers: &mut Checkers,
    ) -> Option<(Rule, String)> {
        let must_drain = !self.is_drained && shape.group_members > 0;
        let backlog = checkers.group_backlog(present_nodes);
        self.is_drained = !must_drain || backlog.is_none();
        let convergence = checkers.check_convergence(shape, present_nodes);
        if must_drain && let Some(description) = backlog {
            return Some((Rule::Groups, description));
        }
        if let Err(description) = convergence {
            return Some((Rule::Liveness, description));
        }
        if let Some(description) = checkers.unrepaired_damage() {
            return Some((Rule::Repair, description));
        }
        if self.is_settled {
            return None;
        }
        let health_complaint =
            checkers.health_complaint(Duration::from_millis(shape.work_until), present_nodes);
        if shape.is_monitored
            && let Some(description) = health_complaint
        {
            return Some((Rule::Health, description));
        }
        if let Some(description) = checkers.overlooked_preferred_voter(shape) {
            return Some((Rule::Leadership, description));
        }
        self.is_settled = true;
        None
    }

    /// Checks whether a run whose work is over can end. `are_clients_idle` means that all clients have their answers.
    pub(super) fn try_end(
        &mut self,
        shape: &Shape,
        now: u64,
        present_nodes: &BTreeSet<u64>,
        are_clients_idle: bool,
        checkers: &mut Checkers,
    ) -> bool {
        let backup_note = match checkers.backup_bytes {
            0 => String::new(),
            bytes => format!("; the latest backup has {bytes} bytes"),
        };
        let settling_obstacle = self.try_settle(shape, present_nodes, checkers);
        let has_partitions = shape.beat_interval > 0;
        let may_produce = settling_obstacle.is_none() && !are_clients_idle && has_partitions;
        let (rule, description) = if let Some(obstacle) = settling_obstacle {
            obstacle
        } else if !are_clients_idle {
            (Rule::Liveness, format!("a client or a node still works{backup_note}"))
        } else if let Some(description) = checkers.unanswered_request(present_nodes) {
            (Rule::Conservation, description)
        } else {
            checkers.on_converged(shape, present_nodes);
            return true;
        };
        // The run makes progress as long as the description of the obstacle, a state transfer or a reassignment changes.
        let obstacle_hash =
            xxh3_64(description.as_bytes()) ^ checkers.fetched_bytes ^ checkers.reassignment_progress();
        if obstacle_hash != self.last_obstacle_hash {
            self.last_obstacle_hash = obstacle_hash;
            self.obstacle_changed_at = now;
        }
        if now >= shape.ends {
            // With tiny limits, a reassignment, a backlog, a fetch or a backup may need longer. While there is
            // progress, the run may take 1.5 times its planned duration. Its deadline is `service_bound` after the last
            // progress that counts.
            let extended_end = shape.ends + shape.ends / 2;
            let progress_until =
                self.obstacle_changed_at.min(extended_end.saturating_sub(shape.service_bound()));
            // A request, also one for the health, may wait for the result of a job.
            let delayed_until =
                if matches!(rule, Rule::Conservation | Rule::Health) { self.job_delayed_until } else { 0 };
            checkers.extend_recovery(Exemption::SlowProgress, progress_until.max(delayed_until));
            if shape.has_defaults
                && let Some(timeout) = checkers.awaited_timeout(may_produce)
            {
                let until = shape.work_until + saturating_u64(timeout.as_millis());
                checkers.extend_recovery(Exemption::DefaultTimeouts, now.min(until));
            }
        }
        let is_overdue = now >= shape.ends.max(checkers.recovery.deadline());
        if is_overdue {
            checkers.record_violation(rule, format!("not caught up in the end: {description}"));
        }
        is_overdue
    }
}
