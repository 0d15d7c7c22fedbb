//! The reasons why a backup fails or lacks records.

use core::fmt;
use core::ops::Range;
use std::io;

use serde::{Deserialize, Serialize};

use crate::application::state_machine::DatabaseError;
use crate::base::id::{Offset, PartitionId};
use crate::node::StartError;
use crate::partition::metadata::Metadata;
use crate::storage::{Owner, StorageError};

/// Reason why a backup could not be written or restored.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// The store cannot be read or written. Discard the incomplete backup or the incomplete restored store.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// No node could start from the data, because it does not belong to a cluster member or is inconsistent.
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
        "the backup has format {found}, but this build reads only formats 1 to 4: use the build that wrote it"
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
    /// Another backup is writing the output file. Nothing was changed.
    #[error("another backup is writing {0}: wait for it, or choose another file name")]
    InProgress(String),
    /// The directory to restore into is not empty. Nothing was changed.
    #[error("{place} is not empty: it contains {name}; move the existing files away first")]
    NotEmpty {
        /// Path of the directory.
        place: String,
        /// Name of a file in the directory.
        name: String,
    },
    /// The backup was taken from another node, and can be restored only as that node. Nothing was changed.
    #[error("the backup is of node {} of cluster {}, not of node {} of cluster {}: restore it with that node's file, or into an empty directory with the cluster's CA", found.node, found.cluster, expected.node, expected.cluster)]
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
    /// Some records cannot be read. Repair their replicas, or use [`OnGap::Continue`]. Discard the output.
    #[error("cannot back up {0}; to back up everything else, accept gaps (`--accept-gaps` in the CLI)")]
    Gap(Gap),
    /// The state machine cannot load the backup. Nothing was changed.
    #[error("this binary cannot load the backup: {0}")]
    Unloadable(Box<StartError>),
}

/// What a backup does when some records cannot be read.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub enum OnGap {
    /// Fail with [`BackupError::Gap`].
    #[default]
    Fail,
    /// Back up all other records, and list the gaps in the [`Report`](super::Report).
    Continue,
}

impl OnGap {
    /// Adds a gap to the list, or fails with it. A gap that has an end and adjoins the last gap is merged into it.
    pub(crate) fn add_or_fail(self, gaps: &mut Vec<Gap>, gap: Gap) -> Result<(), BackupError> {
        if self == OnGap::Fail {
            return Err(BackupError::Gap(gap));
        }
        if gap.end.is_some()
            && let Some(last_gap) = gaps.last_mut()
            && last_gap.ends_at_start_of(&gap)
        {
            last_gap.end = gap.end;
        } else {
            gaps.push(gap);
        }
        Ok(())
    }
}

/// Records that a backup lacks.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Gap {
    /// Name of the topic.
    pub topic: String,
    /// ID of the partition.
    pub partition: PartitionId,
    /// Offset of the first missing record, or `None` if the whole partition is missing.
    pub first: Option<Offset>,
    /// Offset after the last missing record, or `None` if all later records are missing.
    pub end: Option<Offset>,
    /// Why the records could not be read.
    pub reason: String,
}

impl Gap {
    fn ends_at_start_of(&self, next: &Gap) -> bool {
        self.partition == next.partition && self.end == next.first
    }

    /// Describes damaged records, after which the log continues.
    pub(crate) fn damaged(metadata: &Metadata, partition: PartitionId, offsets: Range<Offset>) -> Gap {
        let gap = Gap::open_ended(metadata, partition, Some(offsets.start), "they are damaged".to_owned());
        Gap { end: Some(offsets.end), ..gap }
    }

    /// Describes the loss of all records from `first_offset` on, or of the whole partition if that is `None`.
    pub(crate) fn open_ended(
        metadata: &Metadata,
        partition: PartitionId,
        first_offset: Option<Offset>,
        reason: String,
    ) -> Gap {
        let topic_name = metadata.topic(partition.topic).map(|topic| topic.spec.name.clone());
        Gap {
            topic: topic_name.unwrap_or_else(|| partition.topic.to_string()),
            partition,
            first: first_offset,
            end: None,
            reason,
        }
    }
}

impl fmt::Display for Gap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the records of {}/{}", self.topic, self.partition.number)?;
        match (self.first, self.end) {
            (Some(first), Some(end)) => {
                let last_offset = end.value().saturating_sub(1);
                write!(f, " at offsets {first} to {last_offset}")?
            }
            (Some(first), None) => write!(f, " from offset {first} on")?,
            // The whole partition is missing.
            (None, _) => {}
        }
        write!(f, ": {}", self.reason)
    }
}
