//! The values that a state machine has returned, in a [flight recording](crate::flight).
//!
//! A [`Said`] is one such value. [`ResultCapture`] records the values, and [`Playback`] returns them in a replay.
//!
//! The type is released and has only three variants, so each variant stands for several results. The call that the replay is
//! making decides what the next value means:
//!
//! | Call | `Answer` | `Restored` | `State` |
//! |---|---|---|---|
//! | command, deadline | the result | `Err`: the call failed | |
//! | query | the answer | `Err`: it panicked; `Ok`: it runs on a frozen copy | it waits for a change |
//! | released queries, hashes, growth | the encoded result | | |
//! | authorization | | the verdict | |
//! | restore | | the result | the message of a panic |
//! | initial state | | | the state |

use core::cell::{Cell, RefCell};
use core::time::Duration;
use std::collections::VecDeque;

use bytes::Bytes;

use super::envelope;
use crate::application::access::Denial;
use crate::application::state_machine::{Hashes, Replay, RestoreError};
use crate::node::Said;

/// Keeps a copy of each value until the recorder takes it. The list is `None` until the capture has started.
#[derive(Debug, Default)]
pub(in crate::node) struct ResultCapture(RefCell<Option<Vec<Said>>>);

impl ResultCapture {
    /// Begins to copy. Until then, the other methods do nothing.
    pub(in crate::node) fn start(&self) {
        self.0.borrow_mut().get_or_insert_default();
    }

    pub(in crate::node) fn take(&self) -> Vec<Said> {
        let mut recorded = self.0.borrow_mut();
        let Some(values) = &mut *recorded else { return Vec::new() };
        // The next batch of commands has about as many answers.
        let next_values = Vec::with_capacity(values.len());
        core::mem::replace(values, next_values)
    }

    fn push(&self, make_value: impl FnOnce() -> Said) {
        if let Some(values) = &mut *self.0.borrow_mut() {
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

    /// Records the waiting queries that a change has released. A redacted recording could not match their keys.
    pub(in crate::node) fn record_released_queries(&self, query_numbers: &[u64]) {
        // The first byte of an envelope's content gives its kind. The `Some` keeps the length of a long list out of that byte.
        self.push(|| Said::Answer(envelope::encode(&Some(query_numbers))));
    }

    /// Records whether the state machine has authorized a command or a query.
    pub(in crate::node) fn record_verdict(&self, verdict: &Result<(), Denial>) {
        self.push(|| Said::Restored(verdict.as_ref().copied().map_err(Denial::to_string)));
    }

    pub(in crate::node) fn record_deadline(&self, deadline: Option<Duration>) {
        self.push(|| Said::Answer(envelope::encode(&deadline)));
    }

    /// Records whether a command makes the state larger.
    pub(in crate::node) fn record_grows(&self, grows: bool) {
        // The length carries the result (1 for true, 0 for false), because a redacted recording keeps only the length of an answer.
        self.push(|| Said::Answer(if grows { vec![0].into() } else { Bytes::new() }));
    }

    /// Records the hashes at a mark, and the error if the state could not be read back.
    pub(in crate::node) fn record_hashes(&self, hashes: Hashes, error: Option<&RestoreError>) {
        self.push(|| Said::Answer(envelope::encode(&hashes)));
        self.record_restore(error);
    }

    pub(in crate::node) fn record_initial_state(&self, state: &Bytes) {
        self.push(|| Said::State(state.clone()));
    }

    pub(in crate::node) fn record_restore(&self, error: Option<&RestoreError>) {
        self.record_outcome(error.map(|error| error.0.as_str()));
    }

    pub(in crate::node) fn record_restore_panic(&self, message: &str) {
        self.push(|| Said::State(Bytes::copy_from_slice(message.as_bytes())));
    }

    fn record_outcome(&self, error: Option<&str>) {
        self.push(|| Said::Restored(error.map_or(Ok(()), |error| Err(error.to_owned()))));
    }
}

/// Returns the recorded values in order, and defaults after the last one. It unwinds where the recorded call has panicked.
#[derive(Debug, Default)]
pub(crate) struct Playback {
    values: RefCell<VecDeque<Said>>,
    /// Number of calls for which the recording had no value.
    missed: Cell<u64>,
}

impl Playback {
    pub(crate) fn new(values: VecDeque<Said>) -> Playback {
        Playback { values: RefCell::new(values), missed: Cell::new(0) }
    }

    /// Returns the number of calls for which the recording had no value.
    pub(crate) fn missed(&self) -> u64 {
        self.missed.get()
    }

    pub(crate) fn answer(&self) -> Bytes {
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
    pub(crate) fn is_frozen_query(&self) -> bool {
        self.take_if(|value| *value == Said::Restored(Ok(()))).is_some()
    }

    /// Returns whether the query waited for a change, and consumes the value that says so.
    pub(crate) fn is_waiting_query(&self) -> bool {
        self.take_if(|value| matches!(value, Said::State(_))).is_some()
    }

    pub(crate) fn deadline(&self) -> Option<Duration> {
        envelope::decode(&self.answer()).unwrap_or_default()
    }

    pub(crate) fn grows(&self) -> bool {
        !self.answer().is_empty()
    }

    /// Returns the hashes at a mark. [`restored`](Self::restored) then returns whether the state could be read back.
    pub(crate) fn hashes(&self) -> Hashes {
        envelope::decode(&self.answer()).unwrap_or_default()
    }

    pub(crate) fn initial_state(&self) -> Bytes {
        match self.take_or_count_miss(|value| matches!(value, Said::State(_))) {
            Some(Said::State(state)) => state,
            Some(_) | None => Bytes::new(),
        }
    }

    pub(crate) fn restored(&self) -> Result<(), RestoreError> {
        if let Some(Said::State(message)) = self.take_if(|value| matches!(value, Said::State(_))) {
            std::panic::resume_unwind(Box::new(String::from_utf8_lossy(&message).into_owned()));
        }
        self.take_outcome().map_err(RestoreError)
    }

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
            self.missed.set(self.missed.get() + 1);
        }
        value
    }
}

impl Replay for Playback {
    fn change(&self) -> Bytes {
        self.answer()
    }

    fn verdict(&self) -> Result<(), Denial> {
        self.take_outcome().map_err(Denial::new)
    }

    fn released(&self) -> Vec<u64> {
        envelope::decode::<Option<Vec<u64>>>(&self.answer()).flatten().unwrap_or_default()
    }
}
