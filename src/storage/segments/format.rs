//! What the records of a segment contain.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use super::logs::{LogBounds, StoredChange};
use crate::base::id::{BootId, LogIndex};
use crate::formation;
use crate::raft::{Entry, HardState, Membership, Position, Snapshot};

/// The durable state of a node, apart from Raft entries and partition batches. A new segment begins with a copy of it.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct State {
    /// Number of the node's latest start.
    pub(super) boot: BootId,
    /// The node's progress in bootstrapping or joining its cluster.
    pub(super) standing: formation::FormationState,
    pub(super) hard_state: HardState,
    pub(super) snapshot: Option<SnapshotMetadata>,
    /// Index of the last Raft entry. The earlier segments are needed until a snapshot covers this index.
    pub(super) last_index: LogIndex,
    /// Bounds of the partition logs. They are updated only when the state is written; in between, the in-memory index has them.
    pub(super) logs: Vec<LogBounds>,
}

/// Position and members of a snapshot. Its data is in a separate file.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct SnapshotMetadata {
    /// Index and term of the last entry that the snapshot covers.
    pub(super) at: Position,
    pub(super) membership: Membership,
}

impl SnapshotMetadata {
    pub(super) fn from_snapshot(snapshot: &Snapshot) -> SnapshotMetadata {
        SnapshotMetadata { at: snapshot.at, membership: snapshot.membership.clone() }
    }
}

/// Content of a record.
#[derive(Debug, Deserialize, Serialize)]
pub(super) enum Record<'a> {
    /// The complete state. It replaces what earlier records have set.
    State(Cow<'a, State>),
    /// The changes of one write batch.
    Batch(StoredWriteBatch<'a>),
}

/// A [`WriteBatch`](crate::node::WriteBatch) without snapshot data and payloads.
///
/// A `None` leaves that part of the [`State`] unchanged.
#[derive(Debug, Deserialize, Serialize)]
pub(super) struct StoredWriteBatch<'a> {
    pub(super) boot: Option<BootId>,
    pub(super) standing: Option<formation::FormationState>,
    pub(super) hard_state: Option<HardState>,
    /// An installed snapshot, which replaces the whole Raft log.
    pub(super) snapshot: Option<SnapshotMetadata>,
    /// A snapshot that compacts the Raft log: it replaces the entries up to its position.
    pub(super) compact: Option<SnapshotMetadata>,
    pub(super) entries: Cow<'a, [Entry]>,
    /// Changes of partition logs. In the segment, the payloads of their batches follow the encoding of this struct.
    pub(super) logs: Cow<'a, [StoredChange]>,
}

impl StoredWriteBatch<'_> {
    /// Returns whether it appends Raft entries, or replaces them by an installed snapshot. A compaction does not count.
    pub(super) fn changes_entries(&self) -> bool {
        self.snapshot.is_some() || !self.entries.is_empty()
    }
}
