//! The memory budget of a node, and its division among the caches and queues.

use crate::base::primitives::to_u64;
use crate::node::{Config, Limits};
use crate::partition::replicas;
use crate::quic::ConnectionLimits;
use crate::wire::FRAME_BYTES_MAX;

const MIB: usize = 1024 * 1024;
// Each cache or queue gets the budget divided by its divisor, as in the table of `MemoryBudget`.
const RAFT_LOG_DIVISOR: usize = 16;
/// For the compacted entries that are retained for followers.
const RETAINED_ENTRIES_DIVISOR: usize = 32;
/// For three caches of this size each: the recent records, the records that wait for the disk, and the index of records.
const RECORD_CACHE_DIVISOR: usize = 16;
const QUERIES_DIVISOR: usize = 16;
/// For the requests and responses of all callers.
const CALLERS_DIVISOR: usize = 4;
const RECORDER_DIVISOR: usize = 32;

/// Minimum memory for the requests and responses of all callers. It fits two responses of the maximum size.
const CALLERS_BYTES_MIN: usize = 2 * FRAME_BYTES_MAX + MIB;

/// The memory that a node may use apart from its replicated state. It sizes the node's caches and queues.
///
/// In the YAML file, the budget is `memory_bytes`. Otherwise, pass it to
/// [`RaftNode::with_memory`](crate::RaftNode::with_memory) or
/// [`NodeBuilder::with_memory`](crate::quic::NodeBuilder::with_memory).
///
/// | Purpose | Key | Share | Of 128 MiB (default) | Of 1 GiB |
/// |---|---|---|---|---|
/// | Raft log since the last snapshot | `raft.snapshot_bytes` | 1/16 | 8 MiB | 64 MiB |
/// | compacted entries for followers, at most 10,000 | `raft.retained_bytes` | 1/32 | 4 MiB | 32 MiB |
/// | recent records | | 1/16 | 8 MiB | 64 MiB |
/// | records that wait for the disk | | 1/16 | 8 MiB | 64 MiB |
/// | index of records on disk | | 1/16 | 8 MiB | 64 MiB |
/// | pending queries | `limits.reads_bytes_max` | 1/16 | 8 MiB | 64 MiB |
/// | requests and responses | `limits.callers_bytes_max` | 1/4, at least 33 MiB | 33 MiB | 256 MiB |
/// | flow control windows of high-latency clients | | 1/4 of the row above | 8 MiB | 64 MiB |
/// | flight recorder | `recorder.memory_bytes` | 1/32 | 4 MiB | 32 MiB |
/// | **sum** | | | **89 MiB** | **704 MiB** |
///
/// The rest is for the binary, its threads and the log segments that it is reading. A node that an application starts
/// without a YAML file has the sizes for 1 GiB, unless it uses `RaftNode::with_memory`. The following comes on top of
/// the budget:
///
/// | Purpose | Memory |
/// |---|---|
/// | a state in memory | Several times its size. Each snapshot is one contiguous buffer with the whole state, and a follower keeps its old state until it has decoded the new one. |
/// | a state on disk | the cache of its database |
/// | Raft log of a large state | Up to twice the last snapshot. A leader also keeps the entries that a live follower lacks, while they are smaller than the state. |
/// | summary of each replica | 200 bytes for each of its last 4,096 producers, and 56 bytes per chunk of its log. Chunks grow with the log: a 1 MB log has about 200 chunks, and a 1 TB log about 10,000. A second copy exists during startup and while a checkpoint is written. |
/// | index of the segments | 40 bytes per partition and leader epoch in each 16 MiB segment |
/// | queries of watches and lock waiters | up to 1.5 times `limits.reads_bytes_max` |
/// | each busy connection | up to 1 MiB in each direction |
/// | each backup that is reading the state | a snapshot and its log |
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct MemoryBudget(usize);

impl MemoryBudget {
    /// The smallest budget, 128 MiB. It is the default of the YAML file.
    pub const MIN: MemoryBudget = MemoryBudget(128 * MIB);

    /// Returns a budget of this many bytes, rounded down to whole MiB, or `None` if that is less than [`MIN`](Self::MIN).
    #[must_use]
    pub fn new(bytes: usize) -> Option<MemoryBudget> {
        let whole_mebibytes = bytes / MIB;
        let budget = MemoryBudget(whole_mebibytes * MIB);
        (budget >= MemoryBudget::MIN).then_some(budget)
    }

    /// Returns the budget in bytes.
    #[must_use]
    pub const fn bytes(self) -> usize {
        self.0
    }

    /// Infers the budget from the size of the cache of recent records. Returns `None` if no valid budget results.
    #[cfg(feature = "config-base")]
    pub(crate) fn from_replica_settings(settings: &replicas::Settings) -> Option<MemoryBudget> {
        let recent_records_bytes = settings.tail_bytes;
        let budget_bytes = recent_records_bytes.checked_mul(RECORD_CACHE_DIVISOR)?;
        MemoryBudget::new(budget_bytes)
    }

    /// Returns `limits` with the sizes that this budget gives the Raft log and the queries.
    pub(crate) fn resize_limits(self, limits: Limits) -> Limits {
        Limits {
            snapshot_bytes: to_u64(self.bytes() / RAFT_LOG_DIVISOR),
            retained_bytes: to_u64(self.bytes() / RETAINED_ENTRIES_DIVISOR),
            reads_bytes_max: self.bytes() / QUERIES_DIVISOR,
            ..limits
        }
    }

    /// Returns `settings` with the sizes that this budget gives the recent records (the tail) and the unwritten ones.
    pub(crate) fn resize_replica_settings(self, settings: replicas::Settings) -> replicas::Settings {
        replicas::Settings {
            tail_bytes: self.bytes() / RECORD_CACHE_DIVISOR,
            unwritten_bytes_max: self.bytes() / RECORD_CACHE_DIVISOR,
            ..settings
        }
    }

    /// Returns `limits` with the size that this budget gives requests and responses.
    pub(crate) fn resize_connection_limits(self, limits: ConnectionLimits) -> ConnectionLimits {
        let callers_bytes_max = (self.bytes() / CALLERS_DIVISOR).max(CALLERS_BYTES_MIN);
        ConnectionLimits { callers_bytes_max, ..limits }
    }

    /// Returns the size of the flight recorder's buffer.
    pub(crate) fn recorder_bytes(self) -> usize {
        self.bytes() / RECORDER_DIVISOR
    }
}

/// Returns the memory for the index of records on disk.
///
/// The index has no setting of its own. It gets as much as the cache of recent records, and at least its share of the
/// smallest budget.
pub(super) fn record_index_bytes(config: &Config) -> usize {
    let bytes_min = MemoryBudget::MIN.bytes() / RECORD_CACHE_DIVISOR;
    match &config.partitioning {
        Some(partitioning) => partitioning.replicas.tail_bytes.max(bytes_min),
        None => bytes_min,
    }
}
