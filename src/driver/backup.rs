//! Backups: the durable state of one node in a single checksummed file.
//!
//! # What a backup contains
//!
//! A node's snapshot and Raft log contain the replicated state as far as that node has received it: the state machine,
//! sessions, topics and membership. Its partition logs contain only its own replicas. A backup lacks everything that
//! was acknowledged after it was taken.
//!
//! # Restoring
//!
//! A restored node must not rejoin its old cluster. It has forgotten votes and acknowledgments, and could contradict
//! them (Raft §5.2: one vote per term). Instead, it starts as the only voter after a [forced
//! recovery](crate::node::ForcedRecovery), as if all other members were permanently lost.
//!
//! It also does not continue at the index where the backup ends. Other nodes have used the subsequent indexes and terms
//! for acknowledged entries, and so has this node if the same backup was restored before. The index and the term
//! therefore jump to values, derived from the wall clock, that no log has reached. So does the node's boot number,
//! which a backup does not contain.
//!
//! # File format
//!
//! ```text
//!   magic:8  format:4  │ length:8 checksum:8 Head │ length:8 checksum:8 Part │ … │ length:8 checksum:8 End
//! ```
//!
//! The checksum of each piece also covers the previous piece, so a missing, repeated or reordered piece is detected.
//! The last piece marks the end, so truncation is detected too.
//!
//! The backup of a [state on disk](crate::state_machine::Stored) has format 2, and the database in further pieces.

mod database;
mod files;

use std::io::{self, Read, Write};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::clock::{Clock as _, TokioClock};
use super::storage::{Owner, Storage, StorageError};
use crate::id::{LogIndex, Offset, PartitionId, WriteId};
use crate::node::{Durable, ForcedRecovery, StartError, WriteBatch};
use crate::partition::log::{self, Change, What};
use crate::partition::replica::io::Batch;
use crate::raft::{Entry, HardState, Snapshot};
use crate::state_machine::stored::Replica;
use crate::state_machine::{DatabaseError, StateMachine, Stored};
use crate::time::WallSeconds;
use crate::wire::codec;

pub use self::database::verify_database;
#[cfg(feature = "config")]
pub(crate) use self::files::place_of;
pub use self::files::{back_up_to, back_up_with_database, check_restored, check_vacant, write_file};

const MAGIC: [u8; 8] = *b"rivvenbk";
/// Version of the backup format for a state in memory.
pub const BACKUP_FORMAT: u32 = 1;
/// Version of the format for a state on disk.
const DATABASE_FORMAT: u32 = 2;
/// Approximate size of the records that are read and written at a time, in bytes.
const PART_BYTES: usize = 1024 * 1024;
/// Maximum size of a piece, in bytes. A larger value means that the file is damaged.
const PIECE_BYTES_MAX: u64 = 1 << 36;

/// Identity and Raft state of the node.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
struct Head {
    owner: Owner,
    snapshot: Snapshot,
    entries: Vec<Entry>,
    hard_state: HardState,
    standing: crate::formation::FormationState,
}

#[derive(Debug, Deserialize, Serialize)]
enum Piece {
    Head(Box<Head>),
    /// Changes that rebuild the logs of partitions.
    Part(Vec<Change>),
    /// The end of the backup, with the number of parts before it.
    End(u64),
    /// A part of the database of a state on disk.
    Database(Bytes),
}

/// Summary of a backup.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Contents {
    /// The node from which the backup was taken.
    pub owner: Owner,
    /// Last index in the log of the node.
    pub last: LogIndex,
    /// Number of partitions of which the node had a replica.
    pub partitions: usize,
    /// Size of the records in these partitions, in bytes.
    pub record_bytes: u64,
}

