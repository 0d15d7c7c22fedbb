//! Outcomes of commands and queries.

use bytes::Bytes;
use serde::de::DeserializeOwned;

use crate::id::LogIndex;
use crate::kv::{self, Refusal};
use crate::node::Rejection;
use crate::raft::Position;
use crate::wire::REQUEST_BYTES_MAX;

/// Maximum length of a command that fits into a request, in bytes. Nodes may have a lower limit.
const COMMAND_BYTES_MAX: usize = REQUEST_BYTES_MAX - 1024;

/// A command that was committed and applied.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Committed {
    /// Position of the command in the log.
    pub at: Position,
    /// Answer of the state machine.
    pub answer: Bytes,
}

/// Answer to a query.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Answered {
    /// Index up to which the answering node had applied the log.
    pub applied: LogIndex,
    /// Answer of its state machine.
    pub answer: Bytes,
}

/// Reason why a request failed.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// The command may or may not take effect. Read the state before you resend it.
    #[error("it is unknown whether the command took effect: {0}")]
    Unknown(String),
    /// The command did not take effect and never will.
    #[error("the command was rejected: {0}")]
    Rejected(#[from] Rejection),
    /// The command's session has ended. If an earlier answer was lost, the command may have been executed. Read the
    /// state, then open a new session.
    #[error("the session has expired; read the state before you send the command again in a new session")]
    SessionExpired,
    /// No node accepted the request before the deadline, or none accepts the client's certificate. The command did not
    /// take effect and never will.
    #[error("no node accepted the request; last reason: {0}")]
    Unavailable(String),
    /// The answer to a query does not fit into a message. Query less data at a time.
    #[error("the answer has {length} bytes, more than the limit of {limit}; query less data at a time")]
    AnswerTooLarge {
        /// Its length in bytes.
        length: u64,
        /// The limit in bytes.
        limit: u64,
    },
    /// The answer cannot be decoded: the cluster runs another state machine.
    #[error("unexpected answer: {0}")]
    Answer(String),
    /// The state machine of the cluster has no key-value map, so locks, elections and watches do not work, either. Nothing was
    /// changed.
    #[error(
        "the cluster runs a state machine without the key-value map: add the map with `kv::WithMap`; nothing was changed"
    )]
    NoMap,
    /// The command needs a later version of the state machine's rules than the one in force. Nothing was changed.
    #[error(
        "the command needs version {needed} of the rules, but version {in_force} is in force: upgrade all nodes; nothing was changed"
    )]
    VersionTooLow {
        /// Version that the command needs.
        needed: u16,
        /// Version in force.
        in_force: u16,
    },
    /// The map did not execute the transaction or query. Nothing was changed.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// Some node may not support transactions, leases and watches, so the cluster does not use them yet. Upgrade all
    /// nodes.
    #[error("the cluster cannot use transactions, leases and watches yet; upgrade all nodes: {0}")]
    NotUpgraded(String),
    /// The client could not renew its lease in time, or the key of a lock or another place is gone. Stop what it protects.
    #[error("the lease is lost: it could not be renewed in time, or its key is gone; stop what it protects")]
    LeaseLost,
    /// A lock was not free in time. The program does not wait for it any more.
    #[error("it was not free in time")]
    NotFree,
    /// The cluster has as many sessions as it can keep. Programs that take many locks should share a lease.
    #[error(
        "the cluster has too many sessions to open another one; share leases, or end those that are not needed"
    )]
    TooManySessions,
    /// A compare-and-set found this value instead of the expected one, and changed nothing.
    #[error("the key does not have the expected value; nothing was changed")]
    Conflict(Option<Bytes>),
    /// The node has taken no snapshot, because its state machine cannot decode the state that it encoded at this index. The
    /// node keeps its log.
    #[error(
        "the state machine cannot decode its own state at index {0}, so the node keeps its log; the node has logged the reason"
    )]
    StateUnreadable(LogIndex),
}

impl ClientError {
    /// Returns the error for an answer that does not fit its request.
    pub(crate) fn unexpected(answer: &impl core::fmt::Debug) -> ClientError {
        ClientError::Answer(format!("{answer:?}"))
    }
}

pub(crate) fn check_length(command: &[u8]) -> Result<(), ClientError> {
    if command.len() > COMMAND_BYTES_MAX {
        return Err(too_large(command.len(), COMMAND_BYTES_MAX));
    }
    Ok(())
}

/// Converts a length in memory to the type of error messages.
pub(super) fn in_bytes(length: usize) -> u64 {
    u64::try_from(length).unwrap_or(u64::MAX)
}

pub(super) fn too_large(length: usize, limit: usize) -> ClientError {
    Rejection::TooLarge { length: in_bytes(length), limit: in_bytes(limit) }.into()
}

/// Decodes the answer of the map to a query.
pub(crate) fn decode<T: DeserializeOwned>(answer: &[u8]) -> Result<T, ClientError> {
    let answer = kv::decode_answer(answer).map_err(|error| ClientError::Answer(error.to_string()))?;
    answer.map_err(ClientError::Refused)
}
