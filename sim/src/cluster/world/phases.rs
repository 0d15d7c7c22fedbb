//! The phases of a run after its faults, and the conditions under which each one ends.
//!
//! The [`Shape`] of a run plans the end of each phase, in milliseconds:
//!
//! 1. Until `faults_until`, any node has faults.
//! 2. Until `quorum_until`, only a minority of the nodes has faults.
//! 3. Until `work_until`, all nodes are healed, and the clients still work.
//! 4. Until `ends`, the cluster *settles*: it converges, repairs its damage and reports itself healthy.
//!
//! Most of the processor time of a run would go into the *quiet* phases, 2 and 3. So they end early, once the operator is
//! done and the cluster has served its clients for a while. The exception is phase 2 in *liveness mode*, which tests that
//! the quorum keeps serving. A phase gets longer only if the deadline of the recovery moves (see `checkers::recovery_period`).

use core::time::Duration;
use std::collections::BTreeSet;

use rivven_cluster::primitives::saturating_u64;
use rivven_cluster::raft::BIRTH;
use xxhash_rust::xxh3::xxh3_64;

use crate::cluster::app::history::History;
use crate::cluster::checkers::{Checkers, Exemption, LONG_POLL_MAX, Liveness, Rule};
use crate::cluster::scenario::conditions::Trial;
use crate::cluster::scenario::shape::Shape;
use crate::cluster::workload::actor::{Phase, WorldHandle};

/// Interval between the checks whether a phase can end.
pub(super) const CHECK_INTERVAL_MILLIS: u64 = 100;
/// Time for which no call may fail before a quiet phase ends.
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
    /// Hash of the latest [`Obstacle`] and of the progress counters. It changes while the run makes progress.
    last_obstacle_hash: u64,
    /// Time at which that hash last changed.
    obstacle_changed_at: u64,
    /// Time until which the world delays the result of a job, which a request may be waiting for.
    job_delayed_until: u64,
    /// Bytes received so far by the nodes that fetch a large state, without which there is no quorum.
    fetched_state_bytes: u64,
}

/// What keeps a run from ending.
struct Obstacle {
    /// The rule that is violated if the obstacle outlasts the deadline.
    rule: Rule,
    description: String,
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

    /// Records that the result of a background job is delayed. A run that is already overdue does not wait for it.
    pub(super) fn record_delayed_job_result(&mut self, shape: &Shape, now: u64, arrives_at: u64) {
        if now < shape.ends {
            self.job_delayed_until = self.job_delayed_until.max(arrives_at);
        }
    }

    /// Records the progress of a state transfer over a slow link, without which there is no quorum.
    ///
    /// Progress restarts the time allowed for recovery, unless that has run out or the transfer has taken too long.
    pub(super) fn record_state_transfer(
        &mut self,
        planned_shape: &Shape,
        fetched_bytes: u64,
        now: u64,
        checkers: &mut Checkers,
    ) {
        // The state crosses the link up to three times: until the node refuses it for lack of space, for the node's estimate
        // of the space, and into the database.
        let transfer_count_max = 3;
        // A state is at most as large as its disk. Only a state on disk is fetched.
        let state_bytes_max = planned_shape.on_disk.map_or(0, |disk_settings| disk_settings.capacity);
        let bits_max = transfer_count_max * state_bytes_max * u64::from(u8::BITS);
        // One kbit/s is one bit per millisecond.
        let transfer_millis_max = bits_max / planned_shape.link_kbits;
        let recovery_millis_max = planned_shape.recovery_bound_ms();
        let transfer_deadline = planned_shape.faults_until + recovery_millis_max + transfer_millis_max;
        let has_progressed = fetched_bytes > self.fetched_state_bytes;
        if has_progressed && now < checkers.recovery_period.deadline_ms() && now < transfer_deadline {
            checkers.extend_recovery(Exemption::QuorumFetches, now);
        }
        self.fetched_state_bytes = fetched_bytes;
    }

    /// Ends the present quiet phase if its work is done, by moving its end in `shape`.
    pub(super) fn end_quiet_phase_if_done(
        &mut self,
        shape: &mut Shape,
        now: u64,
        history: &History,
        workload: &WorldHandle,
        checkers: &mut Checkers,
    ) {
        if let Some(condition) = workload.operator_awaited_condition() {
            self.is_awaiting_operator = true;
            if now >= shape.quorum_until {
                checkers
                    .record_violation(Rule::Procedures, format!("an operator still waits until {condition}"));
            }
            return;
        }
        if self.is_awaiting_operator {
            self.is_awaiting_operator = false;
            checkers.on_operator_done();
            shape.faults_until = now;
            shape.quorum_until = now;
        }
        // If the cluster was disturbed for longer than planned, the phases move.
        shape.extend_fault_phase_until(checkers.recovery_period.disturbed_until_ms);
        let has_faulty_minority = now < shape.quorum_until;
        let phase_start = if has_faulty_minority { shape.faults_until } else { shape.quorum_until };
        // If nothing is committed after the initial snapshot (`BIRTH`), the cluster has not formed. The minority is then
        // healed at once.
        if has_faulty_minority && checkers.commit_index() <= BIRTH.index {
            checkers.on_bootstrap_failure();
            shape.quorum_until = now;
            return;
        }
        let is_in_liveness_mode = has_faulty_minority && shape.trial == Some(Trial::Lasting);
        if is_in_liveness_mode {
            return;
        }
        let Some(serving_since) = Liveness::serving_since_ms(shape, history, phase_start) else { return };
        if now >= serving_since + SERVING_MILLIS_MIN {
            if has_faulty_minority {
                shape.quorum_until = now;
            } else {
                shape.work_until = now;
            }
        }
    }

