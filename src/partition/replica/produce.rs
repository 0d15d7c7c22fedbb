//! The request to append a batch to the log of a leader.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::io::{Acks, Stamp};
use crate::base::id::RequestId;
use crate::base::payload;
use crate::base::time::{Instant, WallSeconds};

/// A batch of records to append.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Produce {
    /// ID of the producer's request.
    pub request: RequestId,
    /// When to acknowledge the records.
    pub acks: Acks,
    /// Deadline after which the request fails with [`ProduceError::TimedOut`](super::io::ProduceError::TimedOut).
    pub until: Instant,
    /// Number of records, at least 1.
    pub count: u32,
    /// Producer ID and sequence number, if the producer is idempotent.
    pub stamp: Option<Stamp>,
    /// Timestamp of the batch, from the leader's clock.
    pub time: WallSeconds,
    /// The encoded records.
    #[serde(serialize_with = "payload::records")]
    pub records: Bytes,
}
