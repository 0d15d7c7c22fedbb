//! Herlihy and Wing 1990: the history of each register of the application is linearizable.

use core::ops::Range;

use crate::cluster::app::Application;
use crate::cluster::app::history::{History, Operation, Outcome};
use crate::kit::linearizability::{RegisterCall, Undecided, check_linearizable_calls};
use crate::kit::rule::Verdict;

/// Return time of a call whose outcome is unknown: it may take effect at any later time.
const NEVER_RETURNED: u64 = u64::MAX;

/// Checks each register of a history. The application defines which calls are operations on a register.
///
/// # Errors
///
/// [`Undecided`] if the search gave up on a register and no other register shows a violation.
pub fn check_linearizable<A: Application>(app: &A, history: &History) -> Result<Verdict, Undecided> {
    check_linearizable_calls(
        history.operations().iter().filter_map(|operation| timed_register_call(app, operation)),
    )
}

/// Checks a history in which a forced recovery has lost writes at `loss_at_ns`, as two separate histories.
///
/// The first one has the operations that began before the loss. The second one has the earlier operations whose effect `survives`
/// the loss, and all later operations.
pub(super) fn check_linearizable_across_loss<A: Application>(
    app: &A,
    history: &History,
    loss_at_ns: u64,
    survives: impl Fn(&Operation) -> bool,
) -> Result<Verdict, Undecided> {
    let call_before_loss = |operation: &Operation| {
        if operation.returned_ns.is_some_and(|returned_ns| returned_ns < loss_at_ns) {
            return timed_register_call(app, operation);
        }
        // The operation was in flight at the loss, so its outcome counts as unknown.
        let no_answer = None;
        let register_call = app.register(&operation.call, no_answer)?;
        Some((operation.called_ns..NEVER_RETURNED, register_call))
    };
    let operations_before = history.operations().iter().filter(|operation| operation.called_ns < loss_at_ns);
    let operations_after = history
        .operations()
        .iter()
        .filter(|operation| operation.called_ns >= loss_at_ns || survives(operation));
    let verdict_before = check_linearizable_calls(operations_before.filter_map(call_before_loss))?;
    let verdict_after = check_linearizable_calls(
        operations_after.filter_map(|operation| timed_register_call(app, operation)),
    )?;
    Ok(verdict_before.and(verdict_after))
}

/// Returns an operation as a call on a register, with the time from its invocation to its return in nanoseconds.
///
/// Returns `None` if the operation has failed for certain, or if it accesses no register.
fn timed_register_call<A: Application>(app: &A, operation: &Operation) -> Option<(Range<u64>, RegisterCall)> {
    let (answer, returned_ns) = match &operation.outcome {
        Outcome::Done { answer, .. } => (Some(&answer[..]), operation.returned_ns?),
        Outcome::Failed { .. } => return None,
        Outcome::Unknown => (None, NEVER_RETURNED),
    };
    let register_call = app.register(&operation.call, answer)?;
    Some((operation.called_ns..returned_ns, register_call))
}
