//! Reads the database of a stopped node whose state is on disk, for a backup or to verify it.

use std::io;

use bytes::Bytes;

use super::BackupError;
use crate::application::state_machine::stored::Replica;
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
    open(durable, Some(machine))?.map_or(Ok(0), |replica| export(&replica, |_| Ok(())))
}

/// Returns the database of a state machine, if it has one, positioned at the snapshot.
pub(super) fn open(
    durable: &Durable,
    machine: Option<&mut dyn StateMachine>,
) -> Result<Option<Replica>, BackupError> {
    let found = machine.and_then(|machine| Some((machine.stored()?.replica().clone(), machine)));
    let Some((replica, machine)) = found else {
        return if durable.refers_to_database() { Err(BackupError::NeedsDatabase) } else { Ok(None) };
    };
    let last = durable.restore_snapshot(machine)?;
    match replica.gap(last).map_err(DatabaseError::Failed)? {
        Some(gap) => Err(DatabaseError::Gap(gap).into()),
        None => Ok(Some(replica)),
    }
}

/// Passes each part of a database to `put`. Returns the size of its rows.
pub(super) fn export(
    replica: &Replica,
    mut put: impl FnMut(Bytes) -> io::Result<()>,
) -> Result<u64, BackupError> {
    let mut archive = replica.archive().map_err(DatabaseError::Failed)?;
    while let Some(part) = archive.next_part(PART_BYTES).map_err(DatabaseError::Failed)? {
        put(part)?;
    }
    Ok(archive.row_bytes())
}
