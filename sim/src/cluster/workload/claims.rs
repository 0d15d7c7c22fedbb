//! Lets a program state what the result of a call implies.

use core::fmt::Debug;
use core::panic::Location;
use std::sync::Arc;

use super::actor::{Actor, WorkloadEvent};
use crate::cluster::checkers::{Claim, Rule, State, When};

impl Actor {
    /// Returns the states that can explain a linearizable call which begins now.
    pub(super) fn linearization_window(&self) -> When {
        When::Since(self.progress().commit_index)
    }

    /// Asks the model whether one of its states in `when` explains a result.
    ///
    /// `explains_result` checks the result against one state, and returns `None` if the model does not know enough about that state.
    #[track_caller]
    pub(super) fn claim<T: Debug + Send + Sync + 'static>(
        &self,
        when: When,
        result: T,
        explains_result: impl Fn(&T, &State) -> Option<bool> + Send + Sync + 'static,
    ) {
        let description = self.describe(&result);
        let explains_result = Arc::new(move |state: &State| explains_result(&result, state));
        self.report(WorkloadEvent::Claimed(Claim { when, description, holds: explains_result }));
    }

    /// Checks something that is true of a result in every state.
    #[track_caller]
    pub(super) fn require(&self, is_valid: bool, result: impl Debug) {
        if !is_valid {
            self.report_violation(Rule::Model, self.describe(&result));
        }
    }

    #[track_caller]
    fn describe(&self, result: &dyn Debug) -> String {
        format!(
            "at {} ms, the call before {} has returned {result:?}",
            self.millis_elapsed(),
            Location::caller()
        )
    }
}
