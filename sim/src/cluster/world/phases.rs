//! Ends the quiet phases of a run early: as soon as the operator is done and the cluster serves its clients again.
//!
//! Most of the processor time of a run would otherwise go into a healthy cluster whose clients work at full speed.

use std::collections::BTreeSet;

use xxhash_rust::xxh3::xxh3_64;

use crate::cluster::checkers::{Checkers, Rule};
use crate::cluster::scenario::Scenario;
use crate::cluster::scenario::shape::Shape;
use crate::cluster::workload::stage::{Phase, WorldHandle};
use crate::kit::faults::Fault;

/// Interval between the checks whether a phase can end, in milliseconds.
pub(super) const INTERVAL: u64 = 100;
/// Shortest quiet phase, in milliseconds.
const SHORTEST: u64 = 1000;
/// Time by which the state of a ready node may lag, in milliseconds.
const LAG: u64 = 2000;
/// Time without progress after which a run that is overdue fails, in milliseconds.
const STANDSTILL: u64 = 8000;

/// The progress of a run through its phases. Times are in milliseconds.
#[derive(Clone, Copy, Default)]
pub(super) struct Phases {
    /// Whether a procedure has outlasted the faults.
    awaits_operator: bool,
    is_drained: bool,
    /// Hash of what keeps the run from ending, and the time since which it is the same.
    obstacle: (u64, u64),
}

/// What a world knows about its clients.
pub(super) struct Service {
    /// Whether any node has won an election.
    pub(super) has_elected: bool,
    /// Latest time since which every client has sent a call that was answered.
    pub(super) since: u64,
}

impl Phases {
    pub(super) fn at(self, shape: &Shape, now: u64) -> Phase {
        if self.is_drained { Phase::Drained } else { Phase::at(shape, now) }
    }

    /// Checks that the last fault is so long ago that it cannot make the signals of the manual stale. Decay can
    /// come to light at any time.
    pub(super) fn is_calm(scenario: &Scenario, now: u64) -> bool {
        now >= scenario.shape.faults_until + LAG
            && scenario.faults.iter().all(|window| window.fault != Fault::Decay)
    }

    /// Ends the present quiet phase if its work is done, by moving its end in `shape`.
    pub(super) fn advance(
        &mut self,
        shape: &mut Shape,
        now: u64,
        service: &Service,
        stage: &WorldHandle,
        checkers: &mut Checkers,
    ) {
        if let Some(goal) = stage.operator() {
            self.awaits_operator = true;
            if now >= shape.quorum_until {
                checkers.broken(Rule::Procedures, format!("an operator still waits until {goal}"));
            }
            return;
        }
        if core::mem::take(&mut self.awaits_operator) {
            shape.faults_until = now;
            shape.quorum_until = now;
        }
        let has_minority = now < shape.quorum_until;
        let since = if has_minority { shape.faults_until } else { shape.quorum_until };
        // A cluster forms only with all of its founders.
        let cannot_form = has_minority && !service.has_elected;
        if cannot_form || (service.since >= since && now >= since + SHORTEST) {
            *(if has_minority { &mut shape.quorum_until } else { &mut shape.work_until }) = now;
        }
    }

    /// Checks whether a run whose work is over can end. `is_idle` means that all clients have their answers.
    pub(super) fn can_end(
        &mut self,
        shape: &Shape,
        now: u64,
        present: &BTreeSet<u64>,
        is_idle: bool,
        checkers: &mut Checkers,
    ) -> bool {
        let backlog = checkers.backlog(present).filter(|_| !self.is_drained && shape.group_members > 0);
        self.is_drained = backlog.is_none();
        let (rule, what) = match (checkers.have_converged(shape, present), backlog) {
            (_, Some(what)) => (Rule::Groups, what),
            (Err(what), None) => (Rule::Liveness, what),
            (Ok(()), None) => match checkers.unrepaired() {
                Some(what) => (Rule::Repair, what),
                None if is_idle => return true,
                None => (Rule::Liveness, "a client or a node still works".to_owned()),
            },
        };
        let obstacle = xxh3_64(what.as_bytes());
        if obstacle != self.obstacle.0 {
            self.obstacle = (obstacle, now);
        }
        // With tiny limits, a plan or a backlog may need longer. It gets more time as long as it advances.
        let is_late = now >= shape.ends.max(self.obstacle.1 + STANDSTILL).min(shape.ends * 3 / 2);
        if is_late {
            checkers.broken(rule, format!("not caught up in the end: {what}"));
        }
        is_late
    }
}
