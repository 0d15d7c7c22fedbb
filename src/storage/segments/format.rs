//! What the records of a segment contain.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use super::logs::{LogBounds, StoredChange};
use crate::base::id::{BootId, LogIndex};
use crate::formation;
use crate::raft::{Entry, HardState, Membership, Position};

/// Everything durable that is not an entry. The first record of each segment contains it.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct State {
    pub(super) boot: BootId,
    pub(super) standing: formation::FormationState,
    pub(super) hard_state: HardState,
    pub(super) snapshot: Option<SnapshotMetadata>,
    /// Last entry of the log. The earlier segments are needed until a snapshot covers it.
    pub(super) last_index: LogIndex,
    /// Bounds of the partition logs. Filled in only when a segment begins.
    pub(super) logs: Vec<LogBounds>,
}

/// Position and members of a snapshot, whose state is in a file of its own.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct SnapshotMetadata {
    pub(super) at: Position,
    pub(super) membership: Membership,
}

/// Content of a record.
#[derive(Debug, Deserialize, Serialize)]
pub(super) enum Record<'a> {
    /// The complete state. It replaces what earlier records have set.
    State(Cow<'a, State>),
    /// The changes of one write batch.
    Batch(StoredWriteBatch<'a>),
}

#[derive(Debug, Deserialize, Serialize)]
pub(super) struct StoredWriteBatch<'a> {
    pub(super) boot: Option<BootId>,
    pub(super) standing: Option<formation::FormationState>,
    pub(super) hard_state: Option<HardState>,
    /// Snapshot that replaces the whole log.
    pub(super) snapshot: Option<SnapshotMetadata>,
    /// Snapshot that replaces the log up to its position.
    pub(super) compact: Option<SnapshotMetadata>,
    pub(super) entries: Cow<'a, [Entry]>,
    /// Changes of partition logs. The payloads of their batches follow after this record.
    pub(super) logs: Cow<'a, [StoredChange]>,
}

impl StoredWriteBatch<'_> {
    /// Returns whether it adds or removes entries of Raft.
    pub(super) fn changes_entries(&self) -> bool {
        self.snapshot.is_some() || !self.entries.is_empty()
    }
}
