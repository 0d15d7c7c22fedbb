//! Raft §5.4.3 and §9.3, availability: the cluster serves every client that can reach a quorum.
//!
//! Faults of a minority may last for a while after the others have ended. In that phase, and after all nodes are healed, every
//! call of the application's clients that starts after a bounded recovery time must succeed.

use rivven_cluster::ClientError;

use super::{Rule, Verdict, broken};
use crate::cluster::app::history::{History, Operation, Outcome};
use crate::cluster::scenario::conditions::Trial;
use crate::cluster::scenario::shape::Shape;
use crate::kit::runtime::MILLISECOND;

/// The rule. It works on the history of the clients.
pub struct Liveness;

impl Liveness {
    /// Checks the history of a run whose faults ended at the times of its shape.
    pub fn check(shape: &Shape, history: &History) -> Verdict {
        let Some(Operation { ticket, called_ns, outcome, .. }) =
            required_calls(shape, history).find(|operation| has_failed(operation))
        else {
            return Ok(());
        };
        let healed_phrase =
            if *called_ns < shape.quorum_until * MILLISECOND { "a quorum was" } else { "all nodes were" };
        let bound_ms = shape.service_bound();
        broken(
            Rule::Liveness,
            format!("{bound_ms} ms after {healed_phrase} healed, {ticket:?} ended as {outcome:?}"),
        )
    }

    /// Returns the time since which every client has been served and no call has failed, if that is the case. It is not
    /// before `from_ms`. Both are in milliseconds.
    pub(crate) fn serving_since_ms(shape: &Shape, history: &History, from_ms: u64) -> Option<u64> {
        let recent_calls = || {
            let oldest_ns = from_ms.saturating_sub(shape.timeout_after_faults()) * MILLISECOND;
            history.operations().iter().rev().take_while(move |operation| operation.called_ns >= oldest_ns)
        };
        let last_failure_ns = recent_calls()
            .filter(|operation| has_failed(operation))
            .filter_map(|operation| operation.returned_ns)
            .max();
        let since_ns = last_failure_ns.unwrap_or_default().max(from_ms * MILLISECOND);
        let is_served = |client| {
            let mut client_calls = recent_calls()
                .filter(|operation| operation.ticket.client == client && operation.called_ns >= since_ns);
            client_calls.any(|operation| matches!(operation.outcome, Outcome::Done { .. }))
        };
        (1..=shape.clients).all(is_served).then_some(since_ns / MILLISECOND)
    }
}

/// Iterates over the calls that must succeed. The healing of the last nodes may disturb those that are in flight.
pub(super) fn required_calls<'a>(shape: &Shape, history: &'a History) -> impl Iterator<Item = &'a Operation> {
    let recovered_at_ns = |healed_at_ms: u64| (healed_at_ms + shape.service_bound()) * MILLISECOND;
    let quorum_phase = recovered_at_ns(shape.faults_until)..shape.quorum_until * MILLISECOND;
    // In liveness mode, `Rule::Availability` covers the calls of that phase.
    let checks_quorum_phase = shape.trial != Some(Trial::Lasting);
    let all_recovered_at_ns = recovered_at_ns(shape.quorum_until);
    history.operations().iter().filter(move |Operation { called_ns, returned_ns, .. }| {
        let is_in_quorum_phase =
            quorum_phase.contains(called_ns) && returned_ns.is_some_and(|at| at < quorum_phase.end);
        *called_ns >= all_recovered_at_ns || (checks_quorum_phase && is_in_quorum_phase)
    })
}

fn has_failed(operation: &Operation) -> bool {
    !matches!(operation.outcome, Outcome::Done { .. }) && !lacks_session(operation)
}

pub(super) fn lacks_session(operation: &Operation) -> bool {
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
        history.call(ticket, Call::Command(Bytes::new()), called_ms * 1_000_000);
        history.end(ticket, called_ms * 1_000_000 + 1, outcome);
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
