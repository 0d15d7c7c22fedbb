//! Lets a simulated client check the result of a call against the reference model.
//!
//! The model replays the committed log, and has one [`State`] for each log index. A *claim* says that a result matches at
//! least one of the states that the call can have seen.

use core::fmt::Debug;
use core::panic::Location;
use std::sync::Arc;

use super::actor::{Actor, WorkloadEvent};
use crate::cluster::checkers::{Claim, Rule, State, When};

impl Actor {
    /// Returns the states that a linearizable call can see if it begins now: those from the commit index until it returns.
    pub(super) fn linearization_window(&self) -> When {
        When::Since(self.progress().commit_index)
    }

    /// Claims that one of the states in `window` explains a result. The checkers report a violation if none does.
    ///
    /// `explains_result` checks the result against one state, and returns `None` if the model does not know enough about that state.
    #[track_caller]
    pub(super) fn check_against_model<T: Debug + Send + Sync + 'static>(
        &self,
        window: When,
        result: T,
        explains_result: impl Fn(&T, &State) -> Option<bool> + Send + Sync + 'static,
    ) {
        let description = self.describe(&result);
        let holds = Arc::new(move |state: &State| explains_result(&result, state));
        self.report(WorkloadEvent::Claimed(Claim { when: window, description, holds }));
    }

    /// Reports `result` as a violation unless `is_valid`. This is for conditions that do not depend on the model's state.
    #[track_caller]
    pub(super) fn check_result(&self, is_valid: bool, result: impl Debug) {
        if !is_valid {
            self.report_violation(Rule::Model, self.describe(&result));
        }
    }

    /// Describes a result for a violation. The location is that of the check, which follows the call in the source.
    #[track_caller]
    fn describe(&self, result: &dyn Debug) -> String {
        format!("at {} ms, the call before {} has returned {result:?}", self.now_ms(), Location::caller())
    }
}
