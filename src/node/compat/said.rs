//! The values that a state machine has returned, in a [flight recording](crate::flight).
//!
//! A [`Said`] is one such value. [`ResultCapture`] records the values, and [`Playback`] returns them in a replay.
//!
//! `Said` is public and cannot gain variants, so each of its three variants stands for several results. The call that the
//! replay is making decides what the next value means:
//!
//! | Call | `Answer` | `Restored` | `State` |
//! |---|---|---|---|
//! | command, deadline | the result | `Err`: the call failed | |
//! | query | the answer | `Err`: it panicked; `Ok`: it runs on a frozen copy | it waits for a change |
//! | released queries, hashes, `grows` | the encoded result | | |
//! | authorization | | the verdict | |
//! | restore | | the result | the message of a panic |
//! | initial state | | | the state |
//!
//! A *redacted* recording omits user data: of an answer it keeps only the length, unless the answer is an [`envelope`].

use core::cell::{Cell, RefCell};
use core::time::Duration;
use std::collections::VecDeque;

use bytes::Bytes;

use super::envelope;
use crate::application::access::Denial;
use crate::application::state_machine::{Hashes, Replay, RestoreError};
use crate::node::Said;

/// Keeps a copy of each return value of the state machine until the flight recorder takes it.
#[derive(Debug, Default)]
pub(in crate::node) struct ResultCapture {
    /// `None` until the capture has started.
    values: RefCell<Option<Vec<Said>>>,
}

impl ResultCapture {
    /// Starts the capture. Until then, the other methods do nothing.
    pub(in crate::node) fn start(&self) {
        self.values.borrow_mut().get_or_insert_default();
    }

    /// Takes the values that were recorded since the last call.
    pub(in crate::node) fn take(&self) -> Vec<Said> {
        let Some(values) = &mut *self.values.borrow_mut() else { return Vec::new() };
        // The next batch of commands has about as many answers.
        let next_values = Vec::with_capacity(values.len());
        core::mem::replace(values, next_values)
    }

    fn push(&self, make_value: impl FnOnce() -> Said) {
        if let Some(values) = &mut *self.values.borrow_mut() {
            values.push(make_value());
        }
    }

    /// Records the answer to a command or a query.
    pub(in crate::node) fn record_answer(&self, answer: &Bytes) {
        self.push(|| Said::Answer(answer.clone()));
    }

    /// Records that a command, a query or the request for the deadline has failed with this message.
    pub(in crate::node) fn record_failure(&self, message: &str) {
        self.push(|| Said::Restored(Err(message.to_owned())));
    }

    /// Records that a query runs on a frozen copy.
    pub(in crate::node) fn record_frozen_query(&self) {
        self.push(|| Said::Restored(Ok(())));
    }

    /// Records that a query waits for a change.
    pub(in crate::node) fn record_waiting_query(&self) {
        self.push(|| Said::State(Bytes::new()));
    }

    /// Records which waiting queries a change has released (woken). A replay cannot compute that if their keys are redacted.
    pub(in crate::node) fn record_released_queries(&self, query_numbers: &[u64]) {
        // A first byte of 250 or more has a special meaning in an envelope. A bare list would begin with its length, which can
        // be that large, so the list is wrapped in `Some`.
        self.push(|| Said::Answer(envelope::encode(&Some(query_numbers))));
    }

    /// Records whether the state machine has authorized a command or a query.
    pub(in crate::node) fn record_verdict(&self, verdict: &Result<(), Denial>) {
        self.push(|| match verdict {
            Ok(()) => Said::Restored(Ok(())),
            Err(denial) => Said::Restored(Err(denial.to_string())),
        });
    }

    pub(in crate::node) fn record_deadline(&self, deadline: Option<Duration>) {
        self.push(|| Said::Answer(envelope::encode(&deadline)));
    }

    /// Records whether a command makes the state larger.
    pub(in crate::node) fn record_grows(&self, grows: bool) {
        // The length carries the result (1 for true, 0 for false), because a redacted recording keeps only the length of an answer.
        self.push(|| Said::Answer(if grows { vec![0].into() } else { Bytes::new() }));
    }

    /// Records the hashes of a divergence check, and the error if the encoded state could not be decoded again.
    pub(in crate::node) fn record_hashes(&self, hashes: Hashes, error: Option<&RestoreError>) {
        self.push(|| Said::Answer(envelope::encode(&hashes)));
        self.record_restore(error);
    }

    pub(in crate::node) fn record_initial_state(&self, state: &Bytes) {
        self.push(|| Said::State(state.clone()));
    }

