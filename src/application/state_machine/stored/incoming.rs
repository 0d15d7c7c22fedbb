//! The progress of a transfer to this node. [`receiver`](super::receiver) advances it.

use bytes::Bytes;

use super::journal::Revision;
use super::spool::Spool;

/// A transfer to this node.
#[derive(Default)]
pub(super) struct IncomingTransfer {
    /// Beginning of a chunk that arrives in fragments.
    pub(super) partial_chunk: Vec<u8>,
    /// Checksum that `partial_chunk` has once it is complete.
    pub(super) chunk_checksum: u64,
    /// The file beside the database in which a copy arrives. `None` if the data goes straight into the database.
    pub(super) spool: Option<Spool>,
    /// Whether to request a copy of the whole state, because the disk lacked the space for the missing calls.
    pub(super) prefers_full_copy: bool,
    /// `Some` while a copy is only being measured.
    pub(super) estimate: Option<SizeEstimate>,
    /// The revision for which an estimate has found that its rows fit on the disk if they replace the old ones in place.
    pub(super) in_place_revision: Option<Revision>,
    /// Disk space that the transfer lacks. `None` if there is no shortage.
    pub(super) missing_bytes: Option<u64>,
    /// Bytes of rows that had arrived when the space ran out. `missing_bytes` stays set until a retry gets as far.
    pub(super) failed_attempt_bytes: u64,
    /// Ticks until a transfer that ran out of space is retried.
    pub(super) backoff_ticks_left: u32,
    /// Whole length of the last backoff. The next backoff is twice as long.
    pub(super) last_backoff_ticks: u32,
}

/// A dry run of a copy whose rows do not fit beside the database.
///
/// Its chunks are counted and discarded, to see whether the rows would fit in place of the old ones.
pub(super) struct SizeEstimate {
    pub(super) revision: Revision,
    /// The key after which the next chunk begins.
    pub(super) after_key: Option<Bytes>,
    /// Size of the new rows so far.
    pub(super) new_rows_bytes: u64,
    pub(super) old_rows: OldRowsScan,
}

/// An incremental scan that measures the rows in the receiver's own database.
#[derive(Default)]
pub(super) struct OldRowsScan {
    /// Size of the rows scanned so far.
    pub(super) bytes: u64,
    /// The key after which the scan continues.
    pub(super) after_key: Option<Bytes>,
    pub(super) is_complete: bool,
}
