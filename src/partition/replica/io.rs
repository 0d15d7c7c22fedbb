//! Messages between a partition leader and its followers, and the effects that a replica requests.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::base::id::{LeaderEpoch, NodeEpoch, NodeId, Offset, PartitionEpoch, ProducerId, RequestId};
use crate::base::payload;
use crate::base::time::WallSeconds;
use crate::partition::describe_leader;
use crate::partition::metadata::Alteration;

/// A batch of consecutive records that a leader appended together.
#[derive(Clone, Debug, Deserialize, Eq, Hash, PartialEq, Serialize)]
pub struct Batch {
    /// Offset of the first record.
    pub first: Offset,
    /// Epoch of the leader that wrote the records.
    pub epoch: LeaderEpoch,
    /// Number of records, at least 1.
    pub count: u32,
    /// Producer ID and sequence number, if the producer is idempotent.
    pub stamp: Option<Stamp>,
    /// Append time, according to the leader's wall clock.
    pub time: WallSeconds,
    /// The encoded records, which are opaque to the replica.
    #[serde(serialize_with = "payload::records")]
    pub records: Bytes,
}

/// The producer ID and sequence number that identify a batch for deduplication.
///
/// Every retry of the batch carries the same values, even if it goes to a different leader.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Hash, PartialEq, Serialize)]
pub struct Stamp {
    /// ID of the producer.
    pub producer: ProducerId,
    /// Sequence number: how many records the producer sent to the partition before this batch.
    pub sequence: u64,
}

impl Batch {
    /// Returns the offset after the last record.
    #[must_use]
    pub fn end(&self) -> Offset {
        self.first.plus(self.count.into())
    }
}

/// A follower's request for the next records.
///
/// The request also reports the follower's progress: all records before `at` are durable on the follower.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Hash, PartialEq, Serialize)]
pub struct Fetch {
    /// Node epoch of the follower's process, like Kafka's broker epoch. Records that it reported in an earlier node epoch may have
    /// been lost.
    pub session: NodeEpoch,
    /// Leader epoch that the follower knows.
    pub leader_epoch: LeaderEpoch,
    /// Fetch offset, which is the end of the follower's log.
    pub at: Offset,
    /// Leader epoch of the follower's last record, if it has one.
    pub last_epoch: Option<LeaderEpoch>,
    /// The follower's high watermark and the durable start of its log, in this order. If either is behind the leader's,
    /// the leader can respond even without new records (KIP-1166).
    pub knows: (Offset, Offset),
}

impl Fetch {
    /// The fetch offset of a request that asks only for the start of the leader's log. It is beyond the end of any log.
    pub(crate) const LOG_START_QUERY_OFFSET: Offset = Offset::new(u64::MAX);

    /// Returns the durable start of the follower's log.
    pub(crate) fn log_start(&self) -> Offset {
        let (_high_watermark, log_start) = self.knows;
        log_start
    }
}

/// A leader's response to a fetch.
#[derive(Clone, Debug, Deserialize, Eq, Hash, PartialEq, Serialize)]
pub struct Fetched {
    /// The fetch that this responds to. The response is valid only while the follower would still send the same fetch.
    pub fetch: Fetch,
    /// The result of the fetch.
    pub answer: Answer,
}

/// The result of a fetch.
#[derive(Clone, Debug, Deserialize, Eq, Hash, PartialEq, Serialize)]
pub enum Answer {
    /// The follower's log is a prefix of the leader's. The next records, if there are any, are sent beside this answer.
    Matches {
        /// High watermark of the leader.
        high_watermark: Offset,
        /// Start of the leader's log.
        start: Offset,
    },
    /// The follower's log has diverged from the leader's, and the follower must truncate it (KIP-101, KIP-595).
    Diverges {
        /// Last epoch in the leader's log that is not after the follower's last epoch.
        epoch: LeaderEpoch,
        /// Offset after the last record of `epoch` in the leader's log.
        end: Offset,
    },
    /// The fetch offset is outside the leader's log, or the follower's last epoch precedes all epochs in it. The
    /// follower must discard its log and restart at `start`.
    OutOfRange {
        /// Start of the leader's log.
        start: Offset,
    },
    /// The fetch was rejected.
    Refused(FetchRefusal),
}

