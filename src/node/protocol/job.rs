//! The results of the jobs that a driver runs on other threads.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::application::state_machine::stored::{DatabaseReader, MaintenanceResult};
use crate::base::id::NodeId;
use crate::base::time::Instant;
use crate::node::backup::data::ExportResult;
use crate::partition::controller::Repairs;

/// Selects the low 62 bits. A [`JobId`] travels in a request ID, whose highest two bits mark a job.
const JOB_ID_MASK: u64 = u64::MAX >> 2;

/// The result of a job. Where a field is optional, `None` means that the job could not run.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum JobResult {
    /// The bytes of a snapshot that was encoded, or assembled from chunks. Empty if the job has produced no snapshot.
    SnapshotBuilt(Bytes),
    /// The executor has completed `count` of the entries or calls in its task.
    Executed { count: usize },
    /// A query on a *frozen* copy of the state machine, a point-in-time view, has ended.
    FrozenQuery { job: JobId, outcome: FrozenOutcome },
    /// An *audit*, which hashes a large state in the background, has ended. `None` if the state could not be read back.
    Audited(Option<StateDigest>),
    /// A round of maintenance on the state machine's database has ended.
    DatabaseMaintained(Option<Box<MaintenanceResult>>),
    /// An audit or a state transfer could not read the database.
    DatabaseUnreadable { reader: DatabaseReader, reason: String },
    /// A chunk of the database was read for another node. It is empty if this node cannot supply it.
    ChunkRead { to: NodeId, chunk: Bytes },
    /// The database has failed, with this message.
    DatabaseFailed(String),
    /// A step of an export for a backup has ended. `data` holds the bytes that it has exported.
    Exported { export_id: u64, result: ExportResult, data: Bytes },
    /// The controller's search for replica moves that repair the placement has ended.
    RepairsFound { job: JobId, repairs: Repairs },
    /// The metadata was encoded for clients.
    MetadataEncoded { job: JobId, metadata: Option<Bytes> },
}

/// Identifies a job among those of its kind. It has at most 62 bits.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub(crate) struct JobId(u64);

impl JobId {
    pub(crate) fn new(number: u64) -> JobId {
        JobId(number & JOB_ID_MASK)
    }

    /// Derives an ID from the start time. It is unique only if no two jobs of the same kind start at the same instant.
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
    /// The driver has not run the job.
    NotRun,
}

/// The hash and the size of a state.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct StateDigest {
    /// `None` if the state has no hash that is comparable between nodes.
    pub(crate) hash: Option<u64>,
    /// Length of the encoded state in bytes.
    pub(crate) length: usize,
    /// Size of the state's database rows in bytes.
    pub(crate) row_bytes: u64,
}