/// Reason why a backup could not be written or restored.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// The store cannot be read or written. Discard the incomplete backup or the incomplete restored store.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The data does not belong to a cluster member, or is inconsistent.
    #[error(transparent)]
    Start(#[from] StartError),
    /// The file cannot be read or written.
    #[error("the backup cannot be read or written: {0}")]
    Io(#[from] io::Error),
    /// The file is not a backup. Nothing was changed.
    #[error("this is not a backup: use a file that `backup` has written")]
    NoBackup,
    /// The backup has an unsupported format. Use the build that wrote it. Nothing was changed.
    #[error(
        "the backup has format {found}, but this build reads only formats {BACKUP_FORMAT} and {DATABASE_FORMAT}: use the build that wrote it"
    )]
    Format {
        /// Format of the backup.
        found: u32,
    },
    /// The backup is corrupt or truncated. Use another copy, and discard what was restored so far.
    #[error("the backup is damaged: {0}; use another copy")]
    Damaged(String),
    /// The output file already exists. Nothing was changed.
    #[error("{0} already exists: choose another file name")]
    Exists(String),
    /// The directory to restore into is not empty. Nothing was changed.
    #[error("{place} is not empty: it contains {name}; move the existing files away first")]
    NotEmpty {
        /// Path of the directory.
        place: String,
        /// Name of a file in the directory.
        name: String,
    },
    /// The backup was taken from another node, and can be restored only as that node. Nothing was changed.
    #[error("the backup is of node {} of cluster {}, not of node {} of cluster {}", found.node, found.cluster, expected.node, expected.cluster)]
    OtherOwner {
        /// The node from which the backup was taken.
        found: Owner,
        /// The node that tried to restore it.
        expected: Owner,
    },
    /// The node keeps its state in a database, which only its own binary can read and write. Nothing was changed.
    #[error(
        "this node keeps its state in a database: use its own binary, which calls `NodeFile::back_up` and `NodeFile::restore`"
    )]
    NeedsDatabase,
    /// The database has failed, or does not belong to the data directory.
    #[error(transparent)]
    Database(#[from] DatabaseError),
}

/// Writes a backup of `storage` to `out`, without changing the storage.
///
/// This calls [`Storage::recover`], so the caller must not have called it before.
///
/// # Errors
///
/// [`BackupError`] if reading or writing fails. The output is then not a valid backup.
pub fn back_up(
    storage: &mut impl Storage,
    owner: &Owner,
    out: &mut impl Write,
) -> Result<Contents, BackupError> {
    write_pieces(storage, None, owner, out)
}

fn write_pieces(
    storage: &mut impl Storage,
    machine: Option<&mut dyn StateMachine>,
    owner: &Owner,
    out: &mut impl Write,
) -> Result<Contents, BackupError> {
    let durable = storage.recover()?;
    if durable.standing.cluster().is_none() {
        return Err(StartError::NoMember.into());
    }
    durable.check(owner.node)?;
    let replica = database::open(&durable, machine)?;
    let Durable { standing, snapshot, entries, hard_state, logs, .. } = durable;
    let snapshot = snapshot.ok_or(StartError::SnapshotMissing)?;
    let last = entries.last().map_or(snapshot.at.index, |entry| entry.at.index);
    out.write_all(&MAGIC)?;
    let format = if replica.is_some() { DATABASE_FORMAT } else { BACKUP_FORMAT };
    out.write_all(&format.to_le_bytes())?;
    let mut pieces = Pieces { out, checksum: seed_of(format) };
    pieces.put(&Piece::Head(Box::new(Head {
        owner: owner.clone(),
        snapshot,
        entries,
        hard_state,
        standing,
    })))?;
    let (mut parts, mut record_bytes, mut partitions) = (0, 0, 0);
    for (partition, log) in logs.iter() {
        partitions += 1;
        let mut from = log.start();
        let begins = log.batches().next().map_or(log.start(), |batch| batch.first);
        let mut part = vec![Change { partition, what: What::Restart(begins) }];
        loop {
            let batches = read_some(storage, partition, from, log)?;
            let Some(last) = batches.last() else { break };
            from = last.first.plus(last.count.into());
            for batch in batches {
                record_bytes += u64::try_from(batch.records.len()).unwrap_or(u64::MAX);
                part.push(Change { partition, what: What::Append(batch) });
            }
            pieces.put(&Piece::Part(core::mem::take(&mut part)))?;
            parts += 1;
        }
        part.push(Change { partition, what: What::Trim(log.start()) });
        part.push(Change { partition, what: What::Committed(log.high_watermark()) });
        pieces.put(&Piece::Part(part))?;
        parts += 1;
    }
    if let Some(replica) = replica {
        database::export(&replica, |part| pieces.put(&Piece::Database(part)))?;
    }
    pieces.put(&Piece::End(parts))?;
    pieces.out.flush()?;
    Ok(Contents { owner: owner.clone(), last, partitions, record_bytes })
}

/// Returns the value with which the checksums begin, so that they cover the format.
fn seed_of(format: u32) -> u64 {
    (format - BACKUP_FORMAT).into()
}

/// Reads the next batches of a log. Returns none at its end.
fn read_some<T>(
    storage: &mut impl Storage,
    partition: PartitionId,
    from: Offset,
    log: &log::Log<T>,
) -> Result<Vec<Batch>, StorageError> {
    if from >= log.end() {
        return Ok(Vec::new());
    }
    storage.read(&log::Read { partition, from, until: log.end(), bytes: PART_BYTES })
}

