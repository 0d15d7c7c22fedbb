//! Settings of all replicas of a node.

use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::partition::replica;

/// Limits and timeouts of the replicas of a node.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Settings {
    /// Timeouts of the leader of a partition.
    pub replica: replica::Settings,
    /// Time after which a follower repeats an unanswered fetch. At most a quarter of the lag that a leader tolerates
    /// ([`lag_max`](replica::Settings::lag_max)) is used. More than zero.
    pub wait_max: Duration,
    /// Maximum memory for recent records, in bytes, with 256 more for each batch. Records that are not on the disk yet
    /// stay in memory even beyond it.
    pub tail_bytes: usize,
    /// Maximum number of bytes of records of one partition in an answer, unless a single batch is larger.
    pub answer_bytes: usize,
    /// Maximum number of bytes of records in a message, unless a single answer is larger. Answers share a message only
    /// up to `answer_bytes`. Twice this many bytes may be in flight to a follower.
    pub message_bytes: usize,
    /// Maximum size of a batch in bytes. A larger one is rejected as `TooLarge`.
    pub batch_bytes_max: usize,
    /// Maximum number of bytes of records that wait for the disk. Beyond it, producers get the error `Busy`, and
    /// followers stop fetching.
    pub unwritten_bytes_max: usize,
    /// Maximum number of waiting producers, waiting consumers and disk reads together. Beyond it, requests get the
    /// error `Busy`.
    pub waiting_max: usize,
    /// Time in which a producer may repeat a batch. Until it has passed, the batch is not deleted.
    pub retries_within: Duration,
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
