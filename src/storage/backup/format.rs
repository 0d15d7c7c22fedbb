//! The file format of a backup.
//!
//! ```text
//!   magic:8  format:4  │ length:8 checksum:8 frame │ length:8 checksum:8 frame │ …
//!
//!   of a node:      Head  Part …  Database …  End
//!   of a cluster:   OfCluster  Snapshot …  Entries …  Head  Database …  Part …  Copied  End
//! ```
//!
//! The numbers are sizes in bytes, the capitalized names are the variants of [`BackupFrame`], and `…` marks repetition. A
//! *part* is a frame with [`Change`]s: operations on partition logs, such as appending a batch.
//!
//! The checksum of each frame also covers the previous frame, so a missing, repeated or reordered frame is detected.
//! The last frame marks the end, so truncation is detected too.
//!
//! Formats 1 and 2 are backups of a node in which one partition log follows another. In formats 3 and 4, the logs are
//! interleaved, and the backup may be of a cluster. Formats 2 and 4 have a [state on disk](crate::state_machine::Stored).

use std::collections::BTreeSet;
use std::io::{self, Read, Write};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::error::{BackupError, Gap};
use crate::base::codec;
use crate::base::id::TopicId;
use crate::base::primitives::to_u64;
use crate::formation::FormationState;
use crate::partition::log::{Change, What};
use crate::raft::{Entry, HardState, Snapshot};
use crate::storage::Owner;

const MAGIC: [u8; 8] = *b"rivvenbk";
/// Version of the first backup format, which every release can restore.
pub const BACKUP_FORMAT: u32 = 1;
/// Approximate size of a [`BackupFrame::Part`], in bytes.
const PART_BYTES_TARGET: usize = 1024 * 1024;
/// Approximate memory for a change without its records, in bytes.
const CHANGE_OVERHEAD_BYTES: usize = 128;
/// Maximum size of a frame, in bytes. A larger value means that the file is damaged.
const FRAME_BYTES_MAX: u64 = 1 << 36;

/// The properties that the number of a format stands for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Format {
    /// Whether the backup has the database of a state on disk.
    pub(crate) has_database: bool,
    /// Whether the changes of different partition logs may alternate.
    pub(crate) is_interleaved: bool,
}

impl Format {
    fn number(self) -> u32 {
        match self {
            Format { is_interleaved: false, has_database: false } => BACKUP_FORMAT,
            Format { is_interleaved: false, has_database: true } => 2,
            Format { is_interleaved: true, has_database: false } => 3,
            Format { is_interleaved: true, has_database: true } => 4,
        }
    }

    /// Returns the seed of the first checksum, so that the checksums cover the format number. The seed is 0 in format 1.
    fn checksum_seed(self) -> u64 {
        (self.number() - BACKUP_FORMAT).into()
    }
}

/// The content of the `Head` frame: the identity and the Raft state of the node from which it was taken.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Head {
    pub(crate) owner: Owner,
    pub(crate) snapshot: Snapshot,
    pub(crate) entries: Vec<Entry>,
    pub(crate) hard_state: HardState,
    /// How the node bootstrapped or joined its cluster.
    pub(crate) standing: FormationState,
}

/// The result of [`Reader::read_head`].
pub(super) struct DecodedHead {
    pub(super) head: Head,
    /// Whether the backup is of a running cluster, and not of one stopped node.
    pub(super) is_cluster_backup: bool,
}

#[derive(Debug, Deserialize, Serialize)]
pub(crate) enum BackupFrame {
    Head(Box<Head>),
    /// Changes that rebuild the partition logs.
    Part(Vec<Change>),
    /// The end of the backup, with the number of `Part` frames before it.
    End(u64),
    /// A chunk of the database of a state on disk.
    Database(Bytes),
    /// Begins the backup of a cluster. Its snapshot and its entries are not in the `Head`, but in frames before it.
    OfCluster,
    /// A chunk of the snapshot's state, in the backup of a cluster.
    Snapshot(Bytes),
    /// Some of the Raft entries, in the backup of a cluster.
    Entries(Vec<Entry>),
    /// The topics that still existed when their records were copied, and the records that could not be copied.
    Copied(BTreeSet<TopicId>, Vec<Gap>),
}

/// Writes the frames of a backup, and collects changes into parts.
pub(crate) struct Writer<W> {
    pub(crate) output: W,
    /// Checksum of the last frame, which seeds that of the next.
    last_checksum: u64,
    /// The changes for the next `Part` frame.
    pending_changes: Vec<Change>,
    /// Approximate size of `pending_changes`.
    pending_bytes: usize,
    /// Number of parts that were written.
    part_count: u64,
    /// Size of all records so far, in bytes.
    pub(crate) record_bytes: u64,
}

impl<W: Write> Writer<W> {
    /// Writes the magic and the format number.
    pub(crate) fn begin(mut output: W, format: Format) -> io::Result<Writer<W>> {
        output.write_all(&MAGIC)?;
        output.write_all(&format.number().to_le_bytes())?;
        Ok(Writer {
            output,
            last_checksum: format.checksum_seed(),
            pending_changes: Vec::new(),
            pending_bytes: 0,
            part_count: 0,
            record_bytes: 0,
        })
    }

