//! Reads the database of a stopped node whose state is on disk, for a backup or to verify it.

use std::io;

use bytes::Bytes;

use super::BackupError;
use crate::application::state_machine::stored::DatabaseHandle;
use crate::application::state_machine::{DatabaseError, StateMachine};
use crate::base::id::LogIndex;
use crate::node::Durable;

/// Approximate size of the rows in a part, in bytes.
const PART_BYTES: usize = 1024 * 1024;

/// Checks that the database in `machine` has a state that the node could continue from alone, and reads all of its rows. Returns
/// their size in bytes.
///
/// Pass the state machine with which the node would start. Nothing is changed, except that a copy which has arrived
/// completely is installed. If the node was catching up, the state is [older](crate::state_machine::Stored::last_index) than its log.
///
/// # Errors
///
/// [`BackupError::Database`] if the database cannot be read, or has no such state.
pub fn verify_database(durable: &Durable, machine: &mut dyn StateMachine) -> Result<u64, BackupError> {
    let Some(database) = open(durable, Some(machine))? else { return Ok(0) };
    Ok(database.measure_rows().map_err(DatabaseError::from)?)
}

/// Returns the database of a state machine, if it has one, positioned at the snapshot.
pub(super) fn open(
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

/// Restores the node's snapshot, and checks that the node could continue alone with the database.
fn restore_and_check(
    durable: &Durable,
    machine: &mut dyn StateMachine,
    database: &DatabaseHandle,
) -> Result<(), BackupError> {
    database.check_directory()?;
    let last_index = durable.restore_snapshot(machine)?;
    match database.find_survivor_gap(last_index).map_err(DatabaseError::from)? {
        Some(gap) => Err(DatabaseError::Gap(gap).into()),
        None => Ok(()),
    }
}

/// Passes each part of a database to `write_part`. The node's log ends at `last_index`.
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
