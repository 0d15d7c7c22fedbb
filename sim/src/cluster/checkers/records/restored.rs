//! (Ours) What a backup must contain, and the state of a node that was restored from it.

use std::collections::BTreeSet;

use bytes::Bytes;
use rivven_cluster::id::{LogIndex, NodeId, Offset, PartitionId};
use rivven_cluster::partition::log::Logs;
use rivven_cluster::partition::metadata::Metadata;
use rivven_cluster::sorted_map::SortedMap;

/// A node that was restored from a backup and has started.
pub struct Restored {
    /// Its ID.
    pub node: NodeId,
    /// Last index of the backup.
    pub last_index: LogIndex,
    /// Its metadata.
    pub metadata: Metadata,
    /// Its partition logs.
    pub logs: Logs<Bytes>,
    /// Partitions that the backup has reported as incomplete.
    pub incomplete_partitions: BTreeSet<PartitionId>,
}

/// What was committed when a backup began.
#[derive(Default)]
pub(super) struct CommittedAtStart {
    pub(super) index: LogIndex,
    /// Offset after the last committed record of each partition.
    pub(super) ends: SortedMap<PartitionId, Offset>,
}
