//! Encodes an [exchange](crate::partition::replicas::exchange) as a `Request::QueryStale`, and its reply as a `Reply::Answer`.
//!
//! An [`Exchange`] is a batch of produce or fetch requests, called *questions*, for any number of partitions. [`Exchanged`] is its reply.
//! Both travel in an [envelope](super::envelope): a magic prefix, a kind byte and the encoded value.
//!
//! A single produce or fetch can also be sent without an exchange, as a `Request::Ask`, whose reply is a `Reply::Told`.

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

// The reply to an exchange needs no applied index, so it reuses `applied` as a flag: whether access control has denied one of the
// questions. The audit log decodes only the replies with a denial.
const HAS_DENIAL: LogIndex = LogIndex::new(1);
const HAS_NO_DENIAL: LogIndex = LogIndex::new(0);

fn encode_envelope(kind: u8, value: &impl Serialize) -> Bytes {
    let mut bytes = Vec::with_capacity(HEADER_LENGTH + codec::encoded_length(value));
    bytes.extend_from_slice(MAGIC);
    bytes.push(kind);
    codec::encode_into(value, &mut bytes);
    bytes.into()
}

/// Decodes the content of an envelope whose kind byte the caller has checked.
fn decode_envelope<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    codec::decode_borrowed(&bytes[HEADER_LENGTH..]).ok()
}

/// Returns the direction of the exchange in a query, without decoding it.
pub(super) fn exchange_direction(query: &[u8]) -> Option<Direction> {
    match envelope::kind_byte(query)? {
        WRITE_EXCHANGE => Some(Direction::Write),
        READ_EXCHANGE => Some(Direction::Read),
        _ => None,
    }
}

pub(super) fn decode_request(query: &[u8]) -> Option<(Direction, Exchange)> {
    let request_direction = exchange_direction(query)?;
    let exchange = decode_envelope(query)?;
    Some((request_direction, exchange))
}

/// Decodes and re-encodes an exchange or its reply, so that an active [redaction](crate::payload) replaces its records.
pub(super) fn encode_redacted(bytes: &[u8]) -> Option<Bytes> {
    match envelope::kind_byte(bytes)? {
        EXCHANGE_REPLY => Some(encode_envelope(EXCHANGE_REPLY, &decode_envelope::<Exchanged>(bytes)?)),
        kind @ (READ_EXCHANGE | WRITE_EXCHANGE) => {
            Some(encode_envelope(kind, &decode_envelope::<Exchange>(bytes)?))
        }
        _ => None,
    }
}

impl Request {
    pub(crate) fn from_exchange(direction: Direction, exchange: &Exchange) -> Request {
        let kind = match direction {
            Direction::Write => WRITE_EXCHANGE,
            Direction::Read => READ_EXCHANGE,
        };
        Request::QueryStale { query: encode_envelope(kind, exchange) }
    }

    /// Creates an exchange with a single question. `session` is the random ID that all exchanges of one client share.
    ///
    /// If the node has no answer after one second, it replies without one.
    #[doc(hidden)]
    #[must_use]
    pub fn exchange_of(
        session: u64,
        partition: PartitionId,
        epoch: LeaderEpoch,
        question: Question,
    ) -> Request {
        let direction = if question.is_from_producer() { Direction::Write } else { Direction::Read };
        // A tag correlates an answer with its question, so any value will do for a single question.
        let tag = 1;
        let addressed_question = Addressed { partition, epoch, question };
        let questions = vec![(tag, addressed_question)];
        let reply_bytes_max = 1024 * 1024;
        let exchange = Exchange { session, bytes: reply_bytes_max, wait: Duration::from_secs(1), questions };
        Request::from_exchange(direction, &exchange)
    }

    /// Decodes the exchange that this request carries.
    #[doc(hidden)]
    #[must_use]
    pub fn exchange(&self) -> Option<Exchange> {
        let Request::QueryStale { query } = self else { return None };
        decode_request(query).map(|(_, exchange)| exchange)
    }

    /// Returns whether this is a request to partitions, such as a produce or a fetch. A transport can give these a stream of their own.
    #[must_use]
    pub fn is_of_records(&self) -> bool {
        self.direction().is_some()
    }

    /// Returns whether a request to partitions writes or reads, or `None` for any other request. It is cheap, because it decodes nothing.
    pub(crate) fn direction(&self) -> Option<Direction> {
        if let Request::Ask { ask: partition_request, .. } = self {
            let is_write = matches!(partition_request, PartitionRequest::Produce(_));
            return Some(if is_write { Direction::Write } else { Direction::Read });
        }
        let Request::QueryStale { query } = self else { return None };
        exchange_direction(query)
    }
}

impl Reply {
    pub(crate) fn from_exchange_reply(exchange_reply: &Exchanged) -> Reply {
        let has_denial = exchange_reply
            .answers
            .iter()
            .any(|(_tag, answer)| matches!(answer, Err(PartitionRequestError::Denied(_))));
        let applied = if has_denial { HAS_DENIAL } else { HAS_NO_DENIAL };
        Reply::Answer { applied, answer: encode_envelope(EXCHANGE_REPLY, exchange_reply) }
    }

    /// Returns the reason for the first denial in the reply to an exchange, if there is one.
    #[cfg(feature = "driver-core")]
    pub(crate) fn exchange_denial_reason(&self) -> Option<String> {
        if !matches!(self, Reply::Answer { applied: HAS_DENIAL, .. }) {
            return None;
        }
        let exchange_reply = self.exchanged()?;
        for (_tag, answer) in exchange_reply.answers {
            if let Err(PartitionRequestError::Denied(reason)) = answer {
                return Some(reason);
            }
        }
        None
    }

    /// Returns whether this is the reply to a request to partitions: see [`Request::is_of_records`].
    #[must_use]
    pub fn is_of_records(&self) -> bool {
        matches!(self, Reply::Told(_)) || self.is_exchange_reply()
    }

    /// Returns whether this is the reply to an exchange.
    pub(crate) fn is_exchange_reply(&self) -> bool {
        matches!(self, Reply::Answer { answer, .. } if envelope::kind_byte(answer) == Some(EXCHANGE_REPLY))
    }

    /// Decodes the reply to an exchange.
    #[doc(hidden)]
    #[must_use]
    pub fn exchanged(&self) -> Option<Exchanged> {
        let Reply::Answer { answer, .. } = self else { return None };
        if self.is_exchange_reply() { decode_envelope(answer) } else { None }
    }
}
