//! The conditions of a run: its application, the speed of its hosts and links, and the limits that it lowers.
//!
//! Production limits are far beyond what a run of some seconds reaches. Each run therefore lowers a random subset of
//! them, both settings and [knobs](rivven_cluster::knobs), often to very small values. It also draws these
//! conditions:
//!
//! | Condition | Range |
//! |---|---|
//! | Input batches | A node is descheduled for up to 30 ms after one step in eight, and for longer while it has entries to apply. It then gets up to 1,024 inputs before its outputs are polled, as in the production driver. |
//! | Bandwidth | Links carry 2, 10 or 100 Mbit/s, or have no limit. Each has the four prioritized send queues of the QUIC transport. |
//! | Stalled streams | While the network has a fault, one command in sixteen is delayed for up to 500 ms, so that later ones overtake it. Another one in sixteen loses its response. |
//! | Sync latency | Slow syncs take up to 900 ms, besides the fault `slow-sync`. |
//! | State on disk | In about one run in four, the ledger, a built-in state machine, keeps its state in redb, with a journal of 0 bytes to 1 GiB. It is copied as rows or as a file. Its disk has a capacity, which clients fill in some runs. `sweep --on-disk` skips all other seeds. |
//! | Workload pause | Either the Raft log or the partitions get no traffic for a while. |
//!
//! The names of the fields and variants below are the format of released scenario files.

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
    /// Starts with the first release of the ledger, and becomes [`Program::Ledger`] in a rolling upgrade.
    LedgerUpgrade,
    /// Starts as [`Program::Map`], and becomes [`Program::Ledger`] in a rolling upgrade.
    MapUpgrade,
}

/// The settings of a ledger whose state is on disk.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct OnDisk {
    /// Size of the journal of recent commands, from which a lagging peer can catch up, in bytes.
    pub journal_bytes: u64,
    /// Limit on the rate at which the state is sent to a peer, in bytes per second.
    pub transfer_rate: u64,
    /// Capacity of the database's disk in bytes, or 0 if it is unlimited.
    #[serde(default)]
    pub capacity: u64,
    /// Whether clients write until the database's disk is full.
    #[serde(default)]
    pub fills: bool,
    /// Whether the state machine fails to declare that the commands which fill the disk need space (`StateMachine::grows`).
    #[serde(default)]
    pub hides_growth: bool,
    /// Time at which clients begin a burst of commands for the database, in milliseconds; 0 if there is no burst.
    #[serde(default)]
    pub burst_at: u64,
    /// Whether the database is sent to a peer as a file, instead of row by row.
    #[serde(default)]
    pub copies_file: bool,
}

/// A period in which a part of the workload pauses while the other part continues.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct WorkloadPause {
    /// The part that pauses.
    pub traffic: Traffic,
    /// Start of the period, in milliseconds from the start of the run.
    pub from: u64,
    /// Exclusive end of the period, in milliseconds from the start of the run.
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
    /// Maximum bytes of records in the response for one partition. The limit for a whole message is twice as high.
    pub answer_bytes: u64,
    /// Maximum bytes of records that wait for the disk.
    pub unwritten_bytes: u64,
    /// Maximum number of pending requests and reads.
    pub waiting: u64,
}

/// A liveness mode, in which every call of every simulated client and operator must succeed.
///
/// In such a run, the timeouts of the calls and the lifetimes of leases are as long as in production.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Trial {
    /// A minority of the nodes stays faulty, and the healthy quorum must serve each call.
    Lasting,
    /// There is no fault, and each call must succeed while an operator follows a procedure, such as a rolling restart.
    Graceful,
}
