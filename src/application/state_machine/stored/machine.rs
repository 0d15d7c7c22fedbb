//! Implements [`StateMachine`] for [`Stored`], and imports the state of an in-memory state machine.
//!
//! The [parent module](super) defines *call*, *journal*, *revision* and *head*.

use core::any::Any;
use core::sync::atomic::Ordering;
use core::time::Duration;

use bytes::Bytes;

use super::database::{Database, DatabaseResult};
use super::engine::Engine;
use super::error::DatabaseError;
use super::import::{AnyDatabase, Importer};
use super::journal::{Call, CallKind, encode_checksummed};
use super::readers::DatabaseReader;
use super::{SNAPSHOT_MAGIC, Stored, revision_in_snapshot};
use crate::application::access::Authorizer;
use crate::application::rules::{FIRST_VERSION, Rules};
use crate::application::state_machine::apply_error::ApplyError;
use crate::application::state_machine::context::{Context, QueryContext};
use crate::application::state_machine::frozen::Frozen;
use crate::application::state_machine::interface::StateMachine;
use crate::application::state_machine::panics::CallError;
use crate::application::state_machine::restore_error::RestoreError;
use crate::base::id::LogIndex;

pub(super) const NOT_FORWARDED_MESSAGE: &str =
    "the state machine around `Stored` must forward `StateMachine::stored`";

impl StateMachine for Stored {
    fn stored(&self) -> Option<&Stored> {
        // A node calls this method at its start. If the call arrives here, every state machine that wraps this one forwards it.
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
        self.execute_ignoring_result(context, CallKind::VersionRaised);
    }

    fn apply(&mut self, index: LogIndex, command: &[u8]) -> Bytes {
        self.apply_in(&Context::from_index(index), command)
    }

    fn apply_in(&mut self, context: &Context, command: &[u8]) -> Bytes {
        self.try_apply(context, command).unwrap_or_else(|error| panic!("{error}"))
    }

    fn try_apply(&mut self, context: &Context, command: &[u8]) -> Result<Bytes, ApplyError> {
        self.execute(context, CallKind::Command(Bytes::copy_from_slice(command))).map_err(ApplyError::new)
    }

    fn next_deadline(&self) -> Option<Duration> {
        // A failed database has no deadline. The engine stores the error, where the node finds it later.
        self.handle.run_guarded(Engine::next_deadline).ok().flatten()
    }

    fn deadline_reached(&mut self, context: &Context) {
        self.execute_ignoring_result(context, CallKind::Timer);
    }

    fn session_ended(&mut self, context: &Context, session: LogIndex) {
        self.execute_ignoring_result(context, CallKind::SessionEnd(session));
    }

    fn recovered(&mut self, context: &Context) {
        self.execute_ignoring_result(context, CallKind::Recovery);
    }

    fn grows(&self, command: &[u8]) -> bool {
        self.handle.lock().database().is_ok_and(|database| database.grows(command))
    }

    fn waits_for(&self, query: &[u8]) -> Option<Bytes> {
        // If the database has failed, the query runs at once, and reports the error.
        let must_wait = self
            .handle
            .run_guarded(|engine| Ok(engine.is_at_head() && engine.database()?.waits(query)?))
            .unwrap_or(false);
        // The empty prefix matches every key, so any change wakes the query.
        if must_wait { Some(Bytes::new()) } else { None }
    }

    fn query(&self, query: &[u8]) -> Bytes {
        self.query_in(&QueryContext::default(), query)
    }

    fn query_in(&self, context: &QueryContext, query: &[u8]) -> Bytes {
        // `Frozen::write` runs the query on this thread.
        self.prepare_query(*context, query).write()
    }

    fn freeze_query(&self, context: &QueryContext, query: &[u8]) -> Option<Frozen> {
        Some(self.prepare_query(*context, query))
    }

