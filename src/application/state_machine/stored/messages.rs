//! The messages of a state transfer. A node that lacks a revision pulls it from another node, one chunk at a time.
//!
//! A [`Call`] is one change of the state, and the *journal* keeps the latest calls. A [`Revision`] identifies the state after
//! some number of calls. A *view* is a read-only snapshot of the database.
//!
//! ```text
//!   The receiver has                                  The source sends
//!   a revision that is in the source's journal        the next calls
//!   a part of a view that the source has kept open    the next chunk of that view
//!   anything else                                     the first chunk of a new view, which it keeps open
//! ```
//!
//! A request says what the receiver has, and a chunk says what it follows. So lost, repeated and reordered messages do
//! no harm, and either side can stop at any time.
//!
//! Release 0.1.3 knows only requests of format 1, and neither [`Chunk::VersionedRows`] nor [`Chunk::File`]. A request of
//! format 2 also names the receiver's [`CopyMethod`].

use core::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::database::CopyMethod;
use super::journal::{
    Call, Revision, decode_checksummed, decode_checksummed_in_format, encode_checksummed,
    encode_checksummed_in_format,
};

/// Format of a request that is followed by the receiver's [`CopyMethod`].
const FORMAT_WITH_METHOD: u8 = 2;

/// What the receiver has.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub(super) enum ReceiverState {
    /// No state to build on, so it needs a whole copy.
    Nothing,
    /// The whole state at this revision.
    Complete(Revision),
    /// A partial copy: the revision that is being copied, and the key of the last row that has arrived, if any has.
    Rows(Revision, Option<Bytes>),
    /// The first `length` bytes of the file with this [ID](FileInfo::id).
    File { id: u64, length: u64 },
    /// No space for the state, so the source need not keep anything.
    OutOfSpace,
}

/// A receiver's request for the next chunk, or for the next fragment of one.
#[derive(Debug, Deserialize, Serialize)]
pub(super) struct Request {
    pub(super) receiver_state: ReceiverState,
    /// The [`call_count`](Revision::call_count) of the revision that the receiver needs.
    pub(super) needed_call_count: u64,
    /// Lowest version of the state machine that the receiver's binary supports.
    pub(super) lowest_version: u16,
    /// Offset of the requested fragment in its chunk: the number of bytes of that chunk that have arrived.
    pub(super) offset: usize,
    /// The receiver's copy method, which follows the encoded request in format 2. `None` in format 1.
    #[serde(skip)]
    pub(super) method: Option<CopyMethod>,
}

impl Request {
    pub(super) fn encode(&self) -> Bytes {
        match self.method {
            Some(method) => encode_checksummed_in_format(FORMAT_WITH_METHOD, &(self, method)).into(),
            None => encode_checksummed(self).into(),
        }
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Request> {
        match decode_checksummed_in_format::<(Request, CopyMethod)>(FORMAT_WITH_METHOD, bytes) {
            Some((request, method)) => Some(Request { method: Some(method), ..request }),
            // The request has format 1, or is corrupt.
            None => decode_checksummed(bytes),
        }
    }
}

/// The source's answer to a request.
#[derive(Debug, Deserialize, Serialize)]
pub(super) enum Chunk {
    /// The source has nothing to offer yet.
    Nothing,
    /// The calls after the revision `start`.
    Calls {
        start: Revision,
        calls: Vec<Call>,
    },
    /// Rows for a request of format 1.
    Rows(RowsChunk),
    /// Rows, with the version of the state machine and the cluster time at the last call of their revision.
    VersionedRows {
        version: u16,
        time: Duration,
        rows: RowsChunk,
    },
    File(FileChunk),
}

/// Pairs of a key and its value.
pub(super) type Rows = Vec<(Bytes, Bytes)>;

/// Consecutive rows of the state at `revision`.
#[derive(Debug, Deserialize, Serialize)]
pub(super) struct RowsChunk {
    pub(super) revision: Revision,
    /// The last key of the previous chunk, or `None` in the first chunk.
    pub(super) after_key: Option<Bytes>,
    pub(super) rows: Rows,
    /// Whether this chunk completes the copy.
    pub(super) is_last: bool,
}

impl RowsChunk {
    /// Returns the last key of the copy so far, after which the next chunk begins.
    pub(super) fn last_key(&self) -> Option<Bytes> {
        let last_key = match self.rows.last() {
            Some((key, _)) => Some(key),
            None => self.after_key.as_ref(),
        };
        // Copy the bytes, so that the key does not keep the whole chunk in memory.
        last_key.map(|key| Bytes::copy_from_slice(key))
    }
}

/// The bytes at `offset` of a database that is copied as a file.
#[derive(Debug, Deserialize, Serialize)]
pub(super) struct FileChunk {
    pub(super) revision: Revision,
    /// Version of the state machine at that revision.
    pub(super) version: u16,
    pub(super) file: FileInfo,
    pub(super) offset: u64,
    pub(super) bytes: Bytes,
}

/// Describes the file of one view. Two views of the same revision can differ in their bytes.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Serialize)]
pub(super) struct FileInfo {
    /// Random number that the source has given to this copy.
    pub(super) id: u64,
    /// Length of the whole file in bytes.
    pub(super) length: u64,
    /// Length of each chunk but the last.
    pub(super) chunk_bytes: u64,
}

/// A part of an encoded chunk. A chunk has several fragments only if one row or call is too large for a message.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct Fragment {
    /// Checksum of the whole chunk.
    pub(super) checksum: u64,
    /// Offset of `bytes` in the encoded chunk.
    pub(super) offset: usize,
    pub(super) bytes: Bytes,
}
