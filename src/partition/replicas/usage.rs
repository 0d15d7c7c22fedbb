//! Counts the disk space that the records of this process take, against the limit that its store has measured.

use serde::{Deserialize, Serialize};

use crate::base::primitives::to_u64;

/// Space that a batch takes on disk besides its records, at most, in bytes.
pub(super) const BATCH_DISK_OVERHEAD_BYTES: u64 = 128;

/// Totals since the start of the process, in bytes.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
pub(super) struct Usage {
    pub(super) accepted_bytes: u64,
    /// The part of `accepted_bytes` that is durable.
    pub(super) written_bytes: u64,
    /// The part of `accepted_bytes` that replicas outside of the ISR have copied.
    pub(super) catch_up_bytes: u64,
    /// Records are rejected once `accepted_bytes` reaches this. `None` if the store does not measure its space.
    pub(super) accepted_bytes_max: Option<u64>,
}

impl Usage {
    pub(super) fn count_accepted(&mut self, record_bytes: usize, is_catching_up: bool) {
        let bytes = to_u64(record_bytes) + BATCH_DISK_OVERHEAD_BYTES;
        self.accepted_bytes += bytes;
        if is_catching_up {
            self.catch_up_bytes += bytes;
        }
    }

    pub(super) fn is_at_byte_limit(&self) -> bool {
        self.accepted_bytes_max.is_some_and(|limit| self.accepted_bytes >= limit)
    }
}
