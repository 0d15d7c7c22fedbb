//! The built-in key-value store, with transactions, ranges and watches.
//!
//! [`KeyValue`] is the state machine, and [`WithMap`] runs it next to your own state machine. Applications access it
//! through a [`Client`](crate::Client), as `docs/develop/keys-and-watches.md` shows. This module defines the requests
//! and their results:
//!
//! * A [`Command`] reads or writes one key through the log. To read a key without a log entry, send the bare key as
//!   a query.
//! * A [`Transaction`] tests several keys and then applies several operations atomically.
//! * A [`Query`] reads or counts a [`Range`] of keys, or waits for changes.
//!
//! Transactions and watches need feature level 3 ([`TRANSACTIONS`]). A client raises the level when it first uses them.
//!
//! # Revisions
//!
//! Log indexes play the role of etcd's revisions. Each [`Entry`] has the index of the command that created the key and
//! of the command that last modified it. Indexes only increase, so they also serve as fencing tokens.
//!
//! The store's first transaction starts the history of changes that [watches](Query::Watch) read. Below feature level 5
//! ([`INDEXES`]), the indexes of an entry are also recorded only from that transaction on, and are 0 before.
//!
//! # Ephemeral keys
//!
//! [`Operation::hold`] attaches a key to the session of the client, and the store deletes the key when that session
//! ends. A crashed client therefore loses its locks and service registrations.
//!
//! # System keys
//!
//! Locks, elections, semaphores, barriers, services and consumer groups store their keys under `rivven/`
//! ([`SYSTEM_PREFIX`]).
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
mod store;
pub(crate) mod system;
mod transaction;
mod with_map;
mod write;

pub use self::command::{Answer, Command};
pub use self::own::{own_command, own_query};
pub(crate) use self::own::{strip_own_command, strip_own_query};
pub use self::range::Range;
pub use self::store::KeyValue;
pub use self::system::SYSTEM_PREFIX;
pub use self::transaction::{
    Changes, DELETED_MAX, Entry, HELD_MAX, OPERATIONS_MAX, Operation, Outcome, Page, Query, Refusal,
    SCANNED_BYTES_MAX, SCANNED_MAX, Scan, Test, Transacted, Transaction, decode_answer, looks_like_a_query,
};
pub use self::with_map::WithMap;
pub(crate) use self::with_map::refers_to_database;
pub use crate::base::features::{INDEXES, SYSTEM_KEYS, TRANSACTIONS};

#[cfg(test)]
mod tests;
