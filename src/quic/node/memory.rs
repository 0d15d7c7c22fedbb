//! The memory budget of a node, and its division among the caches and queues.

use crate::base::primitives::to_u64;
use crate::node::{Config, Limits};
use crate::partition::replicas;
use crate::quic::ConnectionLimits;
use crate::wire::FRAME_BYTES_MAX;

const MIB: usize = 1024 * 1024;
/// The part of a budget that each of the two caches of records gets.
const CACHE_DIVISOR: usize = 16;

/// The memory for a node with a small state. It sizes the node's caches and queues.
///
/// The guide lists [the shares, and what comes on top of them](crate::guide::limits#memory). In the YAML file, the budget is
/// `memory_bytes`. Otherwise, pass it to [`RaftNode::with_memory`](crate::RaftNode::with_memory) or
/// [`NodeBuilder::with_memory`](crate::quic::NodeBuilder::with_memory).
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct MemoryBudget(usize);

impl MemoryBudget {
    /// The smallest budget, 128 MiB. It is the default of the YAML file.
    pub const MIN: MemoryBudget = MemoryBudget(128 * MIB);

    /// Returns a budget of this many bytes, rounded down to whole MiB, or `None` if that is less than [`MIN`](Self::MIN).
    #[must_use]
    pub fn new(bytes: usize) -> Option<MemoryBudget> {
        Some(MemoryBudget(bytes / MIB * MIB)).filter(|budget| *budget >= MemoryBudget::MIN)
    }

    /// Returns the budget in bytes.
    #[must_use]
    pub const fn bytes(self) -> usize {
        self.0
    }

    /// Returns the budget that gives replicas these settings.
    #[cfg(feature = "config-base")]
    pub(crate) fn of_replicas(settings: &replicas::Settings) -> Option<MemoryBudget> {
        MemoryBudget::new(settings.tail_bytes.checked_mul(CACHE_DIVISOR)?)
    }

    pub(crate) fn limits(self, limits: Limits) -> Limits {
        let share = |divisor: usize| to_u64(self.0 / divisor);
        Limits {
            snapshot_bytes: share(16),
            retained_bytes: share(32),
            reads_bytes_max: self.0 / 16,
            ..limits
        }
    }

    pub(crate) fn replicas(self, settings: replicas::Settings) -> replicas::Settings {
        replicas::Settings {
            tail_bytes: self.0 / CACHE_DIVISOR,
            unwritten_bytes_max: self.0 / CACHE_DIVISOR,
            ..settings
        }
    }

    pub(crate) fn connections(self, limits: ConnectionLimits) -> ConnectionLimits {
        ConnectionLimits { callers_bytes_max: (self.0 / 4).max(2 * FRAME_BYTES_MAX + MIB), ..limits }
    }

    pub(crate) fn recorder_bytes(self) -> usize {
        self.0 / 32
    }
}

/// Returns the size of the cache of batch positions. It equals that of the cache of records, so it needs no setting of its own.
pub(super) fn index_bytes(config: &Config) -> usize {
    config
        .partitioning
        .as_ref()
        .map_or(0, |given| given.replicas.tail_bytes)
        .max(MemoryBudget::MIN.0 / CACHE_DIVISOR)
}
