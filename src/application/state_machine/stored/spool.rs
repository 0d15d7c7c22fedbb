//! The spool: a file that buffers an incoming copy of the state, so that the database keeps its old state meanwhile.
//!
//! ```text
//!   state.copy       the source's database file, or chunks of rows, each with a length prefix of 8 bytes
//!   state.progress   what `state.copy` is a copy of, and how much of it is durable
//! ```
//!
//! A complete spool is read back and verified before it replaces the old state. The node can then install it even if the
//! source is gone.

use core::time::Duration;
use std::io;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::directory::Directory;
use super::journal::{Revision, UNKNOWN_TIME, decode_checksummed, encode_checksummed, len_u64};
use super::messages::{FileInfo, RowsChunk};
use crate::base::id::NodeId;
use crate::base::knobs::Knob;
use crate::base::primitives::to_usize;

pub(super) const COPY_FILE: &str = "state.copy";
const PROGRESS_FILE: &str = "state.progress";
const TEMPORARY_PROGRESS_FILE: &str = "state.progress.new";
/// Number of appended bytes after which the progress is saved. It bounds what a restart has to fetch again.
const UNSAVED_BYTES_MAX: usize = 16 * 1024 * 1024;
const LENGTH_PREFIX_BYTES: usize = 8;

/// What [`COPY_FILE`] contains.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub(super) enum SpoolContent {
    /// The rows up to and including this key. `None` before the first row.
    Rows(Option<Bytes>),
    /// The bytes of the source's database file.
    File(FileInfo),
}

/// An offset in [`COPY_FILE`], with a running checksum of the chunks before it.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Serialize)]
pub(super) struct Cursor {
    pub(super) offset: u64,
    checksum: u64,
}

impl Cursor {
    fn advance(&mut self, chunk: &[u8]) {
        self.offset += len_u64(chunk);
        self.checksum = xxh3_64_with_seed(chunk, self.checksum);
    }
}

/// The result of one step of verifying a complete spool.
pub(super) enum Verification {
    Unfinished,
    Intact,
    Damaged,
}

/// What a spool contains, and how far it is written and read. The serialized fields are the content of `state.progress`.
#[derive(Debug, Deserialize, Serialize)]
pub(super) struct Spool {
    /// Revision of the state that is being copied: the number and the hash of the calls that have produced it.
    pub(super) revision: Revision,
    /// Version of the state machine at that revision.
    pub(super) version: u16,
    /// Cluster time at that revision. Only a copy of rows sets it, because a database file has the time in its journal.
    pub(super) time: Duration,
    /// The node that sends the copy, or `None` for a backup.
    pub(super) source: Option<NodeId>,
    pub(super) content: SpoolContent,
    /// End of the chunks that have been appended.
    pub(super) end: Cursor,
    /// `None` until the last chunk arrives. Then, the revision of the Raft snapshot that the node had at that time.
    pub(super) completed_for_snapshot: Option<Revision>,
    /// Bytes that were appended since the progress was last saved.
    #[serde(skip)]
    unsaved_bytes: usize,
    /// End of the chunks that this process has read back to verify them.
    #[serde(skip)]
    verified: Cursor,
    /// End of the chunks that this process has read to install their rows in the database.
    #[serde(skip)]
    installed: Cursor,
}

impl Spool {
    /// Creates an empty spool, and deletes the files of any earlier one.
    pub(super) fn create(
        directory: &dyn Directory,
        revision: Revision,
        version: u16,
        source: Option<NodeId>,
        content: SpoolContent,
    ) -> io::Result<Spool> {
        Spool::remove(directory)?;
        directory.create(COPY_FILE)?;
        let start = Cursor::default();
        Ok(Spool {
            revision,
            version,
            time: UNKNOWN_TIME,
            source,
            content,
            end: start,
            completed_for_snapshot: None,
            unsaved_bytes: 0,
            verified: start,
            installed: start,
        })
    }

    /// Reads the progress that an earlier process has saved. Returns `None` if it is missing or corrupt.
    pub(super) fn load(directory: &dyn Directory) -> io::Result<Option<Spool>> {
        let Some(file_length) = directory.file_length(PROGRESS_FILE)? else { return Ok(None) };
        let whole_file = directory.read(PROGRESS_FILE, 0, to_usize(file_length))?;
        Ok(decode_checksummed(&whole_file))
    }

    pub(super) fn remove(directory: &dyn Directory) -> io::Result<()> {
        for name in [PROGRESS_FILE, TEMPORARY_PROGRESS_FILE, COPY_FILE] {
            directory.remove(name)?;
        }
        Ok(())
    }

