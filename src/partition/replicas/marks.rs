//! The marks by which a durable write batch is reported to the replicas.

use serde::{Deserialize, Serialize};

use crate::base::id::PartitionId;
use crate::partition::replica::Mark;

/// The end offsets of the logs in a write batch that was submitted to the disk.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
pub struct Marks {
    pub(super) marks: Vec<ReplicaMark>,
    /// Bytes of records in the batch.
    pub(super) bytes: usize,
    /// The bytes that the process had accepted when the batch was closed.
    pub(super) accepted_bytes: u64,
}

/// The state of one log in a write batch.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub(super) struct ReplicaMark {
    pub(super) partition: PartitionId,
    /// Incarnation of the replica, for which alone the mark is valid.
    pub(super) incarnation: u64,
    pub(super) mark: Mark,
}

impl Marks {
    /// Returns the number of bytes of records in the batch.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}
