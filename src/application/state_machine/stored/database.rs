//! The traits that connect a user's database to a node.

use core::sync::atomic::{AtomicBool, Ordering};
use core::time::Duration;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::application::access::Authorizer;
use crate::application::rules::Rules;
use crate::application::state_machine::context::{Context, QueryContext};
use crate::application::state_machine::growth::SHORT_COMMAND_BYTES;
use crate::base::id::LogIndex;

/// The result of a call of a [`Database`] or a [`View`]. The `?` operator converts any error into it.
pub type DatabaseResult<T> = Result<T, Box<dyn core::error::Error + Send + Sync>>;

/// A change of the journal: the key of a record, and its new content or `None` to delete it.
pub type JournalChange = (u64, Option<Vec<u8>>);

/// A deterministic state machine whose state is in a transactional database, such as redb, SQLite or RocksDB.
///
/// Pass it to [`Stored::open`](super::Stored::open). See `docs/develop/on-disk-state.md`.
///
/// The database holds two things. The *rows* are your state, in any schema. The *journal* is a table from `u64` to
/// bytes, in which the node records its progress. You only store it. Its keys fit into an `i64`.
///
/// The node ends a transaction after about 1 MiB of commands, before a query, or after a second. It asks for a sync at
/// least every 64 MiB, and before it compacts its log.
///
/// # Contract
///
/// - **One open transaction.** All changes go into one transaction, which sees its own writes. Only
///   [`commit`](Database::commit) ends it.
/// - **A commit is atomic**, and includes the journal. A crash may lose the latest commits, but none that was synced.
///   If it loses a commit, it loses all later ones, too.
/// - **A restart builds only on what is on the disk.** After a failed sync, the page cache can hold data that the disk
///   lacks. Call [`Stored::prepare_directory`](super::Stored::prepare_directory) before you open the storage engine.
/// - **Changes are deterministic**, as for any [`StateMachine`](crate::StateMachine).
/// - **A new database has no rows** before [`initialize`](Database::initialize).
/// - **It can be copied**, by one [`CopyMethod`].
///
/// An error or a panic in any of these methods halts the node, which makes no further call. Report an invalid command in
/// its result instead. `rivven_sim::database_suite!` tests an implementation against this contract.
///
/// # Notes on storage engines
///
/// - **SQL.** One transaction has the commands of many clients. Give each command a savepoint, refuse `ROLLBACK` in any
///   form, and use no deferred constraints, which would fail in `commit`. Refuse the clock and `random()` in commands.
///   Run the same version of the engine on all nodes. Do not let SQLite checkpoint when it closes, which is unsafe
///   after a failed sync.
/// - **redb.** Enable `set_quick_repair` on each synced commit, or a restart after a crash reads the whole file.
/// - **RocksDB.** A view must own its snapshot, for example beside an `Arc` of the database. To `clear` without a range
///   deletion, prefix all keys with a generation, raise it in the transaction, and delete the old range afterwards. No
///   test covers this engine.
pub trait Database: Send + 'static {
    /// Applies a committed command in the open transaction, and returns the result for the client.
    fn apply(&mut self, context: &Context, command: &[u8]) -> DatabaseResult<Bytes>;

    /// Adds a row from [`View::rows`] of another node or of a backup, in the open transaction.
    ///
    /// Rows arrive in their order, after [`clear`](Database::clear). Commits and restarts can come between them, but no
    /// command does.
    fn insert(&mut self, _key: &[u8], _value: &[u8]) -> DatabaseResult<()> {
        Err("a copy of rows needs `Database::insert`".into())
    }

    /// Adds a row like [`insert`](Database::insert), which the default calls. The row has the schema of `version`.
    fn insert_as(&mut self, _version: u16, key: &[u8], value: &[u8]) -> DatabaseResult<()> {
        self.insert(key, value)
    }

    /// Deletes all rows and the whole journal, in the open transaction.
    fn clear(&mut self) -> DatabaseResult<()> {
        Err("a copy of rows needs `Database::clear`".into())
    }

    /// Deletes everything like [`clear`](Database::clear), which the default calls, and prepares for the rows of `version`.
    ///
    /// A node that gets a copy sees no call of [`raised`](Database::raised), so create the schema of that version here.
    fn clear_as(&mut self, _version: u16) -> DatabaseResult<()> {
        self.clear()
    }

    /// Returns how this database is copied to other nodes and into backups. The default is [`CopyMethod::Rows`].
    #[must_use]
    fn copy_method(&self) -> CopyMethod {
        CopyMethod::Rows
    }

    /// Replaces the whole database, atomically and durably, by a file from [`View::read_file`].
    ///
    /// An empty file stands for a new database. No transaction and no view is open. Most engines close their files, call
    /// [`ReceivedFile::rename_to`], and open them again.
    fn install_file(&mut self, _file: &ReceivedFile<'_>) -> DatabaseResult<()> {
        Err("a copy of a file needs `Database::install_file`".into())
    }

    /// Writes the schema and the data of version 1 into a database without rows, in the open transaction.
    ///
    /// All nodes must write the same, so later changes belong in [`raised`](Database::raised). A restore calls it after
    /// `clear_as(1)`, so the schema may exist already.
    fn initialize(&mut self) -> DatabaseResult<()> {
        Ok(())
    }

    /// Writes the changes of the journal in the open transaction, and commits that transaction.
    ///
    /// If `sync` is true, this commit and all earlier ones must become durable, either here or in
    /// [`sync_commits`](Database::sync_commits).
    fn commit(&mut self, journal: &[JournalChange], sync: bool) -> DatabaseResult<()>;

    /// Makes all commits durable, for an engine that cannot do so in [`commit`](Database::commit).
    ///
    /// It follows each commit that asks for a sync. The default does nothing.
    fn sync_commits(&mut self) -> DatabaseResult<()> {
        Ok(())
    }

    /// Returns the bytes that the engine's files occupy on the disk, but that it would reuse before it lets them grow.
    ///
    /// If the files do not shrink, this is how the node learns that a deletion has made space. The node calls it only while
    /// space is short, at least once a second, and between transactions. So this is also the place to release space, such as
    /// a write-ahead log that readers have retained. The default is 0. See `docs/develop/on-disk-state.md#disk-space`.
    ///
    /// Do not count free pages if the engine may fill the holes of a sparse file first, as redb does. The disk could then run
    /// out of space while the node still reports space.
    fn reusable_bytes(&mut self) -> DatabaseResult<u64> {
        Ok(0)
    }

    /// Returns a view of the last commit. Neither the open transaction nor later commits may change it.
    ///
    /// Each running query, backup or comparison of replicas has its own view, so about 40 can be open at a time, and one more
    /// for each node that fetches the state.
    fn view(&self) -> DatabaseResult<Box<dyn View>>;

    /// Returns the name and the supported versions. See [`StateMachine::rules`](crate::StateMachine::rules).
    #[must_use]
    fn rules(&self) -> Rules {
        Rules::default()
    }

    /// See [`StateMachine::authorizer`](crate::StateMachine::authorizer).
    #[must_use]
    fn authorizer(&self) -> Authorizer {
        Authorizer::default()
    }

    /// Called when a new version becomes active. See [`StateMachine::raised`](crate::StateMachine::raised).
    fn raised(&mut self, _context: &Context) -> DatabaseResult<()> {
        Ok(())
    }

    /// See [`StateMachine::next_deadline`](crate::StateMachine::next_deadline). It must see the open transaction.
    fn next_deadline(&mut self) -> DatabaseResult<Option<Duration>> {
        Ok(None)
    }

    /// See [`StateMachine::deadline_reached`](crate::StateMachine::deadline_reached).
    fn deadline_reached(&mut self, _context: &Context) -> DatabaseResult<()> {
        Ok(())
    }

    /// See [`StateMachine::session_ended`](crate::StateMachine::session_ended).
    fn session_ended(&mut self, _context: &Context, _session: LogIndex) -> DatabaseResult<()> {
        Ok(())
    }

    /// Called after a forced recovery or a restore. See [`StateMachine::recovered`](crate::StateMachine::recovered).
    fn recovered(&mut self, _context: &Context) -> DatabaseResult<()> {
        Ok(())
    }

    /// Returns whether a command can make the state larger. See [`StateMachine::grows`](crate::StateMachine::grows).
    #[must_use]
    fn grows(&self, command: &[u8]) -> bool {
        command.len() > SHORT_COMMAND_BYTES
    }

    /// Returns whether a query is a long poll, which waits up to 5 s for the next change.
    ///
    /// This method must see the open transaction.
    fn waits(&mut self, _query: &[u8]) -> DatabaseResult<bool> {
        Ok(false)
    }
}

