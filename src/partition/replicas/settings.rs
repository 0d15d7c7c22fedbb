//! Settings of all replicas of a node.

use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::partition::replica;

/// Limits and timeouts of the replicas of a node.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Settings {
    /// Timeouts of partition leaders.
    pub replica: replica::Settings,
    /// Fetch timeout: the time after which a follower retries a fetch. It must not be zero, and is capped at a quarter of
    /// [`lag_max`](replica::Settings::lag_max).
    pub wait_max: Duration,
    /// Size of the in-memory cache of recent records in bytes, including 256 bytes of overhead per batch. Records that
    /// are not yet durable stay in memory even if they exceed this limit.
    pub tail_bytes: usize,
    /// Maximum bytes of records in the fetch response for one partition, unless a single batch is larger.
    pub answer_bytes: usize,
    /// Maximum bytes of records in a message to a follower, unless a single response is larger.
    ///
    /// The responses for several partitions share a message only if their total is within `answer_bytes`, too. At most
    /// twice `message_bytes` are in flight to each follower, and less on a slow link.
    pub message_bytes: usize,
    /// Maximum size of a batch in bytes. A larger one is rejected as `TooLarge`.
    pub batch_bytes_max: usize,
    /// Maximum bytes of records that may wait to be written to disk. Above this limit the node applies backpressure:
    /// producers get the error `Busy`, and followers stop fetching. Producers can use half of it even if fetched records fill it.
    pub unwritten_bytes_max: usize,
    /// Maximum number of pending produce requests. Above this limit, requests fail with `Busy`.
    ///
    /// The same limit applies to each of these separately: consumer sessions, producer sessions, and pending consume
    /// requests outside a session. All sessions together may have 32 times as many pending consume requests.
    pub waiting_max: usize,
    /// Retry window of producers. Retention keeps each batch at least this long, so that retries are deduplicated.
    pub retries_within: Duration,
}

impl Settings {
    /// Returns the longest time between two fetches of a follower. With longer pauses it could drop out of the ISR although
    /// it has all records.
    pub(super) fn fetch_interval_max(&self) -> Duration {
        self.replica.lag_max / 4
    }
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            replica: replica::Settings::default(),
            wait_max: Duration::from_millis(500),
            tail_bytes: 64 * 1024 * 1024,
            answer_bytes: 1024 * 1024,
            message_bytes: 4 * 1024 * 1024,
            batch_bytes_max: 1024 * 1024,
            unwritten_bytes_max: 64 * 1024 * 1024,
            waiting_max: 8192,
            retries_within: Duration::from_secs(90),
        }
    }
}
