//! Migrates a state from memory into a database, by restoring a backup of the in-memory state machine.
//!
//! A backup has a snapshot and the commands after it. Only the old state machine is sure to understand them. So the new
//! binary keeps it as an *importer*, which applies them and then writes the resulting state into the database.

use core::any::Any;
use core::time::Duration;

use bytes::Bytes;

use super::database::{Database, DatabaseResult};
use super::journal::Call;
use crate::application::state_machine::restore_error::RestoreError;

pub(crate) const STATE_IN_MEMORY_ERROR: &str = "it holds a state in memory, but this binary has its state on disk; to move it, restore a backup with `Stored::open_with_import`";

/// A database that can be downcast to its concrete type, which the user's import function takes.
pub(super) trait AnyDatabase: Any + Database {}

impl<D: Database> AnyDatabase for D {}

/// A state machine in memory, with the function that writes its state into a database.
pub(super) trait Importer: Send {
    /// Restores the state machine from a snapshot of this version.
    fn restore(&mut self, version: u16, snapshot: &[u8]) -> Result<(), RestoreError>;

    /// Makes a call on the state machine, and returns its answer.
    fn execute(&mut self, call: &Call) -> DatabaseResult<Bytes>;

    fn next_deadline(&self) -> Option<Duration>;

    fn snapshot(&self) -> Bytes;

    /// Writes the state into the database. `version` is the active version of the state machine.
    fn import(&mut self, database: &mut dyn AnyDatabase, version: u16) -> DatabaseResult<()>;
}

/// How far the import of a backup has come.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum ImportPhase {
    /// No backup of a state in memory is being restored.
    Off,
    /// Such a backup is being restored, but the importer has not been used yet. It never is if the backup predates this state
    /// machine, which a wrapper such as `WithMap` can add in a later version.
    Started,
    /// The importer has received a snapshot or a call.
    Loaded,
}
