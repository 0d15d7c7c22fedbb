//! Replaces the state machine of a recorded node during a replay.

use core::time::Duration;

use bytes::Bytes;

use super::step::Step;
use crate::application::state_machine::{Frozen, Hashes, QueryContext, Replay, RestoreError, StateMachine};
use crate::base::id::LogIndex;
use crate::node::compat::said::Playback;

/// A stub state machine that returns the recorded values in order, and empty answers after the last one.
// Each call on the `Playback` consumes the next recorded value.
#[derive(Debug, Default)]
#[doc(alias = "Stub")]
pub struct StandIn(Playback);

impl StandIn {
    /// Creates a stub from the state machine's return values in these steps.
    #[must_use]
    pub fn of(steps: &[Step]) -> StandIn {
        let return_values = steps.iter().filter_map(|step| match step {
            Step::Said(return_value) => Some(return_value.clone()),
            Step::Input(..) | Step::Timeout(_) | Step::Output(_) | Step::Settled => None,
        });
        StandIn(Playback::new(return_values.collect()))
    }

    /// Returns the number of calls for which the recording had no return value.
    #[must_use]
    pub fn missed(&self) -> u64 {
        self.0.missed_call_count()
    }
}

impl StateMachine for StandIn {
    fn apply(&mut self, _index: LogIndex, _command: &[u8]) -> Bytes {
        self.0.take_answer()
    }

    /// Returns whether the recorded command made the state larger.
    fn grows(&self, _command: &[u8]) -> bool {
        self.0.take_grows()
    }

    fn query(&self, _query: &[u8]) -> Bytes {
        self.0.take_answer()
    }

    /// Returns an empty job if the recorded query ran in the background, on a frozen copy of the state. The replay receives
    /// the real answer as an input.
    fn freeze_query(&self, _context: &QueryContext, _query: &[u8]) -> Option<Frozen> {
        self.0.take_frozen_query().then(|| self.freeze())
    }

    fn next_deadline(&self) -> Option<Duration> {
        self.0.take_deadline()
    }

    /// Returns an empty key prefix if the recorded query waited for a change. The real prefix is not needed, because the
    /// recording lists the queries that each change has woken.
    fn waits_for(&self, _query: &[u8]) -> Option<Bytes> {
        self.0.take_waiting_query().then(Bytes::new)
    }

    /// Returns the initial state of the recorded state machine.
    fn snapshot(&self) -> Bytes {
        self.0.take_initial_state()
    }

    /// Returns a job that builds an empty snapshot, because the replay receives the recorded snapshot as an input.
    fn freeze(&self) -> Frozen {
        Frozen::new(Bytes::new)
    }

    /// Returns the result of the recorded restore.
    fn restore(&mut self, _snapshot: &[u8]) -> Result<(), RestoreError> {
        self.0.take_restore_result()
    }

    /// Returns the source of the recorded results that no other method of this trait returns.
    fn replay(&self) -> Option<&dyn Replay> {
        Some(&self.0)
    }

    /// Returns the state hashes of the recorded divergence check.
    fn recorded_hashes(&self) -> Option<Hashes> {
        Some(self.0.take_hashes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::application::state_machine::{CallError, catch_panic};
    use crate::node::Said;

    #[test]
    fn recorded_query_panic_is_replayed_with_its_message() {
        let said = [Said::Restored(Err("out of bounds".to_owned())), Said::Answer("next".into())];
        let stand_in = StandIn::of(&said.map(Step::Said));
        let query = || catch_panic(|| stand_in.query(b""));
        assert_eq!([query(), query()], [Err(CallError::new("out of bounds")), Ok("next".into())]);
    }
}
