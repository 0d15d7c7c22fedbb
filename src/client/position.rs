//! The position of a consumer, with the leader epochs that let it detect a diverged log (KIP-320).
//!
//! Two logs that have a record of the same leader epoch at the same offset are equal up to that offset. The last epoch
//! is enough to detect a divergence. Locating it takes the earlier epochs too, because the logs may have diverged before the
//! last epoch began.

use core::fmt;

use serde::{Deserialize, Serialize};

use crate::base::id::{ClusterId, LeaderEpoch, Offset, PartitionId};

/// Maximum number of leader epochs in a position. Beyond it, the oldest epoch is forgotten.
const EPOCHS_MAX: usize = 8;
/// A stored position encodes its cluster ID as the offset `CLUSTER_ID_BASE + ID`. No log reaches that offset, and it is below
/// 2^53, so that JSON keeps it exactly.
const CLUSTER_ID_BASE: u64 = 1 << 52;
/// The leader epoch under which a stored position lists that offset.
const CLUSTER_ID_EPOCH: LeaderEpoch = LeaderEpoch::new(0);

/// The position of a consumer in a partition.
///
/// It contains the IDs of the cluster and the partition, the offset of the next record, and the last eight leader epochs that
/// were read. With these, a consumer that resumes here detects a diverged log, a recreated topic or another cluster. You can
/// store the position in any serde format.
///
/// A position that was read below feature level 5 has no cluster ID, and gains one when a consumer has validated it.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(from = "StoredPosition", into = "StoredPosition")]
pub struct RecordPosition {
    partition: PartitionId,
    offset: Offset,
    /// Leader epochs of the last records that were read, oldest first, each with the first offset that was read in it.
    epochs: Vec<(LeaderEpoch, Offset)>,
    /// Leader epoch that was current when the consumer started. No record that the consumer has skipped can have a higher
    /// epoch. `None` if it is unknown, or once `epochs` has dropped its oldest element.
    begun_in: Option<LeaderEpoch>,
    /// Cluster in which the position was validated, if that is known.
    cluster: Option<ClusterId>,
}

/// The stored form of a position. No field can be added, because older positions in a format without field names would
/// become unreadable.
///
/// The cluster ID is stored as an additional first element of `epochs`: epoch 0, with an offset from [`CLUSTER_ID_BASE`] up.
/// Earlier releases ignore that element.
#[derive(Deserialize, Serialize)]
#[serde(rename = "RecordPosition")]
struct StoredPosition {
    partition: PartitionId,
    offset: Offset,
    epochs: Vec<(LeaderEpoch, Offset)>,
    begun_in: Option<LeaderEpoch>,
}

impl From<RecordPosition> for StoredPosition {
    fn from(position: RecordPosition) -> StoredPosition {
        let RecordPosition { partition, offset, mut epochs, begun_in, cluster } = position;
        if let Some(cluster_id) = cluster {
            let encoded_cluster_id = Offset::new(CLUSTER_ID_BASE).plus(cluster_id.value());
            epochs.insert(0, (CLUSTER_ID_EPOCH, encoded_cluster_id));
        }
        StoredPosition { partition, offset, epochs, begun_in }
    }
}

impl From<StoredPosition> for RecordPosition {
    fn from(stored: StoredPosition) -> RecordPosition {
        let StoredPosition { partition, offset, mut epochs, begun_in } = stored;
        let mut cluster = None;
        if let Some((first_epoch, first_offset)) = epochs.first()
            && *first_epoch == CLUSTER_ID_EPOCH
            && first_offset.value() >= CLUSTER_ID_BASE
        {
            cluster = Some(ClusterId::new(first_offset.value() - CLUSTER_ID_BASE));
            epochs.remove(0);
        }
        RecordPosition { partition, offset, epochs, begun_in, cluster }
    }
}

impl RecordPosition {
    /// Creates a position from an offset alone.
    ///
    /// It has no leader epochs, so it accepts any log of this partition that is long enough.
    #[must_use]
    pub fn new(partition: PartitionId, offset: Offset) -> RecordPosition {
        RecordPosition { partition, offset, epochs: Vec::new(), begun_in: None, cluster: None }
    }

    /// Returns the ID of the partition, which changes if the topic is deleted and recreated.
    #[must_use]
    pub fn partition(&self) -> PartitionId {
        self.partition
    }

    /// Returns the ID of the cluster, if the position has one.
    #[must_use]
    pub fn cluster(&self) -> Option<ClusterId> {
        self.cluster
    }

    /// Returns the offset of the next record.
    #[must_use]
    pub fn offset(&self) -> Offset {
        self.offset
    }

    /// Returns the position just before the record at `offset`, for a consumer that has processed only part of a batch.
    ///
    /// An `offset` beyond this position returns this position.
    #[must_use]
    pub fn before(&self, offset: Offset) -> RecordPosition {
        let epochs = self.epochs.iter().copied().filter(|(_, first_offset)| *first_offset < offset).collect();
        RecordPosition { offset: offset.min(self.offset), epochs, ..*self }
    }

