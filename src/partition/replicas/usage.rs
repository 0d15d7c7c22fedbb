//! Counts the disk space that the records of this process take, against the limit that its store has measured.

use serde::{Deserialize, Serialize};

use crate::base::primitives::to_u64;

/// Space that a batch takes on disk besides its records, at most, in bytes.
pub(super) const BATCH_OVERHEAD: u64 = 128;

/// Totals since the start of the process, in bytes.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
pub(super) struct Usage {
    pub(super) accepted: u64,
    /// The part of `accepted` that is durable.
    pub(super) written: u64,
    /// The part of `accepted` that replicas outside of the ISR have copied.
    pub(super) copied: u64,
    /// No further records are accepted from here on. `None` if the store does not measure its space.
    pub(super) limit: Option<u64>,
}

impl Usage {
    pub(super) fn accept(&mut self, length: usize, is_copy: bool) {
        let bytes = to_u64(length) + BATCH_OVERHEAD;
        self.accepted += bytes;
        if is_copy {
            self.copied += bytes;
        }
    }

    pub(super) fn is_at_limit(&self) -> bool {
        self.limit.is_some_and(|limit| self.accepted >= limit)
    }
}
