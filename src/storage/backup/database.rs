//! Reads the database of a stopped node whose state is on disk, for a backup or to verify it.

use std::io;

use bytes::Bytes;

use super::BackupError;
use crate::application::state_machine::stored::DatabaseHandle;
use crate::application::state_machine::{DatabaseError, StateMachine};
use crate::node::Durable;

/// Approximate size of the rows in a part, in bytes.
const PART_BYTES: usize = 1024 * 1024;

/// Checks that the database in `machine` has the state that `durable` continues from, and reads all of its rows. Returns
/// their size in bytes.
///
/// Pass the state machine with which the node would start. Nothing is changed.
///
/// # Errors
///
/// [`BackupError::Database`] if the database cannot be read, or if the node would have to fetch its state.
pub fn verify_database(durable: &Durable, machine: &mut dyn StateMachine) -> Result<u64, BackupError> {
    open(durable, Some(machine))?.map_or(Ok(0), |database| export(&database, |_| Ok(())))
}

/// Returns the database of a state machine, if it has one, positioned at the snapshot.
pub(super) fn open(
    durable: &Durable,
    machine: Option<&mut dyn StateMachine>,
) -> Result<Option<DatabaseHandle>, BackupError> {
    let found = machine.and_then(|machine| Some((machine.stored()?.handle().clone(), machine)));
    let Some((database, machine)) = found else {
        return if durable.refers_to_database() { Err(BackupError::NeedsDatabase) } else { Ok(None) };
    };
    let last = durable.restore_snapshot(machine)?;
    match database.gap(last).map_err(DatabaseError::from)? {
        Some(gap) => Err(DatabaseError::Gap(gap).into()),
        None => Ok(Some(database)),
    }
}

/// Passes each part of a database to `put`. Returns the size of its rows.
pub(super) fn export(
    database: &DatabaseHandle,
    mut put: impl FnMut(Bytes) -> io::Result<()>,
) -> Result<u64, BackupError> {
    let mut archive = database.archive().map_err(DatabaseError::from)?;
    while let Some(part) = archive.next_part(PART_BYTES).map_err(DatabaseError::from)? {
        put(part)?;
    }
    Ok(archive.row_bytes())
}
