//! The built-in key-value store, with transactions, ranges and watches.
//!
//! [`KeyValue`] is the state machine, and [`WithMap`] runs it next to your own. Applications access it through a
//! [`Client`](crate::Client), as `docs/develop/keys-and-watches.md` shows. This module defines the requests and their
//! results:
//!
//! * A [`Command`] reads or writes one key through the log. A query that consists of a key reads it without a log
//!   entry.
//! * A [`Transaction`] tests several keys and then applies several operations atomically.
//! * A [`Query`] reads or counts a [`Range`] of keys, or waits for changes.
//!
//! Transactions and watches need feature level 3 ([`TRANSACTIONS`]). A client raises the level when it first uses them.
//!
//! # Revisions
//!
//! Log indexes play the role of etcd's revisions. Each [`Entry`] has the index of the command that created the key and
//! of the command that last modified it. Indexes only increase, so they also serve as fencing tokens. Below feature
//! level 5 ([`INDEXES`]), the store records them only from its first transaction on. At every level, the first
//! transaction also starts the history of changes that [watches](Query::Watch) read.
//!
//! # Ephemeral keys
//!
//! [`Operation::hold`] attaches a key to the session of the client, and the store deletes the key when that session
//! ends. A crashed client therefore loses its locks and service registrations.
//!
//! # System keys
//!
//! Locks, elections and the other recipes store their keys under `rivven/` ([`SYSTEM_PREFIX`]).
//!
//! * From feature level 4 ([`SYSTEM_KEYS`]), a range includes system keys only if its start has that prefix. An
//!   application that reads, watches or deletes all keys does not touch them.
//! * From feature level 5, a system key stays attached to its session when it is overwritten. Otherwise, a plain write
//!   to the key of a lock would admit the next waiter while the holder still relies on its lease.
//!
//! # Comparison with etcd and ZooKeeper
//!
//! | etcd | ZooKeeper | rivven-cluster |
//! |---|---|---|
//! | flat keys, ranges | tree of znodes | flat keys, `Range` |
//! | create and mod revision | czxid and mzxid | `Entry::created`, `Entry::modified` |
//! | version of a key | version of a znode | `Client::version` |
//! | `Txn` | `multi` | `Transaction` |
//! | read at a revision, until compaction | none | `Scan::at`, within the history |
//! | linearizable reads; serializable on request | reads may be stale unless you `sync` | linearizable reads |
//! | lease with keys, keep-alive | session with ephemeral znodes | `Lease`, `Operation::hold` |
//! | lease revoke | closing the session | `Lease::end` |
//! | watch from a revision | one-time watches; persistent watches since 3.6 | `Client::watch` |
//! | revision of a write | sequential znodes | `Transacted::at`, a unique and increasing index |
//! | locks and elections in the Go client and `etcdctl` | Apache Curator recipes | methods of `Lease`, and the command line |
//! | read-write locks and barriers (experimental) | read-write locks, semaphores, double barriers | methods of `Lease` |
//! | queues (experimental) | queues, counters | not provided |
//! | `Proclaim` | writing the leader's znode | `LockGuard::set_value` |
//! | `namespace` | `chroot` | `Client::with_prefix` |
//! | users and roles for key ranges | an ACL for each znode | grants by prefix for the name in a certificate |

mod authorizer;
mod command;
mod key;
mod last_changes;
mod oversized;
mod own;
mod range;
mod read;
mod snapshot;
pub(crate) mod system;
mod transaction;
mod with_map;
mod write;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub use self::command::{Answer, Command};
use self::command::{ReceivedCommand, encode_value};
use self::key::Key;
use self::last_changes::LastChanges;
use self::oversized::Oversized;
pub use self::own::{own_command, own_query};
pub(crate) use self::own::{strip_own_command, strip_own_query};
pub use self::range::Range;
use self::transaction::encode_answer;
pub use self::transaction::{
    Changes, DELETED_MAX, Entry, HELD_MAX, OPERATIONS_MAX, Operation, Outcome, Page, Query, Refusal,
    SCANNED_BYTES_MAX, SCANNED_MAX, Scan, Test, Transacted, Transaction, decode_answer, looks_like_a_query,
};
pub use self::with_map::WithMap;
pub(crate) use self::with_map::refers_to_database;
use crate::application::access::Authorizer;
use crate::application::history::History;
use crate::application::state_machine::{
    Context, Decoded, Decoder, Frozen, RestoreError, Rules, StateMachine,
};
use crate::base::codec;
pub use crate::base::features::{INDEXES, SYSTEM_KEYS, TRANSACTIONS};
use crate::base::id::LogIndex;
use crate::base::shared_map::SharedMap;

/// Key prefix of locks, elections, semaphores, barriers and services. Do not use it for application keys.
pub const SYSTEM_PREFIX: &str = "rivven/";