    pub(crate) fn write_change(&mut self, change: Change) -> io::Result<()> {
        let record_bytes = appended_record_bytes(&change);
        self.record_bytes += to_u64(record_bytes);
        self.pending_bytes += record_bytes + CHANGE_OVERHEAD_BYTES;
        self.pending_changes.push(change);
        if self.pending_bytes >= PART_BYTES_TARGET {
            self.flush_part()?;
        }
        Ok(())
    }

    /// Writes a frame, after the pending changes.
    pub(crate) fn write_frame(&mut self, frame: &BackupFrame) -> io::Result<()> {
        self.flush_part()?;
        let encoded_frame = codec::encode(frame);
        self.last_checksum = xxh3_64_with_seed(&encoded_frame, self.last_checksum);
        let length = to_u64(encoded_frame.len());
        self.output.write_all(&length.to_le_bytes())?;
        self.output.write_all(&self.last_checksum.to_le_bytes())?;
        self.output.write_all(&encoded_frame)
    }

    pub(crate) fn finish(&mut self) -> io::Result<()> {
        // The count must include the last part.
        self.flush_part()?;
        self.write_frame(&BackupFrame::End(self.part_count))?;
        self.output.flush()
    }

    fn flush_part(&mut self) -> io::Result<()> {
        if self.pending_changes.is_empty() {
            return Ok(());
        }
        // This empties `pending_changes`, so `write_frame` does not recurse further.
        let part = BackupFrame::Part(core::mem::take(&mut self.pending_changes));
        self.part_count += 1;
        self.pending_bytes = 0;
        self.write_frame(&part)
    }
}

/// Returns the size of the records that a change appends, in bytes.
pub(super) fn appended_record_bytes(change: &Change) -> usize {
    if let What::Append(batch) = &change.what { batch.records.len() } else { 0 }
}

/// Reads the frames of a backup, and checks their checksums.
pub(super) struct Reader<R> {
    input: R,
    /// Checksum of the last frame, which seeds that of the next.
    last_checksum: u64,
    pub(super) format: Format,
}

impl<R: Read> Reader<R> {
    /// Reads the magic and the format number.
    pub(super) fn begin(mut input: R) -> Result<Reader<R>, BackupError> {
        let mut prefix = [0; MAGIC.len() + size_of::<u32>()];
        input.read_exact(&mut prefix).map_err(|_| BackupError::NoBackup)?;
        let (magic, number_bytes) = prefix.split_last_chunk().expect("the prefix ends with the number");
        if magic != MAGIC {
            return Err(BackupError::NoBackup);
        }
        let format = match u32::from_le_bytes(*number_bytes) {
            BACKUP_FORMAT => Format { is_interleaved: false, has_database: false },
            2 => Format { is_interleaved: false, has_database: true },
            3 => Format { is_interleaved: true, has_database: false },
            4 => Format { is_interleaved: true, has_database: true },
            found => return Err(BackupError::Format { found }),
        };
        Ok(Reader { input, last_checksum: format.checksum_seed(), format })
    }

    /// Reads the head. In the backup of a cluster, it is completed with the snapshot and the entries that precede it.
    pub(super) fn read_head(&mut self) -> Result<DecodedHead, BackupError> {
        let mut snapshot_state = Vec::new();
        let mut entries = Vec::new();
        let mut is_cluster_backup = false;
        loop {
            match self.read_frame()? {
                BackupFrame::Head(head) if !is_cluster_backup => {
                    return Ok(DecodedHead { head: *head, is_cluster_backup });
                }
                BackupFrame::Head(head) => {
                    let snapshot = Snapshot { state: snapshot_state.into(), ..head.snapshot };
                    let head = Head { snapshot, entries, ..*head };
                    return Ok(DecodedHead { head, is_cluster_backup });
                }
                BackupFrame::OfCluster => is_cluster_backup = true,
                BackupFrame::Snapshot(bytes) => snapshot_state.extend_from_slice(&bytes),
                BackupFrame::Entries(more_entries) => entries.extend(more_entries),
                BackupFrame::Part(_)
                | BackupFrame::End(_)
                | BackupFrame::Database(_)
                | BackupFrame::Copied(..) => {
                    return Err(BackupError::Damaged("it does not begin with a header".to_owned()));
                }
            }
        }
    }

    pub(super) fn read_frame(&mut self) -> Result<BackupFrame, BackupError> {
        let truncated_error = |_| BackupError::Damaged("it is truncated".to_owned());
        let mut length_field = [0; size_of::<u64>()];
        let mut checksum_field = [0; size_of::<u64>()];
        self.input.read_exact(&mut length_field).map_err(truncated_error)?;
        self.input.read_exact(&mut checksum_field).map_err(truncated_error)?;
        let length = u64::from_le_bytes(length_field);
        if length > FRAME_BYTES_MAX {
            return Err(BackupError::Damaged(format!("a piece has an impossible length of {length} bytes")));
        }
        // The buffer grows as data arrives, so that a damaged length cannot cause a huge allocation.
        let mut encoded_frame = Vec::new();
        let read_length = self.input.by_ref().take(length).read_to_end(&mut encoded_frame)?;
        if to_u64(read_length) != length {
            return Err(BackupError::Damaged("it is truncated".to_owned()));
        }
        self.last_checksum = xxh3_64_with_seed(&encoded_frame, self.last_checksum);
        if self.last_checksum != u64::from_le_bytes(checksum_field) {
            return Err(BackupError::Damaged("the checksum of a piece does not match".to_owned()));
        }
        codec::decode_state(&encoded_frame).map_err(|error| BackupError::Damaged(error.to_string()))
    }
}
