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
//! Each commit of the database includes a *journal* record with its calls and their answers, and a *stamp* with its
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
//! | `engine` | Batches, commits and the replay |
//! | `transfer` | Both sides of a transfer, without a network or a node |
//! | `handle` | The operations that a node runs in jobs |
//! | `archive` | Export and import for backups |

mod archive;
mod database;
mod engine;
mod handle;
mod journal;
mod transfer;

use core::sync::atomic::{AtomicBool, Ordering};
use core::time::Duration;
use std::sync::{Arc, Mutex};

use bytes::Bytes;

pub(crate) use self::archive::Archive;
pub use self::database::{Database, DatabaseResult, JournalChange, View};
use self::engine::{Engine, attempt};
pub(crate) use self::handle::{DatabaseHandle, Maintenance, Report, RowHasher};
pub use self::journal::StateGap;
use self::journal::{Call, FORMAT, Kind, Phase, Revision, STAMP, Stamp, seal, unseal};
use super::{ApplyError, Context, Frozen, QueryContext, RestoreError, Rules, StateMachine};
use crate::application::access::Authorizer;
use crate::application::state_machine::CallError;
use crate::base::id::LogIndex;

/// First bytes of a snapshot.
const MAGIC: &[u8; 16] = b"\x00\xf1state on disk\x5e";
const NOT_FORWARDED: &str = "the state machine around `Stored` must forward `StateMachine::stored`";

/// The [`StateMachine`] for a state that lives in a [`Database`], and may be larger than memory.
///
/// Pass it to [`RaftNode::from_file`](crate::RaftNode::from_file), alone or inside [`WithMap`](crate::kv::WithMap). A driver
/// of `Node` must call [`Node::offload`](crate::node::Node::offload). See [the guide](crate::guide::state_on_disk).
pub struct Stored {
    handle: DatabaseHandle,
    rules: Rules,
    authorizer: Authorizer,
    /// Whether a node has found it. Otherwise nothing would sync the database before the log is compacted.
    is_found: AtomicBool,
}

/// The reason why a node cannot use a [`Database`].
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum DatabaseError {
    /// The database has returned this error, or has panicked.
    #[error("the database has failed: {0}; check its disk")]
    Failed(String),
    /// The database has rows, but no journal. Nothing was changed.
    #[error(
        "the database has rows that no node has written; start with an empty one, and import the data with commands"
    )]
    NotEmpty,
    /// The journal has this format, which a later release has written. Nothing was changed.
    #[error(
        "the database's journal has format {0}, but this build reads format {FORMAT}; use the build that wrote it"
    )]
    Format(u8),
    /// The database does not match the data directory, and there is no other voter that could lead meanwhile. Nothing was
    /// changed.
    #[error("{0}; use the database that belongs to this data directory, or restore a backup")]
    Gap(StateGap),
}

impl Stored {
    /// Reads how far a database has come. This takes constant time.
    ///
    /// # Errors
    ///
    /// [`DatabaseError`] if the database fails, has rows that no node has written, or has an unknown format.
    pub fn open(database: impl Database) -> Result<Stored, DatabaseError> {
        let read = || {
            let (view, mut has_rows) = (database.view()?, false);
            view.rows(None, &mut |_, _| !core::mem::replace(&mut has_rows, true))?;
            Ok((view.journal(STAMP)?.map(|(_, record)| record), has_rows))
        };
        let stamp = match attempt(read).map_err(DatabaseError::from)? {
            (None, true) => return Err(DatabaseError::NotEmpty),
            (None, false) => Stamp::default(),
            (Some(record), _) => match journal::checked(&record) {
                Some((format, _)) if format != FORMAT => return Err(DatabaseError::Format(format)),
                Some(_) | None => unseal(&record).unwrap_or(Stamp { phase: Phase::Void, ..Stamp::default() }),
            },
        };
        let (rules, authorizer) = (database.rules(), database.authorizer());
        let handle = DatabaseHandle(Arc::new(Mutex::new(Engine::new(Box::new(database), stamp))));
        Ok(Stored { handle, rules, authorizer, is_found: AtomicBool::new(false) })
    }

    /// Sets how many bytes of recent commands and answers the database keeps. The default is 1 GiB.
    ///
    /// A node that has missed less gets only the commands, and otherwise a copy of all rows. The journal is longer while a
    /// restart or a transfer needs it.
    #[must_use]
    pub fn journal_bytes(self, bytes: u64) -> Stored {
        self.handle.lock().journal_bytes = bytes;
        self
    }

    /// Limits the rate at which this node fetches a state, in bytes per second. The default is 100 MiB/s.
    ///
    /// It must exceed the rate at which commands are written, or the node never catches up.
    #[must_use]
    pub fn transfer_rate(self, bytes_per_second: u64) -> Stored {
        self.handle.lock().transfer_rate = bytes_per_second;
        self
    }

    /// Returns the number of calls in the database, the index of the last one, and a view of the rows. Returns `None` if
    /// the rows are incomplete, or the database has failed.
    #[doc(hidden)]
    #[must_use]
    pub fn contents(&self) -> Option<(u64, LogIndex, Arc<dyn View>)> {
        let contents = |engine: &mut Engine| {
            let Stamp { head, phase, .. } = engine.stamp.clone();
            Ok((phase == Phase::Whole).then_some((head.calls, head.index, engine.view()?)))
        };
        self.handle.with(contents).ok()?
    }

