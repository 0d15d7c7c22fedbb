//! The spool: a copy that arrives in a file beside the database, so that the old state stays whole meanwhile.
//!
//! ```text
//!   state.copy       the engine's own file, or chunks of rows, each after its length in 8 bytes
//!   state.progress   what the file is a copy of, and how much of it is durable
//! ```
//!
//! A complete spool is read back before it replaces anything. From then on, the node needs no source to get a whole state.

use core::time::Duration;
use std::io;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::directory::Directory;
use super::journal::{Revision, decode_checksummed, encode_checksummed, len_u64};
use super::messages::{FileInfo, RowsChunk};
use crate::base::id::NodeId;
use crate::base::knobs::Knob;
use crate::base::primitives::to_usize;

pub(super) const COPY_FILE: &str = "state.copy";
const PROGRESS_FILE: &str = "state.progress";
const TEMPORARY_PROGRESS_FILE: &str = "state.progress.new";
/// Bytes after which the progress is saved. A restart fetches at most so many again.
const UNSAVED_BYTES_MAX: usize = 16 * 1024 * 1024;
const LENGTH_PREFIX_BYTES: usize = 8;

#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub(super) enum SpoolContent {
    /// The rows up to and including this key. `None` before the first row.
    Rows(Option<Bytes>),
    File(FileInfo),
}

/// A position in the file, with a hash chain over the chunks before it.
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

/// How far a complete spool has been read back.
pub(super) enum Verification {
    Unfinished,
    Intact,
    Damaged,
}

/// The progress of a spool. Its encoding is the content of `state.progress`.
#[derive(Debug, Deserialize, Serialize)]
pub(super) struct Spool {
    /// Revision of the state that is being copied.
    pub(super) revision: Revision,
    /// Version of the state machine at that revision.
    pub(super) version: u16,
    /// Cluster time of a copy of rows. A file has its own in its journal.
    pub(super) time: Duration,
    /// The node that sends the copy, or `None` for a backup.
    pub(super) source: Option<NodeId>,
    pub(super) content: SpoolContent,
    /// End of the chunks that have been appended.
    pub(super) end: Cursor,
    /// The revision of the node's snapshot when the last chunk arrived. `None` while the spool is incomplete.
    pub(super) completed_for_snapshot: Option<Revision>,
    /// Bytes that were appended since the progress was last saved.
    #[serde(skip)]
    unsaved_bytes: usize,
    /// End of the chunks that this process has read back.
    #[serde(skip)]
    verified: Cursor,
    /// End of the rows that this process has passed on to the database.
    #[serde(skip)]
    installed: Cursor,
}

impl Spool {
    /// Begins a spool in place of any other.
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
            time: Duration::ZERO,
            source,
            content,
            end: start,
            completed_for_snapshot: None,
            unsaved_bytes: 0,
            verified: start,
            installed: start,
        })
    }

    /// Reads the progress of an earlier process.
    pub(super) fn load(directory: &dyn Directory) -> io::Result<Option<Spool>> {
        let Some(file_length) = directory.length(PROGRESS_FILE)? else { return Ok(None) };
        Ok(decode_checksummed(&directory.read(PROGRESS_FILE, 0, to_usize(file_length))?))
    }

    pub(super) fn remove(directory: &dyn Directory) -> io::Result<()> {
        [PROGRESS_FILE, TEMPORARY_PROGRESS_FILE, COPY_FILE]
            .into_iter()
            .try_for_each(|name| directory.remove(name))
    }

    /// Returns the number of bytes that have been appended.
    pub(super) fn length(&self) -> u64 {
        self.end.offset
    }

    /// Returns whether the last chunk has arrived.
    pub(super) fn is_complete(&self) -> bool {
        self.completed_for_snapshot.is_some()
    }

    /// Returns whether the file has everything that the progress claims.
    pub(super) fn has_all_saved_bytes(&self, directory: &dyn Directory) -> io::Result<bool> {
        Ok(directory.length(COPY_FILE)?.is_some_and(|file_length| file_length >= self.end.offset))
    }

    pub(super) fn append_rows(&mut self, directory: &dyn Directory, chunk: &RowsChunk) -> io::Result<()> {
        let encoded = encode_checksummed(chunk);
        self.append_chunk(directory, &[&len_u64(&encoded).to_le_bytes()[..], &encoded].concat())?;
        self.content = SpoolContent::Rows(chunk.last_key());
        Ok(())
    }

    pub(super) fn append_chunk(&mut self, directory: &dyn Directory, chunk: &[u8]) -> io::Result<()> {
        directory.write(COPY_FILE, self.end.offset, chunk)?;
        self.end.advance(chunk);
        self.unsaved_bytes += chunk.len();
        Ok(())
    }

    /// Saves the progress, if the spool is complete or has grown enough.
    pub(super) fn save_progress_if_due(&mut self, directory: &dyn Directory) -> io::Result<()> {
        if !self.is_complete() && self.unsaved_bytes < Knob::UnsyncedBytes.or(UNSAVED_BYTES_MAX) {
            return Ok(());
        }
        self.unsaved_bytes = 0;
        directory.sync(COPY_FILE)?;
        directory.create(TEMPORARY_PROGRESS_FILE)?;
        directory.write(TEMPORARY_PROGRESS_FILE, 0, &encode_checksummed(self))?;
        directory.sync(TEMPORARY_PROGRESS_FILE)?;
        directory.rename(TEMPORARY_PROGRESS_FILE, PROGRESS_FILE)
    }

    /// Reads the next chunk back.
    pub(super) fn verify_next_chunk(&mut self, directory: &dyn Directory) -> io::Result<Verification> {
        if self.verified.offset == self.end.offset {
            return Ok(if self.verified == self.end { Verification::Intact } else { Verification::Damaged });
        }
        let Some(chunk) = self.read_chunk_at(directory, self.verified.offset)? else {
            return Ok(Verification::Damaged);
        };
        self.verified.advance(&chunk);
        Ok(Verification::Unfinished)
    }

    /// Reads the next rows. Returns `None` if they are damaged.
    pub(super) fn read_next_rows(&mut self, directory: &dyn Directory) -> io::Result<Option<RowsChunk>> {
        let Some(chunk) = self.read_chunk_at(directory, self.installed.offset)? else { return Ok(None) };
        self.installed.advance(&chunk);
        Ok(decode_checksummed(&chunk[LENGTH_PREFIX_BYTES..]))
    }

    /// Returns `None` if no chunk fits between this offset and the end.
    fn read_chunk_at(&self, directory: &dyn Directory, offset: u64) -> io::Result<Option<Vec<u8>>> {
        let remaining_bytes = to_usize(self.end.offset - offset);
        let chunk_length = match &self.content {
            SpoolContent::File(file) => to_usize(file.chunk_bytes).min(remaining_bytes),
            SpoolContent::Rows(_) => {
                let prefix_bytes =
                    directory.read(COPY_FILE, offset, LENGTH_PREFIX_BYTES.min(remaining_bytes))?;
                let Ok(length_prefix) = <[u8; LENGTH_PREFIX_BYTES]>::try_from(prefix_bytes) else {
                    return Ok(None);
                };
                to_usize(u64::from_le_bytes(length_prefix)).saturating_add(LENGTH_PREFIX_BYTES)
            }
        };
        if chunk_length == 0 || chunk_length > remaining_bytes {
            return Ok(None);
        }
        directory.read(COPY_FILE, offset, chunk_length).map(Some)
    }
}
