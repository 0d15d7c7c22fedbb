//! The messages of a state transfer. A node that lacks a revision pulls it from another node, one chunk at a time.
//!
//! ```text
//!   request: what I have ─►  source: its journal contains that    ─► the next calls
//!                                    it does not                  ─► the first chunk of a view, which it keeps
//!                                    it has the view being copied ─► the next chunk
//! ```
//!
//! A request says where the receiver stands, and a chunk says where it continues. So lost, repeated and reordered messages do
//! no harm, and either side can stop at any time.
//!
//! Release 0.1.3 knows only requests of format 1, and the variants that answer them. A request of format 2 also names the
//! receiver's [`CopyMethod`].

use core::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::database::CopyMethod;
use super::journal::{
    Call, Revision, decode_checksummed, decode_checksummed_as, encode_checksummed, encode_checksummed_as,
};

/// Format of a request that is followed by the receiver's [`CopyMethod`].
const FORMAT_WITH_METHOD: u8 = 2;

/// What the receiver has.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub(super) enum ReceiverState {
    Nothing,
    Complete(Revision),
    /// The rows of this revision, up to a key.
    Rows(Revision, Option<Bytes>),
    /// The beginning of the file with this ID.
    File {
        id: u64,
        length: u64,
    },
    /// No space for the state, so the source need not keep anything.
    OutOfSpace,
}

#[derive(Debug, Deserialize, Serialize)]
pub(super) struct Request {
    pub(super) receiver_state: ReceiverState,
    /// Number of calls in the revision that the receiver needs.
    pub(super) needed_call_count: u64,
    /// Lowest version of the state machine that the receiver's binary supports.
    pub(super) lowest_version: u16,
    /// Number of bytes of the next chunk that have arrived.
    pub(super) offset: usize,
    /// The receiver's copy method, which follows the encoded request in format 2. `None` in format 1.
    #[serde(skip)]
    pub(super) method: Option<CopyMethod>,
}

impl Request {
    pub(super) fn encode(&self) -> Bytes {
        match self.method {
            Some(method) => encode_checksummed_as(FORMAT_WITH_METHOD, &(self, method)).into(),
            None => encode_checksummed(self).into(),
        }
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Request> {
        match decode_checksummed_as(FORMAT_WITH_METHOD, bytes) {
            Some((request, method)) => Some(Request { method: Some(method), ..request }),
            None => decode_checksummed(bytes),
        }
    }
}

#[derive(Debug, Deserialize, Serialize)]
pub(super) enum Chunk {
    /// The source has nothing to offer yet.
    Nothing,
    Calls {
        start: Revision,
        calls: Vec<Call>,
    },
    Rows(RowsChunk),
    /// Rows with the version and the cluster time of their last call.
    VersionedRows {
        version: u16,
        time: Duration,
        rows: RowsChunk,
    },
    File(FileChunk),
}

/// Keys and their values.
pub(super) type Rows = Vec<(Bytes, Bytes)>;

#[derive(Debug, Deserialize, Serialize)]
pub(super) struct RowsChunk {
    pub(super) revision: Revision,
    /// The last key of the previous chunk, or `None` in the first chunk.
    pub(super) after_key: Option<Bytes>,
    pub(super) rows: Rows,
    pub(super) is_last: bool,
}

impl RowsChunk {
    /// Returns the key after which the next chunk begins.
    pub(super) fn last_key(&self) -> Option<Bytes> {
        let key = match self.rows.last() {
            Some((key, _)) => key,
            None => self.after_key.as_ref()?,
        };
        // A copy, so that the key does not keep the whole chunk in memory.
        Some(Bytes::copy_from_slice(key))
    }
}

#[derive(Debug, Deserialize, Serialize)]
pub(super) struct FileChunk {
    pub(super) revision: Revision,
    pub(super) version: u16,
    pub(super) file: FileInfo,
    pub(super) offset: u64,
    pub(super) bytes: Bytes,
}

/// The file of one view. Two views of the same revision can differ in their bytes.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Serialize)]
pub(super) struct FileInfo {
    /// Random number that the source has given to this copy.
    pub(super) id: u64,
    /// Length of the whole file in bytes.
    pub(super) length: u64,
    /// Length of each chunk but the last.
    pub(super) chunk_bytes: u64,
}

/// A part of an encoded chunk. There are several only if one row or call is too large for a message.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct Fragment {
    /// Checksum of the whole chunk.
    pub(super) checksum: u64,
    pub(super) offset: usize,
    pub(super) bytes: Bytes,
}
