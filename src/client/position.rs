//! The position of a consumer, with what it needs to recognize its log again (KIP-320).
//!
//! Two logs that have a record of the same leader epoch at the same offset are equal up to there. One epoch shows *that* a log
//! differs. Only the list of earlier ones shows from where, since the other log may have longer epochs of its own.

use core::fmt;

use serde::{Deserialize, Serialize};

use crate::id::{LeaderEpoch, Offset, PartitionId};

/// Maximum number of leader epochs in a position. The oldest one is forgotten.
const EPOCHS_MAX: usize = 8;

/// A place between two records of a partition. Store it with serde, in any format.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct RecordPosition {
    partition: PartitionId,
    offset: Offset,
    /// Leader epochs of the last records that were read, each with the first offset that was read in it.
    epochs: Vec<(LeaderEpoch, Offset)>,
    /// Leader epoch in which the consumer chose to leave out all records before these. `None` if nothing is known of them.
    begun_in: Option<LeaderEpoch>,
}

impl RecordPosition {
    /// Creates a position from an offset alone. It accepts any log of this partition that is long enough.
    #[must_use]
    pub fn new(partition: PartitionId, offset: Offset) -> RecordPosition {
        RecordPosition { partition, offset, epochs: Vec::new(), begun_in: None }
    }

    /// Returns the partition. A topic that is created again has another ID.
    #[must_use]
    pub fn partition(&self) -> PartitionId {
        self.partition
    }

    /// Returns the offset of the next record.
    #[must_use]
    pub fn offset(&self) -> Offset {
        self.offset
    }

    /// Returns the position before an earlier record, for a program that has processed only a part of what it has read.
    #[must_use]
    pub fn before(&self, offset: Offset) -> RecordPosition {
        let epochs = self.epochs.iter().copied().filter(|(_, first)| *first < offset).collect();
        RecordPosition { offset: offset.min(self.offset), epochs, ..*self }
    }

    /// Creates the position of a consumer that leaves out what the leader of `epoch` has before `offset`.
    pub(super) fn begin(partition: PartitionId, offset: Offset, epoch: LeaderEpoch) -> RecordPosition {
        RecordPosition { begun_in: Some(epoch), ..RecordPosition::new(partition, offset) }
    }

    /// Returns whether nothing is known of the records before it.
    pub(super) fn is_bare(&self) -> bool {
        self.epochs.is_empty() && self.begun_in.is_none()
    }

    /// Moves over records of one epoch, up to `end`.
    pub(super) fn advance(&mut self, epoch: LeaderEpoch, end: Offset) {
        if end <= self.offset {
            return;
        }
        if self.epochs.last().is_none_or(|(last, _)| *last != epoch) {
            self.epochs.push((epoch, self.offset));
        }
        if self.epochs.len() > EPOCHS_MAX {
            self.epochs.remove(0);
            self.begun_in = None;
        }
        self.offset = end;
    }

    /// Returns whether a record before this position is certainly not the one that was read or left out there.
    pub(super) fn contradicts(&self, offset: Offset, epoch: LeaderEpoch) -> bool {
        match self.epochs.iter().rfind(|(_, first)| *first <= offset) {
            Some((read, _)) => *read != epoch,
            None => self.begun_in.is_some_and(|begun_in| begun_in < epoch),
        }
    }
}

/// Reason why a log does not continue at the position of a consumer.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum Discontinuity {
    /// Retention has deleted records that were not read yet.
    Deleted {
        /// Offset of the position.
        had: Offset,
        /// Offset of the first record that is left.
        start: Offset,
    },
    /// Records that were read are not in the log any more, after a restore or an unclean election.
    Differs {
        /// Offset of the position.
        had: Offset,
        /// Offset of the first record that differs. `None` if the position does not remember enough to tell.
        from: Option<Offset>,
    },
    /// The topic was deleted and created again.
    Replaced,
}

impl fmt::Display for Discontinuity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Discontinuity::Deleted { start, .. } => {
                write!(f, "skipped records before offset {start}, which were deleted")
            }
            Discontinuity::Differs { had, from: Some(from) } => {
                write!(f, "the log was read up to offset {had}, but it differs now from offset {from} on")
            }
            Discontinuity::Differs { had, from: None } => {
                write!(
                    f,
                    "the log was read up to offset {had}, but it differs now, perhaps from its start on"
                )
            }
            Discontinuity::Replaced => f.write_str("the topic was deleted and created again"),
        }
    }
}
