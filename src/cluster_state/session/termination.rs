//! The log entry with which an operator ends sessions.

use serde::{Deserialize, Serialize};

use crate::base::id::LogIndex;

/// When the locks and keys of a session that an operator has ended are released.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub enum Release {
    /// When the rest of its lifetime (TTL) is over. Its client has stopped relying on it by then.
    AtExpiry,
    /// At once. A holder that still runs can then work beside the next one.
    UnsafeImmediate,
}

/// The log entry with which an operator ends sessions. It is idempotent.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Termination {
    /// IDs of the sessions.
    pub sessions: Vec<LogIndex>,
    /// When they leave the table.
    pub release: Release,
}
