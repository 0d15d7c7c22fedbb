//! The results of the jobs that a driver runs on other threads.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::application::state_machine::stored::{DatabaseReader, Round};
use crate::base::id::NodeId;
use crate::base::time::Instant;
use crate::node::backup::data::ExportResult;
use crate::partition::controller::Repairs;

/// The result of a job. Where a field is optional, `None` means that the job could not run.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum JobResult {
    /// The bytes of a snapshot that was encoded or joined. They are empty if there is none.
    SnapshotBuilt(Bytes),
    /// The executor has completed this many entries or calls of its command.
    Executed { count: usize },
    /// A query on a frozen copy has ended.
    FrozenQuery { job: JobId, outcome: FrozenOutcome },
    /// The digest of a large state, if it could be read back.
    Audited(Option<StateDigest>),
    /// A round of maintenance on the database has ended.
    DatabaseMaintained(Option<Box<Round>>),
    /// An audit or a transfer could not read the database.
    DatabaseUnreadable { reader: DatabaseReader, reason: String },
    /// A chunk of the database was read for another node. It is empty if there is none.
    ChunkRead { to: NodeId, chunk: Bytes },
    /// The database has failed, with this message.
    DatabaseFailed(String),
    /// A step of the export with this ID has ended.
    Exported { export_id: u64, result: ExportResult, data: Bytes },
    /// The search for a reassignment plan has ended.
    RepairsFound { job: JobId, repairs: Repairs },
    /// The metadata was encoded for clients.
    MetadataEncoded { job: JobId, metadata: Option<Bytes> },
}

/// Tells a job from the other ones of its kind. It has at most 62 bits, because it travels in a request ID whose highest two bits mark a job.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub(crate) struct JobId(u64);

impl JobId {
    pub(crate) fn new(number: u64) -> JobId {
        JobId(number & (u64::MAX >> 2))
    }

    /// Returns the ID of a job of which at most one begins at a time.
    pub(crate) fn started_at(now: Instant) -> JobId {
        JobId::new(now.as_nanos())
    }

    pub(crate) fn value(self) -> u64 {
        self.0
    }
}

/// How a query on a frozen copy has ended.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum FrozenOutcome {
    Answer(Bytes),
    /// The state machine panicked, with this message.
    Panicked(String),
    /// The database failed, with this message.
    Failed(String),
    NotRun,
}

/// The hash and the size of a state.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct StateDigest {
    /// `None` if it cannot be compared with that of another node.
    pub(crate) hash: Option<u64>,
    /// Length of its encoding in bytes.
    pub(crate) length: usize,
    /// Size of its rows on disk in bytes.
    pub(crate) row_bytes: u64,
}
