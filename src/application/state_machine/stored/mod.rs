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
//! Each commit of the database includes a *journal* record with its calls and their answers, and a *header* with its
//! *revision*: the number of calls so far, and a hash chain over them. A snapshot of [`Stored`] is only a revision, and the
//! node syncs the database before it saves one. Restoring a snapshot does not touch the database:
//!
//! ```text
//!   base of the journal ≤ snapshot ≤ head   calls up to the head are answered from the journal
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
//! | `position` | How far the node's log has come, and whether the database fits it |
//! | `views`, `readers` | A view for each reader, and the bound on what it retains |
//! | `space`, `directory` | The free space, and the node's own files |
//! | `messages` | The protocol of a transfer, without a network or a node |
//! | `source`, `transfer_source` | Its sending side |
//! | `receiver`, `incoming`, `spool` | Its receiving side |
//! | `handle` | The operations that a node runs in jobs |
//! | `survivor` | A forced recovery in the middle of a transfer |
//! | `archive`, `import` | Backups, and the move of a state from memory |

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

use core::sync::atomic::{AtomicBool, Ordering};
use core::time::Duration;
use std::sync::{Arc, Mutex};

use bytes::Bytes;

pub(crate) use self::archive::Archive;
pub use self::database::{CopyMethod, Database, DatabaseResult, Deadline, JournalChange, ReceivedFile, View};
#[cfg(feature = "storage")]
pub(crate) use self::directory::Directory;
use self::engine::Engine;
pub use self::error::DatabaseError;
pub use self::handle::DatabaseUsage;
pub(crate) use self::handle::{DatabaseHandle, Maintenance, Report, Resources, Round, RowHasher};
#[cfg(feature = "storage")]
pub(crate) use self::import::STATE_IN_MEMORY_ERROR;
use self::import::TypedImporter;
pub use self::journal::StateGap;
use self::journal::{Call, CallKind, Revision, seal, unseal};
pub use self::readers::DatabaseReader;
pub(crate) use self::source::{RowDigest, ServeOptions};
#[cfg(feature = "storage")]
pub(crate) use self::space::BALLAST_FILE;
pub(crate) use self::space::disk_cost;
use super::apply_error::ApplyError;
use super::context::{Context, QueryContext};
use super::frozen::Frozen;
use super::interface::StateMachine;
use super::panics::CallError;
use super::restore_error::RestoreError;
use crate::application::access::Authorizer;
use crate::application::rules::{FIRST_VERSION, Rules};
use crate::base::id::LogIndex;

/// First bytes of a snapshot.
const SNAPSHOT_MAGIC: &[u8; 16] = b"\x00\xf1state on disk\x5e";
const NOT_FORWARDED_MESSAGE: &str = "the state machine around `Stored` must forward `StateMachine::stored`";

/// The [`StateMachine`] for a state that lives in a [`Database`], and may be larger than memory.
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
/// A copy arrives beside the database. Without space for both, the receiver deletes its old state first, or reports
/// `no_room_for_state` if even that would not help. During a transfer, its partition replicas are fenced but not
/// moved, and new topics do not use the node.
pub struct Stored {
    handle: DatabaseHandle,
    rules: Rules,
    authorizer: Authorizer,
    /// Whether a node has called [`StateMachine::stored`]. Otherwise nothing would sync the database before the log is compacted.
    is_registered_with_node: AtomicBool,
}

impl Stored {
    /// Reads how far a database has come, which takes constant time. A new one gets its [initial data](Database::initialize).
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

