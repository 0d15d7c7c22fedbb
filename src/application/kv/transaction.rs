//! Transactions, range queries and their results.

use core::ops::RangeInclusive;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::own::strip_own_query;
use super::range::Range;
use crate::application::history::{Change, Compacted};
use crate::base::codec::{self, CodecError};
use crate::base::features::TRANSACTIONS;
use crate::base::id::LogIndex;

/// Maximum number of conditions in a transaction, and of operations in each of its two branches.
pub const OPERATIONS_MAX: usize = 128;
/// Maximum number of keys that one transaction deletes.
pub const DELETED_MAX: usize = 1000;
/// Maximum number of ephemeral keys that one session holds.
pub const HELD_MAX: usize = 250;
/// Maximum number of keys that one scan returns.
pub const SCANNED_MAX: usize = 10_000;
/// Size in bytes at which a scan ends its page. All scans of one transaction share this budget.
pub const SCANNED_BYTES_MAX: usize = 1024 * 1024;

/// First byte of an encoded transaction.
///
/// No [`Command`] begins with it, so a 0.1.0 node returns [`Answer::Malformed`] and changes nothing.
///
/// [`Command`]: super::command::Command
/// [`Answer::Malformed`]: super::command::Answer::Malformed
const TRANSACTION_PREFIX: u8 = 0xc1;
/// First byte of the answer to a transaction or a [`Query`]. The answer to a command on a single key never begins with it.
const ANSWER_PREFIX: u8 = TRANSACTION_PREFIX;
/// First bytes of an encoded [`Query`].
///
/// The store reads any other query as a key, so the prefix consists of arbitrary bytes with which a key is unlikely to begin.
const QUERY_PREFIX: &[u8; 16] = b"\x00\xf1kv query\xbe\x93\x5d\x07\xe2\x88";

/// The value of a key, with the log indexes of its creation and its last modification.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Entry {
    /// The value.
    pub value: Bytes,
    /// Index of the command that created the key, or 0 if the store [did not record indexes](super::INDEXES) yet.
    pub created: LogIndex,
    /// Index of the last command that set the key, or 0 if the store did not record indexes yet.
    pub modified: LogIndex,
    /// For an ephemeral key, the ID of the session that it is attached to. The key is deleted when that session ends.
    pub session: Option<LogIndex>,
}

/// An atomic if-then-else over several keys, like etcd's `Txn`.
///
/// If all conditions hold, the store applies the `then` operations, and otherwise the `otherwise` operations. Send it
/// with [`Client::transact`](crate::Client::transact).
///
/// ```
/// use rivven_cluster::kv::{Operation, Test, Transaction};
///
/// let transfer = Transaction::new()
///     .when("from", Test::Value("100".into()))
///     .then(Operation::put("from", "60"))
///     .then(Operation::put("to", "40"))
///     .otherwise(Operation::get("from"));
/// # assert_eq!(transfer.then.len(), 2);
/// ```
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct Transaction {
    /// Keys, and the condition that each must meet.
    pub conditions: Vec<(Bytes, Test)>,
    /// Operations that are applied, in order, if all conditions hold.
    pub then: Vec<Operation>,
    /// Operations that are applied, in order, if any condition fails.
    pub otherwise: Vec<Operation>,
}

impl Transaction {
    /// Creates an empty transaction.
    #[must_use]
    pub fn new() -> Transaction {
        Transaction::default()
    }

    /// Adds a condition.
    #[must_use]
    pub fn when(mut self, key: impl Into<Bytes>, test: Test) -> Transaction {
        self.conditions.push((key.into(), test));
        self
    }

    /// Adds an operation that takes effect if all conditions hold.
    #[must_use]
    pub fn then(mut self, operation: Operation) -> Transaction {
        self.then.push(operation);
        self
    }

    /// Adds an operation that takes effect if any condition fails.
    #[must_use]
    pub fn otherwise(mut self, operation: Operation) -> Transaction {
        self.otherwise.push(operation);
        self
    }

    /// Encodes the transaction for the log.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        encode_with_prefix(&[TRANSACTION_PREFIX], self)
    }

    /// Returns whether any condition is a [`Test::Version`], which needs feature level [`SYSTEM_KEYS`](super::SYSTEM_KEYS).
    pub(super) fn has_version_condition(&self) -> bool {
        self.conditions.iter().any(|(_, test)| matches!(test, Test::Version(_)))
    }

    /// Decodes a transaction. Returns `None` if `command` lacks the prefix of one, and so is a command on a single key.
    pub(super) fn decode(command: &[u8]) -> Option<Result<Transaction, CodecError>> {
        command.strip_prefix(&[TRANSACTION_PREFIX]).map(codec::decode)
    }
}

