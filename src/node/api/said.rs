//! The form in which a [flight recording](crate::flight) keeps the return values of the state machine.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::base::payload;

/// A value that the state machine returned to its node, as captured by the flight recorder.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Said {
    /// The answer to a call.
    Answer(#[serde(serialize_with = "payload::plain")] Bytes),
    /// The initial state at bootstrap. The states of later snapshots are recorded as inputs.
    State(#[serde(serialize_with = "payload::plain")] Bytes),
    /// The success or the failure of a call.
    Restored(#[serde(serialize_with = "payload::result")] Result<(), String>),
}
