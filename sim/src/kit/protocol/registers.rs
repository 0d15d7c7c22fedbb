//! Checks that the history of each register is linearizable. Leaves out writes that only slow down the search.

use core::ops::Range;
use std::collections::BTreeSet;

use super::{Protocol, RegisterAction, RegisterCall, Verdict, Violation, World};
use crate::kit::linearizability::{Undecided, linearizable_calls};

/// End time of a call that got no answer.
const NEVER_RETURNED: u64 = u64::MAX;

/// A call with its start and end times, in nanoseconds.
pub(super) type Call = (Range<u64>, RegisterCall);

/// Returns all requests that are calls of registers.
pub(super) fn collect_calls<P: Protocol>(protocol: &P, world: &World<P>) -> Vec<Call> {
    let calls = world.requests.iter().filter_map(|request| {
        let (returned_at, reply) = match &request.reply {
            Some((at, reply)) => (at.as_nanos(), Some(reply)),
            None => (NEVER_RETURNED, None),
        };
        let call = protocol.register(&request.input, reply)?;
        Some((request.called.as_nanos()..returned_at, call))
    });
    calls.collect()
}

/// Searches for an order of the calls that explains their results.
///
/// A write without an answer may or may not have taken effect. If no other call depends on its value, it can be treated
/// as if it had not. Such writes are left out, because they are common when nodes crash, and each of them doubles the
/// search.
pub(super) fn check(mut calls: Vec<Call>) -> Result<Verdict, Undecided> {
    let mut read_values = BTreeSet::new();
    let mut compared_keys = BTreeSet::new();
    for (_, RegisterCall { key, action }) in &calls {
        match action {
            RegisterAction::Read { found } => {
                if let Some(Some(value)) = found {
                    read_values.insert((key.clone(), value.clone()));
                }
            }
            // Any write may be the reason why the comparison failed, so all writes of this register stay.
            RegisterAction::CompareAndSet { .. } => {
                compared_keys.insert(key.clone());
            }
            RegisterAction::Write { .. } => {}
        }
    }
    calls.retain(|(interval, RegisterCall { key, action })| match action {
        RegisterAction::Write { value } => {
            let is_answered = interval.end != NEVER_RETURNED;
            is_answered || compared_keys.contains(key) || read_values.contains(&(key.clone(), value.clone()))
        }
        RegisterAction::Read { .. } | RegisterAction::CompareAndSet { .. } => true,
    });
    let verdict = linearizable_calls(calls)?;
    Ok(verdict.map_err(|violation| Violation::new(Violation::LINEARIZABILITY, violation.what)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(time: Range<u64>, value: u64) -> Call {
        let action = RegisterAction::Write { value: value.to_string() };
        (time, RegisterCall { key: "x".to_owned(), action })
    }

    fn read(time: Range<u64>, value: u64) -> Call {
        let action = RegisterAction::Read { found: Some(Some(value.to_string())) };
        (time, RegisterCall { key: "x".to_owned(), action })
    }

    #[test]
    fn hundreds_of_unanswered_writes_do_not_hide_a_lost_write() {
        let mut calls: Vec<Call> = (1..300).map(|value| write(value..u64::MAX, value)).collect();
        calls.extend([write(400..410, 1000), read(420..430, 1000), read(440..450, 7)]);
        assert_eq!(check(calls.clone()), Ok(Ok(())), "the unanswered write of 7 took effect late");
        calls.push(read(460..470, 1000));
        let verdict = check(calls).expect("the search is short");
        assert_eq!(verdict.map_err(|found| found.rule), Err(Violation::LINEARIZABILITY.to_owned()));
    }
}
