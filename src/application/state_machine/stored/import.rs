//! The state machine in memory whose backups a binary with a database can restore.
//!
//! A backup has a snapshot and the commands after it. Only the state machine that they were written for is sure to understand
//! them, so it applies them, and the database imports the result.

use core::any::Any;

use bytes::Bytes;

use super::database::{Database, DatabaseResult};
use super::journal::{Call, CallKind};
use crate::application::state_machine::interface::StateMachine;

pub(crate) const STATE_IN_MEMORY_ERROR: &str = "it holds a state in memory, but this binary has its state on disk; to move it, restore a backup with `Stored::open_with_import`";

/// A database whose type can be recovered.
pub(super) trait AnyDatabase: Any + Database {}

impl<D: Database> AnyDatabase for D {}

/// A state machine in memory, with the function that writes its state into a database.
pub(super) trait Importer: Send {
    fn machine(&mut self) -> &mut dyn StateMachine;

    fn import(&mut self, database: &mut dyn AnyDatabase, version: u16) -> DatabaseResult<()>;
}

pub(super) struct TypedImporter<D, M> {
    pub(super) machine: M,
    pub(super) import: fn(&mut D, &M, u16) -> DatabaseResult<()>,
}

impl<D: Database, M: StateMachine + Send> Importer for TypedImporter<D, M> {
    fn machine(&mut self) -> &mut dyn StateMachine {
        &mut self.machine
    }

    fn import(&mut self, database: &mut dyn AnyDatabase, version: u16) -> DatabaseResult<()> {
        let database: &mut dyn Any = database;
        (self.import)(database.downcast_mut().expect("both were opened together"), &self.machine, version)
    }
}

impl Call {
    /// Makes the call on a state machine that is being imported, and returns its answer.
    pub(super) fn execute_in_memory(&self, machine: &mut dyn StateMachine) -> DatabaseResult<Bytes> {
        let context = self.context();
        match &self.kind {
            CallKind::Command(command) => return Ok(machine.try_apply(&context, command)?),
            CallKind::SessionEnd(session) => machine.session_ended(&context, *session),
            CallKind::Raise => machine.raised(&context),
            CallKind::Timer => machine.deadline_reached(&context),
            CallKind::Recovery => machine.recovered(&context),
        }
        Ok(Bytes::new())
    }
}

/// How far the import of a backup has come.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) enum ImportPhase {
    /// No backup of a state in memory is being restored.
    #[default]
    Off,
    /// Such a backup is being restored, but nothing in it has concerned this state machine so far. A wrapper may add it in a later version.
    Unused,
    /// The importer has got a snapshot or a call.
    Loaded,
}
