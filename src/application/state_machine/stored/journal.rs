//! The journal: the latest calls that have changed a database, with their answers, stored in that database.
//!
//! A *call* is a command, or another event that changes the state: see [`CallKind`]. The *rows* are the application's data in the
//! database. A [`Revision`] identifies their state, and the *head* is the current revision.
//!
//! ```text
//!   record 0         the header: the revision of the rows, and the call at which the journal begins
//!   record n         the calls of one commit, of which the last one is the nth call of the database
//!   record 2⁶³ − 1   the `Anchor`, once the node has had to fetch a state
//! ```
//!
//! A record consists of a format byte, its value, and an XXH3-64 checksum. The messages of a state transfer have the same layout.

use core::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::database::{Database, DatabaseResult};
use super::views::OpenView;
use crate::application::access::Principal;
use crate::application::state_machine::context::Context;
use crate::base::codec;
use crate::base::id::{LogIndex, NodeId};
use crate::base::primitives::{saturating_u64, to_u64};

/// Version of the format of records.
pub(super) const FORMAT_VERSION: u8 = 1;
/// Number of the record that holds the header.
pub(super) const HEADER_RECORD: u64 = 0;
/// Number of the record that holds the anchor: the highest that fits into an `i64`. Release 0.1.3 never reads it.
pub(super) const ANCHOR_RECORD: u64 = (1 << 63) - 1;

/// Stands for the cluster time of rows that have arrived without one.
pub(super) const UNKNOWN_TIME: Duration = Duration::ZERO;
/// The `source` of a copy that comes from a backup instead of a node.
pub(super) const FROM_BACKUP: Option<NodeId> = None;

/// Approximate length of a call in a record without its command and its answer, in bytes.
const CALL_OVERHEAD_BYTES: usize = 32;

/// Identifies a state by the calls that have produced it. States of different clusters have different revisions.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct Revision {
    /// Number of calls.
    pub(super) call_count: u64,
    /// Hash chain over all calls.
    pub(super) chain_hash: u64,
    /// Index of the log entry that made the last call.
    pub(super) index: LogIndex,
}

impl Revision {
    /// The revision of a new database.
    pub(super) const INITIAL: Revision = Revision { call_count: 0, chain_hash: 0, index: LogIndex::new(0) };

    pub(super) fn has_calls(self) -> bool {
        self.call_count > 0
    }

    pub(super) fn after_call(self, call: &Call) -> Revision {
        // The tag tells the kinds of calls apart in the hash. The end of a session uses the session's ID, and the other kinds
        // use numbers that no session has: 0, and the three highest.
        let kind_tag = match &call.kind {
            CallKind::Command(_) => 0,
            CallKind::SessionEnd(session) => session.value(),
            CallKind::VersionRaised => u64::MAX,
            CallKind::Timer => u64::MAX - 1,
            CallKind::Recovery => u64::MAX - 2,
        };
        let time_nanos = saturating_u64(call.time.as_nanos());
        let hashed_fields = [self.chain_hash, call.index.value(), time_nanos, kind_tag].map(u64::to_le_bytes);
        let chain_hash = xxh3_64_with_seed(call.command(), xxh3_64(hashed_fields.as_flattened()));
        Revision { call_count: self.call_count + 1, chain_hash, index: call.index }
    }
}

/// A call that changes a database, with its context.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct Call {
    // The first six fields are those of its `Context`.
    pub(super) index: LogIndex,
    pub(super) time: Duration,
    session: Option<LogIndex>,
    caller: Option<Principal>,
    feature_level: u16,
    pub(super) version: u16,
    pub(super) kind: CallKind,
    /// The database's answer, once the call is made.
    pub(super) answer: Bytes,
}

#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) enum CallKind {
    Command(Bytes),
    /// The session with this ID ends.
    SessionEnd(LogIndex),
    /// A new version of the state machine becomes active.
    VersionRaised,
    /// A deadline of the state machine is reached.
    Timer,
    /// An operator has recovered the cluster.
    Recovery,
}

