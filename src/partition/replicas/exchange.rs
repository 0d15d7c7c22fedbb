//! Exchanges: one request between a client and a node for any number of partitions.
//!
//! ```text
//!   client                                       node: a mailbox for each session
//!     ├─ exchange: questions 1 … 512 ──────────►│  the questions wait at their partitions
//!     ├─ exchange: questions 513 … 900 ────────►│
//!     │◄──────────────────────── no answers ────┤  one exchange is enough to wait for all
//!     │◄──────────────────── answer to 317 ─────┤  a record was committed
//!     ├─ exchange: question 901 ───────────────►│
//! ```
//!
//! An *exchange* is a long poll that carries *questions*: requests for single partitions. A *session* is a random ID that a client
//! puts into all its exchanges with a node. The session's *mailbox* on the node holds the answers until an exchange takes them.
//!
//! A question has a *tag*, which is its correlation ID. It is answered once, in the reply to any exchange of its session. So the
//! cost of a record does not depend on the number of idle partitions, and a slow partition does not delay the others.
//!
//! Each exchange grants a number of bytes for answers. The node reads records only within that grant, so the client's
//! flow control window bounds both the link's queue and the node's memory.
//!
//! A session needs no setup. The node creates its mailbox on demand, and drops it after some time without an exchange. Each reply
//! identifies the mailbox, so the client notices when its questions are gone.

use core::time::Duration;

use serde::{Deserialize, Serialize};

use super::io::{Answer, Consume, PartitionRequest, PartitionRequestError, Produce};
pub use crate::base::features::{EXCHANGES, FENCING};
use crate::base::id::{ClusterId, LeaderEpoch, NodeEpoch, Offset, PartitionId};
use crate::base::knobs::Knob;
use crate::base::primitives::to_usize;
use crate::base::time::WallSeconds;
use crate::partition::replica::io::{Acks, Stamp};

/// Maximum number of questions in an exchange, and of answers in its reply.
const QUESTIONS_MAX: usize = 512;

/// Returns the maximum number of questions in an exchange, which the simulator may lower.
pub(crate) fn questions_max() -> usize {
    Knob::ExchangeQuestions.or(QUESTIONS_MAX)
}

/// The questions of a client, and a long poll for the answers of its session.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Exchange {
    /// Random ID of the session.
    pub session: u64,
    /// The grant: the maximum bytes of records in the reply. The last answer may exceed it.
    pub bytes: u32,
    /// Time after which the node replies without answers.
    pub wait: Duration,
    /// New questions, each as `(tag, question)`.
    pub questions: Vec<(u64, Addressed)>,
}

impl Exchange {
    /// Iterates over the deletions in this exchange: the partition, and the offset before which its records are deleted.
    pub(crate) fn deletions(&self) -> impl Iterator<Item = (PartitionId, Offset)> {
        self.questions.iter().filter_map(|(_tag, addressed)| {
            let Question::Delete(offset) = addressed.question else { return None };
            Some((addressed.partition, offset))
        })
    }
}

/// A question, with the partition and the leader epoch for which it is meant.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Addressed {
    /// ID of the partition.
    pub partition: PartitionId,
    /// The leader epoch that the client expects.
    pub epoch: LeaderEpoch,
    /// The question.
    pub question: Question,
}

/// A request for one partition.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub enum Question {
    /// A request that can also be sent outside an exchange.
    Plain(PartitionRequest),
    /// A conditional append: append the batch only if the log contains the preceding batch, which has this [`Stamp`] (its producer
    /// ID and sequence number). Otherwise fail with `NotAvailable`.
    After(Stamp, Produce),
    /// A bounded read: return only the batches that end at or before this offset. There may be none.
    Range(Consume, Offset),
    /// Look up the leader epoch of the record at the read offset. The answer is a batch without records, so the lookup works for
    /// damaged records, too.
    Epoch(Consume),
    /// Delete the batches that end at or before this offset, and return the offsets of the log.
    Delete(Offset),
    /// Append a batch unless a later batch of its producer [fences](crate::partition::replica::producers#fencing) it. If a
    /// preceding batch is given, the log must contain it, as for [`After`](Question::After).
    Fencing(Option<Stamp>, Produce),
    /// A dry run: answer as for a produce request with a batch of this many bytes, but write nothing.
    Admits(Acks, u32),
    /// Narrow a search by timestamp: return an offset range in which timestamps never decrease. The first batch that may have been
    /// written at or after this time is in the range, or follows it.
    Search(WallSeconds),
}

