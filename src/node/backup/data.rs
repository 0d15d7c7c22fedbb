//! The data of an [export](super::exports), and the requests and results with which a client reads it.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::application::state_machine::CallError;
use crate::application::state_machine::stored::{Archive, DatabaseHandle};
use crate::base::codec;
use crate::base::id::{LogIndex, NodeId, Term};
use crate::formation::FormationState;
use crate::raft::{CommittedEntries, Entry, Membership, Position};

/// A request of a client about its export. Each one may be repeated.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum ExportRequest {
    /// Begin an export that includes the entry at this index.
    Begin { includes: LogIndex },
    /// Return the fragment with this number: the last one again, or the next one.
    Read(u64),
    /// Release the export.
    End,
}

/// The result of a job, and the answer to the client. Data follows it.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum ExportResult {
    /// The export has begun. In the answer, the data is a [`Source`].
    Opened,
    /// The data continues an encoded [`StatePart`].
    Fragment { ends_part: bool },
    /// All parts were read.
    Complete,
    /// The node does not have this export any more.
    Released,
    /// The data is the error of the database.
    Failed,
    /// The job could not do its work, but a later one may.
    NotNow,
    /// The job has freed the export. No request waits for it.
    Dropped,
    /// The node has taken the view away, because it retained too much. The client gets `Failed`, which all releases know.
    Revoked,
}

/// The node that exports its state, and the extent of that state.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Source {
    pub(crate) node: NodeId,
    pub(crate) standing: FormationState,
    /// Position and members of the snapshot.
    pub(crate) snapshot: Position,
    pub(crate) membership: Membership,
    pub(crate) term: Term,
    /// Last index of the export. It is committed.
    pub(crate) last: LogIndex,
    pub(crate) has_database: bool,
}

/// A part of the state. All parts of one kind come before those of the next kind.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) enum StatePart {
    Snapshot(Bytes),
    Entries(Vec<Entry>),
    Database(Bytes),
}

/// The data that a client has not read yet. The memory of the snapshot and of the entries is released once they are read.
#[derive(Default)]
pub(in crate::node) struct Export {
    snapshot: Bytes,
    entries: Option<CommittedEntries>,
    database: Option<Archive>,
    /// The rest of the last encoded part.
    unsent_bytes: Bytes,
    /// Number of the next fragment, once the data is pinned.
    next_fragment_number: Option<u64>,
    /// The fragment before that one, in case the client repeats its request.
    last_fragment: Option<(ExportResult, Bytes)>,
}

impl Export {
    /// Starts over, with a view of the database and its journal after the snapshot.
    pub(in crate::node) fn open(
        &mut self,
        database: Option<&DatabaseHandle>,
        snapshot_index: LogIndex,
    ) -> (ExportResult, Bytes) {
        *self = Export::default();
        match database.map(|database| database.archive_after(snapshot_index)) {
            Some(Ok(None)) => return (ExportResult::NotNow, Bytes::new()),
            Some(Err(error)) => return (ExportResult::Failed, error.message.into()),
            Some(Ok(archive)) => self.database = archive,
            None => {}
        }
        (ExportResult::Opened, Bytes::new())
    }

    /// Adds the snapshot and the entries that follow it. The export can be read from then on.
    pub(in crate::node) fn pin(&mut self, snapshot: Bytes, entries: CommittedEntries) {
        self.snapshot = snapshot;
        self.entries = Some(entries);
        self.next_fragment_number = Some(0);
    }

    /// Returns a fragment of about `part_bytes` bytes. A part has several only if one entry, row or call is larger.
    pub(in crate::node) fn read(&mut self, fragment_number: u64, part_bytes: usize) -> (ExportResult, Bytes) {
        if self.next_fragment_number == Some(fragment_number) {
            let fragment = self.next_fragment(part_bytes).unwrap_or_else(|error| {
                let is_revoked = self.database.as_ref().is_some_and(Archive::is_dropped);
                let result = if is_revoked { ExportResult::Revoked } else { ExportResult::Failed };
                (result, error.message.into())
            });
            self.next_fragment_number = Some(fragment_number + 1);
            self.last_fragment = Some(fragment);
        }
        let is_latest_fragment = self.next_fragment_number == fragment_number.checked_add(1);
        match &self.last_fragment {
            Some(fragment) if is_latest_fragment => fragment.clone(),
            Some(_) | None => (ExportResult::Released, Bytes::new()),
        }
    }

    fn next_fragment(&mut self, part_bytes: usize) -> Result<(ExportResult, Bytes), CallError> {
        if self.unsent_bytes.is_empty() {
            let Some(part) = self.next_part(part_bytes)? else {
                return Ok((ExportResult::Complete, Bytes::new()));
            };
            self.unsent_bytes = codec::encode(&part).into();
        }
        // The encoding makes a part somewhat larger than its target size, which must not split it.
        let fragment_bytes_max = 2 * part_bytes;
        let fragment = self.unsent_bytes.split_to(self.unsent_bytes.len().min(fragment_bytes_max));
        Ok((ExportResult::Fragment { ends_part: self.unsent_bytes.is_empty() }, fragment))
    }

    fn next_part(&mut self, part_bytes: usize) -> Result<Option<StatePart>, CallError> {
        if !self.snapshot.is_empty() {
            return Ok(Some(StatePart::Snapshot(
                self.snapshot.split_to(self.snapshot.len().min(part_bytes)),
            )));
        }
        // The empty rest would keep the whole buffer alive.
        self.snapshot = Bytes::new();
        if let Some(entries) = self.entries.as_mut().and_then(|entries| entries.take(part_bytes)) {
            return Ok(Some(StatePart::Entries(entries)));
        }
        self.entries = None;
        let Some(database) = &mut self.database else { return Ok(None) };
        Ok(database.next_part(part_bytes)?.map(StatePart::Database))
    }
}
