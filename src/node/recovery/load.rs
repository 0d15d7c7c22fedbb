//! Loads a backup into a state machine, so that a restore finds an incompatible backup before it writes anything.

use super::{ForcedRecovery, apply_all, restore_machine};
use crate::application::state_machine::stored::DatabaseHandle;
use crate::application::state_machine::{DatabaseError, StateMachine};
use crate::base::id::LogIndex;
use crate::node::executor::calls;
use crate::node::snapshots::read_back::verified_snapshot_job;
use crate::node::upgrades::versions::check_log_versions;
use crate::node::{Durable, StartError};
use crate::raft::{Recovered, Snapshot};

impl Durable {
    /// Checks that a state machine can continue from the snapshot and all entries.
    ///
    /// `is_backup_in_memory` says that the backup was taken from a state machine without a database. If `machine` has one, the
    /// state is *imported* into it: this applies all entries, and returns the snapshot after them. Otherwise it returns `None`.
    pub(crate) fn load_into(
        &self,
        machine: &mut dyn StateMachine,
        is_backup_in_memory: bool,
    ) -> Result<Option<Snapshot>, StartError> {
        let snapshot = self.snapshot.clone().ok_or(StartError::SnapshotMissing)?;
        let recovered_log =
            Recovered { snapshot, hard_state: self.hard_state, entries: self.entries.clone() };
        let includes_uncommitted = true;
        check_log_versions(&machine.rules(), &recovered_log, includes_uncommitted)?;
        let database = machine.stored().map(|stored| stored.handle().clone());
        if let Some(database) = &database {
            database.check_directory()?;
        }
        if is_backup_in_memory && let Some(database) = &database {
            return import(recovered_log, machine, database).map(Some);
        }
        restore_machine(&recovered_log.snapshot, machine)?;
        Ok(None)
    }

    /// Returns the version of the state machine that is active after the entries up to an index.
    pub(crate) fn version_at(&self, index: LogIndex) -> Result<u16, StartError> {
        let entry_count = self.entries.partition_point(|entry| entry.at.index <= index);
        let snapshot = self.snapshot.as_ref().ok_or(StartError::SnapshotMissing)?;
        let cluster_state = super::replay_cluster_state(snapshot, &self.entries[..entry_count])?;
        Ok(cluster_state.active_version())
    }
}

impl ForcedRecovery {
    /// Replaces the plan's snapshot, and the entries before its marks, by the snapshot that [`Durable::load_into`] has returned.
    pub(crate) fn with_import(mut self, imported_snapshot: &Snapshot) -> ForcedRecovery {
        self.batch.entries.retain(|entry| entry.at.index > imported_snapshot.at.index);
        let snapshot = self.batch.snapshot.as_mut().expect("a new plan has a snapshot");
        snapshot.at = imported_snapshot.at;
        snapshot.state = imported_snapshot.state.clone();
        let hard_state = self.batch.hard_state.as_mut().expect("a new plan has a hard state");
        hard_state.commit = imported_snapshot.at.index;
        self
    }
}

/// Imports an in-memory state and all entries after it into the database of `machine`. Returns the snapshot after the entries.
fn import(
    recovered_log: Recovered,
    machine: &mut dyn StateMachine,
    database: &DatabaseHandle,
) -> Result<Snapshot, StartError> {
    let Recovered { snapshot, entries, .. } = recovered_log;
    database.begin_import();
    let mut cluster_state = restore_machine(&snapshot, machine)?;
    apply_all(&mut cluster_state, &entries, machine)?;
    let last_position = entries.last().map_or(snapshot.at, |entry| entry.at);
    database
        .assign_import_revision(last_position.index, cluster_state.active_version())
        .map_err(DatabaseError::from)?;
    let encode_snapshot = verified_snapshot_job(&cluster_state, calls::freeze(machine));
    let state = encode_snapshot()?;
    Ok(Snapshot { at: last_position, state, ..snapshot })
}