    /// Opens a database like [`open`](Stored::open), so that it can also be restored from the backup of a state in memory.
    ///
    /// `previous` is the state machine that has written the backup, in its initial state and without `WithMap`. A
    /// restore loads the backup into it. `import` then gets the database after `initialize` and `raised`, that state
    /// machine and the active version, and writes the state in the open transaction.
    ///
    /// To move a cluster to disk:
    ///
    /// 1. Open the database with this function. Keep the name and the versions of the application.
    /// 2. Stop the clients, back up the cluster, and stop its nodes.
    /// 3. Restore the backup with the new program, and let the other nodes join.
    ///
    /// `NodeFile::restore` refuses a backup that the program cannot load, before it changes the log or the database. A
    /// cluster that runs only the key-value store needs no backup: it can add an on-disk state with
    /// `WithMap::machine_since`.
    ///
    /// # Errors
    ///
    /// Fails like [`open`](Stored::open).
    pub fn open_with_import<D: Database, M: StateMachine + Send + 'static>(
        database: D,
        previous: M,
        import: fn(&mut D, &M, u16) -> DatabaseResult<()>,
    ) -> Result<Stored, DatabaseError> {
        let stored = Stored::open(database)?;
        stored.handle.lock().importer = Some(Box::new(TypedImporter { machine: previous, import }));
        Ok(stored)
    }

    /// Sets how many bytes of recent commands and answers the database keeps. The default is 1 GiB.
    ///
    /// A node that has missed less gets only the commands, and otherwise a copy of all rows. The journal is longer
    /// while a restart or a transfer needs it, and shorter while disk space is.
    ///
    /// A query, a transfer, a backup and the comparison of replicas each keep a view open. Such a reader may retain
    /// this many bytes, but at least 16 MiB, plus what it has read, up to the size of the state. When clients have
    /// written more than that since it began, the node drops the reader, and emits `ReaderDropped`. It also does so
    /// when the disk has lost half of its free space beyond two reserves, because a checkpoint may need the other half.
    ///
    /// A dropped transfer starts again, and a backup fails. The deadline of a query passes then, or after 60 s
    /// (`Stored::query_timeout`). A query that ignores it keeps its view. `status` and `rivven_database_retained_bytes`
    /// show what the oldest reader retains.
    ///
    /// After a snapshot, the journal shrinks gradually: by up to 256 records or about 4 MiB with each commit, and once
    /// a second when idle.
    #[must_use]
    pub fn journal_bytes(self, bytes: u64) -> Stored {
        self.handle.lock().settings.journal_bytes = bytes;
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
    /// The node assumes that a command writes at most 1/64 of it, besides four times its own length. Raise it if short commands
    /// write more, as a bulk `UPDATE` does. A deletion that runs alone may write a quarter of it.
    #[must_use]
    pub fn reserve_bytes(self, bytes: u64) -> Stored {
        self.handle.lock().space.reserve = bytes;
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

    /// Returns whether these bytes are a snapshot of this state machine.
    pub(crate) fn is_snapshot(bytes: &[u8]) -> bool {
        revision_in_snapshot(bytes).is_some()
    }

    /// Makes a call. If its method cannot return an error, the node finds that through the handle.
    fn call(&self, context: &Context, kind: CallKind) -> Result<Bytes, CallError> {
        self.handle.with(|engine| engine.call(Call::new(context, kind)))
    }

    fn prepare_query(&self, context: QueryContext, query: &[u8]) -> Frozen {
        let open_reader = |engine: &mut Engine| {
            if !engine.is_current() {
                return Ok(None);
            }
            engine.open_reader(DatabaseReader::Query).map(Some)
        };
        let reader = self.handle.read(open_reader);
        let query = Bytes::copy_from_slice(query);
        Frozen::fallible(move || {
            let reader = reader?.ok_or_else(|| CallError::new("the database is not at the node's index"))?;
            reader
                .view()
                .and_then(|view| view.query_until(&context, &query, &reader.deadline))
                .map_err(CallError::new)
        })
    }
}

impl Drop for Stored {
    fn drop(&mut self) {
        self.handle.lock().close();
    }
}

fn revision_in_snapshot(snapshot: &[u8]) -> Option<Revision> {
    unseal(snapshot.strip_prefix(SNAPSHOT_MAGIC)?)
}

impl StateMachine for Stored {
    fn stored(&self) -> Option<&Stored> {
        self.is_registered_with_node.store(true, Ordering::Relaxed);
        Some(self)
    }

    fn rules(&self) -> Rules {
        self.rules.clone()
    }

    fn authorizer(&self) -> Authorizer {
        self.authorizer.clone()
    }

    fn raised(&mut self, context: &Context) {
        let _ = self.call(context, CallKind::Raise);
    }

    fn apply(&mut self, index: LogIndex, command: &[u8]) -> Bytes {
        self.apply_in(&Context::at_first_level(index), command)
    }

    fn apply_in(&mut self, context: &Context, command: &[u8]) -> Bytes {
        self.try_apply(context, command).unwrap_or_else(|error| panic!("{error}"))
    }

    fn try_apply(&mut self, context: &Context, command: &[u8]) -> Result<Bytes, ApplyError> {
        self.call(context, CallKind::Command(Bytes::copy_from_slice(command))).map_err(ApplyError::new)
    }

    fn next_deadline(&self) -> Option<Duration> {
        self.handle.with(Engine::next_deadline).unwrap_or_default()
    }

    fn deadline_reached(&mut self, context: &Context) {
        let _ = self.call(context, CallKind::Timer);
    }

    fn session_ended(&mut self, context: &Context, session: LogIndex) {
        let _ = self.call(context, CallKind::SessionEnd(session));
    }

    fn recovered(&mut self, context: &Context) {
        let _ = self.call(context, CallKind::Recovery);
    }

    fn grows(&self, command: &[u8]) -> bool {
        self.handle.lock().database().is_ok_and(|database| database.grows(command))
    }

    fn waits_for(&self, query: &[u8]) -> Option<Bytes> {
        let query_waits = |engine: &mut Engine| Ok(engine.is_current() && engine.database()?.waits(query)?);
        let is_waiting = self.handle.with(query_waits).unwrap_or(false);
        // The empty prefix matches every key.
        is_waiting.then(Bytes::new)
    }

    fn query(&self, query: &[u8]) -> Bytes {
        self.query_in(&QueryContext::default(), query)
    }

    fn query_in(&self, context: &QueryContext, query: &[u8]) -> Bytes {
        self.prepare_query(*context, query).write()
    }

    fn freeze_query(&self, context: &QueryContext, query: &[u8]) -> Option<Frozen> {
        Some(self.prepare_query(*context, query))
    }

    fn snapshot(&self) -> Bytes {
        assert!(self.is_registered_with_node.load(Ordering::Relaxed), "{NOT_FORWARDED_MESSAGE}");
        [&SNAPSHOT_MAGIC[..], &seal(&self.handle.lock().position.revision())].concat().into()
    }

    /// Returns `true`, so that nodes compare the rows on another thread.
    fn is_larger_than(&self, _bytes: usize) -> Option<bool> {
        Some(true)
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), RestoreError> {
        self.restore_as(FIRST_VERSION, snapshot)
    }

    fn restore_as(&mut self, version: u16, snapshot: &[u8]) -> Result<(), RestoreError> {
        if !self.is_registered_with_node.load(Ordering::Relaxed) {
            return Err(RestoreError(NOT_FORWARDED_MESSAGE.to_owned()));
        }
        let mut engine = self.handle.lock();
        match revision_in_snapshot(snapshot) {
            Some(revision) => engine.move_to_snapshot(revision, version),
            None => engine.importing_machine()?.restore_as(version, snapshot)?,
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