    /// Applies a command without the journal, as a database would that is not deterministic. Returns whether it could.
    #[cfg(feature = "knobs")]
    #[doc(hidden)]
    pub fn tamper(&self, context: &Context, command: &[u8]) -> bool {
        let tamper = |engine: &mut Engine| {
            engine.database()?.apply(context, command)?;
            engine.commit(false)?;
            engine.write(Vec::new(), false)
        };
        let is_current = self.handle.lock().is_current();
        is_current && self.handle.with(tamper).is_ok()
    }

    pub(crate) fn handle(&self) -> &DatabaseHandle {
        &self.handle
    }

    /// Returns whether these bytes are a snapshot of this state machine.
    pub(crate) fn is_snapshot(bytes: &[u8]) -> bool {
        revision_in(bytes).is_some()
    }

    /// Makes a call. If its method cannot return an error, the node finds that through the handle.
    fn call(&self, context: &Context, kind: Kind) -> Result<Bytes, CallError> {
        self.handle.with(|engine| engine.call(Call::new(context, kind)))
    }

    fn prepare(&self, context: QueryContext, query: &[u8]) -> Frozen {
        let view = self.handle.with(|engine| engine.is_current().then(|| engine.view()).transpose());
        let query = Bytes::copy_from_slice(query);
        Frozen::fallible(move || {
            let view = view?.ok_or_else(|| CallError::new("the database is not at the node's index"))?;
            view.query(&context, &query).map_err(CallError::new)
        })
    }
}

impl From<CallError> for DatabaseError {
    fn from(error: CallError) -> DatabaseError {
        DatabaseError::Failed(error.message)
    }
}

impl Drop for Stored {
    fn drop(&mut self) {
        self.handle.lock().close();
    }
}

fn revision_in(snapshot: &[u8]) -> Option<Revision> {
    unseal(snapshot.strip_prefix(MAGIC)?)
}

impl StateMachine for Stored {
    fn stored(&self) -> Option<&Stored> {
        self.is_found.store(true, Ordering::Relaxed);
        Some(self)
    }

    fn rules(&self) -> Rules {
        self.rules.clone()
    }

    fn authorizer(&self) -> Authorizer {
        self.authorizer.clone()
    }

    fn raised(&mut self, context: &Context) {
        let _ = self.call(context, Kind::Raise);
    }

    fn apply(&mut self, index: LogIndex, command: &[u8]) -> Bytes {
        self.apply_in(&Context::new(index, 1), command)
    }

    fn apply_in(&mut self, context: &Context, command: &[u8]) -> Bytes {
        self.try_apply(context, command).unwrap_or_else(|error| panic!("{error}"))
    }

    fn try_apply(&mut self, context: &Context, command: &[u8]) -> Result<Bytes, ApplyError> {
        self.call(context, Kind::Command(Bytes::copy_from_slice(command))).map_err(ApplyError::new)
    }

    fn next_deadline(&self) -> Option<Duration> {
        self.handle.with(Engine::next_deadline).unwrap_or_default()
    }

    fn deadline_reached(&mut self, context: &Context) {
        let _ = self.call(context, Kind::Timer);
    }

    fn session_ended(&mut self, context: &Context, session: LogIndex) {
        let _ = self.call(context, Kind::SessionEnd(session));
    }

    fn recovered(&mut self, context: &Context) {
        let _ = self.call(context, Kind::Recovery);
    }

    fn grows(&self, command: &[u8]) -> bool {
        self.handle.lock().database().is_ok_and(|database| database.grows(command))
    }

    fn waits_for(&self, query: &[u8]) -> Option<Bytes> {
        let waits = |engine: &mut Engine| Ok(engine.is_current() && engine.database()?.waits(query)?);
        self.handle.with(waits).unwrap_or_default().then(Bytes::new)
    }

    fn query(&self, query: &[u8]) -> Bytes {
        self.query_in(&QueryContext::default(), query)
    }

    fn query_in(&self, context: &QueryContext, query: &[u8]) -> Bytes {
        self.prepare(*context, query).write()
    }

    fn freeze_query(&self, context: &QueryContext, query: &[u8]) -> Option<Frozen> {
        Some(self.prepare(*context, query))
    }

    fn snapshot(&self) -> Bytes {
        assert!(self.is_found.load(Ordering::Relaxed), "{NOT_FORWARDED}");
        [&MAGIC[..], &seal(&self.handle.lock().at)].concat().into()
    }

    /// Returns `true`, so that nodes compare the rows on another thread.
    fn is_larger_than(&self, _bytes: usize) -> Option<bool> {
        Some(true)
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), RestoreError> {
        if !self.is_found.load(Ordering::Relaxed) {
            return Err(RestoreError(NOT_FORWARDED.to_owned()));
        }
        let in_memory =
            || RestoreError("it holds a state in memory, but this binary has its state on disk".to_owned());
        self.handle.lock().move_to(revision_in(snapshot).ok_or_else(in_memory)?);
        Ok(())
    }
}

#[cfg(test)]
mod tests;