/// A condition on one key in a [`Transaction`].
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub enum Test {
    /// The key is absent.
    Absent,
    /// The key exists.
    Present,
    /// The key has this value.
    Value(Bytes),
    /// The key exists, and was created by the command at this index.
    CreatedAt(LogIndex),
    /// The key exists, and was last set by the command at this index.
    ModifiedAt(LogIndex),
    /// The key is absent, or was not set after this index.
    UnchangedAfter(LogIndex),
    /// The key has been set this many times since it was created. An absent key has version 0.
    ///
    /// Needs feature level 4 ([`SYSTEM_KEYS`](super::SYSTEM_KEYS)). All writes before that level count as one.
    Version(u64),
}

/// A read or a write in a [`Transaction`].
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub enum Operation {
    /// Sets a key.
    Put {
        /// The key.
        key: Bytes,
        /// Its new value.
        value: Bytes,
        /// Whether the key is ephemeral: attached to the session of the transaction, and deleted when it ends.
        is_held: bool,
    },
    /// Deletes all keys of a range. A transaction deletes at most [`DELETED_MAX`] keys.
    Delete(Range),
    /// Reads keys.
    Scan(Scan),
}

impl Operation {
    /// Sets a key.
    #[must_use]
    pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Operation {
        Operation::Put { key: key.into(), value: value.into(), is_held: false }
    }

    /// Sets an ephemeral key, which is deleted when the session of the transaction ends.
    #[must_use]
    pub fn hold(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Operation {
        Operation::Put { key: key.into(), value: value.into(), is_held: true }
    }

    /// Deletes a key.
    #[must_use]
    pub fn delete(key: impl Into<Bytes>) -> Operation {
        Operation::Delete(Range::key(key))
    }

    /// Reads a key.
    #[must_use]
    pub fn get(key: impl Into<Bytes>) -> Operation {
        Operation::Scan(Scan::of(Range::key(key)))
    }
}

/// A request to read the keys of a range, in order.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Scan {
    /// The keys to read.
    pub range: Range,
    /// Maximum number of keys to return, clamped to between 1 and [`SCANNED_MAX`]. A page also ends at
    /// [`SCANNED_BYTES_MAX`] bytes.
    pub limit: usize,
    /// Log index at which to read the keys, or `None` for the current state. The scan fails with
    /// [`Refusal::Compacted`] if the [history](crate::history) does not reach back far enough.
    pub at: Option<LogIndex>,
}

impl Scan {
    /// Creates a scan of the current keys in `range`, with the highest limit.
    #[must_use]
    pub fn of(range: Range) -> Scan {
        Scan { range, limit: SCANNED_MAX, at: None }
    }
}

/// One page of the result of a [`Scan`].
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Page {
    /// The keys and their values, in key order.
    pub entries: Vec<(Bytes, Entry)>,
    /// Log index as of which the keys were read, like the revision of an etcd response.
    pub at: LogIndex,
    /// Key at which the next page starts, or `None` if this is the last page.
    pub next: Option<Bytes>,
}

/// Result of an [`Operation`].
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub enum Outcome {
    /// The key was set. Contains its previous entry, if it existed.
    ///
    /// If the previous values of all puts exceed 16 MiB in total, the result is too large to send. The transaction is
    /// applied, but the client reports its outcome as unknown. To avoid that, put an [`Operation::Delete`] of the key
    /// before the put, which also resets the key's version and creation index.
    Put(Option<Entry>),
    /// The number of keys that were deleted.
    Deleted(u64),
    /// The keys that were read.
    Scanned(Page),
}

/// Result of a [`Transaction`].
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Transacted {
    /// Whether all conditions were met, so that the `then` branch was applied.
    pub is_met: bool,
    /// Log index of the transaction, which is also the modification index of the keys that it set.
    pub at: LogIndex,
    /// Result of each operation in the branch that was applied, in order.
    pub outcomes: Vec<Outcome>,
}

/// The result of a [watch](Query::Watch): changes to the keys in a range.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Changes {
    /// The changes, in log order. If a command makes the result exceed [`SCANNED_BYTES_MAX`], that command's remaining changes
    /// omit their previous values.
    pub changes: Vec<Change<Entry>>,
    /// Index up to which `changes` is complete, inclusive. Resume the watch after it.
    pub until: LogIndex,
}

