//! Replaces the state machine of a recorded node during a replay.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;

use bytes::Bytes;

use super::Step;
use crate::application::state_machine::{Frozen, Hashes, QueryContext, RestoreError, StateMachine};
use crate::base::id::LogIndex;
use crate::node::{Said, compat};

/// A stub state machine that returns the recorded answers in order, and empty answers after the last one.
#[derive(Debug, Default)]
#[doc(alias = "Stub")]
pub struct StandIn {
    said: RefCell<VecDeque<Said>>,
    missed: Cell<u64>,
}

impl StandIn {
    /// Creates a state machine from the answers in these steps.
    #[must_use]
    pub fn of(steps: &[Step]) -> StandIn {
        let said = steps.iter().filter_map(|step| match step {
            Step::Said(said) => Some(said.clone()),
            Step::Input(..) | Step::Timeout(_) | Step::Output(_) | Step::Settled => None,
        });
        StandIn { said: RefCell::new(said.collect()), missed: Cell::new(0) }
    }

    /// Returns the number of calls for which the recording had no answer.
    #[must_use]
    pub fn missed(&self) -> u64 {
        self.missed.get()
    }

    fn next<T>(&self, pick: impl FnOnce(&Said) -> Option<T>) -> Option<T> {
        let mut said = self.said.borrow_mut();
        let picked = said.front().and_then(pick);
        if picked.is_some() {
            said.pop_front();
        } else {
            self.missed.set(self.missed.get() + 1);
        }
        picked
    }

    fn result(&self) -> Result<(), String> {
        let result = |said: &Said| match said {
            Said::Restored(result) => Some(result.clone()),
            Said::Answer(_) | Said::State(_) => None,
        };
        self.next(result).unwrap_or(Ok(()))
    }

    /// Unwinds if the recorded call failed.
    fn answer(&self) -> Bytes {
        let failed = self.said.borrow_mut().pop_front_if(|said| matches!(said, Said::Restored(Err(_))));
        if let Some(Said::Restored(Err(text))) = failed {
            std::panic::resume_unwind(Box::new(text));
        }
        let answer = |said: &Said| match said {
            Said::Answer(answer) => Some(answer.clone()),
            Said::State(_) | Said::Restored(_) => None,
        };
        self.next(answer).unwrap_or_default()
    }
}

impl StateMachine for StandIn {
    fn apply(&mut self, _index: LogIndex, _command: &[u8]) -> Bytes {
        self.answer()
    }

    fn grows(&self, _command: &[u8]) -> bool {
        !self.answer().is_empty()
    }

    fn query(&self, _query: &[u8]) -> Bytes {
        self.answer()
    }

    /// Returns an empty answer for a query that was frozen, because the replay receives the recorded one as an input.
    fn freeze_query(&self, _context: &QueryContext, _query: &[u8]) -> Option<Frozen> {
        self.said.borrow_mut().pop_front_if(|said| *said == Said::Restored(Ok(()))).map(|_| self.freeze())
    }

    fn next_deadline(&self) -> Option<core::time::Duration> {
        compat::decode(&self.answer()).unwrap_or_default()
    }

    fn recorded_change(&self) -> Option<Bytes> {
        Some(self.answer())
    }

    fn snapshot(&self) -> Bytes {
        let state = |said: &Said| match said {
            Said::State(state) => Some(state.clone()),
            Said::Answer(_) | Said::Restored(_) => None,
        };
        self.next(state).unwrap_or_default()
    }

    /// Returns an empty state, because the replay receives the recorded snapshot as an input.
    fn freeze(&self) -> Frozen {
        Frozen::new(Bytes::new)
    }

    fn restore(&mut self, _snapshot: &[u8]) -> Result<(), RestoreError> {
        let panicked = self.said.borrow_mut().pop_front_if(|said| matches!(said, Said::State(_)));
        if let Some(Said::State(text)) = panicked {
            std::panic::resume_unwind(Box::new(String::from_utf8_lossy(&text).into_owned()));
        }
        self.result().map_err(RestoreError)
    }

    fn recorded_verdict(&self) -> Option<Result<(), String>> {
        Some(self.result())
    }

    fn recorded_hashes(&self) -> Option<Hashes> {
        Some(compat::decode(&self.answer()).unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::application::state_machine::catch_panic;

    #[test]
    fn recorded_query_panic_is_replayed_with_its_message() {
        let said = [Said::Restored(Err("out of bounds".to_owned())), Said::Answer("next".into())];
        let stand_in = StandIn::of(&said.map(Step::Said));
        let query = || catch_panic(|| stand_in.query(b""));
        assert_eq!([query(), query()], [Err("out of bounds".to_owned()), Ok("next".into())]);
    }
}