    /// Creates the position of a consumer that starts at `offset` in the log of the leader of `epoch`, and skips the earlier records.
    pub(super) fn starting_at(partition: PartitionId, offset: Offset, epoch: LeaderEpoch) -> RecordPosition {
        RecordPosition { begun_in: Some(epoch), ..RecordPosition::new(partition, offset) }
    }

    /// Ties the position to the cluster in which it was validated, if the ID of that cluster is known.
    pub(super) fn bind_to_cluster(&mut self, cluster: Option<ClusterId>) {
        if cluster.is_some() {
            self.cluster = cluster;
        }
    }

    /// Returns whether the position knows no leader epoch, so that it cannot be validated against a log.
    pub(crate) fn has_no_epochs(&self) -> bool {
        self.epochs.is_empty() && self.begun_in.is_none()
    }

    /// Advances the position to `end_offset`, past records that all have this leader epoch.
    pub(super) fn advance(&mut self, epoch: LeaderEpoch, end_offset: Offset) {
        if end_offset <= self.offset {
            return;
        }
        let is_new_epoch = self.epochs.last().is_none_or(|(last_epoch, _)| *last_epoch != epoch);
        if is_new_epoch {
            self.epochs.push((epoch, self.offset));
        }
        if self.epochs.len() > EPOCHS_MAX {
            self.epochs.remove(0);
            self.begun_in = None;
        }
        self.offset = end_offset;
    }

    /// Returns whether a record with this offset and leader epoch proves that its log has diverged from the log that was read.
    /// `offset` must be before the position.
    pub(super) fn is_contradicted_by(&self, offset: Offset, epoch: LeaderEpoch) -> bool {
        let epoch_at_offset = self.epochs.iter().rfind(|(_, first_offset)| *first_offset <= offset);
        match epoch_at_offset {
            Some((expected_epoch, _)) => epoch != *expected_epoch,
            // A record that the consumer has skipped cannot have been written after the consumer started.
            None => self.begun_in.is_some_and(|start_epoch| epoch > start_epoch),
        }
    }
}

/// The reason why a log does not continue at the position of a consumer.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
#[doc(alias = "LogTruncation")]
pub enum Discontinuity {
    /// Retention has deleted records that were not read yet.
    Deleted {
        /// The offset up to which the consumer had read.
        had: Offset,
        /// The offset of the first remaining record.
        start: Offset,
    },
    /// The log has diverged: after a restore or an unclean election, it lacks records that the consumer has read.
    #[doc(alias = "Diverged")]
    Differs {
        /// The offset up to which the consumer had read.
        had: Offset,
        /// The offset of the first record that differs, or `None` if the position's leader epochs do not reach back
        /// that far.
        from: Option<Offset>,
    },
    /// The topic was deleted and created again, or the position belongs to another cluster.
    Replaced,
}

impl fmt::Display for Discontinuity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Discontinuity::Deleted { start, .. } => {
                write!(f, "skipped records before offset {start}, which were deleted")
            }
            Discontinuity::Differs { had, from: Some(from) } => {
                write!(
                    f,
                    "the log has diverged: it was read up to offset {had}, but differs from offset {from} on"
                )
            }
            Discontinuity::Differs { had, from: None } => {
                write!(
                    f,
                    "the log has diverged: it was read up to offset {had}, but differs from an unknown offset on"
                )
            }
            Discontinuity::Replaced => {
                f.write_str("the topic was deleted and created again, or this is another cluster")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::codec;
    use crate::base::id::TopicId;

    /// Offset 100 in partition 0 of topic 8, read in epoch 1, as release 0.1.2 encodes it.
    const RELEASED_JSON: &str =
        r#"{"partition":{"topic":8,"number":0},"offset":100,"epochs":[[1,0]],"begun_in":1}"#;
    const RELEASED_BYTES: [u8; 8] = [8, 0, 100, 1, 1, 0, 1, 1];

    fn position() -> RecordPosition {
        let partition = PartitionId { topic: TopicId::new(8), number: 0 };
        let epoch = LeaderEpoch::new(1);
        let mut position = RecordPosition::starting_at(partition, Offset::default(), epoch);
        position.advance(epoch, Offset::new(100));
        position
    }

    #[test]
    fn position_without_a_cluster_has_the_released_form() {
        assert_eq!(serde_json::from_str::<RecordPosition>(RELEASED_JSON).unwrap(), position());
        assert_eq!(codec::decode(&RELEASED_BYTES), Ok(position()));
        assert_eq!(codec::encode(&position()), RELEASED_BYTES);
    }

    #[test]
    fn cluster_is_stored_where_earlier_releases_ignore_it() {
        let mut bound = position();
        bound.bind_to_cluster(Some(ClusterId::new(7)));
        let bytes = codec::encode(&bound);
        assert_eq!(codec::decode(&bytes), Ok(bound));
        let StoredPosition { epochs, .. } = codec::decode(&bytes).unwrap();
        let as_released = RecordPosition { epochs, ..position() };
        assert!(!as_released.is_contradicted_by(Offset::new(99), LeaderEpoch::new(1)));
        assert!(as_released.is_contradicted_by(Offset::new(99), LeaderEpoch::new(2)));
    }
}
