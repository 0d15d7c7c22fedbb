//! Quarantine: the files of a damaged store are renamed, and the node restarts without its votes and log.
//!
//! # The problem
//!
//! A disk can lose or corrupt synced data. A node that continued with the remainder could vote twice in a term, or
//! be counted in the quorum of an entry that it has lost. With an *empty* store, it could even bootstrap a new cluster with
//! other nodes that have lost theirs.
//!
//! # The idea
//!
//! Nothing is deleted: the files are renamed, so that an operator can examine them. The new store is marked as
//! [`FormationState::Damaged`] instead of fresh. Such a node does not bootstrap a cluster, vote or acknowledge entries
//! until its cluster has readmitted it (see `node/membership/join/mod.rs`).
//!
//! ```text
//!   quarantine.begun   written first: from here on all files are quarantined, even after a crash
//!   damaged.<n>.<name> the renamed files; n is the number of the quarantine, from 1
//!   quarantined        replaces quarantine.begun at the end: a fresh store beside it counts as damaged
//! ```
//!
//! The order matters: if only half of the files were renamed, the other half could look like an earlier state of the
//! store.

use std::io;

use super::backup::check_restored;
use super::folder::{Bytes as _, Folder, folder_error};
use super::segments::{SegmentStorage, is_store_file};
use super::{Storage as _, StorageError};
use crate::formation::FormationState;
use crate::node::Durable;

/// Marker file that exists while the files are being renamed. It may contain the number of the quarantine.
const IN_PROGRESS_MARKER: &str = "quarantine.begun";
/// Marker file that exists after all files were renamed.
const DONE_MARKER: &str = "quarantined";

/// Opens and recovers the segment log in `folder`, and quarantines it if it is damaged.
///
/// `open` opens the log, for example with [`SegmentStorage::resume`]. If it reports damage, this function logs the
/// error, [quarantines](quarantine_store) the files and calls `open` again. The returned state is then
/// [`FormationState::Damaged`], so the node does not vote until its cluster has readmitted it.
///
/// # Errors
///
/// [`StorageError`] if the directory belongs to another node, has an unsupported format, contains an incomplete
/// restore, or cannot be accessed.
pub fn open_or_quarantine<F: Folder>(
    folder: &F,
    open: impl Fn(F) -> Result<SegmentStorage<F>, StorageError>,
) -> Result<(SegmentStorage<F>, Durable), StorageError> {
    // This fails if the directory has an unfinished restore of a backup.
    check_restored(folder)?;
    if is_being_quarantined(folder)? {
        quarantine_store(folder)?;
    }
    let mut storage = match open(folder.share()) {
        Err(error @ StorageError::Damaged { .. }) => {
            tracing::error!(
                "{error}; this node renames the files to damaged.* and asks its cluster to add it again"
            );
            quarantine_store(folder)?;
            open(folder.share())?
        }
        result => result?,
    };
    let mut durable = storage.recover()?;
    // The formation state (`standing`) of an empty store is `Fresh`, even if it replaces a quarantined one.
    if durable.standing == FormationState::Fresh && has_file(folder, DONE_MARKER)? {
        durable = Durable { standing: FormationState::Damaged, ..Durable::default() };
    }
    Ok((storage, durable))
}

/// Returns whether a quarantine was interrupted, so that only some of the files may have been renamed.
///
/// # Errors
///
/// [`StorageError::Failed`] if the directory cannot be listed.
pub fn is_being_quarantined<F: Folder>(folder: &F) -> Result<bool, StorageError> {
    has_file(folder, IN_PROGRESS_MARKER)
}

fn has_file<F: Folder>(folder: &F, file_name: &str) -> Result<bool, StorageError> {
    let names = folder.list().map_err(|error| folder_error(folder, &error))?;
    Ok(names.iter().any(|name| name == file_name))
}

/// Quarantines a store by renaming its files to `damaged.<n>.<name>`, or finishes an interrupted quarantine.
///
/// # Errors
///
/// [`StorageError::Failed`] if a file operation fails. Once the quarantine has begun, the next call of
/// [`open_or_quarantine`] finishes it.
pub fn quarantine_store<F: Folder>(folder: &F) -> Result<(), StorageError> {
    rename_store_files(folder).map_err(|error| folder_error(folder, &error))
}

