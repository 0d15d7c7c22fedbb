//! Outcomes of commands and queries.

use bytes::Bytes;
use serde::de::DeserializeOwned;

use crate::application::access::{Denial, DenialKind};
use crate::application::kv::{self, Refusal};
use crate::base::id::LogIndex;
use crate::base::primitives::to_u64;
use crate::node::Rejection;
use crate::raft::Position;
use crate::wire::REQUEST_BYTES_MAX;

/// Bytes of a request that are reserved for the fields around its command.
const REQUEST_OVERHEAD_BYTES: usize = 1024;
/// Maximum length of a command that fits into a request, in bytes. Nodes may have a lower limit.
const COMMAND_BYTES_MAX: usize = REQUEST_BYTES_MAX - REQUEST_OVERHEAD_BYTES;

/// A command that was committed and applied, with its answer.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Committed {
    /// Position of the command in the Raft log.
    pub at: Position,
    /// Answer of the state machine.
    pub answer: Bytes,
}

/// The answer to a query.
#[derive(Clone, Debug, Eq, PartialEq)]
#[doc(alias = "QueryResult")]
pub struct Answered {
    /// Index up to which the answering node had applied the log.
    pub applied: LogIndex,
    /// Answer of that node's state machine.
    pub answer: Bytes,
}

/// The reason why a request failed.
///
/// After [`Unknown`](Self::Unknown) or [`SessionExpired`](Self::SessionExpired), a write may have been applied. After
/// [`Unavailable`](Self::Unavailable) or [`Rejected`](Self::Rejected), it was not, so a retry is safe.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// The command may or may not have been applied, and may still be applied later.
    ///
    /// A read that does not find the command therefore proves nothing. Outside a session, retry only a conditional or
    /// deduplicated command. In a session, end the session before you read.
    /// `docs/develop/errors.md#retry-after-an-unknown-outcome` has both recipes.
    #[error("it is unknown whether the command took effect: {0}")]
    Unknown(String),
    /// A node rejected the request. The command was not applied and never will be.
    #[error("the command was rejected: {0}")]
    Rejected(#[from] Rejection),
    /// The session has ended. An earlier attempt of the command may have been applied, but none will be later.
    ///
    /// Read the state before you repeat the command in a new session.
    #[error("the session has expired; read the state before you send the command again in a new session")]
    SessionExpired,
    /// No node accepted the request before the timeout.
    ///
    /// The command was not applied and never will be.
    #[error("no node accepted the request; last reason: {0}")]
    Unavailable(String),
    /// The answer to a query does not fit into a message. Query less data at a time.
    #[error("the answer has {length} bytes, more than the limit of {limit}; query less data at a time")]
    AnswerTooLarge {
        /// Length of the answer in bytes.
        length: u64,
        /// The limit in bytes.
        limit: u64,
    },
    /// The answer was unexpected or could not be decoded, usually because the cluster runs another state machine.
    ///
    /// A command may have been applied.
    #[error("unexpected answer: {0}")]
    Answer(String),
    /// The cluster's state machine does not include the key-value store. Nothing was changed.
    ///
    /// Keys, locks, elections, watches and consumer groups need it. Add it with [`WithMap`](kv::WithMap).
    #[error(
        "the cluster's state machine has no key-value store: add one with `kv::WithMap`; nothing was changed"
    )]
    #[doc(alias = "NoKeyValueStore")]
    NoMap,
    /// The command needs a version of the state machine that the cluster has not activated yet. Nothing was changed.
    #[error(
        "the command needs version {needed} of the state machine, but version {in_force} is active: upgrade all nodes; nothing was changed"
    )]
    VersionTooLow {
        /// Version that the command needs.
        needed: u16,
        /// Version that is active in the cluster.
        in_force: u16,
    },
    /// The key-value store rejected the transaction or query. Nothing was changed.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The request needs a feature level or a release that not all nodes are known to support. Upgrade all nodes.
    #[error("the cluster does not support this request yet: {0}")]
    NotUpgraded(String),
    /// The lease could not be renewed in time, or the key of a lock was deleted. Stop the work that it protects.
    #[error(
        "the lease is lost: it was not renewed in time, or its key was deleted; stop the work that it protects"
    )]
    LeaseLost,
    /// The wait for a lock, an election, a permit or a barrier timed out. The client leaves the queue.
    #[error("timed out waiting for the lock, election, permit or barrier")]
    #[doc(alias = "LockTimeout")]
    NotFree,
    /// The cluster's session table is full, or this client has reached its quota of sessions.
    ///
    /// Share one lease among many locks, and end unused sessions.
    #[error(
        "the cluster or this client has too many sessions to open another one; share leases, or end those that are not needed: see `session list`"
    )]
    TooManySessions,
    /// A compare-and-set found this value instead of the expected one. Nothing was changed.
    #[error("the key does not have the expected value; nothing was changed")]
    Conflict(Option<Bytes>),
    /// The node took no snapshot, because its state machine cannot decode the state that it encoded at this index.
    ///
    /// The node keeps its log.
    #[error(
        "the state machine cannot decode its own state at index {0}, so the node keeps its log; the node has logged the reason"
    )]
    StateUnreadable(LogIndex),
    /// The client was closed, or its node was shut down. The command was not applied and never will be.
    ///
    /// Do not retry: this client never works again.
    #[error("the client is closed, or its node has shut down; nothing was changed")]
    Closed,
}

