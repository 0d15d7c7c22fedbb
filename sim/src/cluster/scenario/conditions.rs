//! The conditions of a run: its application, the speed of its hosts and links, and the limits that it lowers.
//!
//! Production limits are far beyond what a run of some seconds reaches. Each run therefore lowers a random subset of
//! them, both settings and [knobs](rivven_cluster::knobs), often to a handful. It also draws these conditions:
//!
//! | Condition | Range |
//! |---|---|
//! | Input batches | A node is descheduled for up to 30 ms after one step in eight, and for longer while it has entries to apply. It then gets up to 1,024 inputs before it is drained, as in the driver. |
//! | Bandwidth | Links carry 2, 10 or 100 Mbit/s, or have no limit. Each has the four prioritized send queues of the QUIC transport. |
//! | Stalled streams | While the network has a fault, one command in sixteen is overtaken for up to 500 ms, and as many lose their answers. |
//! | Sync latency | Slow syncs take up to 900 ms, besides the fault `slow-sync`. |
//! | State on disk | In about one run in four, the ledger keeps its state in redb, with a journal of 0 bytes to 1 GiB. It is copied as rows or as a file. Its disk has a capacity, which clients fill in some runs. `sweep --on-disk` skips all other seeds. |
//! | Rest | The Raft log or the partitions get no traffic for a while, and the other continues. |

use serde::{Deserialize, Serialize};

/// The state machine that the built-in application runs.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Program {
    /// The key-value store alone.
    #[default]
    Map,
    /// The key-value store next to the second release of a typed [ledger](crate::cluster::app::ledger).
    Ledger,
    /// The same, after a rolling upgrade from the first release.
    LedgerUpgrade,
    /// The same, after a rolling upgrade from the key-value store alone.
    MapUpgrade,
}

/// The settings of a ledger whose state is on disk.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct OnDisk {
    /// Size of the journal, in bytes.
    pub journal_bytes: u64,
    /// Limit on the rate of a transfer, in bytes per second.
    pub transfer_rate: u64,
    /// Capacity of the database's disk in bytes, or 0 if the node has no directory there.
    #[serde(default)]
    pub capacity: u64,
    /// Whether clients fill that disk.
    #[serde(default)]
    pub fills: bool,
    /// Whether they do so with commands for which `grows` wrongly returns `false`.
    #[serde(default)]
    pub hides_growth: bool,
    /// Time at which clients begin a burst of commands for the database, in milliseconds, or 0.
    #[serde(default)]
    pub burst_at: u64,
    /// Whether the database is copied as a file.
    #[serde(default)]
    pub copies_file: bool,
}

/// A period in which a part of the workload pauses while the other part continues.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct WorkloadPause {
    /// The part that pauses.
    pub traffic: Traffic,
    /// Start of the period, in milliseconds.
    pub from: u64,
    /// End of the period.
    pub until: u64,
}

/// A part of the workload.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Traffic {
    /// Everything that goes through the Raft log.
    Log,
    /// The records of partitions.
    Records,
}

/// Lowered [settings](rivven_cluster::partition::replicas::Settings) of the replicas.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct RecordLimits {
    /// Size of the cache of recent records, in bytes.
    pub tail_bytes: u64,
    /// Maximum bytes of records in the response for one partition. A message has twice as many.
    pub answer_bytes: u64,
    /// Maximum bytes of records that wait for the disk.
    pub unwritten_bytes: u64,
    /// Maximum number of pending requests and reads.
    pub waiting: u64,
}

/// A liveness mode: what a run demands of every call of every program.
///
/// Their timeouts and leases are then as long as in production.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Trial {
    /// A healthy quorum serves it while the faults of the other nodes last.
    Lasting,
    /// It succeeds during a graceful procedure, because there is no fault.
    Graceful,
}
