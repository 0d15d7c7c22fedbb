//! The identity of a command in its session.

use serde::{Deserialize, Serialize};

use crate::base::id::LogIndex;

/// The session ID and sequence number by which a retried command is deduplicated.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Ticket {
    /// ID of the session.
    pub session: LogIndex,
    /// Sequence number of the command in its session. A retry uses the same number.
    pub number: u64,
    /// Sequence number below which the client has received all responses.
    pub oldest: u64,
}

impl Ticket {
    /// Sequence number of the empty command that ends a session. At feature level 3, that command only renews it.
    pub const END: u64 = u64::MAX;
}