impl ClientError {
    /// Returns why the client has no access, or `None` for any other error, such as an outage.
    ///
    /// The client stays usable: the same call succeeds when its access returns. See
    /// `docs/operate/access.md#when-access-changes`.
    ///
    /// One node may have a wrong clock or an outdated policy. A client therefore reports a refused certificate only if
    /// a majority of the nodes refuses it, or if every node that it asks reports it as revoked, apart from nodes that have
    /// halted or not joined yet. Until the client has learned the members, each configured address counts as a node. The
    /// client reconnects to each refusing node once a second.
    ///
    /// | Part of the client | Without access | When the access returns, or the certificate is renewed |
    /// |---|---|---|
    /// | a call | It is denied. A write that was in flight can end with an unknown outcome. | The next call succeeds, unless its timeout ends before the client reconnects. |
    /// | a watch or a consumer | `next` is denied. `kv watch` and `consume --follow` say so, and wait. | It continues where it stopped. |
    /// | a held lock | Its guard reports it as lost, and `lock` stops its command. A holder that may still read the lock keeps it, but cannot release it. | A lost lock stays lost. |
    /// | a dropped guard or lease | Its release is retried until the session expires. | It is released. |
    ///
    /// A change of the access policy does not disturb a client that keeps the permissions that it uses. An idle watch learns
    /// of a change within 5 s.
    ///
    /// Handshakes with an unknown CA count against a limit for each host, so stop such clients or renew their certificates:
    /// more than ten of them delay new connections of the other clients on their host.
    #[must_use]
    pub fn denial(&self) -> Option<DenialKind> {
        if let ClientError::Rejected(Rejection::Denied(reason)) = self {
            Some(DenialKind::of(reason))
        } else if let ClientError::Rejected(Rejection::Forbidden) = self {
            Some(DenialKind::Permission)
        } else {
            None
        }
    }

    /// Returns the error for a connection that was refused because of its certificates. It is a [`Rejected`](Self::Rejected)
    /// error with a [denial](Self::denial).
    pub(crate) fn certificate_refused(reason: &str) -> ClientError {
        Rejection::from(Denial::certificate_refused(reason)).into()
    }

    /// Returns the error for an answer that does not fit its request.
    pub(crate) fn unexpected_answer(answer: &impl core::fmt::Debug) -> ClientError {
        ClientError::Answer(format!("{answer:?}"))
    }
}

/// Fails if the command does not fit into a request.
pub(crate) fn check_command_length(command: &[u8]) -> Result<(), ClientError> {
    if command.len() > COMMAND_BYTES_MAX {
        return Err(too_large_error(command.len(), COMMAND_BYTES_MAX));
    }
    Ok(())
}

pub(super) fn too_large_error(length_bytes: usize, limit_bytes: usize) -> ClientError {
    Rejection::TooLarge { length: to_u64(length_bytes), limit: to_u64(limit_bytes) }.into()
}

/// Decodes the key-value store's answer to a query.
pub(crate) fn decode_kv_answer<T: DeserializeOwned>(answer: &[u8]) -> Result<T, ClientError> {
    match kv::decode_answer(answer) {
        Ok(Ok(value)) => Ok(value),
        Ok(Err(refusal)) => Err(ClientError::Refused(refusal)),
        Err(decode_error) => Err(ClientError::Answer(decode_error.to_string())),
    }
}
