//! The wire format of typed commands, queries and their results.
//!
//! ```text
//!   command          routing prefix │ `TYPED_PREFIX` │ needed version │ payload
//!   command result   variant of `CommandResult` │ answer
//!   query            routing prefix │ payload │ `QueryMode`, optional
//!   query result     variant of `QueryResult` │ reply
//! ```
//!
//! [`own_command`] and [`own_query`] add the *routing prefix*, by which `WithMap` tells the application's own requests from
//! those for its key-value store. Decoding accepts bytes with or without it, so clients need not know whether a node uses
//! `WithMap`.
//!
//! Clients before release 0.1.3 send no mode. Nodes before that release return an empty result for a query that has one.

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::depth;
use crate::application::kv::{own_command, own_query, strip_own_command, strip_own_query};
use crate::application::state_machine::Rules;
use crate::base::codec::{self, CodecError};

/// First byte of a typed command after its routing prefix. A command without it was written for a byte-level state machine.
pub(super) const TYPED_PREFIX: u8 = 0xfd;
/// Default limit on the nesting of a command or a query.
pub(super) const DEPTH_MAX: usize = 1024;

/// The request and result types of a [`Replicated`](super::Replicated) state or a database, for a typed client.
///
/// The trait is sealed: other crates cannot name it.
pub trait Messages {
    type Command: DeserializeOwned + Serialize;
    /// What a command returns.
    type Answer: DeserializeOwned + Serialize;
    type Query: DeserializeOwned + Serialize;
    /// What a query returns.
    type Reply: DeserializeOwned + Serialize;

    /// Returns the name of the state machine and the versions that this binary supports.
    #[cfg_attr(not(feature = "quic-base"), expect(dead_code, reason = "only a client asks"))]
    fn supported_rules() -> Rules;

    /// Returns the lowest version that can apply a command.
    fn needed_version(command: &Self::Command) -> u16;

    /// Returns the limit on the nesting of a command or a query, in the latest supported version.
    #[cfg_attr(not(feature = "quic-base"), expect(dead_code, reason = "only a client asks"))]
    fn depth_max() -> usize;
}

/// Result of a typed command.
#[derive(Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum CommandResult<A> {
    /// The command was applied.
    Answer(A),
    /// The command needs a later version than the active one, which this variant contains. The state is unchanged.
    TooEarly(u16),
    /// The command could not be decoded. The state is unchanged.
    Malformed,
    /// The cluster runs only the key-value store so far, and no state machine of the application. The state is unchanged.
    NoMachine,
    /// The command was applied, but its answer cannot be encoded, for this reason.
    Unencodable(String),
}

impl<A: Serialize> CommandResult<A> {
    pub(super) fn encode(&self) -> Bytes {
        match codec::try_encode(self) {
            Ok(encoded) => encoded.into(),
            Err(error) => codec::encode(&CommandResult::<()>::Unencodable(error.to_string())).into(),
        }
    }
}

/// What a query does if it has nothing to report.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum QueryMode {
    /// It is answered at once.
    Now,
    /// It waits for a change, and is answered with [`QueryResult::Waits`] if that wait times out.
    Watch,
}

/// Result of a typed query.
///
/// The first two variants are encoded like `None` and `Some`, because a client that sends no mode decodes an `Option`.
#[derive(Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum QueryResult<R> {
    /// Never sent. It only occupies the tag of `None`.
    Nothing,
    /// The reply to a query without a mode. An answer of the key-value store can have the same bytes.
    Plain(R),
    /// The reply to a query with a mode.
    Reply(R),
    /// The query still has nothing to report.
    Waits,
    /// The reply cannot be encoded, for this reason.
    Unencodable(String),
}

impl<R: Serialize> QueryResult<R> {
    pub(super) fn encode(&self) -> Bytes {
        match codec::try_encode(self) {
            Ok(encoded) => encoded.into(),
            Err(error) => codec::encode(&QueryResult::<()>::Unencodable(error.to_string())).into(),
        }
    }
}

/// The parts of a typed command after its prefixes.
pub(super) struct CommandParts<'a> {
    /// The lowest version of the state machine that can apply the command.
    pub(super) needed_version: u16,
    /// The application's command, still encoded.
    pub(super) payload: &'a [u8],
}

/// A typed query as a node has received it.
pub(super) struct DecodedQuery<Q> {
    pub(super) query: Q,
    /// `None` if the client has sent no mode.
    pub(super) mode: Option<QueryMode>,
}

/// Encodes a command with its prefixes and the version that it needs.
pub(crate) fn encode_command<T: Messages>(command: &T::Command) -> Result<Bytes, CodecError> {
    let encoded = codec::try_encode(&(TYPED_PREFIX, T::needed_version(command), command))?;
    Ok(own_command(&encoded))
}

/// Encodes a query with its routing prefix, and with its mode if it has one.
pub(crate) fn encode_query<T: Messages>(
    query: &T::Query,
    mode: Option<QueryMode>,
) -> Result<Bytes, CodecError> {
    let encoded = match mode {
        Some(mode) => codec::try_encode(&(query, mode))?,
        None => codec::try_encode(query)?,
    };
    Ok(own_query(&encoded))
}

/// Splits a typed command, with or without its routing prefix. Returns `None` if the bytes are no typed command.
pub(super) fn split_command(bytes: &[u8]) -> Option<CommandParts<'_>> {
    let after_routing_prefix = strip_own_command(bytes).unwrap_or(bytes);
    let after_prefixes = after_routing_prefix.strip_prefix(&[TYPED_PREFIX])?;
    let (needed_version, version_length) = codec::decode_prefix(after_prefixes).ok()?;
    Some(CommandParts { needed_version, payload: &after_prefixes[version_length..] })
}

/// Decodes a query, with or without its routing prefix. Returns `None` if it is malformed or nested too deeply.
pub(super) fn decode_query<Q: DeserializeOwned>(bytes: &[u8], depth_max: usize) -> Option<DecodedQuery<Q>> {
    let after_routing_prefix = strip_own_query(bytes).unwrap_or(bytes);
    let (query, encoded_mode) = depth::decode(after_routing_prefix, depth_max).ok()?;
    if encoded_mode.is_empty() {
        return Some(DecodedQuery { query, mode: None });
    }
    let mode = codec::decode(encoded_mode).ok()?;
    Some(DecodedQuery { query, mode: Some(mode) })
}

/// Decodes a value of at most `depth_max` levels that uses all of `bytes`.
pub(super) fn decode_exactly<V: DeserializeOwned>(bytes: &[u8], depth_max: usize) -> Result<V, CodecError> {
    let (value, rest) = depth::decode(bytes, depth_max)?;
    if rest.is_empty() { Ok(value) } else { Err(CodecError::Trailing(rest.len())) }
}

/// Checks that a node with the same type can decode a command or a query.
#[cfg(feature = "quic-base")]
pub(crate) fn check_round_trip<V: DeserializeOwned + Serialize>(
    value: &V,
    depth_max: usize,
) -> Result<(), CodecError> {
    decode_exactly::<V>(&codec::try_encode(value)?, depth_max)?;
    Ok(())
}

/// Decodes the result of a typed command.
#[cfg(any(test, feature = "quic-base"))]
pub(crate) fn decode_command_result<A: DeserializeOwned>(
    bytes: &[u8],
) -> Result<CommandResult<A>, CodecError> {
    codec::decode(bytes)
}
