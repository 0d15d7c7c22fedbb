//! The carriers of an [exchange](crate::partition::replicas::exchange) and of its reply.

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::MARK;
use crate::base::codec;
use crate::base::id::{LeaderEpoch, LogIndex, PartitionId};
use crate::node::{Reply, Request};
use crate::partition::replicas::exchange::{Addressed, Exchange, Exchanged, Question};
use crate::partition::replicas::io::{PartitionRequest, PartitionRequestError};

/// Bytes after the mark: of an exchange of producers, of one of consumers, and of a reply.
pub(super) const WRITE: u8 = u8::MAX - 3;
const READ: u8 = u8::MAX - 4;
pub(super) const REPLY: u8 = u8::MAX - 5;

/// The direction in which a request moves records.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Direction {
    Write,
    Read,
}

fn encode(kind: u8, value: &impl Serialize) -> Bytes {
    let mut bytes = Vec::with_capacity(MARK.len() + 1 + codec::encoded_length(value));
    bytes.extend_from_slice(MARK);
    bytes.push(kind);
    codec::encode_into(value, &mut bytes);
    bytes.into()
}

fn kind_of(bytes: &[u8]) -> Option<u8> {
    bytes.strip_prefix(MARK)?.first().copied().filter(|kind| (REPLY..=WRITE).contains(kind))
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    codec::decode_borrowed(&bytes[MARK.len() + 1..]).ok()
}

/// Encodes an exchange or its reply once more, so that an active [disguise](crate::payload) replaces its records.
pub(crate) fn encode_again(bytes: &[u8]) -> Option<Bytes> {
    let kind = kind_of(bytes)?;
    Some(if kind == REPLY {
        encode(kind, &decode::<Exchanged>(bytes)?)
    } else {
        encode(kind, &decode::<Exchange>(bytes)?)
    })
}

impl Request {
    pub(crate) fn of_exchange(direction: Direction, exchange: &Exchange) -> Request {
        Request::QueryStale {
            query: encode(if direction == Direction::Write { WRITE } else { READ }, exchange),
        }
    }

    /// Returns an exchange with one question, which waits for a second.
    #[doc(hidden)]
    #[must_use]
    pub fn exchange_of(
        session: u64,
        (partition, epoch): (PartitionId, LeaderEpoch),
        question: Question,
    ) -> Request {
        let direction = if question.produce().is_some() { Direction::Write } else { Direction::Read };
        let (wait, questions) =
            (core::time::Duration::from_secs(1), vec![(1, Addressed { partition, epoch, question })]);
        Request::of_exchange(direction, &Exchange { session, bytes: 1 << 20, wait, questions })
    }

    /// Decodes the exchange that this request carries.
    #[doc(hidden)]
    #[must_use]
    pub fn exchange(&self) -> Option<Exchange> {
        let Request::QueryStale { query } = self else { return None };
        kind_of(query).filter(|kind| *kind != REPLY).and_then(|_| decode(query))
    }

    /// Returns whether this request concerns the records of partitions.
    #[doc(hidden)]
    #[must_use]
    pub fn is_of_records(&self) -> bool {
        self.direction().is_some()
    }

    /// Returns the direction of the records, if this request concerns any.
    pub(crate) fn direction(&self) -> Option<Direction> {
        let is_write = if let Request::Ask { ask, .. } = self {
            matches!(ask, PartitionRequest::Produce(_))
        } else if let Request::QueryStale { query } = self {
            kind_of(query)? == WRITE
        } else {
            return None;
        };
        Some(if is_write { Direction::Write } else { Direction::Read })
    }
}

impl Reply {
    pub(crate) fn of_exchanged(exchanged: &Exchanged) -> Reply {
        // The index is free to mark the rare reply that the audit log has to decode.
        let has_denial =
            exchanged.answers.iter().any(|(_, it)| matches!(it, Err(PartitionRequestError::Denied(_))));
        Reply::Answer { applied: LogIndex::new(has_denial.into()), answer: encode(REPLY, exchanged) }
    }

    /// Returns the reason for the first question of an exchange that was denied, if there is one.
    #[cfg(feature = "driver-core")]
    pub(crate) fn denied_question(&self) -> Option<String> {
        let is_marked = matches!(self, Reply::Answer { applied, .. } if applied.value() == 1);
        let mut errors =
            is_marked.then(|| self.exchanged())??.answers.into_iter().filter_map(|(_, it)| it.err());
        errors.find_map(
            |error| if let PartitionRequestError::Denied(reason) = error { Some(reason) } else { None },
        )
    }

    /// Returns whether this is the reply to an exchange.
    #[doc(hidden)]
    #[must_use]
    pub fn is_exchanged(&self) -> bool {
        matches!(self, Reply::Answer { answer, .. } if kind_of(answer) == Some(REPLY))
    }

    /// Decodes the reply to an exchange.
    #[doc(hidden)]
    #[must_use]
    pub fn exchanged(&self) -> Option<Exchanged> {
        let Reply::Answer { answer, .. } = self else { return None };
        self.is_exchanged().then(|| decode(answer))?
    }
}
