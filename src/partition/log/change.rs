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
    /// Returns whether it adds records, for which a full disk has no room.
    #[must_use]
    #[cfg(feature = "storage")]
    pub(crate) fn adds_records(&self) -> bool {
        matches!(self.what, What::Append(_)) && self.partition.tombstones_of().is_none()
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
    /// Marks the records before this offset as committed.
    Committed(Offset),
    /// Deletes the log.
    Remove,
}