    /// Returns the number of bytes that have been appended.
    pub(super) fn length(&self) -> u64 {
        self.end.offset
    }

    /// Returns whether the last chunk has arrived.
    pub(super) fn is_complete(&self) -> bool {
        self.completed_for_snapshot.is_some()
    }

    /// Returns whether [`COPY_FILE`] is at least as long as the saved progress says.
    pub(super) fn has_all_saved_bytes(&self, directory: &dyn Directory) -> io::Result<bool> {
        Ok(directory.file_length(COPY_FILE)?.is_some_and(|file_length| file_length >= self.end.offset))
    }

    /// Appends rows as one chunk, with a length prefix and a checksum.
    pub(super) fn append_rows(&mut self, directory: &dyn Directory, chunk: &RowsChunk) -> io::Result<()> {
        let encoded = encode_checksummed(chunk);
        let length_prefix = len_u64(&encoded).to_le_bytes();
        self.append_chunk(directory, &[length_prefix.as_slice(), &encoded].concat())?;
        self.content = SpoolContent::Rows(chunk.last_key());
        Ok(())
    }

    /// Appends bytes as they are. They are not durable until the progress is saved.
    pub(super) fn append_chunk(&mut self, directory: &dyn Directory, chunk: &[u8]) -> io::Result<()> {
        directory.write(COPY_FILE, self.end.offset, chunk)?;
        self.end.advance(chunk);
        self.unsaved_bytes += chunk.len();
        Ok(())
    }

    /// Syncs the copy and replaces the progress file atomically, if the spool is complete or has grown enough.
    pub(super) fn save_progress_if_due(&mut self, directory: &dyn Directory) -> io::Result<()> {
        // `Knob::or` returns the default, unless the simulator has lowered the limit.
        let is_due = self.is_complete() || self.unsaved_bytes >= Knob::UnsyncedBytes.or(UNSAVED_BYTES_MAX);
        if !is_due {
            return Ok(());
        }
        self.unsaved_bytes = 0;
        directory.sync(COPY_FILE)?;
        directory.create(TEMPORARY_PROGRESS_FILE)?;
        directory.write(TEMPORARY_PROGRESS_FILE, 0, &encode_checksummed(self))?;
        directory.sync(TEMPORARY_PROGRESS_FILE)?;
        directory.rename(TEMPORARY_PROGRESS_FILE, PROGRESS_FILE)
    }

    /// Reads the next chunk back. Once all are read, compares their checksum with that of the appended chunks.
    pub(super) fn verify_next_chunk(&mut self, directory: &dyn Directory) -> io::Result<Verification> {
        if self.verified.offset == self.end.offset {
            let checksums_match = self.verified.checksum == self.end.checksum;
            return Ok(if checksums_match { Verification::Intact } else { Verification::Damaged });
        }
        let Some(chunk) = self.read_chunk_at(directory, self.verified.offset)? else {
            return Ok(Verification::Damaged);
        };
        self.verified.advance(&chunk);
        Ok(Verification::Unfinished)
    }

    /// Reads the next chunk of rows to install, and moves past it. Returns `None` if it is damaged or none is left.
    pub(super) fn read_next_rows(&mut self, directory: &dyn Directory) -> io::Result<Option<RowsChunk>> {
        let Some(chunk) = self.read_chunk_at(directory, self.installed.offset)? else { return Ok(None) };
        self.installed.advance(&chunk);
        Ok(decode_checksummed(&chunk[LENGTH_PREFIX_BYTES..]))
    }

    /// Reads the chunk at `offset`, including any length prefix. Returns `None` if no whole chunk begins there.
    fn read_chunk_at(&self, directory: &dyn Directory, offset: u64) -> io::Result<Option<Vec<u8>>> {
        let remaining_bytes = to_usize(self.end.offset - offset);
        let chunk_length = match &self.content {
            SpoolContent::File(file) => to_usize(file.chunk_bytes).min(remaining_bytes),
            SpoolContent::Rows(_) => {
                let prefix = directory.read(COPY_FILE, offset, LENGTH_PREFIX_BYTES.min(remaining_bytes))?;
                let Ok(whole_prefix) = <[u8; LENGTH_PREFIX_BYTES]>::try_from(prefix) else { return Ok(None) };
                let rows_length = to_usize(u64::from_le_bytes(whole_prefix));
                // A corrupt prefix can have any value.
                rows_length.saturating_add(LENGTH_PREFIX_BYTES)
            }
        };
        if chunk_length == 0 || chunk_length > remaining_bytes {
            return Ok(None);
        }
        directory.read(COPY_FILE, offset, chunk_length).map(Some)
    }
}