    fn snapshot(&self) -> Bytes {
        assert!(self.is_registered_with_node.load(Ordering::Relaxed), "{NOT_FORWARDED_MESSAGE}");
        let encoded_revision = encode_checksummed(&self.handle.lock().replay_position.revision());
        [SNAPSHOT_MAGIC.as_slice(), &encoded_revision].concat().into()
    }

    /// Always reports the state as large, so that nodes compare the rows on another thread instead of hashing the snapshot.
    fn is_larger_than(&self, _limit_bytes: usize) -> Option<bool> {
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
            // The snapshot holds no revision, so an in-memory state machine has written it.
            None => engine.use_importer()?.restore(version, snapshot)?,
        }
        Ok(())
    }
}

impl Stored {
    /// Opens a database like [`open`](Stored::open), so that it can also be restored from the backup of a state in memory.
    ///
    /// `previous` is the state machine that has written the backup, in its initial state and without `WithMap`. A
    /// restore loads the backup into it. It then calls `initialize` and `raised` on the database, and
    /// `import(database, previous, active_version)`, which writes the state in the open transaction.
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

    /// Executes a call for a method that cannot return an error. The engine stores any error, and the node finds it there later.
    fn execute_ignoring_result(&self, context: &Context, kind: CallKind) {
        let _ = self.execute(context, kind);
    }

    /// Executes a call on the database, or answers it from the journal if the database already contains it.
    fn execute(&self, context: &Context, kind: CallKind) -> Result<Bytes, CallError> {
        self.handle.run_guarded(|engine| engine.execute_or_replay(Call::new(context, kind)))
    }

    /// Opens a view of the head, and returns the function that answers the query from it. That function also reports any
    /// error.
    fn prepare_query(&self, context: QueryContext, query: &[u8]) -> Frozen {
        let open_reader = |engine: &mut Engine| {
            if !engine.is_at_head() {
                return Ok(None);
            }
            engine.open_reader(DatabaseReader::Query).map(Some)
        };
        let open_result = self.handle.commit_and_read(open_reader);
        let query = Bytes::copy_from_slice(query);
        Frozen::fallible(move || {
            let Some(reader) = open_result? else {
                return Err(CallError::new("the database is not at the node's index"));
            };
            reader
                .view()
                .and_then(|view| view.query_until(&context, &query, &reader.deadline))
                .map_err(CallError::new)
        })
    }
}

/// The in-memory state machine `M`, and how to write its state into a database `D`.
struct TypedImporter<D, M> {
    machine: M,
    /// Its last argument is the active version.
    import: fn(&mut D, &M, u16) -> DatabaseResult<()>,
}

impl<D: Database, M: StateMachine + Send> Importer for TypedImporter<D, M> {
    fn restore(&mut self, version: u16, snapshot: &[u8]) -> Result<(), RestoreError> {
        self.machine.restore_as(version, snapshot)
    }

    fn execute(&mut self, call: &Call) -> DatabaseResult<Bytes> {
        execute_in_memory(call, &mut self.machine)
    }

    fn next_deadline(&self) -> Option<Duration> {
        self.machine.next_deadline()
    }

    fn snapshot(&self) -> Bytes {
        self.machine.snapshot()
    }

    fn import(&mut self, database: &mut dyn AnyDatabase, version: u16) -> DatabaseResult<()> {
        let any_database: &mut dyn Any = database;
        let typed_database = any_database.downcast_mut::<D>().expect("both were opened together");
        (self.import)(typed_database, &self.machine, version)
    }
}

/// Executes a call, and returns its answer, which is empty unless the call is a command.
fn execute_in_memory(call: &Call, machine: &mut dyn StateMachine) -> DatabaseResult<Bytes> {
    let context = call.context();
    match &call.kind {
        CallKind::Command(command) => return Ok(machine.try_apply(&context, command)?),
        CallKind::SessionEnd(session) => machine.session_ended(&context, *session),
        CallKind::VersionRaised => machine.raised(&context),
        CallKind::Timer => machine.deadline_reached(&context),
        CallKind::Recovery => machine.recovered(&context),
    }
    Ok(Bytes::new())
}