/// The reason why a fetch was rejected. The fetch had no effect, and the follower retries it.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Hash, PartialEq, Serialize, thiserror::Error)]
#[non_exhaustive]
pub enum FetchRefusal {
    /// This node is not the leader. The follower needs newer metadata.
    #[error("this node is not the leader of the partition")]
    NotLeader,
    /// The follower's metadata is older than the leader's.
    #[error("the follower's leader epoch is too old; the current one is {current}")]
    EpochFenced {
        /// Epoch of the leader.
        current: LeaderEpoch,
    },
    /// The leader's metadata is older than the follower's. Retry soon.
    #[error("the follower's leader epoch is newer than the leader's, which is {current}; retry soon")]
    EpochUnknown {
        /// Epoch of the leader.
        current: LeaderEpoch,
    },
    /// The leader's metadata does not list the follower as a replica. Retry soon.
    #[error("the leader's metadata does not list this follower as a replica")]
    ReplicaUnknown,
    /// The fetch comes from an earlier process of the follower.
    #[error("the follower's session has ended")]
    SessionEnded,
}

/// When the leader acknowledges a producer's records, like Kafka's `acks`.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Hash, PartialEq, Serialize)]
pub enum Acks {
    /// The producer does not wait for the records to be written, and they may be lost (`acks=0`).
    None,
    /// The records are durable on the leader (`acks=1`). They may be lost in a failover.
    Leader,
    /// The records are committed: they are durable on all in-sync replicas (`acks=all`).
    All,
}

/// Reason why a producer's records were not acknowledged.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Hash, PartialEq, Serialize, thiserror::Error)]
#[non_exhaustive]
pub enum ProduceError {
    /// This node is not the leader, and nothing was written. Send the records to the leader.
    #[error("this node is not the leader of the partition; {} in epoch {epoch}", describe_leader(.leader))]
    NotLeader {
        /// Leader of the partition, if there is one.
        leader: Option<NodeId>,
        /// Current leader epoch.
        epoch: LeaderEpoch,
    },
    /// The ISR is below its minimum size, and nothing was written. Retry later.
    #[error("only {in_sync} replicas are in sync, but {min_in_sync} are required; retry later")]
    NotEnoughReplicas {
        /// Current ISR size.
        in_sync: usize,
        /// Minimum ISR size.
        min_in_sync: usize,
    },
    /// The leader changed after the records were appended. They may or may not be committed.
    #[error("the leader has changed: {}; the records may or may not be committed", describe_leader(.leader))]
    Deposed {
        /// Leader of the partition, if there is one.
        leader: Option<NodeId>,
        /// Current leader epoch.
        epoch: LeaderEpoch,
    },
    /// The ISR fell below its minimum size after the records were appended. They may or may not be committed.
    #[error("too few replicas are in sync now; the records may or may not be committed")]
    NotEnoughReplicasAfterAppend,
    /// The request timed out after the records were appended. They may or may not be committed.
    #[error("the records were not committed in time; they may still be committed")]
    TimedOut,
}

/// The reason why a replica cannot report the latest committed offset.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize, thiserror::Error)]
#[non_exhaustive]
pub enum OffsetError {
    /// This node is not the leader. Ask the leader.
    #[error("this node is not the leader of the partition")]
    NotLeader,
    /// The leader is new, and does not know the offset yet. Retry soon.
    #[error("the new leader does not know the high watermark yet; retry soon")]
    NotAvailable,
}

/// An action that a replica requests from its driver. The driver must carry out effects in order.
#[derive(Clone, Debug, Deserialize, Eq, Hash, PartialEq, Serialize)]
pub enum Effect {
    /// Append these records to the log.
    Append(Batch),
    /// Truncate the log: remove everything from this offset on.
    Truncate(Offset),
    /// Delete everything before this offset.
    Trim(Offset),
    /// Discard the whole log, and start an empty one at this offset.
    Restart(Offset),
    /// Propose an ISR change to the controller, like Kafka's `AlterPartition`. The replica learns the outcome from the
    /// metadata, or from [`Replica::refused`].
    ///
    /// [`Replica::refused`]: super::Replica::refused
    Propose(Alteration),
    /// Respond to a producer.
    Reply {
        /// ID of the request.
        request: RequestId,
        /// Offset of the first record, or the error.
        result: Result<Offset, ProduceError>,
    },
    /// The high watermark has advanced to this offset: consumers may read the records before it.
    Committed(Offset),
    /// The replica was removed from this node at this partition epoch. The driver can delete the log.
    Removed(PartitionEpoch),
}