/// An open backup whose header has been validated.
pub struct Backup<R> {
    input: R,
    checksum: u64,
    head: Head,
    wall: WallSeconds,
    has_database: bool,
    replica: Option<Replica>,
}

impl<R: Read> Backup<R> {
    /// Reads the header of a backup, and checks that the backup was taken from `owner`.
    ///
    /// # Errors
    ///
    /// [`BackupError`] if the input is not a readable backup of that node. Nothing was changed.
    pub fn open(mut input: R, owner: &Owner) -> Result<Backup<R>, BackupError> {
        let mut begin = [0; MAGIC.len() + 4];
        input.read_exact(&mut begin).map_err(|_| BackupError::NoBackup)?;
        let (magic, format) = begin.split_at(MAGIC.len());
        if magic != MAGIC {
            return Err(BackupError::NoBackup);
        }
        let found = format.iter().rev().fold(0, |number, byte| number << 8 | u32::from(*byte));
        if found != BACKUP_FORMAT && found != DATABASE_FORMAT {
            return Err(BackupError::Format { found });
        }
        let mut checksum = seed_of(found);
        let Piece::Head(head) = take(&mut input, &mut checksum)? else {
            return Err(BackupError::Damaged("it does not begin with a header".to_owned()));
        };
        if head.owner != *owner {
            return Err(BackupError::OtherOwner { found: head.owner, expected: owner.clone() });
        }
        let (wall, has_database) = (TokioClock::start().wall(), found == DATABASE_FORMAT);
        Ok(Backup { input, checksum, head: *head, wall, has_database, replica: None })
    }

    /// Sets the database into which a state on disk is restored. The restore replaces everything in it.
    #[must_use]
    pub fn with_database(self, stored: &Stored) -> Backup<R> {
        Backup { replica: Some(stored.replica().clone()), ..self }
    }

    /// Reads the whole backup, and checks its checksums.
    ///
    /// # Errors
    ///
    /// [`BackupError`] if it is damaged or cannot be read.
    pub fn verify(mut self) -> Result<(), BackupError> {
        while !matches!(take(&mut self.input, &mut self.checksum)?, Piece::End(_)) {}
        Ok(())
    }

    /// Checks that a backup of a state on disk has a database to go to.
    ///
    /// # Errors
    ///
    /// [`BackupError::NeedsDatabase`] if [`with_database`](Backup::with_database) is missing.
    pub fn check_database(&self) -> Result<(), BackupError> {
        if self.has_database && self.replica.is_none() { Err(BackupError::NeedsDatabase) } else { Ok(()) }
    }

    /// Sets the wall-clock time from which the new index and term are derived. The default is the system time.
    #[must_use]
    pub fn at(self, wall: WallSeconds) -> Backup<R> {
        Backup { wall, ..self }
    }

    /// Returns the forced recovery that a restore would perform, without changing anything.
    ///
    /// # Errors
    ///
    /// [`StartError`] if the backup was not taken from a cluster member.
    pub fn survivor(&self) -> Result<ForcedRecovery, StartError> {
        let Head { owner, snapshot, entries, hard_state, standing } = self.head.clone();
        let durable =
            Durable { standing, snapshot: Some(snapshot), entries, hard_state, ..Durable::default() };
        durable.survive_at(owner.node, self.wall)
    }