fn rename_store_files<F: Folder>(folder: &F) -> io::Result<()> {
    let names = folder.list()?;
    // The highest number among the quarantined files, or 0 if there are none.
    let last_number = names.iter().filter_map(|name| quarantine_number(name)).max().unwrap_or(0);
    // If the marker has that number, some files were renamed before a crash. If it has the next number, none were.
    let was_interrupted = read_marker_number(folder) == Some(last_number);
    // Renaming must not overwrite a file that is already quarantined.
    let has_name_collision = || names.iter().any(|name| names.contains(&quarantined_name(last_number, name)));
    let number = if was_interrupted && !has_name_collision() {
        // An interrupted quarantine keeps its number, because the salvage tool reads only the files of one number.
        last_number
    } else {
        write_in_progress_marker(folder, last_number + 1)?;
        last_number + 1
    };
    for name in names.iter().filter(|name| is_store_file(name)) {
        folder.rename(name, &quarantined_name(number, name))?;
    }
    folder.sync()?;
    folder.rename(IN_PROGRESS_MARKER, DONE_MARKER)?;
    folder.sync()
}

fn quarantined_name(number: u64, name: &str) -> String {
    format!("damaged.{number}.{name}")
}

/// Returns the `<n>` of a file named `damaged.<n>.<name>`.
fn quarantine_number(name: &str) -> Option<u64> {
    name.strip_prefix("damaged.")?.split('.').next()?.parse().ok()
}

/// Writes the number of the quarantine to its marker, and syncs the marker and the directory.
fn write_in_progress_marker<F: Folder>(folder: &F, number: u64) -> io::Result<()> {
    let is_marker_new = !folder.list()?.iter().any(|name| name == IN_PROGRESS_MARKER);
    let result = folder.create(IN_PROGRESS_MARKER).and_then(|mut file| {
        // The write may fail on a full disk, which is ignored: an empty marker is enough to finish the quarantine after a crash.
        let _ = file.write(0, &number.to_le_bytes());
        file.sync().and_then(|()| folder.sync())
    });
    if let Err(error) = result {
        // The failure may be transient, and the store intact. A leftover marker must not quarantine it later.
        if is_marker_new {
            let _ = folder.remove(IN_PROGRESS_MARKER);
        }
        return Err(error);
    }
    Ok(())
}

/// Returns the number of an interrupted quarantine, unless its marker is empty or torn.
fn read_marker_number<F: Folder>(folder: &F) -> Option<u64> {
    let mut bytes = [0; size_of::<u64>()];
    folder.open(IN_PROGRESS_MARKER).ok()?.read(0, &mut bytes).ok()?;
    // Quarantines are numbered from 1, so zeros are a torn write.
    let number = u64::from_le_bytes(bytes);
    (number > 0).then_some(number)
}

/// Renamed to [`open_or_quarantine`].
#[deprecated(since = "0.1.3", note = "renamed to `open_or_quarantine`")]
#[cfg(feature = "driver-core")]
pub fn open_or_set_aside<F: Folder>(
    folder: &F,
    open: impl Fn(F) -> Result<SegmentStorage<F>, StorageError>,
) -> Result<(SegmentStorage<F>, Durable), StorageError> {
    open_or_quarantine(folder, open)
}

/// Renamed to [`is_being_quarantined`].
#[deprecated(since = "0.1.3", note = "renamed to `is_being_quarantined`")]
#[cfg(feature = "driver-core")]
pub fn is_being_set_aside<F: Folder>(folder: &F) -> Result<bool, StorageError> {
    is_being_quarantined(folder)
}

/// Renamed to [`quarantine_store`].
#[deprecated(since = "0.1.3", note = "renamed to `quarantine_store`")]
#[cfg(feature = "driver-core")]
pub fn set_aside<F: Folder>(folder: &F) -> Result<(), StorageError> {
    quarantine_store(folder)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::folder::SystemFolder;

    #[test]
    fn resumed_quarantine_overwrites_no_file() {
        let directory = tempfile::tempdir().unwrap();
        let folder = SystemFolder::of_others(directory.path());
        write_in_progress_marker(&folder, 1).unwrap();
        folder.create("damaged.1.log-1").unwrap();
        folder.create("log-1").unwrap();
        quarantine_store(&folder).unwrap();
        let mut names = folder.list().unwrap();
        names.sort();
        assert_eq!(names, ["damaged.1.log-1", "damaged.2.log-1", DONE_MARKER]);
    }
}
