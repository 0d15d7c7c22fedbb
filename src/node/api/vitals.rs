//! What the driver of a node measures, and the sans-IO node cannot know.

use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::base::id::NodeId;

/// The release, the load and the host of a node. The driver adds them to its [`Health`](super::Health).
///
/// Rates and percentiles cover the last five to ten seconds. A percentile is rounded up by at most a quarter, and is `None`
/// if nothing was measured in that time.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Vitals {
    /// Version of this library.
    pub release: String,
    /// Time since the node was started.
    pub uptime: Duration,
    /// The wall clock, in seconds since the Unix epoch.
    pub wall_clock: Option<u64>,
    /// Commands, queries and requests for records that callers have sent to this node, per second.
    pub requests_per_second: u64,
    /// The 99th percentile of the time from the arrival of a command to its response.
    pub commit_p99: Option<Duration>,
    /// The same for a linearizable read.
    pub read_p99: Option<Duration>,
    /// The same for a batch of records.
    pub produce_p99: Option<Duration>,
    /// The 99th percentile of the duration of a write with its sync.
    pub sync_p99: Option<Duration>,
    /// Bytes in use on the file system of the data directory, by any program.
    pub disk_used_bytes: Option<u64>,
    /// Bytes that are free there.
    pub disk_free_bytes: Option<u64>,
    /// Whether the node accepts only deletions, because its disk is full.
    pub is_disk_full: bool,
    /// Expiry of the node's certificate or of its CA, in seconds since the Unix epoch.
    pub certificate_expires: Option<u64>,
    /// Why the node cannot load its certificate files, so that it still uses the previous ones.
    pub certificate_error: Option<String>,
    /// Name and expiry of the certificate that expires first among the connected clients and operators.
    ///
    /// A caller with a client certificate gets `None`.
    pub caller_expires: Option<(String, u64)>,
    /// An ID that gossip has found in two processes during the last 15 minutes.
    pub duplicate_id: Option<NodeId>,
    /// A peer whose message has shown in that time that it or this node has lost acknowledged entries.
    pub raft_violation: Option<NodeId>,
}
