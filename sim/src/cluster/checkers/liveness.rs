//! Raft §5.4.3 and §9.3, availability: the cluster serves every client that can reach a quorum.
//!
//! The faults end in two stages. At `Shape::faults_until`, a quorum is healed and the *quorum phase* begins. At
//! `Shape::quorum_until`, that phase ends and the other nodes are healed, too. After each stage, the cluster has
//! `Shape::recovery_bound_ms` to recover. Every later call of the application's clients must succeed.

use rivven_cluster::ClientError;

use super::{Rule, Verdict, violated};
use crate::cluster::app::history::{History, Operation, Outcome};
use crate::cluster::scenario::conditions::Trial;
use crate::cluster::scenario::shape::Shape;
use crate::kit::runtime::MILLISECOND;

/// The liveness checker. It has no state, because it reads the history of the clients.
pub struct Liveness;

impl Liveness {
    /// Checks that every call has succeeded that began after the cluster had time to recover.
    pub fn check(shape: &Shape, history: &History) -> Verdict {
        let Some(Operation { ticket, called_ns, outcome, .. }) =
            calls_that_must_succeed(shape, history).find(|operation| has_failed(operation))
        else {
            return Ok(());
        };
        let healed_phrase =
            if *called_ns < shape.quorum_until * MILLISECOND { "a quorum was" } else { "all nodes were" };
        let bound_ms = shape.recovery_bound_ms();
        violated(
            Rule::Liveness,
            format!("{bound_ms} ms after {healed_phrase} healed, {ticket:?} ended as {outcome:?}"),
        )
    }

    /// Returns the time since which no call has failed, but at least `from_ms`. Returns `None` unless each client has made a
    /// successful call since that time.
    pub(crate) fn serving_since_ms(shape: &Shape, history: &History, from_ms: u64) -> Option<u64> {
        let recent_calls = || {
            // A call that began one timeout before `from_ms` can still fail after it.
            let earliest_call_ns = from_ms.saturating_sub(shape.timeout_after_faults_ms()) * MILLISECOND;
            history
                .operations()
                .iter()
                .rev()
                .take_while(move |operation| operation.called_ns >= earliest_call_ns)
        };
        let mut since_ns = from_ms * MILLISECOND;
        for operation in recent_calls().filter(|operation| has_failed(operation)) {
            if let Some(failed_ns) = operation.returned_ns {
                since_ns = since_ns.max(failed_ns);
            }
        }
        let is_served = |client| {
            let mut client_calls = recent_calls()
                .filter(|operation| operation.ticket.client == client && operation.called_ns >= since_ns);
            client_calls.any(|operation| matches!(operation.outcome, Outcome::Done { .. }))
        };
        (1..=shape.clients).all(is_served).then_some(since_ns / MILLISECOND)
    }
}

/// Iterates over the calls that must succeed.
///
/// A call of the quorum phase must also return in that phase, since healing the last nodes may disturb the calls in flight.
pub(super) fn calls_that_must_succeed<'a>(
    shape: &Shape,
    history: &'a History,
) -> impl Iterator<Item = &'a Operation> {
    let recovered_at_ns = |healed_at_ms: u64| (healed_at_ms + shape.recovery_bound_ms()) * MILLISECOND;
    let quorum_phase = recovered_at_ns(shape.faults_until)..shape.quorum_until * MILLISECOND;
    // With `Trial::Lasting`, `Rule::Availability` checks the calls of the quorum phase instead.
    let checks_quorum_phase = shape.trial != Some(Trial::Lasting);
    let all_recovered_at_ns = recovered_at_ns(shape.quorum_until);
    history.operations().iter().filter(move |Operation { called_ns, returned_ns, .. }| {
        let is_in_quorum_phase =
            quorum_phase.contains(called_ns) && returned_ns.is_some_and(|at| at < quorum_phase.end);
        *called_ns >= all_recovered_at_ns || (checks_quorum_phase && is_in_quorum_phase)
    })
}

/// Returns whether a call has failed or has an unknown outcome, except for lack of a session.
fn has_failed(operation: &Operation) -> bool {
    !matches!(operation.outcome, Outcome::Done { .. }) && !has_hit_session_limit(operation)
}

/// Returns whether a call was rejected because the session table was full, which is a documented limit.
pub(super) fn has_hit_session_limit(operation: &Operation) -> bool {
    matches!(&operation.outcome, Outcome::Failed { reason } if *reason == ClientError::TooManySessions.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::app::{Call, Ticket};
    use bytes::Bytes;
    use rivven_cluster::id::LogIndex;

    fn check(called_ms: u64, outcome: Outcome) -> Verdict {
        let mut shape = Shape::light(1);
        shape.faults_until = 10_000;
        shape.quorum_until = 30_000;
        shape.work_until = 45_000;
        shape.ends = 50_000;
        let mut history = History::default();
        let ticket = Ticket { client: 1, operation: 1 };
        history.record_call(ticket, Call::Command(Bytes::new()), called_ms * 1_000_000);
        history.record_outcome(ticket, called_ms * 1_000_000 + 1, outcome);
        Liveness::check(&shape, &history)
    }

    #[test]
    fn lack_of_progress_is_a_violation_only_after_faults_heal() {
        let done = || Outcome::Done { index: LogIndex::new(2), answer: Bytes::new() };
        assert_eq!(check(9000, Outcome::Unknown), Ok(()));
        assert!(check(20_000, Outcome::Unknown).is_err());
        assert_eq!(check(20_000, done()), Ok(()));
        assert!(check(40_000, Outcome::Failed { reason: "no leader".to_owned() }).is_err());
        assert_eq!(check(40_000, done()), Ok(()));
    }
}
