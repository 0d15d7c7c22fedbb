//! The traits that connect a user's database to a node.

use core::time::Duration;

use bytes::Bytes;

use crate::application::access::Authorizer;
use crate::application::state_machine::{Context, QueryContext, Rules, SHORT_COMMAND};
use crate::base::id::LogIndex;

/// The result of a call of a [`Database`] or a [`View`]. The `?` operator converts any error into it.
pub type DatabaseResult<T> = Result<T, Box<dyn core::error::Error + Send + Sync>>;

/// A change of the journal: the number of a record, and its new content or `None` to delete it.
pub type JournalChange = (u64, Option<Vec<u8>>);

/// A deterministic state machine whose state is in a transactional database, such as redb, SQLite or RocksDB.
///
/// Pass it to [`Stored::open`](super::Stored::open). [The guide](crate::guide::state_on_disk) has a complete example.
///
/// The database holds two things. The *rows* are your state, in any schema. The *journal* is a table from `u64` to
/// bytes, in which the node records its progress. You only store it.
///
/// # Contract
///
/// - **One open transaction.** All changes go into one transaction, which sees its own writes. Only
///   [`commit`](Database::commit) ends it.
/// - **A commit is atomic**, and includes the journal. A crash may lose the latest commits, but none that was synced,
///   and none without all later ones.
/// - **Changes are deterministic**, as for any [`StateMachine`](crate::StateMachine).
/// - **A new database has no rows.**
///
/// An error or a panic in any of these methods halts the node, which makes no further call. Report an invalid command in
/// its result instead. `rivven_sim::database_suite!` tests an implementation against this contract.
pub trait Database: Send + 'static {
    /// Applies a committed command in the open transaction, and returns the result for the client.
    fn apply(&mut self, context: &Context, command: &[u8]) -> DatabaseResult<Bytes>;

    /// Adds a row from [`View::rows`] of another node or of a backup, in the open transaction.
    ///
    /// Rows arrive in their order, after [`clear`](Database::clear). Commits and restarts can come between them, but no
    /// command does.
    fn insert(&mut self, key: &[u8], value: &[u8]) -> DatabaseResult<()>;

    /// Deletes all rows and the whole journal, in the open transaction.
    fn clear(&mut self) -> DatabaseResult<()>;

    /// Applies `journal` in the open transaction, and commits it. If `sync` is true, it returns only when this commit and
    /// all earlier ones are durable.
    fn commit(&mut self, journal: &[JournalChange], sync: bool) -> DatabaseResult<()>;

    /// Returns a view of the last commit. Neither the open transaction nor later commits may change it.
    fn view(&self) -> DatabaseResult<Box<dyn View>>;

    /// See [`StateMachine::rules`](crate::StateMachine::rules).
    #[must_use]
    fn rules(&self) -> Rules {
        Rules::default()
    }

    /// See [`StateMachine::authorizer`](crate::StateMachine::authorizer).
    #[must_use]
    fn authorizer(&self) -> Authorizer {
        Authorizer::default()
    }

    /// See [`StateMachine::raised`](crate::StateMachine::raised).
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

    /// See [`StateMachine::recovered`](crate::StateMachine::recovered).
    fn recovered(&mut self, _context: &Context) -> DatabaseResult<()> {
        Ok(())
    }

    /// See [`StateMachine::grows`](crate::StateMachine::grows).
    #[must_use]
    fn grows(&self, command: &[u8]) -> bool {
        command.len() > SHORT_COMMAND
    }

    /// Returns whether a query waits for the next change, for at most 5 s. It must see the open transaction.
    fn waits(&mut self, _query: &[u8]) -> DatabaseResult<bool> {
        Ok(false)
    }
}

/// A consistent, read-only view of a [`Database`]. Several threads use it while commands are applied.
pub trait View: Send + Sync + 'static {
    /// Answers a query.
    ///
    /// After an error, the node logs it and the client tries another node. Report an invalid query in its result instead.
    fn query(&self, context: &QueryContext, query: &[u8]) -> DatabaseResult<Bytes>;

    /// Passes the key and the value of each row after the key `after` to `visit`, until that returns `false`.
    ///
    /// Nodes use this to copy, compare and back up the state. Equal states must yield the same rows in the same order, and
    /// no two rows may have the same key. With several tables, begin each key with a byte that identifies its table.
    fn rows(&self, after: Option<&[u8]>, visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> DatabaseResult<()>;

    /// Returns the record of the journal with the lowest number that is at least `from`, and that number.
    fn journal(&self, from: u64) -> DatabaseResult<Option<(u64, Vec<u8>)>>;
}