    pub(in crate::node) fn record_restore(&self, error: Option<&RestoreError>) {
        self.push(|| match error {
            None => Said::Restored(Ok(())),
            Some(RestoreError(message)) => Said::Restored(Err(message.clone())),
        });
    }

    pub(in crate::node) fn record_restore_panic(&self, message: &str) {
        self.push(|| Said::State(Bytes::copy_from_slice(message.as_bytes())));
    }
}

/// Plays the recorded values back in order.
///
/// A call panics if the recorded call has panicked. If the next value does not fit the call, the call returns a default.
#[derive(Debug, Default)]
pub(crate) struct Playback {
    values: RefCell<VecDeque<Said>>,
    missed_call_count: Cell<u64>,
}

impl Playback {
    pub(crate) fn new(values: VecDeque<Said>) -> Playback {
        Playback { values: RefCell::new(values), missed_call_count: Cell::new(0) }
    }

    /// Returns the number of calls for which the recording had no value.
    pub(crate) fn missed_call_count(&self) -> u64 {
        self.missed_call_count.get()
    }

    /// Returns the answer to a command or a query, or repeats its panic.
    pub(crate) fn take_answer(&self) -> Bytes {
        if let Some(Said::Restored(Err(message))) =
            self.take_if(|value| matches!(value, Said::Restored(Err(_))))
        {
            std::panic::resume_unwind(Box::new(message));
        }
        match self.take_or_count_miss(|value| matches!(value, Said::Answer(_))) {
            Some(Said::Answer(answer)) => answer,
            Some(_) | None => Bytes::new(),
        }
    }

    /// Returns whether the query ran on a frozen copy, and consumes the value that says so.
    pub(crate) fn take_frozen_query(&self) -> bool {
        self.take_if(|value| *value == Said::Restored(Ok(()))).is_some()
    }

    /// Returns whether the query waited for a change, and consumes the value that says so.
    pub(crate) fn take_waiting_query(&self) -> bool {
        self.take_if(|value| matches!(value, Said::State(_))).is_some()
    }

    pub(crate) fn take_deadline(&self) -> Option<Duration> {
        envelope::decode(&self.take_answer()).unwrap_or_default()
    }

    /// Returns whether a command makes the state larger. An empty answer stands for `false`.
    pub(crate) fn take_grows(&self) -> bool {
        !self.take_answer().is_empty()
    }

    /// Returns the hashes of a divergence check. The next value is a restore result, which says whether the state was decodable.
    pub(crate) fn take_hashes(&self) -> Hashes {
        envelope::decode(&self.take_answer()).unwrap_or_default()
    }

    pub(crate) fn take_initial_state(&self) -> Bytes {
        match self.take_or_count_miss(|value| matches!(value, Said::State(_))) {
            Some(Said::State(state)) => state,
            Some(_) | None => Bytes::new(),
        }
    }

    /// Returns the result of a restore, or repeats its panic.
    pub(crate) fn take_restore_result(&self) -> Result<(), RestoreError> {
        if let Some(Said::State(message)) = self.take_if(|value| matches!(value, Said::State(_))) {
            std::panic::resume_unwind(Box::new(String::from_utf8_lossy(&message).into_owned()));
        }
        self.take_outcome().map_err(RestoreError)
    }

    /// Takes the success, or the error message, of a restore or an authorization.
    fn take_outcome(&self) -> Result<(), String> {
        match self.take_or_count_miss(|value| matches!(value, Said::Restored(_))) {
            Some(Said::Restored(result)) => result,
            Some(_) | None => Ok(()),
        }
    }

    fn take_if(&self, is_expected: impl FnOnce(&Said) -> bool) -> Option<Said> {
        self.values.borrow_mut().pop_front_if(|value| is_expected(value))
    }

    /// Takes the next value if it fits the call, and otherwise counts the call as missed.
    fn take_or_count_miss(&self, is_expected: impl FnOnce(&Said) -> bool) -> Option<Said> {
        let value = self.take_if(is_expected);
        if value.is_none() {
            self.missed_call_count.update(|count| count + 1);
        }
        value
    }
}

impl Replay for Playback {
    fn change(&self) -> Bytes {
        self.take_answer()
    }

    fn verdict(&self) -> Result<(), Denial> {
        self.take_outcome().map_err(Denial::new)
    }

    fn released(&self) -> Vec<u64> {
        envelope::decode::<Option<Vec<u64>>>(&self.take_answer()).flatten().unwrap_or_default()
    }
}
