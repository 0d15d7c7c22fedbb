//! Messages between the replicas of several nodes, requests of producers and consumers, and the outputs.

use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::base::id::{LeaderEpoch, NodeId, Offset, PartitionId, PeerName, ReadId, RequestId};
use crate::base::payload;
use crate::partition::log::{Change, Read};
use crate::partition::metadata::Alteration;
use crate::partition::records::RecordsError;
use crate::partition::replica::io::{Acks, Batch, Fetch, Fetched, OffsetError, ProduceError, Stamp};

/// A message between the replicas of two nodes.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Message {
    /// Fetches from a follower to a leader, one for each partition whose fetch is new or retried.
    Fetch(Vec<(PartitionId, Fetch)>),
    /// Responses from a leader to a follower, one for each partition that has something to report.
    Fetched(Vec<Delivery>),
}

/// The response to the fetch of one partition, with its records.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Delivery {
    /// Partition that was fetched.
    pub partition: PartitionId,
    /// The fetch and its result.
    pub fetched: Fetched,
    /// Batches starting at the fetch offset.
    pub records: Vec<Batch>,
}

/// Renamed to [`PartitionRequest`].
#[deprecated(note = "renamed to `PartitionRequest`")]
pub type Ask = PartitionRequest;

/// Renamed to [`PartitionRequestError`].
#[deprecated(note = "renamed to `PartitionRequestError`")]
pub type AskError = PartitionRequestError;

/// A request from a producer or a consumer, normally sent to the leader of the partition.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum PartitionRequest {
    /// Append records.
    Produce(Produce),
    /// Read committed records.
    Consume(Consume),
    /// Return the start of the log, its high watermark and its end.
    Offsets,
}

/// A batch of records to append.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Produce {
    /// When to acknowledge the records.
    pub acks: Acks,
    /// Timeout for the acknowledgment. The leader clamps it to the range from 1 ms to 300 s.
    pub timeout: Duration,
    /// Number of records, at least 1.
    pub count: u32,
    /// Producer ID and sequence number, which make retries idempotent. They require [`Acks::All`], because losing an
    /// acknowledged batch would leave a gap in the sequence.
    pub stamp: Option<Stamp>,
    /// The records in their [encoded form](crate::partition::records).
    #[serde(serialize_with = "payload::records")]
    pub records: bytes::Bytes,
}

/// A request to read committed records.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Consume {
    /// Offset of the first record to read. The first batch in the response may begin before it.
    pub from: Offset,
    /// Maximum size of the returned records in bytes. The first batch is returned even if it is larger.
    pub bytes: u32,
    /// How long to wait for new records if none are available (long polling).
    pub wait: Duration,
    /// Whether a follower may serve the read, like Kafka's follower fetching (KIP-392).
    ///
    /// A follower may lag, but it never returns uncommitted records.
    pub from_anybody: bool,
}

impl Consume {
    /// A minimal read at offset 0, from whose answer [`log_start_from_answer`] derives the start of the log.
    ///
    /// Unlike [`PartitionRequest::Offsets`], it works even if the leader does not know the high watermark yet.
    pub(crate) const LOG_START_PROBE: Consume =
        Consume { from: Offset::new(0), bytes: 1, wait: Duration::ZERO, from_anybody: false };
}

/// Returns the start of the log, according to the answer to [`Consume::LOG_START_PROBE`] or to [`PartitionRequest::Offsets`].
pub(crate) fn log_start_from_answer(answer: &Result<Answer, PartitionRequestError>) -> Option<Offset> {
    match answer {
        Ok(Answer::Offsets { start, .. }) | Err(PartitionRequestError::OutOfRange { start, .. }) => {
            Some(*start)
        }
        // The probe was in range, so the log starts at offset 0. That holds even if the record at that offset is damaged.
        Ok(Answer::Consumed { .. }) | Err(PartitionRequestError::Malformed(_)) => {
            Some(Consume::LOG_START_PROBE.from)
        }
        Ok(Answer::Produced { .. }) | Err(_) => None,
    }
}

