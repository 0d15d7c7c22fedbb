//! Captures the state machine's return values for the [flight recorder](crate::flight).

use std::cell::{Cell, RefCell};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::extension::encode;
use crate::payload;
use crate::state_machine::{Hashes, RestoreError};

/// A value that the state machine returned to its node, as captured by the flight recorder.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[doc(hidden)]
pub enum Said {
    /// The answer to a command or a query.
    Answer(#[serde(serialize_with = "payload::plain")] Bytes),
    /// The initial state at bootstrap. The states of later snapshots are recorded as inputs.
    State(#[serde(serialize_with = "payload::plain")] Bytes),
    /// The result of restoring a snapshot. An error where an answer is expected means that a query panicked.
    Restored(#[serde(serialize_with = "payload::result")] Result<(), String>),
}

/// Copies the answers of the state machine until the recorder takes them.
#[derive(Debug, Default)]
pub(super) struct StateMachineTap {
    /// Answers since the last call of `take_said`; `None` unless the node is recorded.
    pub(super) said: RefCell<Option<Vec<Said>>>,
    /// Whether a call of the state machine has not returned yet.
    pub(super) is_asked: Cell<bool>,
}

impl StateMachineTap {
    /// Notes that the state machine is about to be called.
    pub(super) fn asks(&self) {
        self.is_asked.set(true);
    }

    /// Notes that the state machine has returned without an answer.
    pub(super) fn returns(&self) {
        self.is_asked.set(false);
    }

    fn note(&self, said: impl FnOnce() -> Said) {
        self.is_asked.set(false);
        if let Some(all) = &mut *self.said.borrow_mut() {
            all.push(said());
        }
    }

    pub(super) fn answer(&self, answer: &Bytes) {
        self.note(|| Said::Answer(answer.clone()));
    }

    pub(super) fn panicked(&self, text: &str) {
        self.note(|| Said::Restored(Err(text.to_owned())));
    }

    pub(super) fn state(&self, state: &Bytes) {
        self.note(|| Said::State(state.clone()));
    }

    /// Notes the hashes for a comparison with other nodes: those of a disguised recording would be others.
    pub(super) fn hashes(&self, hashes: Hashes) {
        self.note(|| Said::Answer(encode(&hashes)));
    }

    pub(super) fn restored(&self, result: &Result<(), RestoreError>) {
        self.note(|| Said::Restored(result.clone().map_err(|error| error.0)));
    }
}
