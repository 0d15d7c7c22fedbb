//! The marks by which a durable write batch is reported to the replicas.

use serde::{Deserialize, Serialize};

use crate::base::id::PartitionId;
use crate::partition::replica::Mark;

/// The end offsets of the logs in a write batch that was submitted to the disk.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
pub struct Marks {
    /// Each partition, with the incarnation and the mark of its replica.
    pub(super) marks: Vec<(PartitionId, u64, Mark)>,
    pub(super) bytes: usize,
    /// The bytes that the process had accepted when the batch was closed.
    pub(super) accepted: u64,
}

impl Marks {
    /// Returns the number of bytes of records in the batch.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}
