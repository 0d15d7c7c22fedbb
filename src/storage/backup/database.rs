//! Reads the database of a stopped node whose state is on disk, for a backup or to verify it.

use std::io;

use bytes::Bytes;

use super::BackupError;
use crate::application::state_machine::stored::DatabaseHandle;
use crate::application::state_machine::{DatabaseError, StateMachine};
use crate::base::id::LogIndex;
use crate::node::Durable;

/// Approximate size of the rows in one `Database` frame of a backup, in bytes.
const PART_BYTES: usize = 1024 * 1024;

/// Checks that a stopped node could recover alone from the database in `machine`, and reads all of its rows.
///
/// Returns the size of the rows in bytes, or 0 if the state machine has no database.
///
/// Pass the state machine with which the node would start. Nothing is changed, except that a state transfer from the leader is
/// installed if it had arrived completely. If the node was catching up, the database is
/// [older](crate::state_machine::Stored::last_index) than its log.
///
/// # Errors
///
/// [`BackupError::Database`] if the database cannot be read, or the node could not recover from it.
pub fn verify_database(durable: &Durable, machine: &mut dyn StateMachine) -> Result<u64, BackupError> {
    let Some(database) = open_if_on_disk(durable, Some(machine))? else { return Ok(0) };
    Ok(database.measure_rows().map_err(DatabaseError::from)?)
}

/// Restores the node's snapshot into `machine`, and returns its checked database. Returns `None` for a state in memory.
pub(super) fn open_if_on_disk(
    durable: &Durable,
    machine: Option<&mut dyn StateMachine>,
) -> Result<Option<DatabaseHandle>, BackupError> {
    if let Some(machine) = machine
        && let Some(stored) = machine.stored()
    {
        let database = stored.handle().clone();
        restore_and_check(durable, machine, &database)?;
        return Ok(Some(database));
    }
    if durable.refers_to_database() { Err(BackupError::NeedsDatabase) } else { Ok(None) }
}

/// Restores the node's snapshot, and checks that the node could recover alone from the database.
fn restore_and_check(
    durable: &Durable,
    machine: &mut dyn StateMachine,
    database: &DatabaseHandle,
) -> Result<(), BackupError> {
    database.check_directory()?;
    let last_index = durable.restore_snapshot(machine)?;
    // The survivor of a forced recovery has no leader from which it could fetch state that its database lacks.
    match database.find_survivor_gap(last_index).map_err(DatabaseError::from)? {
        Some(gap) => Err(DatabaseError::Gap(gap).into()),
        None => Ok(()),
    }
}

/// Encodes the database in parts, and passes each to `write_part`. The node's Raft log ends at `last_index`.
pub(super) fn export(
    database: &DatabaseHandle,
    last_index: LogIndex,
    mut write_part: impl FnMut(Bytes) -> io::Result<()>,
) -> Result<(), BackupError> {
    let mut archive = database.archive_stopped_node(last_index).map_err(DatabaseError::from)?;
    while let Some(part) = archive.next_part(PART_BYTES).map_err(DatabaseError::from)? {
        write_part(part)?;
    }
    Ok(())
}