    /// Restores the backup into an empty storage. The node becomes the only voter of its cluster.
    ///
    /// If this fails, discard the storage.
    ///
    /// # Errors
    ///
    /// [`BackupError`] if the backup is damaged or incomplete, or the storage fails.
    pub fn restore(mut self, storage: &mut impl Storage) -> Result<Contents, BackupError> {
        let ForcedRecovery { batch, last, .. } = self.survivor()?;
        self.check_database()?;
        storage.recover()?;
        if let Some(replica) = self.replica.as_ref().filter(|_| !self.has_database) {
            replica.reset().map_err(DatabaseError::Failed)?;
        }
        let mut id = WriteId::default();
        let (mut partitions, mut record_bytes, mut parts) = (0, 0, 0);
        let mut restored = None;
        loop {
            match take(&mut self.input, &mut self.checksum)? {
                Piece::Head(_) => return Err(BackupError::Damaged("it contains a second header".to_owned())),
                Piece::Part(mut logs) => {
                    include_first_batch(&mut logs);
                    for change in &logs {
                        restored = Some(continued(restored, change)?);
                        partitions += usize::from(matches!(change.what, What::Restart(_)));
                        record_bytes += match &change.what {
                            What::Append(batch) => u64::try_from(batch.records.len()).unwrap_or(u64::MAX),
                            What::Truncate(_)
                            | What::Trim(_)
                            | What::Restart(_)
                            | What::Committed(_)
                            | What::Remove => 0,
                        };
                    }
                    id = id.next();
                    storage.write(&WriteBatch { id, logs, ..WriteBatch::default() })?;
                    parts += 1;
                }
                Piece::Database(part) => {
                    let replica = self.replica.as_ref().ok_or(BackupError::NeedsDatabase)?;
                    replica.import(&part).map_err(DatabaseError::Failed)?;
                }
                Piece::End(count) if count == parts => break,
                Piece::End(count) => {
                    return Err(BackupError::Damaged(format!(
                        "it contains {parts} parts instead of {count}"
                    )));
                }
            }
        }
        if let Some(snapshot) = &batch.snapshot {
            storage.save(snapshot)?;
        }
        let standing = Some(self.head.standing.clone());
        storage.write(&WriteBatch { id: id.next(), standing, ..batch })?;
        Ok(Contents { owner: self.head.owner, last, partitions, record_bytes })
    }
}

/// Lets a log begin with its first batch if that one is partly trimmed. A store that lists no batches names only the start.
fn include_first_batch(part: &mut [Change]) {
    if let [Change { what: What::Restart(start), .. }, Change { what: What::Append(batch), .. }, ..] = part
        && start.value().checked_sub(batch.first.value()).is_some_and(|trimmed| trimmed < batch.count.into())
    {
        *start = batch.first;
    }
}

/// Checks that a change continues the log that is being restored, or begins the next one. Returns that log and its end.
///
/// A store would accept a log with a gap, and then refuse to open.
fn continued(
    restored: Option<(PartitionId, Offset)>,
    change: &Change,
) -> Result<(PartitionId, Offset), BackupError> {
    let partition = change.partition;
    let end = restored.filter(|(of, _)| *of == partition).map(|(_, end)| end);
    let next = match &change.what {
        What::Restart(start) => Some(*start).filter(|_| end.is_none()),
        What::Append(batch) if end == Some(batch.first) && batch.count > 0 => {
            batch.first.value().checked_add(batch.count.into()).map(Offset::new)
        }
        What::Trim(start) => end.filter(|end| start <= end),
        What::Committed(_) => end,
        What::Append(_) | What::Truncate(_) | What::Remove => None,
    };
    let gap = || BackupError::Damaged(format!("the records of partition {partition} are not consecutive"));
    Ok((partition, next.ok_or_else(gap)?))
}

/// Writes pieces. The checksum of each one covers the piece before it.
struct Pieces<W> {
    out: W,
    checksum: u64,
}

impl<W: Write> Pieces<W> {
    fn put(&mut self, piece: &Piece) -> io::Result<()> {
        let bytes = codec::encode(piece);
        self.checksum = xxh3_64_with_seed(&bytes, self.checksum);
        let length = u64::try_from(bytes.len()).unwrap_or(u64::MAX);
        self.out.write_all(&length.to_le_bytes())?;
        self.out.write_all(&self.checksum.to_le_bytes())?;
        self.out.write_all(&bytes)
    }
}

/// Reads the next piece, and checks its checksum.
fn take(input: &mut impl Read, checksum: &mut u64) -> Result<Piece, BackupError> {
    let torn = |_| BackupError::Damaged("it is truncated".to_owned());
    let (mut length, mut expected) = ([0; 8], [0; 8]);
    input.read_exact(&mut length).map_err(torn)?;
    input.read_exact(&mut expected).map_err(torn)?;
    let length = u64::from_le_bytes(length);
    if length > PIECE_BYTES_MAX {
        return Err(BackupError::Damaged(format!("a piece has an impossible length of {length} bytes")));
    }
    let mut bytes = Vec::new();
    let read = input.take(length).read_to_end(&mut bytes)?;
    if u64::try_from(read).ok() != Some(length) {
        return Err(BackupError::Damaged("it is truncated".to_owned()));
    }
    *checksum = xxh3_64_with_seed(&bytes, *checksum);
    if *checksum != u64::from_le_bytes(expected) {
        return Err(BackupError::Damaged("the checksum of a piece does not match".to_owned()));
    }
    codec::decode_state(&bytes).map_err(|error| BackupError::Damaged(error.to_string()))
}
