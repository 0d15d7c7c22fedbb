//! The open transaction of a database: the [`Call`]s, such as commands, that it has applied but not committed yet.

use super::journal::{Call, Revision};
use crate::base::knobs::Knob;

/// Size of the calls, in bytes, at which the open transaction is committed. The simulator can lower it with a [`Knob`].
///
/// It is just below 1 MiB, because some storage engines round the size of a journal record up to a power of two.
const TRANSACTION_BYTES_MAX: usize = 960 * 1024;

/// Whether a commit must be synced to disk.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum SyncMode {
    /// Sync only if it is due anyway, for example because too many bytes are unsynced.
    IfDue,
    /// Always sync.
    Force,
}

impl SyncMode {
    pub(super) fn forced_if(must_sync: bool) -> SyncMode {
        if must_sync { SyncMode::Force } else { SyncMode::IfDue }
    }
}

/// The calls since the last commit. They become one record of the journal.
pub(super) struct OpenTransaction {
    /// Revision of the database before the first call.
    pub(super) start: Revision,
    pub(super) calls: Vec<Call>,
    /// Approximate encoded size of `calls`, in bytes.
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

    /// Returns whether the transaction has reached its size limit, and should be committed.
    pub(super) fn is_full(&self) -> bool {
        self.bytes >= Knob::BatchBytes.or(TRANSACTION_BYTES_MAX)
    }
}