impl Question {
    /// Returns the most similar request that can be sent outside an exchange.
    #[must_use]
    pub fn plain(&self) -> PartitionRequest {
        match self {
            Question::Plain(request) => request.clone(),
            Question::After(_, produce) | Question::Fencing(_, produce) => {
                PartitionRequest::Produce(produce.clone())
            }
            Question::Range(consume, _) | Question::Epoch(consume) => PartitionRequest::Consume(*consume),
            Question::Delete(_) | Question::Admits(..) | Question::Search(_) => PartitionRequest::Offsets,
        }
    }

    /// Returns the produce request in this question, if any.
    pub(crate) fn as_produce(&self) -> Option<&Produce> {
        match self {
            Question::Plain(PartitionRequest::Produce(produce))
            | Question::After(_, produce)
            | Question::Fencing(_, produce) => Some(produce),
            Question::Plain(_)
            | Question::Range(..)
            | Question::Epoch(_)
            | Question::Delete(_)
            | Question::Admits(..)
            | Question::Search(_) => None,
        }
    }

    /// Makes the append of a batch conditional on the log containing `preceding_batch`. Other requests are unchanged.
    #[cfg(feature = "quic-base")]
    pub(crate) fn with_preceding_batch(self, preceding_batch: Option<Stamp>) -> Question {
        match (self, preceding_batch) {
            (Question::Fencing(_, produce), _) => Question::Fencing(preceding_batch, produce),
            (Question::Plain(PartitionRequest::Produce(produce)), Some(preceding_batch)) => {
                Question::After(preceding_batch, produce)
            }
            (other, _) => other,
        }
    }

    /// Returns whether this is a produce request or a dry run of one. Producers use separate exchanges from consumers.
    pub(crate) fn is_from_producer(&self) -> bool {
        self.as_produce().is_some() || matches!(self, Question::Admits(..))
    }

    /// Returns whether this is a producer's question or a deletion.
    pub(crate) fn is_write(&self) -> bool {
        self.is_from_producer() || matches!(self, Question::Delete(_))
    }

    /// Returns the consume request in this question, if any.
    pub(crate) fn as_consume(&self) -> Option<&Consume> {
        match self {
            Question::Plain(PartitionRequest::Consume(consume))
            | Question::Range(consume, _)
            | Question::Epoch(consume) => Some(consume),
            Question::Plain(_)
            | Question::After(..)
            | Question::Delete(_)
            | Question::Fencing(..)
            | Question::Admits(..)
            | Question::Search(_) => None,
        }
    }

    /// Returns the requested bytes of a backlog read, which is one that does not wait for new records. Otherwise returns 0.
    pub(crate) fn backlog_bytes(&self) -> usize {
        match self.as_consume() {
            Some(consume) if consume.wait.is_zero() => to_usize(consume.bytes),
            Some(_) | None => 0,
        }
    }

    /// Returns whether the answer is due soon, so that this question is worth an exchange of its own.
    pub(crate) fn is_urgent(&self) -> bool {
        let is_backlog_read = self.backlog_bytes() > 0;
        self.as_produce().is_some() || is_backlog_read
    }
}

/// Identifies a mailbox across restarts of its node, as `(node_epoch, number)`.
///
/// The node epoch is `None` until the process has registered. The number is unique within the process.
pub(crate) type MailboxId = (Option<NodeEpoch>, u64);

/// The reply to an [`Exchange`].
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Exchanged {
    /// ID of the cluster.
    pub cluster: ClusterId,
    /// The mailbox of the session. If it changes, the questions that were sent earlier get no answer.
    pub mailbox: MailboxId,
    /// Answers, each as `(tag, answer)` with the tag of its question.
    pub answers: Vec<(u64, Result<Answer, PartitionRequestError>)>,
}

/// Returns the bytes that an answer counts against a grant: those of its records, or the overhead of its batches if that is more.
pub(crate) fn charged_bytes_of(answer: &Result<Answer, PartitionRequestError>) -> usize {
    match answer {
        Ok(Answer::Consumed { batches, .. }) => super::tail::charged_bytes(batches),
        Ok(Answer::Produced { .. } | Answer::Offsets { .. }) | Err(_) => 0,
    }
}
