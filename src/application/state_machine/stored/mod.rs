//! A state machine whose state is in the user's database.
//!
//! # The problem
//!
//! A node keeps its snapshot in memory, and restores it at each start. Neither works for a state of many gigabytes. But a
//! state machine that keeps its own files is ahead of the snapshot after a restart. It must not apply a command twice, and
//! yet the node needs all answers again, because sessions store them.
//!
//! # The idea
//!
//! A *call* is a command, or another event that changes the state. Each commit of the database includes a *journal*
//! record with its calls and their answers, and a *header* with its *revision*: the number of calls so far, and a hash
//! chain over them. The latest revision is the *head*.
//!
//! A snapshot of [`Stored`] is only a revision, and the node syncs the database before it saves one. Restoring a snapshot
//! does not touch the database:
//!
//! ```text
//!   start of the journal ≤ snapshot ≤ head  calls up to the head are answered from the journal
//!   anything else                           the node lacks its state, and fetches it from another node
//! ```
//!
//! That one rule covers a restart, a follower that is behind, a new member, and a database that is lost, stale or of
//! another cluster. The journal also serves followers that have missed more entries than the leader has in memory.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `database` | The traits that a user implements |
//! | `journal` | Revisions, and the format of records |
//! | `engine`, `transaction`, `settings` | Batches, commits and the replay |
//! | `position` | The revision that the node's log has reached, and whether the database contains it |
//! | `views`, `readers` | A view for each reader, and the bound on what it retains |
//! | `space`, `directory` | The free space, and the node's own files |
//! | `messages` | The protocol of a transfer, without a network or a node |
//! | `source`, `transfer_source` | The sending side of a transfer |
//! | `receiver`, `incoming`, `spool` | The receiving side of a transfer |
//! | `handle` | The operations that a node runs in jobs |
//! | `survivor` | A forced recovery in the middle of a transfer |
//! | `archive`, `import` | Backups, and the migration of a state from memory |

#[cfg_attr(not(feature = "storage"), expect(dead_code, reason = "only the storage layer restores a backup"))]
mod archive;
mod database;
mod directory;
mod engine;
mod error;
mod handle;
mod import;
mod incoming;
#[cfg(feature = "knobs")]
mod inspection;
mod journal;
mod machine;
mod messages;
mod position;
mod readers;
mod receiver;
mod settings;
mod source;
mod space;
mod spool;
mod survivor;
mod transaction;
mod transfer_source;
mod views;

use core::sync::atomic::AtomicBool;
use core::time::Duration;
use std::sync::{Arc, Mutex};

pub(crate) use self::archive::Archive;
pub use self::database::{CopyMethod, Database, DatabaseResult, Deadline, JournalChange, ReceivedFile, View};
#[cfg(feature = "storage")]
pub(crate) use self::directory::Directory;
use self::engine::Engine;
pub use self::error::DatabaseError;
pub use self::handle::DatabaseUsage;
pub(crate) use self::handle::{
    DatabaseHandle, MaintenanceInput, MaintenanceResult, ResourceReport, RowHasher, StateReport,
};
#[cfg(feature = "storage")]
pub(crate) use self::import::STATE_IN_MEMORY_ERROR;
pub use self::journal::StateGap;
use self::journal::{Revision, decode_checksummed};
pub use self::readers::DatabaseReader;
pub(crate) use self::source::{RowDigest, ServeOptions};
#[cfg(feature = "storage")]
pub(crate) use self::space::BALLAST_FILE;
pub(crate) use self::space::disk_cost;
use crate::application::access::Authorizer;
use crate::application::rules::Rules;
use crate::base::id::LogIndex;

/// First bytes of a snapshot of [`Stored`], which tell it from the snapshot of a state in memory.
const SNAPSHOT_MAGIC: &[u8; 16] = b"\x00\xf1state on disk\x5e";

/// The [`StateMachine`](crate::StateMachine) for a state that lives in a [`Database`], and may be larger than memory.
///
/// Pass it to [`RaftNode::from_file`](crate::RaftNode::from_file), alone or inside [`WithMap`](crate::kv::WithMap). A
/// driver of `Node` must call [`Node::offload`](crate::node::Node::offload). See `docs/develop/on-disk-state.md`.
///
/// # Transfers
///
/// A transfer sends one checksummed chunk of 1 MiB at a time. It resumes after a lost connection, a restart of the
/// receiver, or a change of the leader. A copy starts again if its source restarts, becomes unreachable, gets no
/// request for two minutes, or cancels it as a [slow reader](Stored::journal_bytes).
///
/// The receiver stores a copy in a file beside its database. Without space for both, it deletes its old state first, or
/// reports `no_room_for_state` if even that would not help. During a transfer, the receiver's partition replicas are fenced
/// but not moved, and no new topic is placed on it.
pub struct Stored {
    handle: DatabaseHandle,
    rules: Rules,
    authorizer: Authorizer,
    /// Whether a node has called [`StateMachine::stored`](crate::StateMachine::stored).
    ///
    /// If it has not, the node cannot sync the database before it compacts its log, so snapshots are refused.
    is_registered_with_node: AtomicBool,
}

