//! An [exchange](crate::partition::replicas::exchange) travels as a stale query, and its reply as an answer.

use core::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::envelope::{self, EXCHANGE_REPLY, HEADER_LENGTH, MAGIC, READ_EXCHANGE, WRITE_EXCHANGE};
use crate::base::codec;
use crate::base::id::{LeaderEpoch, LogIndex, PartitionId};
use crate::node::protocol::request::Direction;
use crate::node::{Reply, Request};
use crate::partition::replicas::exchange::{Addressed, Exchange, Exchanged, Question};
use crate::partition::replicas::io::{PartitionRequest, PartitionRequestError};

/// Value of the field `applied` in a reply that contains a denial. All other replies have 0, so the audit log need not decode them.
const DENIAL_FLAG: LogIndex = LogIndex::new(1);

fn encode(kind: u8, value: &impl Serialize) -> Bytes {
    let mut bytes = Vec::with_capacity(HEADER_LENGTH + codec::encoded_length(value));
    bytes.extend_from_slice(MAGIC);
    bytes.push(kind);
    codec::encode_into(value, &mut bytes);
    bytes.into()
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    codec::decode_borrowed(&bytes[HEADER_LENGTH..]).ok()
}

/// Returns the direction of the exchange in a query, without decoding it.
pub(super) fn direction(query: &[u8]) -> Option<Direction> {
    match envelope::kind(query)? {
        WRITE_EXCHANGE => Some(Direction::Write),
        READ_EXCHANGE => Some(Direction::Read),
        _ => None,
    }
}

pub(super) fn decode_request(query: &[u8]) -> Option<(Direction, Exchange)> {
    Some((direction(query)?, decode(query)?))
}

/// Encodes an exchange or its reply once more, so that an active [redaction](crate::payload) replaces its records.
pub(super) fn encode_redacted(bytes: &[u8]) -> Option<Bytes> {
    match envelope::kind(bytes)? {
        EXCHANGE_REPLY => Some(encode(EXCHANGE_REPLY, &decode::<Exchanged>(bytes)?)),
        kind @ (READ_EXCHANGE | WRITE_EXCHANGE) => Some(encode(kind, &decode::<Exchange>(bytes)?)),
        _ => None,
    }
}

impl Request {
    pub(crate) fn of_exchange(direction: Direction, exchange: &Exchange) -> Request {
        let kind = match direction {
            Direction::Write => WRITE_EXCHANGE,
            Direction::Read => READ_EXCHANGE,
        };
        Request::QueryStale { query: encode(kind, exchange) }
    }

    /// Returns an exchange with one partition request. The node waits up to one second for its answer.
    #[doc(hidden)]
    #[must_use]
    pub fn exchange_of(
        session: u64,
        partition: PartitionId,
        epoch: LeaderEpoch,
        question: Question,
    ) -> Request {
        let direction = if question.is_of_producer() { Direction::Write } else { Direction::Read };
        // The tag only matches an answer to its question.
        let tag = 1;
        let questions = vec![(tag, Addressed { partition, epoch, question })];
        let reply_bytes_max = 1024 * 1024;
        let exchange = Exchange { session, bytes: reply_bytes_max, wait: Duration::from_secs(1), questions };
        Request::of_exchange(direction, &exchange)
    }

    /// Decodes the exchange that this request carries.
    #[doc(hidden)]
    #[must_use]
    pub fn exchange(&self) -> Option<Exchange> {
        let Request::QueryStale { query } = self else { return None };
        decode_request(query).map(|(_, exchange)| exchange)
    }

    /// Returns whether this request concerns the records of partitions. A transport can give these a lane of their own.
    #[must_use]
    pub fn is_of_records(&self) -> bool {
        self.direction().is_some()
    }

    /// Returns the direction of the records, if this request concerns any. It decodes nothing, so a transport can afford it.
    pub(crate) fn direction(&self) -> Option<Direction> {
        if let Request::Ask { ask: partition_request, .. } = self {
            let is_write = matches!(partition_request, PartitionRequest::Produce(_));
            return Some(if is_write { Direction::Write } else { Direction::Read });
        }
        let Request::QueryStale { query } = self else { return None };
        direction(query)
    }
}

impl Reply {
    pub(crate) fn of_exchanged(exchanged: &Exchanged) -> Reply {
        let has_denial = exchanged
            .answers
            .iter()
            .any(|(_, answer)| matches!(answer, Err(PartitionRequestError::Denied(_))));
        let applied = if has_denial { DENIAL_FLAG } else { LogIndex::default() };
        Reply::Answer { applied, answer: encode(EXCHANGE_REPLY, exchanged) }
    }

    /// Returns the reason for the first question of an exchange that was denied, if there is one.
    #[cfg(feature = "driver-core")]
    pub(crate) fn denied_question(&self) -> Option<String> {
        if !matches!(self, Reply::Answer { applied: DENIAL_FLAG, .. }) {
            return None;
        }
        self.exchanged()?.answers.into_iter().find_map(|(_, answer)| match answer {
            Err(PartitionRequestError::Denied(reason)) => Some(reason),
            Ok(_) | Err(_) => None,
        })
    }

    /// Returns whether this is the answer of a partition, like [`Request::is_of_records`] for a request.
    #[must_use]
    pub fn is_of_records(&self) -> bool {
        matches!(self, Reply::Told(_)) || self.is_exchanged()
    }

    /// Returns whether this is the reply to an exchange.
    pub(crate) fn is_exchanged(&self) -> bool {
        matches!(self, Reply::Answer { answer, .. } if envelope::kind(answer) == Some(EXCHANGE_REPLY))
    }

    /// Decodes the reply to an exchange.
    #[doc(hidden)]
    #[must_use]
    pub fn exchanged(&self) -> Option<Exchanged> {
        let Reply::Answer { answer, .. } = self else { return None };
        if self.is_exchanged() { decode(answer) } else { None }
    }
}
