//! Herlihy and Wing 1990: the history of each register of the application is linearizable.

use core::ops::Range;

use crate::cluster::app::Application;
use crate::cluster::app::history::{History, Operation, Outcome};
use crate::kit::linearizability::{RegisterCall, Undecided, linearizable_calls};
use crate::kit::rule::Verdict;

/// Return time of a call whose outcome is unknown: it may take effect at any later time.
const NEVER_RETURNED: u64 = u64::MAX;

/// Checks each register of a history. The application defines which calls are operations on a register.
///
/// # Errors
///
/// [`Undecided`] if the search gave up on a register and no other register shows a violation.
pub fn linearizable<A: Application>(app: &A, history: &History) -> Result<Verdict, Undecided> {
    linearizable_calls(
        history.operations().iter().filter_map(|operation| timed_register_call(app, operation)),
    )
}

/// Checks both branches of a history that has lost writes at this time, in nanoseconds.
///
/// The first branch ends with the loss. The second branch has the commands that `survives` accepts, and the queries after the loss.
pub(super) fn linearizable_across_loss<A: Application>(
    app: &A,
    history: &History,
    loss_at_ns: u64,
    survives: impl Fn(&Operation) -> bool,
) -> Result<Verdict, Undecided> {
    let calls_before =
        history.operations().iter().filter(|operation| operation.called_ns < loss_at_ns).filter_map(
            |operation| {
                if operation.returned_ns.is_some_and(|returned_ns| returned_ns < loss_at_ns) {
                    timed_register_call(app, operation)
                } else {
                    Some((operation.called_ns..NEVER_RETURNED, app.register(&operation.call, None)?))
                }
            },
        );
    let operations_after = history
        .operations()
        .iter()
        .filter(|operation| operation.called_ns >= loss_at_ns || survives(operation));
    let verdict_before = linearizable_calls(calls_before)?;
    let verdict_after =
        linearizable_calls(operations_after.filter_map(|operation| timed_register_call(app, operation)))?;
    Ok(verdict_before.and(verdict_after))
}

/// Returns the call of an operation, with its times. There is none for a failed operation.
fn timed_register_call<A: Application>(app: &A, operation: &Operation) -> Option<(Range<u64>, RegisterCall)> {
    let (answer, returned_ns) = match &operation.outcome {
        Outcome::Done { answer, .. } => (Some(&answer[..]), operation.returned_ns?),
        Outcome::Failed { .. } => return None,
        Outcome::Unknown => (None, NEVER_RETURNED),
    };
    Some((operation.called_ns..returned_ns, app.register(&operation.call, answer)?))
}
