//! Captures the state machine's return values for the [flight recorder](crate::flight).

use std::cell::{Cell, RefCell};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::base::payload;

/// A value that the state machine returned to its node, as captured by the flight recorder.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[doc(hidden)]
pub enum Said {
    /// The answer to a command or a query.
    Answer(#[serde(serialize_with = "payload::plain")] Bytes),
    /// The initial state at bootstrap. The states of later snapshots are recorded as inputs. Where the result of a restore
    /// is expected, it is the message of a panic.
    State(#[serde(serialize_with = "payload::plain")] Bytes),
    /// The result of restoring a snapshot. Where an answer is expected, an error means that the call has failed, and
    /// success that a query was frozen.
    Restored(#[serde(serialize_with = "payload::result")] Result<(), String>),
}

impl Said {
    /// Converts the result of a call that may fail.
    pub(in crate::node) fn of(result: Result<Bytes, String>) -> Said {
        result.map_or_else(|text| Said::Restored(Err(text)), Said::Answer)
    }
}

/// Copies the answers of the state machine until the recorder takes them.
#[derive(Debug, Default)]
pub(in crate::node) struct StateMachineTap {
    /// Answers since the last call of `take_said`; `None` unless the node is recorded.
    pub(in crate::node) said: RefCell<Option<Vec<Said>>>,
    /// Whether a call of the state machine, whose panic the node does not catch, has not returned yet.
    pub(in crate::node) is_asked: Cell<bool>,
}

impl StateMachineTap {
    pub(in crate::node) fn note(&self, said: impl FnOnce() -> Said) {
        if let Some(all) = &mut *self.said.borrow_mut() {
            all.push(said());
        }
    }
}
