//! Raft §5.4.3 and §9.3, availability: the cluster serves every client that can reach a quorum.
//!
//! The first phase after the faults heals only a random quorum. The clients can reach that quorum and some of the
//! other nodes. The second phase heals all nodes. In both phases, every call that starts after a bounded recovery time
//! must get a response.

use rivven_cluster::ClientError;

use super::{Rule, Verdict, broken};
use crate::cluster::scenario::shape::Shape;
use crate::cluster::workload::history::{History, Operation, Outcome};

/// The rule. It works on the history of the clients.
pub struct Liveness;

impl Liveness {
    /// Checks the history of a run whose faults ended at the times of its shape.
    pub fn judge(shape: &Shape, history: &History) -> Verdict {
        let bound = shape.service_bound();
        // A leader with such a limit may reject a command until its client has lost patience.
        let is_scarce =
            shape.proposals_max < shape.clients + 3 * shape.coordinators + 2 * shape.group_members;
        let nanos = |millis: u64| millis * 1_000_000;
        let called_in = |begins: u64, ends: u64| {
            let times = nanos(begins)..nanos(ends);
            let is_judged = move |operation: &&Operation| !is_scarce || has_outcome(operation);
            let called =
                history.operations().iter().filter(move |operation| times.contains(&operation.called));
            called.filter(is_judged)
        };
        if is_long_enough(shape, bound) {
            let last = shape.quorum_until - shape.patience;
            unanswered(called_in(shape.faults_until + bound, last), bound, "a quorum")?;
        }
        unanswered(called_in(shape.quorum_until + bound, shape.ends), bound, "all")
    }
}

fn unanswered<'a>(mut calls: impl Iterator<Item = &'a Operation>, bound: u64, healed: &str) -> Verdict {
    match calls.find(|operation| !is_served(operation)) {
        None => Ok(()),
        Some(Operation { ticket, outcome, .. }) => {
            let what = format!("{bound} ms after {healed} was healed, {ticket:?} ended as {outcome:?}");
            broken(Rule::Liveness, what)
        }
    }
}

/// Checks that the phase with only a quorum is long enough for the check.
fn is_long_enough(shape: &Shape, bound: u64) -> bool {
    shape.faults_until + bound + shape.patience < shape.quorum_until
}

/// Checks that the client did not give up.
fn has_outcome(operation: &Operation) -> bool {
    match &operation.outcome {
        Outcome::Done { .. } => true,
        Outcome::Failed { reason } => !reason.contains("no answer in time"),
        Outcome::Unknown => false,
    }
}

/// Checks that a call was answered. A rejection because of a limit counts as an answer.
fn is_served(operation: &Operation) -> bool {
    match &operation.outcome {
        Outcome::Done { .. } => true,
        Outcome::Failed { reason } => {
            reason.contains("too many requests are in progress")
                || *reason == ClientError::TooManySessions.to_string()
        }
        Outcome::Unknown => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::workload::app::{Call, Ticket};
    use bytes::Bytes;
    use rivven_cluster::id::LogIndex;

    fn judge(called_ms: u64, outcome: Outcome) -> Verdict {
        let mut shape = Shape::light(1);
        shape.faults_until = 10_000;
        shape.quorum_until = 30_000;
        shape.work_until = 45_000;
        shape.ends = 50_000;
        let (mut history, ticket) = (History::default(), Ticket { client: 1, operation: 1 });
        history.call(ticket, Call::Command(Bytes::new()), called_ms * 1_000_000);
        history.end(ticket, called_ms * 1_000_000 + 1, outcome);
        Liveness::judge(&shape, &history)
    }

    #[test]
    fn lack_of_progress_is_a_violation_only_after_faults_heal() {
        let done = || Outcome::Done { index: LogIndex::new(2), answer: Bytes::new() };
        assert_eq!(judge(9000, Outcome::Unknown), Ok(()));
        assert!(judge(20_000, Outcome::Unknown).is_err());
        assert_eq!(judge(20_000, done()), Ok(()));
        assert!(judge(40_000, Outcome::Failed { reason: "no leader".to_owned() }).is_err());
        assert_eq!(judge(40_000, done()), Ok(()));
    }
}
