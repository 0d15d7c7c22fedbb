//! Loads a backup into the state machine of the binary that restores it, before anything is written.

use super::{ForcedRecovery, apply_all, restore_machine};
use crate::application::state_machine::{DatabaseError, StateMachine};
use crate::base::id::LogIndex;
use crate::node::executor::calls;
use crate::node::snapshots::read_back::verified_snapshot;
use crate::node::upgrades::versions::check_log_versions;
use crate::node::{Durable, StartError};
use crate::raft::{Recovered, Snapshot};

impl Durable {
    /// Checks that a state machine can continue from the snapshot and all entries.
    ///
    /// If the state is in memory and the state machine has a database, this also applies the entries, and returns the snapshot after them.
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
        let database = match database {
            Some(database) if is_backup_in_memory => database,
            Some(_) | None => {
                restore_machine(&recovered_log.snapshot, machine)?;
                return Ok(None);
            }
        };
        database.begin_import();
        let mut cluster_state = restore_machine(&recovered_log.snapshot, machine)?;
        apply_all(&mut cluster_state, &recovered_log.entries, machine)?;
        let last_position =
            recovered_log.entries.last().map_or(recovered_log.snapshot.at, |last_entry| last_entry.at);
        database
            .assign_import_revision(last_position.index, cluster_state.version())
            .map_err(DatabaseError::from)?;
        let encode_snapshot = verified_snapshot(&cluster_state, calls::freeze(machine));
        let state = encode_snapshot()?;
        Ok(Some(Snapshot { at: last_position, state, ..recovered_log.snapshot }))
    }

    /// Returns the version of the state machine that is active after the entries up to an index.
    pub(crate) fn version_at(&self, index: LogIndex) -> Result<u16, StartError> {
        let entry_count = self.entries.partition_point(|entry| entry.at.index <= index);
        let snapshot = self.snapshot.as_ref().ok_or(StartError::SnapshotMissing)?;
        let cluster_state = super::replay(snapshot, &self.entries[..entry_count])?;
        Ok(cluster_state.version())
    }
}

impl ForcedRecovery {
    /// Replaces the entries before the recovery's own by the snapshot of [`Durable::load_into`].
    pub(crate) fn with_import(mut self, imported_snapshot: &Snapshot) -> ForcedRecovery {
        self.batch.entries.retain(|entry| entry.at.index > imported_snapshot.at.index);
        let snapshot = self.batch.snapshot.as_mut().expect("a new plan has a snapshot");
        snapshot.at = imported_snapshot.at;
        snapshot.state = imported_snapshot.state.clone();
        self.batch.hard_state.as_mut().expect("a new plan has a hard state").commit =
            imported_snapshot.at.index;
        self
    }
}