/// The built-in state machine: an ordered key-value store with transactions, watches and ephemeral keys.
///
/// Keys and values are arbitrary bytes, and every node holds all of them in memory. Locks, leader election, semaphores,
/// barriers, service discovery and consumer groups are built on this store. `rivven-cluster run` starts a node with it.
///
/// To embed it, pass `KeyValue::default()` to a node, and then read and write through a [`Client`](crate::Client). To
/// run it next to your own state machine, use [`WithMap`].
///
/// # Example
///
/// ```no_run
/// use rivven_cluster::kv::{Operation, Test, Transaction};
/// use rivven_cluster::{KeyValue, RaftNode};
///
/// #[tokio::main]
/// async fn main() -> Result<(), Box<dyn std::error::Error>> {
///     let node = RaftNode::from_file("rivven/node.yaml", KeyValue::default()).await?;
///     node.wait_ready().await?;
///     let client = node.client();
///
///     client.put("color", "blue").await?;
///     println!("the color is {:?}", client.get("color").await?);
///
///     // Write two keys atomically, unless another client has changed the color.
///     let repaint = Transaction::new()
///         .when("color", Test::Value("blue".into()))
///         .then(Operation::put("color", "green"))
///         .then(Operation::put("previous", "blue"));
///     println!("repainted: {}", client.transact(&repaint).await?.is_met);
///     Ok(node.stopped().await?)
/// }
/// ```
///
/// The [`kv`](crate::kv) module describes revisions, ephemeral keys and system keys. `docs/develop/keys-and-watches.md`
/// covers transactions and watches.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct KeyValue {
    keys: SharedMap<Key, VersionedEntry>,
    /// `None` before the first transaction.
    tracked: Option<Tracked>,
    /// `None` before the first command at feature level [`SYSTEM_KEYS`].
    last_changes: Option<LastChanges>,
    /// Size of all keys and values.
    bytes: usize,
    oversized: Oversized,
}

/// A value in the store.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
struct VersionedEntry {
    entry: Entry,
    /// Number of times that the key was set since it was created.
    version: u64,
}

impl From<Entry> for VersionedEntry {
    fn from(entry: Entry) -> VersionedEntry {
        VersionedEntry { entry, version: 1 }
    }
}

/// State that only transactions and watches need.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
struct Tracked {
    /// Index of the last command.
    last: LogIndex,
    history: History<Entry>,
    /// Ephemeral keys, ordered by session.
    held: SharedMap<(LogIndex, Bytes), ()>,
}

impl Tracked {
    fn held_by(&self, session: LogIndex) -> impl Iterator<Item = &Bytes> {
        // The tuple is the lowest one of its session.
        let held = self.held.iter_from((session, Bytes::new()));
        held.take_while(move |((holder, _), ())| *holder == session).map(|((_, key), ())| key)
    }
}

impl KeyValue {
    /// The name of this state machine in its [`Rules`].
    pub const NAME: &str = "rivven/map";

    /// Returns whether a transaction has started the history, which needs feature level [`TRANSACTIONS`].
    fn has_history(&self) -> bool {
        self.tracked.is_some()
    }

    /// Returns whether the store follows feature level [`SYSTEM_KEYS`]: it counts versions, and hides system keys.
    fn has_versions(&self) -> bool {
        self.last_changes.is_some()
    }

    fn entry(&self, key: &[u8]) -> Option<&Entry> {
        self.stored(key).map(|stored| &stored.entry)
    }

    fn stored(&self, key: &[u8]) -> Option<&VersionedEntry> {
        Key::find(&self.keys, key)
    }

    /// Returns the number of times that a key was set since it was created; 0 if it does not exist.
    fn version(&self, key: &[u8]) -> u64 {
        self.stored(key).map_or(0, |stored| stored.version)
    }

    fn value(&self, key: &[u8]) -> Option<Bytes> {
        self.entry(key).map(|entry| entry.value.clone())
    }

    /// Returns the index of the last command; 0 before the first transaction.
    fn last(&self) -> LogIndex {
        self.tracked.as_ref().map_or(LogIndex::default(), |tracked| tracked.last)
    }

    fn history(&self) -> Result<&History<Entry>, Refusal> {
        self.tracked.as_ref().map(|tracked| &tracked.history).ok_or(Refusal::NoHistory)
    }
}

/// Returns an entry whose indexes are 0, for a store that does not record them yet.
fn untracked(value: Bytes) -> Entry {
    let zero = LogIndex::default();
    Entry { value, created: zero, modified: zero, session: None }
}

/// Longest command, in bytes, whose ephemeral keys do not count as growing the state.
const EPHEMERAL_COMMAND_BYTES_MAX: usize = 1024;
/// Approximate size of an entry in an answer, without its key and value, in bytes.
const ENTRY_BYTES: usize = 24;

