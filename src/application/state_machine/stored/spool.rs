//! The spool: a copy that arrives in a file beside the database, so that the old state stays whole meanwhile.
//!
//! ```text
//!   state.copy       the engine's own file, or pieces of rows, each after its length in 8 bytes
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
use super::journal::{Revision, length_of, seal, unseal};
use super::messages::{FileId, RowsPiece};
use crate::base::id::NodeId;
use crate::base::knobs::Knob;
use crate::base::primitives::to_usize;

pub(super) const COPY: &str = "state.copy";
const PROGRESS: &str = "state.progress";
const NEXT_PROGRESS: &str = "state.progress.new";
/// Bytes after which the progress is saved. A restart fetches at most so many again.
const UNSAVED_BYTES: usize = 16 * 1024 * 1024;
const LENGTH_BYTES: usize = 8;

#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub(super) enum Content {
    /// The rows up to this key.
    Rows(Option<Bytes>),
    File(FileId),
}

/// A position in the file, with a hash chain over the pieces before it.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Serialize)]
pub(super) struct Cursor {
    pub(super) offset: u64,
    checksum: u64,
}

impl Cursor {
    fn pass(&mut self, piece: &[u8]) {
        self.offset += length_of(piece);
        self.checksum = xxh3_64_with_seed(piece, self.checksum);
    }
}

/// How far a complete spool has been read back.
pub(super) enum Verification {
    Unfinished,
    Intact,
    Damaged,
}

#[derive(Debug, Deserialize, Serialize)]
pub(super) struct Spool {
    pub(super) of: Revision,
    pub(super) version: u16,
    /// Cluster time of a copy of rows. A file has its own in its journal.
    pub(super) time: Duration,
    pub(super) source: Option<NodeId>,
    pub(super) content: Content,
    pub(super) end: Cursor,
    /// Once it is complete, the revision of the node's snapshot.
    pub(super) completed_for: Option<Revision>,
    #[serde(skip)]
    unsaved: usize,
    #[serde(skip)]
    verified: Cursor,
    /// End of the rows that this process has taken.
    #[serde(skip)]
    taken: Cursor,
}

impl Spool {
    /// Begins a spool in place of any other.
    pub(super) fn create(
        directory: &dyn Directory,
        of: Revision,
        version: u16,
        source: Option<NodeId>,
        content: Content,
    ) -> io::Result<Spool> {
        Spool::remove(directory)?;
        directory.create(COPY)?;
        let start = Cursor::default();
        Ok(Spool {
            of,
            version,
            time: Duration::ZERO,
            source,
            content,
            end: start,
            completed_for: None,
            unsaved: 0,
            verified: start,
            taken: start,
        })
    }

    /// Reads the progress of an earlier process.
    pub(super) fn load(directory: &dyn Directory) -> io::Result<Option<Spool>> {
        let Some(length) = directory.length(PROGRESS)? else { return Ok(None) };
        Ok(unseal(&directory.read(PROGRESS, 0, to_usize(length))?))
    }

    pub(super) fn remove(directory: &dyn Directory) -> io::Result<()> {
        [PROGRESS, NEXT_PROGRESS, COPY].into_iter().try_for_each(|name| directory.remove(name))
    }

    /// Returns whether the file has everything that the progress claims.
    pub(super) fn exists(&self, directory: &dyn Directory) -> io::Result<bool> {
        Ok(directory.length(COPY)?.is_some_and(|length| length >= self.end.offset))
    }

    pub(super) fn append_rows(&mut self, directory: &dyn Directory, piece: &RowsPiece) -> io::Result<()> {
        let sealed = seal(piece);
        self.append(directory, &[&length_of(&sealed).to_le_bytes()[..], &sealed].concat())?;
        self.content = Content::Rows(piece.end());
        Ok(())
    }

    pub(super) fn append(&mut self, directory: &dyn Directory, piece: &[u8]) -> io::Result<()> {
        directory.write(COPY, self.end.offset, piece)?;
        self.end.pass(piece);
        self.unsaved += piece.len();
        Ok(())
    }

    /// Saves the progress, if the spool is complete or has grown enough.
    pub(super) fn save(&mut self, directory: &dyn Directory) -> io::Result<()> {
        if self.completed_for.is_none() && self.unsaved < Knob::UnsyncedBytes.or(UNSAVED_BYTES) {
            return Ok(());
        }
        self.unsaved = 0;
        directory.sync(COPY)?;
        directory.create(NEXT_PROGRESS)?;
        directory.write(NEXT_PROGRESS, 0, &seal(self))?;
        directory.sync(NEXT_PROGRESS)?;
        directory.rename(NEXT_PROGRESS, PROGRESS)
    }

    /// Reads the next piece back.
    pub(super) fn verify(&mut self, directory: &dyn Directory) -> io::Result<Verification> {
        if self.verified.offset == self.end.offset {
            return Ok(if self.verified == self.end { Verification::Intact } else { Verification::Damaged });
        }
        let Some(piece) = self.piece_at(directory, self.verified.offset)? else {
            return Ok(Verification::Damaged);
        };
        self.verified.pass(&piece);
        Ok(Verification::Unfinished)
    }

    /// Reads the next rows. Returns `None` if they are damaged.
    pub(super) fn take_rows(&mut self, directory: &dyn Directory) -> io::Result<Option<RowsPiece>> {
        let Some(piece) = self.piece_at(directory, self.taken.offset)? else { return Ok(None) };
        self.taken.pass(&piece);
        Ok(unseal(&piece[LENGTH_BYTES..]))
    }

    /// Returns `None` if no piece fits between this offset and the end.
    fn piece_at(&self, directory: &dyn Directory, offset: u64) -> io::Result<Option<Vec<u8>>> {
        let rest = to_usize(self.end.offset - offset);
        let length = match &self.content {
            Content::File(file) => to_usize(file.piece_bytes).min(rest),
            Content::Rows(_) => {
                let Ok(length) = directory.read(COPY, offset, LENGTH_BYTES.min(rest))?.try_into() else {
                    return Ok(None);
                };
                to_usize(u64::from_le_bytes(length)).saturating_add(LENGTH_BYTES)
            }
        };
        (1..=rest).contains(&length).then(|| directory.read(COPY, offset, length)).transpose()
    }
}