/// The reason why the store rejected a transaction or a query. The store is unchanged.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, thiserror::Error)]
#[non_exhaustive]
pub enum Refusal {
    /// The cluster's feature level is too low for transactions. Upgrade all nodes, and then raise it.
    #[error(
        "the cluster is at feature level {level}, but transactions need level {}; upgrade all nodes",
        TRANSACTIONS
    )]
    FeatureLevel {
        /// Current level of the cluster.
        level: u16,
    },
    /// The store has no history of changes, because it has not applied a transaction yet.
    #[error("the key-value store has no history yet; run a transaction first, even an empty one")]
    NoHistory,
    /// The request needs changes that are not in the history.
    #[error(transparent)]
    Compacted(#[from] Compacted),
    /// The transaction sets an ephemeral key, but was not sent in a session.
    #[error("an ephemeral key needs a session; send the transaction through a session or a lease")]
    NoSession,
    /// The session would own more than [`HELD_MAX`] keys. Use an additional session.
    #[error("a session can own at most {HELD_MAX} keys; use an additional session")]
    SessionFull,
    /// The conditions or one of the branches exceed [`OPERATIONS_MAX`]. Split the transaction.
    #[error(
        "a transaction is limited to {OPERATIONS_MAX} conditions and as many operations per branch; split it"
    )]
    TooManyOperations,
    /// The transaction would delete more than [`DELETED_MAX`] keys. Delete them in several steps.
    #[error("a transaction deletes at most {DELETED_MAX} keys; delete them in several steps")]
    TooManyKeys,
    /// The request is corrupt, or uses a feature that this release or feature level does not support.
    #[error(
        "the key-value store cannot decode the request; it is corrupt, or needs a later release or feature level"
    )]
    Malformed,
}

/// A read-only request to the key-value store. Decode its result with [`decode_answer`].
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub enum Query {
    /// Reads keys. The result is a [`Page`].
    Scan(Scan),
    /// Counts the keys in a range. The result is a `u64`.
    Count(Range),
    /// Returns the changes after an index, and waits if there are none yet. The result is [`Changes`].
    Watch {
        /// The keys to watch.
        range: Range,
        /// Index up to which the client has seen all changes.
        after: LogIndex,
    },
    /// Returns the version of a key, as defined by [`Test::Version`]. The result is a `u64`.
    Version(Bytes),
    /// Lists one page of the ephemeral keys that sessions hold, ordered by session and then by key.
    ///
    /// The result is a `Vec<(LogIndex, Bytes)>` of session IDs and keys. It is empty if there are no more keys.
    #[non_exhaustive]
    Held {
        /// The range of session IDs to list.
        sessions: RangeInclusive<LogIndex>,
        /// Where the page begins: lower keys of the first session in `sessions` are skipped.
        from: Bytes,
    },
}

impl Query {
    /// Encodes the query.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        encode_with_prefix(QUERY_PREFIX, self)
    }

    /// Decodes a query. Returns `None` if `query` lacks the prefix of one, and so is a key to read.
    pub(super) fn decode(query: &[u8]) -> Option<Result<Query, CodecError>> {
        query.strip_prefix(QUERY_PREFIX).map(codec::decode)
    }
}

/// Returns whether a key starts with one of the reserved prefixes that identify a query.
///
/// A single-key query for such a key would be misinterpreted, so read it with [`Command::Get`](super::command::Command::Get).
#[must_use]
pub fn looks_like_a_query(key: &[u8]) -> bool {
    let is_query_for_wrapped_machine = strip_own_query(key).is_some();
    key.starts_with(QUERY_PREFIX) || is_query_for_wrapped_machine
}

/// Encodes the answer to a transaction or a query.
pub(super) fn encode_answer<T: Serialize>(answer: &Result<T, Refusal>) -> Bytes {
    encode_with_prefix(&[ANSWER_PREFIX], answer)
}

/// Decodes the answer to a [`Transaction`], whose result is a [`Transacted`], or the answer to a [`Query`].
///
/// # Errors
///
/// The outer error is a [`CodecError`] if the bytes are not such an answer, because the cluster runs a different state
/// machine or the node runs an older release. The inner error is the store's [`Refusal`] of the request.
pub fn decode_answer<T: DeserializeOwned>(answer: &[u8]) -> Result<Result<T, Refusal>, CodecError> {
    match answer.strip_prefix(&[ANSWER_PREFIX]) {
        Some(payload) => codec::decode(payload),
        None => Err(CodecError::Malformed("the node does not support this kind of request".to_owned())),
    }
}

fn encode_with_prefix(prefix: &[u8], value: &impl Serialize) -> Bytes {
    let mut bytes = prefix.to_vec();
    codec::encode_into(value, &mut bytes);
    bytes.into()
}