impl StateMachine for KeyValue {
    fn rules(&self) -> Rules {
        Rules::new(KeyValue::NAME, 1..=1)
    }

    fn apply(&mut self, index: LogIndex, command: &[u8]) -> Bytes {
        self.apply_in(&Context::new(index, 1), command)
    }

    fn apply_in(&mut self, context: &Context, command: &[u8]) -> Bytes {
        if self.has_history() {
            self.track(context.index);
        }
        if context.feature_level >= SYSTEM_KEYS {
            self.begin_versions();
        }
        let answer = match Transaction::decode(command) {
            None => {
                let command = codec::decode_borrowed::<ReceivedCommand<'_>>(command);
                command.map_or(Answer::Malformed, |command| self.execute(context, &command)).encode()
            }
            Some(_) if context.feature_level < TRANSACTIONS => {
                encode_answer::<Transacted>(&Err(Refusal::FeatureLevel { level: context.feature_level }))
            }
            // Releases before 0.1.2 cannot decode `Test::Version`, and all replicas must return the same result.
            Some(Ok(transaction)) if context.feature_level < SYSTEM_KEYS && transaction.needs_versions() => {
                encode_answer::<Transacted>(&Err(Refusal::Malformed))
            }
            Some(Err(_)) => encode_answer::<Transacted>(&Err(Refusal::Malformed)),
            Some(Ok(transaction)) => encode_answer(&self.transact(context, transaction)),
        };
        self.trim_history();
        answer
    }

    fn authorizer(&self) -> Authorizer {
        authorizer::authorizer()
    }

    fn session_ended(&mut self, context: &Context, session: LogIndex) {
        let Some(tracked) = &mut self.tracked else { return };
        tracked.last = context.index;
        let held: Vec<Bytes> = tracked.held_by(session).cloned().collect();
        for key in held {
            drop(self.set(key, None));
        }
        self.trim_history();
    }

    fn recovered(&mut self, context: &Context) {
        let Some(tracked) = &mut self.tracked else { return };
        tracked.last = context.index;
        tracked.history = History::begin(context.index);
        self.oversized = Oversized::default();
        if self.has_versions() {
            self.last_changes = Some(LastChanges::begin(context.index));
        }
    }

    /// Every write counts as growing, except for small ephemeral keys, so that locks still work on a full disk.
    fn grows(&self, command: &[u8]) -> bool {
        let is_long = command.len() > EPHEMERAL_COMMAND_BYTES_MAX;
        let puts = |operation: &Operation| matches!(operation, Operation::Put { is_held, .. } if is_long || !is_held);
        match Transaction::decode(command) {
            Some(transaction) => transaction
                .is_ok_and(|transaction| transaction.then.iter().chain(&transaction.otherwise).any(puts)),
            None => !matches!(codec::decode_borrowed(command), Ok(ReceivedCommand::Get { .. })),
        }
    }

    /// Answers a [`Query`]. Any other bytes are treated as a key, whose value is returned as [`Answer::Value`].
    fn query(&self, query: &[u8]) -> Bytes {
        self.query_again(query, LogIndex::default())
    }

    fn query_again(&self, query: &[u8], seen: LogIndex) -> Bytes {
        match Query::decode(query) {
            None => encode_value(self.entry(query).map(|entry| &entry.value)),
            Some(Ok(query)) => self.answer(&query, seen),
            Some(Err(_)) => encode_answer::<()>(&Err(Refusal::Malformed)),
        }
    }

    fn waits_for(&self, query: &[u8]) -> Option<Bytes> {
        let Some(Ok(Query::Watch { range, after })) = Query::decode(query) else { return None };
        let has_changes = self.changes_after(&range, after).ok()?.next().is_some();
        (!has_changes).then(|| range.common_prefix())
    }

    fn changed_keys(&self, after: LogIndex) -> Option<Vec<Bytes>> {
        // No query waits before there is a history.
        let Ok(history) = self.history() else { return Some(Vec::new()) };
        history.keys_after(after)
    }

    fn runs_inline(&self) -> bool {
        true
    }

    fn snapshot(&self) -> Bytes {
        let mut bytes = Vec::new();
        self.append_snapshot(&mut bytes);
        bytes.into()
    }

    fn is_larger_than(&self, bytes: usize) -> Option<bool> {
        Some(self.snapshot_bytes_min() > bytes)
    }

    fn freeze(&self) -> Frozen {
        let copy = self.clone();
        Frozen::appending(move |bytes| copy.append_snapshot(bytes))
    }

    fn decoder(&self) -> Option<Decoder> {
        let mut map = KeyValue::default();
        Some(Decoder::new(|_, snapshot| map.restore(snapshot).map(|()| map)))
    }

    fn exchange(&mut self, decoded: &mut Decoded) -> bool {
        decoded.swap(self)
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), RestoreError> {
        self.read_snapshot(snapshot)
    }
}

#[cfg(test)]
mod tests;
