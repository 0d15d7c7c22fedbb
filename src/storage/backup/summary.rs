//! What a backup contains, and what it lacks.

use super::error::Gap;
use crate::base::id::LogIndex;
use crate::storage::Owner;

/// Summary of a backup.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Contents {
    /// The node from which the replicated state was taken. The backup is restored as this node.
    pub owner: Owner,
    /// Last index of the Raft log in the backup.
    pub last: LogIndex,
    /// Number of partitions whose logs are in the backup.
    pub partitions: usize,
    /// Size of the records in these partitions, in bytes.
    pub record_bytes: u64,
}

/// The result of taking a backup.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct Report {
    /// Summary of the backup.
    pub contents: Contents,
    /// Records that the backup lacks. There are none with [`OnGap::Fail`](super::OnGap::Fail).
    pub gaps: Vec<Gap>,
    /// Names of the topics that were deleted while the backup was taken. A restored cluster does not have them.
    pub deleted_topics: Vec<String>,
    /// Topic and number of each partition of which a stopped node has no replica. The backup has none of their records.
    pub partitions_elsewhere: Vec<(String, u32)>,
}
