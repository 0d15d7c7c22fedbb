//! The state machine in memory whose backups a binary with a database can restore.
//!
//! A backup has a snapshot and the commands after it. Only the state machine that they were written for is sure to understand
//! them, so it applies them, and the database imports the result.

use core::any::Any;
use core::time::Duration;

use bytes::Bytes;

use super::database::{Database, DatabaseResult};
use super::journal::Call;
use crate::application::state_machine::restore_error::RestoreError;

pub(crate) const STATE_IN_MEMORY_ERROR: &str = "it holds a state in memory, but this binary has its state on disk; to move it, restore a backup with `Stored::open_with_import`";

/// A database whose type can be recovered.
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

    /// Writes the state into the database.
    fn import(&mut self, database: &mut dyn AnyDatabase, version: u16) -> DatabaseResult<()>;
}

/// How far the import of a backup has come.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) enum ImportPhase {
    /// No backup of a state in memory is being restored.
    #[default]
    Off,
    /// Such a backup is being restored, but nothing in it has concerned this state machine so far. A wrapper may add it in a later version.
    Started,
    /// The importer has got a snapshot or a call.
    Loaded,
}
