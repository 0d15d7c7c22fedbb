//! A change to the log of one partition.

use serde::{Deserialize, Serialize};

use crate::base::id::{Offset, PartitionId};
use crate::partition::replica::io::Batch;

/// A change to the log of one partition.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Change {
    /// ID of the partition.
    pub partition: PartitionId,
    /// The change to make.
    pub what: What,
}

impl Change {
    /// Returns whether the change adds records, which a full disk must reject. The batches of a
    /// [tombstone log](super#tombstones) are only headers, and do not count.
    #[must_use]
    #[cfg(feature = "storage")]
    pub(crate) fn adds_records(&self) -> bool {
        let is_tombstone_log = self.partition.tombstones_of().is_some();
        matches!(self.what, What::Append(_)) && !is_tombstone_log
    }
}

/// The operation of a [`Change`]. Changes to one log are applied in order.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum What {
    /// Appends these records. If there is no log yet, creates one that begins at offset 0.
    Append(Batch),
    /// Removes the records from this offset on.
    Truncate(Offset),
    /// Removes the records before this offset.
    Trim(Offset),
    /// Removes all records, and restarts the log at this offset.
    Restart(Offset),
    /// Sets the high watermark: the records before this offset are committed.
    Committed(Offset),
    /// Deletes the log.
    Remove,
}