/// The successful response to a [`PartitionRequest`].
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Answer {
    /// The records were accepted, with the durability that [`Produce::acks`] requested.
    Produced {
        /// Offset of the first record. `None` with [`Acks::None`], which does not wait for the write.
        first: Option<Offset>,
    },
    /// Committed records.
    Consumed {
        /// Consecutive batches. The list is empty if no record was committed within [`Consume::wait`]. A leader that does
        /// not know the high watermark yet answers [`PartitionRequestError::NotAvailable`] instead.
        batches: Vec<Batch>,
        /// Offset before which all records are committed. A follower or a new leader may not know of later ones yet.
        high_watermark: Offset,
    },
    /// Offsets of the log.
    Offsets {
        /// Offset of the first record.
        start: Offset,
        /// Offset after the last committed record.
        high_watermark: Offset,
        /// Offset after the last record in the leader's log.
        end: Offset,
        /// Log end offset of each follower, as last reported to the leader.
        followers: Vec<(NodeId, Offset)>,
    },
}

/// Reason why a request of a producer or a consumer failed.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, thiserror::Error)]
#[non_exhaustive]
pub enum PartitionRequestError {
    /// This node is not the leader, and nothing was written. Send the request to the leader.
    #[error("this node is not the leader of the partition{}", redirect_advice(.leader, .address))]
    NotLeader {
        /// Leader of the partition, if there is one.
        leader: Option<NodeId>,
        /// Address of the leader, if known.
        address: Option<PeerName>,
        /// Current leader epoch.
        epoch: LeaderEpoch,
    },
    /// The partition does not exist, or this node has not learned of it yet. Nothing was written.
    #[error("there is no partition {} of topic {}", .0.number, .0.topic)]
    PartitionUnknown(PartitionId),
    /// The ISR is below its minimum size, and nothing was written. Retry later.
    #[error("only {in_sync} replicas are in sync, but {min_in_sync} are required; retry later")]
    NotEnoughReplicas {
        /// Current ISR size.
        in_sync: usize,
        /// Minimum ISR size.
        min_in_sync: usize,
    },
    /// The ISR fell below its minimum size after the records were appended. They may or may not be committed, so retry
    /// with the same producer ID and sequence number.
    #[error("too few replicas are in sync now; the records may or may not be committed")]
    NotEnoughReplicasAfterAppend,
    /// The leader changed after the records were appended. They may or may not be committed, so retry with the same
    /// producer ID and sequence number.
    #[error("the leader has changed; the records may or may not be committed")]
    Deposed,
    /// The request timed out after the records were appended. They may or may not be committed, so retry with the same
    /// producer ID and sequence number.
    #[error("the records were not committed in time; they may still be committed")]
    TimedOut,
    /// The sequence number of the batch is not the expected one. Nothing was written.
    #[error("the batch is out of sequence: the expected sequence number is {expected}")]
    OutOfSequence {
        /// Expected sequence number.
        expected: u64,
    },
    /// The batch has a producer ID and sequence number, which require [`Acks::All`]. Nothing was written.
    #[error("an idempotent batch must be acknowledged by all in-sync replicas: use `Acks::All`")]
    StampWithoutAll,
    /// The batch is too large, and nothing was written. Send smaller batches.
    #[error("a batch of {length} bytes is larger than the limit of {limit} bytes; send smaller batches")]
    TooLarge {
        /// Size of the batch in bytes.
        length: u64,
        /// Maximum size in bytes.
        limit: u64,
    },
    /// The bytes are not valid records. For a produce request, nothing was written. For a consume request, the node
    /// could not read the records from its disk.
    #[error("{0}")]
    Malformed(#[from] RecordsError),
    /// The node applies backpressure, because it is overloaded or its disk is full. Nothing was written; retry later.
    #[error("this node is overloaded or its disk is full; retry later")]
    Busy,
    /// The offset is outside the log: its records were deleted or do not exist yet. Seek to another offset.
    #[error("the offset is out of range: the log has the records from {start} to {end}")]
    OutOfRange {
        /// Offset of the first record.
        start: Offset,
        /// Offset after the last committed record.
        end: Offset,
    },
    /// The leader is new, and does not know the high watermark yet. It learns it once enough replicas are in sync, so retry.
    #[error(
        "the new leader does not know the high watermark yet; retry, and start the other replicas if too few are in sync"
    )]
    NotAvailable,
    /// The client's metadata is older than this node's, and the request had no effect. Fetch the metadata and retry.
    #[error(
        "the leader epoch of the request is too old; the current one is {current}: fetch the metadata again"
    )]
    EpochFenced {
        /// Leader epoch that this node knows.
        current: LeaderEpoch,
    },
    /// This node's metadata is older than the client's, and the request had no effect. Retry soon.
    #[error("this node only knows leader epoch {current}, and the request has a later one; retry soon")]
    EpochUnknown {
        /// Leader epoch that this node knows.
        current: LeaderEpoch,
    },
    /// The client lacks the permission for the topic, and the request had no effect. Contains the reason.
    #[error("access denied: {0}")]
    Denied(String),
}

