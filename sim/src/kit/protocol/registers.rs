//! Checks that the history of each register is linearizable. Leaves out writes that only slow down the search.

use core::ops::Range;
use std::collections::BTreeSet;

use super::{Protocol, RegisterAction, RegisterCall, Verdict, Violation, World};
use crate::kit::linearizability::{Undecided, check_linearizable_calls};

/// End time of a call that got no answer.
const NEVER_RETURNED: u64 = u64::MAX;

#[derive(Clone)]
pub(super) struct TimedCall {
    /// From the invocation to the return of the call, in nanoseconds. It may end at [`NEVER_RETURNED`].
    interval_ns: Range<u64>,
    call: RegisterCall,
}

/// Returns all requests that the protocol describes as register operations.
pub(super) fn collect_calls<P: Protocol>(protocol: &P, world: &World<P>) -> Vec<TimedCall> {
    let mut calls = Vec::new();
    for request in &world.requests {
        let (returned_at_ns, reply) = match &request.reply {
            Some((arrived_at, reply)) => (arrived_at.as_nanos(), Some(reply)),
            None => (NEVER_RETURNED, None),
        };
        // `register` describes the request as an operation on a register, if it is one.
        if let Some(call) = protocol.register(&request.input, reply) {
            let invoked_at_ns = request.called.as_nanos();
            calls.push(TimedCall { interval_ns: invoked_at_ns..returned_at_ns, call });
        }
    }
    calls
}

/// Searches for an order of the calls that explains their results.
///
/// A write without an answer may or may not have taken effect. If no other call depends on its value, it can be treated
/// as if it had not. Such writes are left out, because they are common when nodes crash, and each of them doubles the
/// search.
///
/// Returns [`Undecided`] if the search reaches its step limit. Otherwise the [`Verdict`] says whether an order exists.
pub(super) fn check_linearizability(mut calls: Vec<TimedCall>) -> Result<Verdict, Undecided> {
    let mut read_values = BTreeSet::new();
    let mut compared_keys = BTreeSet::new();
    for TimedCall { call: RegisterCall { key, action }, .. } in &calls {
        match action {
            RegisterAction::Read { found: read_result } => {
                // The result is unknown if the read got no answer, and has no value if the register was empty.
                if let Some(register_value) = read_result
                    && let Some(value) = register_value
                {
                    read_values.insert((key.clone(), value.clone()));
                }
            }
            // Any write may be the reason why a comparison failed, so all writes of this register stay.
            RegisterAction::CompareAndSet { .. } => {
                compared_keys.insert(key.clone());
            }
            RegisterAction::Write { .. } => {}
        }
    }
    calls.retain(|TimedCall { interval_ns, call: RegisterCall { key, action } }| match action {
        RegisterAction::Write { value } => {
            let is_answered = interval_ns.end != NEVER_RETURNED;
            is_answered || compared_keys.contains(key) || read_values.contains(&(key.clone(), value.clone()))
        }
        RegisterAction::Read { .. } | RegisterAction::CompareAndSet { .. } => true,
    });
    let verdict = check_linearizable_calls(calls.into_iter().map(|timed| (timed.interval_ns, timed.call)))?;
    // The checker returns the violation type of clusters. Protocols have their own, whose rule is a string.
    Ok(verdict.map_err(|violation| Violation::new(Violation::LINEARIZABILITY, violation.what)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(interval_ns: Range<u64>, value: u64) -> TimedCall {
        let action = RegisterAction::Write { value: value.to_string() };
        TimedCall { interval_ns, call: RegisterCall { key: "x".to_owned(), action } }
    }

    fn read(interval_ns: Range<u64>, value: u64) -> TimedCall {
        let action = RegisterAction::Read { found: Some(Some(value.to_string())) };
        TimedCall { interval_ns, call: RegisterCall { key: "x".to_owned(), action } }
    }

    #[test]
    fn hundreds_of_unanswered_writes_do_not_hide_a_lost_write() {
        let mut calls: Vec<TimedCall> = (1..300).map(|value| write(value..NEVER_RETURNED, value)).collect();
        calls.extend([write(400..410, 1000), read(420..430, 1000), read(440..450, 7)]);
        assert_eq!(
            check_linearizability(calls.clone()),
            Ok(Ok(())),
            "the unanswered write of 7 took effect late"
        );
        calls.push(read(460..470, 1000));
        let verdict = check_linearizability(calls).expect("the search is short");
        assert_eq!(verdict.map_err(|violation| violation.rule), Err(Violation::LINEARIZABILITY.to_owned()));
    }
}