impl Stored {
    /// Opens a database and reads its latest revision, which takes constant time.
    ///
    /// A new database gets its [initial data](Database::initialize).
    ///
    /// # Errors
    ///
    /// [`DatabaseError`] if the database fails, has rows that no node has written, or has an unknown format.
    pub fn open(database: impl Database) -> Result<Stored, DatabaseError> {
        let rules = database.rules();
        let authorizer = database.authorizer();
        let handle = DatabaseHandle(Arc::new(Mutex::new(Engine::open(Box::new(database))?)));
        Ok(Stored { handle, rules, authorizer, is_registered_with_node: AtomicBool::new(false) })
    }

    /// Sets how many bytes of recent commands and answers the database keeps. The default is 1 GiB.
    ///
    /// A node that has missed fewer bytes fetches only the commands. Any other node needs a copy of all rows. The journal
    /// exceeds this size while a restart or a transfer needs it, and is trimmed below it while disk space is short.
    ///
    /// A query, a transfer, a backup and the comparison of replicas each keep a view open, which retains old pages. While
    /// such a *reader* runs, clients may write the size of the journal (at least 16 MiB), plus as much as the reader has
    /// read (at most the size of the state). Beyond that, the node drops the reader, and emits `ReaderDropped`.
    ///
    /// The node also drops a reader once the disk has lost half of the space that was free beyond twice the
    /// [reserve](Stored::reserve_bytes). A checkpoint of the storage engine may need the other half.
    ///
    /// A dropped transfer starts again, and a dropped backup fails. For a dropped query, its [`Deadline`] passes, as it does
    /// after the [timeout](Stored::query_timeout). A query that ignores its deadline keeps its view. The command `status` and
    /// the metric `rivven_database_retained_bytes` show what the oldest reader retains.
    ///
    /// After a snapshot, the journal shrinks gradually: by up to 256 records or about 4 MiB with each commit, and once
    /// a second when idle.
    #[must_use]
    pub fn journal_bytes(self, bytes: u64) -> Stored {
        self.handle.lock().settings.journal_target_bytes = bytes;
        self
    }

    /// Limits the rate at which this node fetches a state, in bytes per second. The default is 100 MiB/s.
    ///
    /// It must exceed the rate at which commands are written, or the node never catches up.
    #[must_use]
    pub fn transfer_rate(self, bytes_per_second: u64) -> Stored {
        self.handle.lock().settings.transfer_rate = bytes_per_second;
        self
    }

    /// Sets the free space below which the disk counts as full. The default is 64 MiB.
    ///
    /// See `docs/develop/on-disk-state.md#disk-space`.
    ///
    /// The node assumes that a command writes at most four times its own length, plus 1/64 of the reserve. Raise the
    /// reserve if short commands write more, as a bulk `UPDATE` does. A deletion that runs alone may write a quarter of
    /// the reserve.
    #[must_use]
    pub fn reserve_bytes(self, bytes: u64) -> Stored {
        self.handle.lock().space.reserve_bytes = bytes;
        self
    }

    /// Sets the time after which the [`Deadline`] of a query passes, up to two seconds late. The default is 60 s.
    #[must_use]
    pub fn query_timeout(self, timeout: Duration) -> Stored {
        self.handle.lock().settings.query_timeout = timeout;
        self
    }

    /// Returns the log index of the last change in the database, by which you can compare the survivors of a quorum loss.
    #[must_use]
    pub fn last_index(&self) -> LogIndex {
        self.handle.lock().header.head.index
    }

    pub(crate) fn handle(&self) -> &DatabaseHandle {
        &self.handle
    }

    /// Returns whether these bytes are a snapshot of a `Stored`, rather than of a state in memory.
    pub(crate) fn is_snapshot(bytes: &[u8]) -> bool {
        revision_in_snapshot(bytes).is_some()
    }
}

impl Drop for Stored {
    fn drop(&mut self) {
        self.handle.lock().close();
    }
}

fn revision_in_snapshot(snapshot: &[u8]) -> Option<Revision> {
    decode_checksummed(snapshot.strip_prefix(SNAPSHOT_MAGIC)?)
}

#[cfg(test)]
mod tests;
