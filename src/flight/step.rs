//! The steps of a flight recording.

use serde::{Deserialize, Serialize};

use crate::base::time::Instant;
use crate::node::{Input, Said};

/// One step of a flight recording.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub enum Step {
    /// The node handled this input, at this time.
    Input(Instant, Input),
    /// The node handled a timeout, at this time.
    Timeout(Instant),
    /// The node produced an output with this digest.
    Output(Digest),
    /// The driver finished draining the node's outputs.
    Settled,
    /// The state machine returned this value to the node since the last `Settled`.
    Said(Said),
}

/// Digest of an output: the XXH3-64 hash of its encoding. The replay produces the output itself.
///
/// In replies, each payload is replaced by its hash before the encoding is hashed. In all other outputs, each payload
/// is replaced by its length.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Digest(pub(super) u64);