impl Call {
    pub(super) fn new(context: &Context, kind: CallKind) -> Call {
        let Context { index, time, session, caller, feature_level, version } = *context;
        Call { index, time, session, caller, feature_level, version, kind, answer: Bytes::new() }
    }

    /// Calls the matching method of the database, and keeps the answer to a command.
    pub(super) fn execute(&mut self, database: &mut dyn Database) -> DatabaseResult<()> {
        let context = self.context();
        match &self.kind {
            CallKind::Command(command) => {
                self.answer = database.apply(&context, command)?;
                Ok(())
            }
            CallKind::SessionEnd(session) => database.session_ended(&context, *session),
            CallKind::VersionRaised => database.raised(&context),
            CallKind::Timer => database.deadline_reached(&context),
            CallKind::Recovery => database.recovered(&context),
        }
    }

    pub(super) fn context(&self) -> Context {
        let Call { index, time, session, caller, feature_level, version, .. } = *self;
        Context { index, time, session, caller, feature_level, version }
    }

    /// Returns the approximate length of the call in a record.
    pub(super) fn approximate_bytes(&self) -> usize {
        self.command().len() + self.answer.len() + CALL_OVERHEAD_BYTES
    }

    /// Returns the command, which is empty for the other kinds of calls.
    fn command(&self) -> &[u8] {
        if let CallKind::Command(command) = &self.kind { command } else { &[] }
    }
}

/// The progress of a database. Every commit includes it.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Header {
    /// Revision of the rows.
    pub(super) head: Revision,
    /// Number of calls before the first one in the journal.
    pub(super) base_call_count: u64,
    /// Total size of the records with calls.
    pub(super) journal_bytes: u64,
    /// Estimated size of the rows: their size when they were last measured, plus the size of all calls since then.
    pub(super) rows_bytes: u64,
    pub(super) phase: Phase,
}

/// Whether a database has a whole state.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(super) enum Phase {
    /// The database has all rows of the head revision.
    #[default]
    Complete,
    /// The rows up to and including `after_key` have arrived, or none if it is `None`. The others are being copied from the
    /// node `source`, or from a backup if `source` is `None`.
    Copying { after_key: Option<Bytes>, source: Option<NodeId> },
    /// The header is corrupt.
    Corrupt,
}

/// Proof that the rows have the same history as the listed snapshots, although the journal does not connect them.
///
/// A [forced recovery](super::survivor) may then continue from the rows.
#[derive(Debug, Deserialize, Serialize)]
pub(super) struct Anchor {
    /// Revisions of those snapshots.
    pub(super) snapshots: Vec<Revision>,
    /// State machine version of the rows. A call in the journal takes precedence.
    pub(super) version: u16,
    /// Cluster time of the rows. A call in the journal takes precedence.
    pub(super) time: Duration,
}

/// The reason why a node's database lacks the state that its log continues from.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize, thiserror::Error)]
#[non_exhaustive]
pub enum StateGap {
    /// The database is empty.
    #[error("the database is empty")]
    Empty,
    /// The database is older than the node's snapshot.
    #[error("the database is older than the Raft log")]
    Behind,
    /// The database contains commands that the node's log lacks, or lacks their answers.
    #[error("the database is newer than the Raft log, or belongs to another cluster")]
    Ahead,
    /// The database was built from other commands than the node's snapshot.
    #[error("the database belongs to another cluster, or its journal is corrupt")]
    Foreign,
    /// A transfer or a restore has not finished.
    #[error("the database is an incomplete copy")]
    Incomplete,
}

/// The calls of one commit.
#[derive(Debug, Deserialize, Serialize)]
pub(super) struct CommitRecord {
    /// Revision before the first call.
    pub(super) start: Revision,
    /// Revision after the last call.
    pub(super) end: Revision,
    pub(super) calls: Vec<Call>,
}

