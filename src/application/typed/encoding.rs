//! The bytes of typed commands, queries and their results.
//!
//! ```text
//!   command:   fe │ fd │ required version │ command        result:   variant of `CommandResult` │ answer
//!   query:     prefix │ query │ `Mode`                     result:   variant of `QueryResult` │ reply
//! ```
//!
//! The prefixes are those of [`own_command`] and [`own_query`], so the same bytes work with and without the key-value
//! store. Releases before 0.1.3 send no mode, and answer a query that has one with no bytes.

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::depth;
use crate::application::kv::{own_command, own_query, strip_own_command, strip_own_query};
use crate::application::state_machine::Rules;
use crate::base::codec::{self, CodecError};

/// First byte of a typed command. A command without it was written for a byte-level state machine.
pub(super) const TYPED_PREFIX: u8 = 0xfd;
/// Default limit on the nesting of a command or a query.
pub(super) const DEPTH_MAX: usize = 1024;

/// What a typed client needs to know of a [`Replicated`](super::Replicated) state or a database. Other crates cannot
/// name this trait.
pub trait Messages {
    type Command: DeserializeOwned + Serialize;
    type Answer: DeserializeOwned + Serialize;
    type Query: DeserializeOwned + Serialize;
    type Reply: DeserializeOwned + Serialize;

    /// Returns the name of the state machine and the versions that this binary supports.
    #[cfg_attr(not(feature = "quic-base"), expect(dead_code, reason = "only a client asks"))]
    fn supported() -> Rules;

    /// Returns the lowest version that can apply a command.
    fn version_for(command: &Self::Command) -> u16;

    /// Returns the limit on the nesting under the latest version.
    #[cfg_attr(not(feature = "quic-base"), expect(dead_code, reason = "only a client asks"))]
    fn depth_max() -> usize;
}

/// Result of a typed command.
#[derive(Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum CommandResult<A> {
    /// The command was applied.
    Answer(A),
    /// The command needs a later version than the active one, which is given. The state is unchanged.
    TooEarly(u16),
    /// The command could not be decoded. The state is unchanged.
    Malformed,
    /// The answer of a key-value store that has no state machine next to it, or not yet. The state is unchanged.
    NoMachine,
    /// The command was applied, but its answer cannot be encoded, for this reason.
    Unencodable(String),
}

impl<A: Serialize> CommandResult<A> {
    pub(super) fn encode(&self) -> Bytes {
        let encode_as_unencodable =
            |error: CodecError| codec::encode(&CommandResult::<()>::Unencodable(error.to_string()));
        codec::try_encode(self).unwrap_or_else(encode_as_unencodable).into()
    }
}

/// What a query does if it has nothing to report.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum Mode {
    /// It is answered at once.
    Now,
    /// It waits, and is answered with [`QueryResult::Waits`] if the node gives up.
    Watch,
}

/// Result of a typed query. The first two variants are those of an `Option`.
#[derive(Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum QueryResult<R> {
    /// Never sent.
    Nothing,
    /// The reply to a query without a mode. A key-value store's answer can look like this, too.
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
        let encode_as_unencodable =
            |error: CodecError| codec::encode(&QueryResult::<()>::Unencodable(error.to_string()));
        codec::try_encode(self).unwrap_or_else(encode_as_unencodable).into()
    }
}

/// Encodes a command.
pub(crate) fn command<T: Messages>(command: &T::Command) -> Result<Bytes, CodecError> {
    Ok(own_command(&codec::try_encode(&(TYPED_PREFIX, T::version_for(command), command))?))
}

/// Encodes a query.
pub(crate) fn query<T: Messages>(query: &T::Query, mode: Option<Mode>) -> Result<Bytes, CodecError> {
    let encoded = match mode {
        Some(mode) => codec::try_encode(&(query, mode)),
        None => codec::try_encode(query),
    };
    Ok(own_query(&encoded?))
}

/// Returns the version that a typed command needs, and its encoded value. `WithMap` may have removed its prefix.
pub(super) fn split_command(bytes: &[u8]) -> Option<(u16, &[u8])> {
    let command = strip_own_command(bytes).unwrap_or(bytes).strip_prefix(&[TYPED_PREFIX])?;
    let (needed_version, version_length) = codec::decode_prefix(command).ok()?;
    Some((needed_version, &command[version_length..]))
}

/// Decodes a query, with or without its prefix.
pub(super) fn decode_query<Q: DeserializeOwned>(bytes: &[u8], depth_max: usize) -> Option<(Q, Option<Mode>)> {
    let (query, rest) = depth::decode(strip_own_query(bytes).unwrap_or(bytes), depth_max).ok()?;
    let mode = if rest.is_empty() { None } else { Some(codec::decode(rest).ok()?) };
    Some((query, mode))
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

/// Decodes the answer to a typed command.
#[cfg(any(test, feature = "quic-base"))]
pub(crate) fn decode_command_result<A: DeserializeOwned>(
    answer: &[u8],
) -> Result<CommandResult<A>, CodecError> {
    codec::decode(answer)
}