/// A consistent, read-only view of a [`Database`]. One reader at a time uses it, while commands are applied.
///
/// An error fails only that reader, unless the node needs the journal for its own progress.
pub trait View: Send + Sync + 'static {
    /// Answers a query.
    ///
    /// After an error, the node logs it and the client tries another node. Report an invalid query in its result instead.
    fn query(&self, context: &QueryContext, query: &[u8]) -> DatabaseResult<Bytes>;

    /// Answers a query like [`query`](View::query), which the default calls, and stops when its deadline has passed.
    ///
    /// Report the timeout in the result, because the client would repeat the query after an error.
    fn query_until(
        &self,
        context: &QueryContext,
        query: &[u8],
        _deadline: &Deadline,
    ) -> DatabaseResult<Bytes> {
        self.query(context, query)
    }

    /// Passes the key and the value of each row after the key `after` to `visit`, until that returns `false`.
    ///
    /// Nodes use this to copy, compare and back up the state. Equal states must yield the same rows in the same order, and
    /// no two rows may have the same key. With several tables, begin each key with a byte that identifies its table.
    /// The order need not be lexicographic. Between nodes that use [`CopyMethod::File`], `after` is always `None`.
    fn rows(&self, after: Option<&[u8]>, visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> DatabaseResult<()>;

    /// Lists rows like [`rows`](View::rows), which the default calls. The state has the schema of `version`.
    fn rows_as(
        &self,
        _version: u16,
        after: Option<&[u8]>,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> DatabaseResult<()> {
        self.rows(after, visit)
    }

    /// Returns the length of a file that has exactly the rows and the journal of this view, for [`CopyMethod::File`].
    fn file_length(&self) -> DatabaseResult<u64> {
        Err("a copy of a file needs `View::file_length`".into())
    }

    /// Fills `buffer` with the bytes of that file at `offset`.
    ///
    /// A read begins at a multiple of 64 KiB, and ends at such a multiple or at the end of the file.
    fn read_file(&self, _offset: u64, _buffer: &mut [u8]) -> DatabaseResult<()> {
        Err("a copy of a file needs `View::read_file`".into())
    }

    /// Returns the key and the content of the first journal record whose key is at least `from`.
    fn journal(&self, from: u64) -> DatabaseResult<Option<(u64, Vec<u8>)>>;
}

/// The form in which a [`Database`] is copied to other nodes and into backups.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub enum CopyMethod {
    /// As its rows. Implement [`Database::clear`] and [`Database::insert`].
    Rows,
    /// As one file in the engine's own format, which preserves everything that the engine can store.
    ///
    /// Implement [`View::file_length`], [`View::read_file`] and [`Database::install_file`], and call
    /// [`Stored::directory`](super::Stored::directory).
    File,
}

