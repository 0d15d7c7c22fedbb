//! The progress of a transfer to this node. [`receiver`](super::receiver) has the steps.

use bytes::Bytes;

use super::journal::Revision;
use super::spool::Spool;

/// A transfer to this node.
#[derive(Default)]
pub(super) struct IncomingTransfer {
    /// Beginning of a chunk that arrives in fragments.
    pub(super) partial_chunk: Vec<u8>,
    /// Checksum of that whole chunk.
    pub(super) chunk_checksum: u64,
    pub(super) spool: Option<Spool>,
    /// Whether the missing calls have not fitted, so that a copy is tried.
    pub(super) prefers_full_copy: bool,
    pub(super) estimate: Option<SizeEstimate>,
    /// The revision whose rows fit, but only in place of the old ones.
    pub(super) in_place_revision: Option<Revision>,
    /// Disk space that the last chunk lacked.
    pub(super) missing_bytes: Option<u64>,
    /// Bytes of rows that had arrived when the space ran out. The shortage counts until another attempt gets further.
    pub(super) failed_attempt_bytes: u64,
    /// Ticks until a transfer that ran out of space is retried.
    pub(super) backoff_ticks_left: u32,
    /// Whole length of the last backoff. The next backoff is twice as long.
    pub(super) last_backoff_ticks: u32,
}

/// A copy of rows that has outgrown its spool. The rest is only counted, to see whether it fits in place of the old state.
pub(super) struct SizeEstimate {
    pub(super) revision: Revision,
    /// The key after which the next chunk begins.
    pub(super) after_key: Option<Bytes>,
    /// Size of the new rows so far.
    pub(super) bytes: u64,
    pub(super) old_rows: OldRowsScan,
}

/// The part of the receiver's own rows that an estimate has measured.
#[derive(Default)]
pub(super) struct OldRowsScan {
    pub(super) bytes: u64,
    /// The key after which the measurement continues.
    pub(super) after_key: Option<Bytes>,
    pub(super) is_complete: bool,
}
