//! A record on its way from its caller to the writer of its partition, and its result.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::application::access::DenialKind;
use crate::base::id::{Offset, PartitionId};
use crate::client::PartitionError;
use crate::partition::records::{OpaqueBatch, Record};
use crate::partition::replicas::io::PartitionRequestError;
use crate::quic::client::lifecycle::PendingGuard;

/// The partition and offset of a record that a [`Producer`](crate::Producer) has written.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[doc(alias = "RecordMetadata")]
pub struct Written {
    /// The partition of the record.
    pub partition: PartitionId,
    /// The offset of the record, or `None` with [`Acks::None`](crate::proto::partition::replica::io::Acks::None).
    pub offset: Option<Offset>,
}

/// The reason why a record was not acknowledged.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
#[doc(alias = "ProduceError")]
pub enum ProduceFailure {
    /// The topic or partition does not exist, or the cluster does not allow the request. The record was not written.
    #[error(transparent)]
    Partition(#[from] PartitionError),
    /// The leader rejected the record. It was not written.
    #[error(transparent)]
    Refused(#[from] PartitionRequestError),
    /// No leader accepted the record before the timeout. It was not written and never will be, so it is safe to retry.
    #[error("no leader wrote the record in time; last reason: {0}")]
    #[doc(alias = "Timeout")]
    TooLate(String),
    /// The record may or may not have been written. Sending it again can create a duplicate.
    #[error("it is unknown whether the record was written: {0}")]
    Unknown(String),
    /// The producer's background task has stopped. The record may or may not have been written.
    #[error("the producer has stopped")]
    Ended,
}

impl ProduceFailure {
    /// Returns why the client has no access, like [`ClientError::denial`](crate::ClientError::denial).
    #[must_use]
    pub fn denial(&self) -> Option<DenialKind> {
        if let ProduceFailure::Partition(error) = self { error.denial() } else { None }
    }
}

/// A record that waits to be written. An opaque batch is queued like a single record.
pub(super) struct QueuedRecord {
    pub(super) content: Content,
    pub(super) claim: Claim,
    pub(super) caller: Caller,
}

pub(super) enum Content {
    Record(Record),
    /// A batch that the application has encoded in its own format.
    OpaqueBatch(OpaqueBatch),
}

/// The call of `send` that waits for the result of a record.
pub(super) struct Caller {
    /// Time at which the record expires.
    pub(super) deadline: Instant,
    pub(super) result_sender: oneshot::Sender<Result<Written, ProduceFailure>>,
    /// Makes a shutdown wait for the record, even if the call is cancelled.
    pub(super) _write_guard: PendingGuard,
}

/// Decides the race for a record between the writer, which puts it into a batch, and its caller, which withdraws it on a timeout.
#[derive(Clone, Default)]
pub(super) struct Claim {
    is_taken: Arc<AtomicBool>,
}

impl Claim {
    /// Takes the claim. Returns `false` if it was already taken.
    pub(super) fn try_take(&self) -> bool {
        let was_taken = self.is_taken.swap(true, Ordering::AcqRel);
        !was_taken
    }
}
