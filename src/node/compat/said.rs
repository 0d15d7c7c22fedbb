//! The values that a state machine has returned, in a [flight recording](crate::flight).
//!
//! [`Said`] has three variants, and the call that the replay is making decides what the next one means. [`Tap`] writes them, and
//! [`Playback`] has the matching method for each.

use core::cell::{Cell, RefCell};
use core::time::Duration;
use std::collections::VecDeque;

use bytes::Bytes;

use super::envelope;
use crate::application::access::Denial;
use crate::application::state_machine::{Hashes, Replay, RestoreError};
use crate::node::Said;

/// Copies the values until the recorder takes them.
#[derive(Debug, Default)]
pub(in crate::node) struct Tap(RefCell<Option<Vec<Said>>>);

impl Tap {
    /// Begins to copy. Until then, the other methods do nothing.
    pub(in crate::node) fn start(&self) {
        self.0.borrow_mut().get_or_insert_default();
    }

    pub(in crate::node) fn take(&self) -> Vec<Said> {
        // The next batch of commands has about as many answers.
        let take = |said: &mut Vec<Said>| core::mem::replace(said, Vec::with_capacity(said.len()));
        self.0.borrow_mut().as_mut().map(take).unwrap_or_default()
    }

    fn push(&self, said: impl FnOnce() -> Said) {
        if let Some(all) = &mut *self.0.borrow_mut() {
            all.push(said());
        }
    }

    /// Records the answer to a command or a query.
    pub(in crate::node) fn answer(&self, answer: &Bytes) {
        self.push(|| Said::Answer(answer.clone()));
    }

    /// Records that a command, a query or the request for the deadline has failed with this message.
    pub(in crate::node) fn failure(&self, message: &str) {
        self.push(|| Said::Restored(Err(message.to_owned())));
    }

    /// Records that a query runs on a frozen copy.
    pub(in crate::node) fn frozen_query(&self) {
        self.push(|| Said::Restored(Ok(())));
    }

    /// Records that a query waits for a change.
    pub(in crate::node) fn waiting_query(&self) {
        self.push(|| Said::State(Bytes::new()));
    }

    /// Records the waiting queries that a change has released. A redacted recording could not match their keys.
    pub(in crate::node) fn released(&self, numbers: &[u64]) {
        // The first byte of an option is never that of another kind of envelope, unlike the length of a long list.
        self.push(|| Said::Answer(envelope::encode(&Some(numbers))));
    }

    pub(in crate::node) fn verdict(&self, verdict: &Result<(), Denial>) {
        self.push(|| Said::Restored(verdict.as_ref().copied().map_err(Denial::to_string)));
    }

    pub(in crate::node) fn deadline(&self, deadline: Option<Duration>) {
        self.push(|| Said::Answer(envelope::encode(&deadline)));
    }

    pub(in crate::node) fn grows(&self, grows: bool) {
        // Of a redacted answer, a recording keeps only the length.
        self.push(|| Said::Answer(vec![0; usize::from(grows)].into()));
    }

    /// Records the hashes at a mark, and the error if the state could not be read back.
    pub(in crate::node) fn hashes(&self, hashes: Hashes, error: Option<&RestoreError>) {
        self.push(|| Said::Answer(envelope::encode(&hashes)));
        self.restored(error);
    }

    pub(in crate::node) fn initial_state(&self, state: &Bytes) {
        self.push(|| Said::State(state.clone()));
    }

    pub(in crate::node) fn restored(&self, error: Option<&RestoreError>) {
        self.outcome(error.map(|error| error.0.as_str()));
    }

    pub(in crate::node) fn restore_panicked(&self, message: &str) {
        self.push(|| Said::State(Bytes::copy_from_slice(message.as_bytes())));
    }

    fn outcome(&self, error: Option<&str>) {
        self.push(|| Said::Restored(error.map_or(Ok(()), |error| Err(error.to_owned()))));
    }
}

/// Returns the recorded values in order, and defaults after the last one. It unwinds where the recorded call has panicked.
#[derive(Debug, Default)]
pub(crate) struct Playback {
    said: RefCell<VecDeque<Said>>,
    missed: Cell<u64>,
}

impl Playback {
    pub(crate) fn new(said: VecDeque<Said>) -> Playback {
        Playback { said: RefCell::new(said), missed: Cell::new(0) }
    }

    /// Returns the number of calls for which the recording had no value.
    pub(crate) fn missed(&self) -> u64 {
        self.missed.get()
    }

    pub(crate) fn answer(&self) -> Bytes {
        if let Some(Said::Restored(Err(message))) =
            self.take_if(|said| matches!(said, Said::Restored(Err(_))))
        {
            std::panic::resume_unwind(Box::new(message));
        }
        match self.expect(|said| matches!(said, Said::Answer(_))) {
            Some(Said::Answer(answer)) => answer,
            Some(_) | None => Bytes::new(),
        }
    }

    pub(crate) fn is_frozen_query(&self) -> bool {
        self.take_if(|said| *said == Said::Restored(Ok(()))).is_some()
    }

    pub(crate) fn is_waiting_query(&self) -> bool {
        self.take_if(|said| matches!(said, Said::State(_))).is_some()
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
        match self.expect(|said| matches!(said, Said::State(_))) {
            Some(Said::State(state)) => state,
            Some(_) | None => Bytes::new(),
        }
    }

    pub(crate) fn restored(&self) -> Result<(), RestoreError> {
        if let Some(Said::State(message)) = self.take_if(|said| matches!(said, Said::State(_))) {
            std::panic::resume_unwind(Box::new(String::from_utf8_lossy(&message).into_owned()));
        }
        self.outcome().map_or(Ok(()), |reason| Err(RestoreError(reason)))
    }

    fn outcome(&self) -> Option<String> {
        match self.expect(|said| matches!(said, Said::Restored(_))) {
            Some(Said::Restored(result)) => result.err(),
            Some(_) | None => None,
        }
    }

    fn take_if(&self, fits: impl FnOnce(&Said) -> bool) -> Option<Said> {
        self.said.borrow_mut().pop_front_if(|said| fits(said))
    }

    /// Takes the next value if it fits the call, and otherwise counts the call as missed.
    fn expect(&self, fits: impl FnOnce(&Said) -> bool) -> Option<Said> {
        let said = self.take_if(fits);
        if said.is_none() {
            self.missed.set(self.missed.get() + 1);
        }
        said
    }
}

impl Replay for Playback {
    fn change(&self) -> Bytes {
        self.answer()
    }

    fn verdict(&self) -> Result<(), Denial> {
        self.outcome().map_or(Ok(()), |reason| Err(Denial::new(reason)))
    }

    fn released(&self) -> Vec<u64> {
        envelope::decode::<Option<Vec<u64>>>(&self.answer()).flatten().unwrap_or_default()
    }
}
