//! The calls that a database has applied, but not committed yet.

use super::journal::{Call, Revision};
use crate::base::knobs::Knob;

/// Size of the calls after which the open transaction is committed, in bytes. Some engines round a record up to a power of
/// two, so it is a little less than one.
const TRANSACTION_BYTES_MAX: usize = 960 * 1024;

/// Whether a commit must be synced.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum SyncMode {
    /// Only if the engine has a reason of its own, such as too many unsynced bytes.
    IfDue,
    Force,
}

impl SyncMode {
    pub(super) fn forced_if(condition: bool) -> SyncMode {
        if condition { SyncMode::Force } else { SyncMode::IfDue }
    }
}

/// The calls since the last commit. They become one record of the journal.
pub(super) struct OpenTransaction {
    /// Revision before the first call.
    pub(super) start: Revision,
    pub(super) calls: Vec<Call>,
    /// Approximate size of the calls.
    pub(super) bytes: usize,
}

impl OpenTransaction {
    pub(super) fn new(start: Revision) -> OpenTransaction {
        OpenTransaction { start, calls: Vec::new(), bytes: 0 }
    }

    pub(super) fn push(&mut self, call: Call) {
        self.bytes += call.approximate_bytes();
        self.calls.push(call);
    }

    /// Returns whether it is large enough to be committed.
    pub(super) fn is_full(&self) -> bool {
        self.bytes >= Knob::BatchBytes.or(TRANSACTION_BYTES_MAX)
    }
}
