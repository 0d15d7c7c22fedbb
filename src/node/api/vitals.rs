//! Measurements that the driver takes, because the sans-IO node cannot.

use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::base::id::NodeId;

/// Runtime metrics of a node and its host. The driver adds them to the node's [`Health`](super::Health).
///
/// Rates and percentiles cover the last five to ten seconds. A percentile is rounded up by at most 25%, and is `None`
/// if there was no sample in that period.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Vitals {
    /// Version of this library.
    pub release: String,
    /// Time since the node was started.
    pub uptime: Duration,
    /// The wall clock, in seconds since the Unix epoch.
    pub wall_clock: Option<u64>,
    /// Rate of the commands, queries and partition requests that callers have sent to this node.
    pub requests_per_second: u64,
    /// The 99th percentile of the time from the arrival of a command to its response.
    pub commit_p99: Option<Duration>,
    /// The 99th percentile of the latency of a linearizable read.
    pub read_p99: Option<Duration>,
    /// The 99th percentile of the latency of a produce request.
    pub produce_p99: Option<Duration>,
    /// The 99th percentile of the latency of a disk write, including the sync.
    pub sync_p99: Option<Duration>,
    /// Bytes in use on the file system of the data directory, by any program.
    pub disk_used_bytes: Option<u64>,
    /// Free bytes on the file system of the data directory.
    pub disk_free_bytes: Option<u64>,
    /// Whether the node accepts only deletions, because its disk is full.
    pub is_disk_full: bool,
    /// Expiry of the node's certificate or of its CA, in seconds since the Unix epoch.
    pub certificate_expires: Option<u64>,
    /// Why the node could not reload its certificate files. It continues with the certificate that it loaded before.
    pub certificate_error: Option<String>,
    /// Name and expiry of the certificate that expires first among the connected clients and operators.
    ///
    /// The expiry is in seconds since the Unix epoch. The value is `None` if the health was requested with a client certificate.
    pub caller_expires: Option<(String, u64)>,
    /// A node ID that two processes have used at once, if gossip has detected that in the last 15 minutes.
    pub duplicate_id: Option<NodeId>,
    /// A peer that has sent a message in the last 15 minutes which proves that the peer or this node has lost acknowledged entries.
    pub raft_violation: Option<NodeId>,
}