    /// Marks the cluster as drained and as settled once it is. Fails with what still keeps it from being settled.
    fn try_settle(
        &mut self,
        shape: &Shape,
        remaining_nodes: &BTreeSet<u64>,
        checkers: &mut Checkers,
    ) -> Result<(), Obstacle> {
        let must_drain = !self.is_drained && shape.group_members > 0;
        let backlog = checkers.describe_group_backlog(remaining_nodes);
        let is_draining = must_drain && backlog.is_some();
        self.is_drained = !is_draining;
        let convergence = checkers.check_convergence(shape, remaining_nodes);
        if must_drain && let Some(description) = backlog {
            return Err(Obstacle { rule: Rule::Groups, description });
        }
        if let Err(description) = convergence {
            return Err(Obstacle { rule: Rule::Liveness, description });
        }
        if let Some(description) = checkers.unrepaired_damage() {
            return Err(Obstacle { rule: Rule::Repair, description });
        }
        // Health and leadership have to be reached only once.
        if self.is_settled {
            return Ok(());
        }
        let health_problem =
            checkers.describe_health_problem(Duration::from_millis(shape.work_until), remaining_nodes);
        if shape.is_monitored
            && let Some(description) = health_problem
        {
            return Err(Obstacle { rule: Rule::Health, description });
        }
        if let Some(description) = checkers.describe_overlooked_preferred_voter(shape) {
            return Err(Obstacle { rule: Rule::Leadership, description });
        }
        self.is_settled = true;
        Ok(())
    }

    /// Returns whether a run whose clients start no more calls ends now: because nothing is left to wait for, or because it
    /// is overdue, which is a violation.
    ///
    /// `remaining_nodes` are those that the run has not lost for good. `are_clients_idle` means that all clients have their answers.
    pub(super) fn try_end_run(
        &mut self,
        shape: &Shape,
        now: u64,
        remaining_nodes: &BTreeSet<u64>,
        are_clients_idle: bool,
        checkers: &mut Checkers,
    ) -> bool {
        let backup_note = match checkers.backup_bytes {
            0 => String::new(),
            bytes => format!("; the latest backup has {bytes} bytes"),
        };
        let settle_result = self.try_settle(shape, remaining_nodes, checkers);
        // Only nodes with partitions send heartbeats.
        let has_partitions = shape.beat_interval > 0;
        let may_await_producer = settle_result.is_ok() && !are_clients_idle && has_partitions;
        let Obstacle { rule, description } = if let Err(obstacle) = settle_result {
            obstacle
        } else if !are_clients_idle {
            Obstacle {
                rule: Rule::Liveness,
                description: format!("a client or a node still works{backup_note}"),
            }
        } else if let Some(description) = checkers.describe_unanswered_request(remaining_nodes) {
            Obstacle { rule: Rule::Conservation, description }
        } else {
            checkers.on_converged(shape, remaining_nodes);
            return true;
        };
        // The run makes progress as long as the description of the obstacle, a state transfer or a reassignment changes.
        let obstacle_hash =
            xxh3_64(description.as_bytes()) ^ checkers.fetched_state_bytes ^ checkers.reassignment_progress();
        if obstacle_hash != self.last_obstacle_hash {
            self.last_obstacle_hash = obstacle_hash;
            self.obstacle_changed_at = now;
        }
        if now >= shape.ends {
            self.extend_for_slow_progress(shape, rule, checkers);
            // With the long default timeouts of production, the run waits for the one that has to expire.
            if shape.has_defaults
                && let Some(timeout) = checkers.awaited_default_timeout(may_await_producer)
            {
                let timeout_expires_at = shape.work_until + saturating_u64(timeout.as_millis());
                checkers.extend_recovery(Exemption::DefaultTimeouts, now.min(timeout_expires_at));
            }
        }
        let mut deadline = shape.ends.max(checkers.recovery_period.deadline_ms());
        // A client that has ended just before the deadline may have left a long poll behind.
        if rule == Rule::Conservation && !checkers.has_overdue_request(remaining_nodes) {
            deadline += saturating_u64(LONG_POLL_MAX.as_millis());
        }
        let is_overdue = now >= deadline;
        if is_overdue {
            checkers.record_violation(rule, format!("not caught up in the end: {description}"));
        }
        is_overdue
    }

    /// Restarts the time allowed for recovery at the last progress, as long as the run takes at most 1.5 times as long as planned.
    ///
    /// With tiny limits, a reassignment, a backlog, a fetch or a backup may need longer than planned.
    fn extend_for_slow_progress(&self, shape: &Shape, obstacle_rule: Rule, checkers: &mut Checkers) {
        let extended_end = shape.ends + shape.ends / 2;
        let recovery_millis_max = shape.recovery_bound_ms();
        let latest_recovery_start = extended_end.saturating_sub(recovery_millis_max);
        let mut recovery_start = self.obstacle_changed_at.min(latest_recovery_start);
        // An unanswered request or a health check may be waiting for the result of a job.
        if matches!(obstacle_rule, Rule::Conservation | Rule::Health) {
            recovery_start = recovery_start.max(self.job_delayed_until);
        }
        checkers.extend_recovery(Exemption::SlowProgress, recovery_start);
    }
}