impl PartitionRequestError {
    /// Returns whether the outcome is unknown: the records may be committed despite the error.
    #[must_use]
    pub fn is_ambiguous(&self) -> bool {
        matches!(
            self,
            PartitionRequestError::NotEnoughReplicasAfterAppend
                | PartitionRequestError::Deposed
                | PartitionRequestError::TimedOut
        )
    }
}

impl From<ProduceError> for PartitionRequestError {
    fn from(error: ProduceError) -> PartitionRequestError {
        match error {
            ProduceError::NotLeader { leader, epoch } => {
                PartitionRequestError::NotLeader { leader, address: None, epoch }
            }
            ProduceError::NotEnoughReplicas { in_sync, min_in_sync } => {
                PartitionRequestError::NotEnoughReplicas { in_sync, min_in_sync }
            }
            ProduceError::Deposed { .. } => PartitionRequestError::Deposed,
            ProduceError::NotEnoughReplicasAfterAppend => PartitionRequestError::NotEnoughReplicasAfterAppend,
            ProduceError::TimedOut => PartitionRequestError::TimedOut,
        }
    }
}

/// Converts the error of a replica that cannot report its high watermark into the error for a client.
///
/// `leader` and `epoch` are the partition's current leader and leader epoch, to which the client is redirected.
pub(super) fn convert_offset_error(
    error: OffsetError,
    leader: Option<NodeId>,
    epoch: LeaderEpoch,
) -> PartitionRequestError {
    match error {
        OffsetError::NotLeader => PartitionRequestError::NotLeader { leader, address: None, epoch },
        OffsetError::NotAvailable => PartitionRequestError::NotAvailable,
    }
}

/// Returns the end of the message of [`PartitionRequestError::NotLeader`], which says where to send the request.
fn redirect_advice(leader: &Option<NodeId>, address: &Option<PeerName>) -> String {
    match (leader, address) {
        (Some(leader), Some(address)) => format!("; send the request to node {leader} at {address}"),
        (Some(leader), None) => format!("; send the request to node {leader}"),
        (None, _) => ", which has no leader at the moment".to_owned(),
    }
}

/// An action that [`Replicas`](super::Replicas) requests from its node.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Output {
    /// Add this change of a log to the batch of changes that is written to the disk next.
    Change(Change),
    /// Send a message to a node. Delivery is best effort.
    Send {
        /// ID of the node.
        to: NodeId,
        /// The message.
        message: Message,
    },
    /// Send these ISR changes to the controller.
    Propose(Vec<Alteration>),
    /// Respond to a producer or a consumer.
    Reply {
        /// ID of the request.
        request: RequestId,
        /// The response.
        answer: Result<Answer, PartitionRequestError>,
    },
    /// Read records from the disk.
    Read {
        /// ID of the read.
        id: ReadId,
        /// The records to read.
        read: Read,
    },
}
