//! The data of an [export](super::exports), and the requests and results with which a client reads it.
//!
//! The state is exported as a sequence of [parts](StatePart). Each encoded part is sent in one or more numbered *fragments*.
//! The node reads them in *jobs*, which run in the background.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::application::state_machine::CallError;
use crate::application::state_machine::stored::{Archive, DatabaseHandle};
use crate::base::codec;
use crate::base::id::{LogIndex, NodeId, Term};
use crate::formation::FormationState;
use crate::raft::{CommittedEntries, Entry, Membership, Position};

/// A request of a client about its export. The client may retry each of them.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum ExportRequest {
    /// Begin an export that includes the entry at this index.
    Begin { includes: LogIndex },
    /// Return the fragment with this number. It must be the next fragment or, in a retry, the previous one.
    Read(u64),
    /// Release the export.
    End,
}

/// The status of an export job, which is also the answer to the client. It is followed by bytes, called "the data" below.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum ExportResult {
    /// The export has begun. In the answer, the data is an [`ExportSource`].
    Opened,
    /// The data is the next fragment of an encoded [`StatePart`]. `ends_part` is set in the last fragment of the part.
    Fragment { ends_part: bool },
    /// All parts were read.
    Complete,
    /// The node does not have this export any more.
    Released,
    /// The data is the error of the database.
    Failed,
    /// The job could not run, or the database was not ready. The client should retry.
    NotNow,
    /// The job has freed the memory of a released export. No client receives this result.
    Dropped,
    /// The node has closed the export's view of the database, because the view kept too much disk space from being freed.
    /// The client gets `Failed` instead, which all releases know.
    Revoked,
}

/// The result of an export job, with its data.
#[derive(Clone)]
pub(in crate::node) struct ExportOutput {
    pub(in crate::node) result: ExportResult,
    pub(in crate::node) data: Bytes,
}

impl ExportOutput {
    pub(in crate::node) fn without_data(result: ExportResult) -> ExportOutput {
        ExportOutput { result, data: Bytes::new() }
    }
}

/// The node that exports its state, and the extent of that state.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct ExportSource {
    pub(crate) node: NodeId,
    /// The node's record of how it bootstrapped or joined its cluster.
    pub(crate) standing: FormationState,
    /// Position of the last entry in the snapshot.
    pub(crate) snapshot: Position,
    /// The members at the position of the snapshot.
    pub(crate) membership: Membership,
    /// The node's current Raft term.
    pub(crate) term: Term,
    /// Index of the last exported entry, which is committed.
    pub(crate) last: LogIndex,
    pub(crate) has_database: bool,
}

/// A part of the state. An export sends the parts in the order of these variants.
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
    /// A consistent view of the database, if the state machine has one.
    database_view: Option<Archive>,
    /// The rest of the current encoded part.
    unsent_part: Bytes,
    /// Sequence number of the next fragment, from 0. `None` until [`pin`](Export::pin) is called.
    next_fragment_number: Option<u64>,
    /// The output of the previous read, in case the client retries it.
    previous_output: Option<ExportOutput>,
}

impl Export {
    /// Resets the export, and opens a view (an [`Archive`]) of the database's rows and of its journal after `snapshot_index`.
    pub(in crate::node) fn open(
        &mut self,
        database: Option<&DatabaseHandle>,
        snapshot_index: LogIndex,
    ) -> ExportOutput {
        *self = Export::default();
        if let Some(database) = database {
            match database.archive_after(snapshot_index) {
                Ok(Some(archive)) => self.database_view = Some(archive),
                // The database is not at the node's position in the log.
                Ok(None) => return ExportOutput::without_data(ExportResult::NotNow),
                Err(error) => {
                    return ExportOutput { result: ExportResult::Failed, data: error.message.into() };
                }
            }
        }
        ExportOutput::without_data(ExportResult::Opened)
    }

    /// Retains the snapshot and the entries that follow it, even if the node compacts its log. The export can then be read.
    pub(in crate::node) fn pin(&mut self, snapshot: Bytes, entries: CommittedEntries) {
        self.snapshot = snapshot;
        self.entries = Some(entries);
        self.next_fragment_number = Some(0);
    }

    /// Returns the next fragment, or the previous one again. Any other number has the result `Released`.
    ///
    /// A part needs several fragments only if a single item in it is much larger than `target_part_bytes`.
    pub(in crate::node) fn read(&mut self, fragment_number: u64, target_part_bytes: usize) -> ExportOutput {
        if self.next_fragment_number == Some(fragment_number) {
            let output = self.next_fragment(target_part_bytes).unwrap_or_else(|error| {
                let is_revoked = self.database_view.as_ref().is_some_and(Archive::is_revoked);
                let result = if is_revoked { ExportResult::Revoked } else { ExportResult::Failed };
                ExportOutput { result, data: error.message.into() }
            });
            self.next_fragment_number = Some(fragment_number + 1);
            self.previous_output = Some(output.clone());
            return output;
        }
        let is_retry = self
            .next_fragment_number
            .is_some_and(|next_number| next_number > 0 && fragment_number == next_number - 1);
        if is_retry && let Some(output) = &self.previous_output {
            return output.clone();
        }
        ExportOutput::without_data(ExportResult::Released)
    }

    fn next_fragment(&mut self, target_part_bytes: usize) -> Result<ExportOutput, CallError> {
        if self.unsent_part.is_empty() {
            let Some(part) = self.next_part(target_part_bytes)? else {
                return Ok(ExportOutput::without_data(ExportResult::Complete));
            };
            self.unsent_part = codec::encode(&part).into();
        }
        // Encoding adds some overhead to a part. The factor 2 keeps an ordinary part in a single fragment.
        let fragment_bytes_max = 2 * target_part_bytes;
        let data = self.unsent_part.split_to(self.unsent_part.len().min(fragment_bytes_max));
        let ends_part = self.unsent_part.is_empty();
        Ok(ExportOutput { result: ExportResult::Fragment { ends_part }, data })
    }

    fn next_part(&mut self, target_part_bytes: usize) -> Result<Option<StatePart>, CallError> {
        if !self.snapshot.is_empty() {
            let length = self.snapshot.len().min(target_part_bytes);
            return Ok(Some(StatePart::Snapshot(self.snapshot.split_to(length))));
        }
        // Even an empty slice of the snapshot would keep its whole buffer alive.
        self.snapshot = Bytes::new();
        if let Some(unread_entries) = &mut self.entries
            && let Some(entries) = unread_entries.next_batch(target_part_bytes)
        {
            return Ok(Some(StatePart::Entries(entries)));
        }
        self.entries = None;
        let Some(database_view) = &mut self.database_view else { return Ok(None) };
        Ok(database_view.next_part(target_part_bytes)?.map(StatePart::Database))
    }
}