/// Encodes a value between a format byte and a checksum.
pub(super) fn encode_checksummed(value: &impl Serialize) -> Vec<u8> {
    encode_checksummed_in_format(FORMAT_VERSION, value)
}

pub(super) fn encode_checksummed_in_format(format: u8, value: &impl Serialize) -> Vec<u8> {
    let mut bytes = vec![format];
    codec::encode_into(value, &mut bytes);
    bytes.extend(xxh3_64(&bytes).to_le_bytes());
    bytes
}

/// The content of a record or a message whose checksum is correct.
pub(super) struct Payload<'a> {
    pub(super) format: u8,
    encoded_value: &'a [u8],
}

/// Returns the content, unless the bytes are corrupt.
pub(super) fn verify_checksum(bytes: &[u8]) -> Option<Payload<'_>> {
    let (content, checksum) = bytes.split_last_chunk()?;
    let (&format, encoded_value) = content.split_first()?;
    let is_intact = xxh3_64(content) == u64::from_le_bytes(*checksum);
    is_intact.then_some(Payload { format, encoded_value })
}

/// Reverses [`encode_checksummed`]. Returns `None` if the bytes are corrupt or of another format.
pub(super) fn decode_checksummed<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    decode_checksummed_in_format(FORMAT_VERSION, bytes)
}

pub(super) fn decode_checksummed_in_format<T: DeserializeOwned>(format: u8, bytes: &[u8]) -> Option<T> {
    let payload = verify_checksum(bytes)?;
    if payload.format != format {
        return None;
    }
    codec::decode_state(payload.encoded_value).ok()
}

/// Reads the record that contains the call with the number `call_count + 1`. Returns `None` if it is missing or corrupt.
pub(super) fn record_after(view: &OpenView, call_count: u64) -> DatabaseResult<Option<CommitRecord>> {
    let next_call_number = call_count.saturating_add(1);
    // This reads the first record whose number is at least `next_call_number`.
    let Some((_record_number, bytes)) = view.journal(next_call_number)? else { return Ok(None) };
    let Some(record) = decode_checksummed::<CommitRecord>(&bytes) else { return Ok(None) };
    let has_next_call = record.start.call_count <= call_count && call_count < record.end.call_count;
    Ok(has_next_call.then_some(record))
}

/// Returns whether the journal leads from a revision to the head, with all of its records intact.
pub(super) fn leads_to_head(
    view: &OpenView,
    header: &Header,
    mut revision: Revision,
) -> DatabaseResult<bool> {
    while let Some(calls) = calls_after(view, header, revision)? {
        let is_head = calls.is_empty();
        if is_head {
            return Ok(true);
        }
        revision = calls.iter().fold(revision, Revision::after_call);
    }
    Ok(false)
}

/// Returns the calls after `revision`, up to the end of their record.
///
/// The list is empty if `revision` is the head. Returns `None` if the journal does not contain that revision.
pub(super) fn calls_after(
    view: &OpenView,
    header: &Header,
    revision: Revision,
) -> DatabaseResult<Option<Vec<Call>>> {
    if header.phase != Phase::Complete {
        return Ok(None);
    }
    if revision.call_count >= header.head.call_count {
        return Ok(if revision == header.head { Some(Vec::new()) } else { None });
    }
    let Some(CommitRecord { start: record_start, mut calls, .. }) = record_after(view, revision.call_count)?
    else {
        return Ok(None);
    };
    // Hash the record's calls up to `revision`, to check that the journal has the same history.
    let earlier_call_count = usize::try_from(revision.call_count - record_start.call_count)?.min(calls.len());
    let mut journaled_revision = record_start;
    for call in calls.drain(..earlier_call_count) {
        journaled_revision = journaled_revision.after_call(&call);
    }
    Ok((journaled_revision == revision).then_some(calls))
}

pub(super) fn len_u64(bytes: &[u8]) -> u64 {
    to_u64(bytes.len())
}