/// A complete, verified and durable copy of a database, in the [directory](super::Stored::directory) of its node.
pub struct ReceivedFile<'a> {
    name: &'a str,
    rename: &'a dyn Fn(&str) -> io::Result<()>,
}

impl<'a> ReceivedFile<'a> {
    #[doc(hidden)]
    pub fn new(name: &'a str, rename: &'a dyn Fn(&str) -> io::Result<()>) -> ReceivedFile<'a> {
        ReceivedFile { name, rename }
    }

    /// Returns the name of the file. The node deletes it afterwards, unless it was renamed.
    #[must_use]
    pub fn name(&self) -> &str {
        self.name
    }

    /// Renames the file within its directory, atomically and durably, in place of any other with that name.
    ///
    /// # Errors
    ///
    /// The error of the file system.
    pub fn rename_to(&self, name: &str) -> io::Result<()> {
        (self.rename)(name)
    }
}

/// Tells a query when to stop, like a cancellation token. `Deadline::default()` never passes.
///
/// It passes after the [timeout](super::Stored::query_timeout), when the query's view retains too many old pages, and
/// when the node replaces or closes its database. See `docs/develop/on-disk-state.md#disk-space`.
#[derive(Clone, Debug, Default)]
pub struct Deadline(Arc<AtomicBool>);

impl Deadline {
    /// Returns whether the query should stop. This is cheap enough for an inner loop.
    #[must_use]
    pub fn has_passed(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }

    pub(super) fn expire(&self) {
        self.0.store(true, Ordering::Release);
    }
}
