//! Opens the data directory of a node that is about to start.

use core::hash::BuildHasher as _;
use std::path::Path;

use super::folder::SystemFolder;
use super::quarantine::{open_or_quarantine, quarantine_store};
use super::segments::SegmentStorage;
use super::starting::StartReport;
use super::{Owner, StorageError};
use crate::node::Durable;

/// Locks a data directory, which is created if it is missing, and recovers the segment log in it.
///
/// Start the node from the returned state, and do not call [`recover`](super::Storage::recover). A damaged log is
/// [quarantined](open_or_quarantine), and the node then asks its cluster to add it again.
///
/// # Errors
///
/// [`StorageError`] if the directory is in use, belongs to another node, has an unsupported format, or cannot be accessed.
pub fn open(
    directory: &Path,
    owner: &Owner,
) -> Result<(SegmentStorage<SystemFolder>, Durable), StorageError> {
    let folder = SystemFolder::claim(directory)?;
    // The salt makes record checksums unpredictable. `RandomState` has random keys, so any hash is a random number.
    let random_salt = std::hash::RandomState::new().hash_one(());
    let storage_and_state = open_folder(&folder, owner, random_salt)?;
    folder.enable_descriptor_wait()?;
    Ok(storage_and_state)
}

/// Opens the store. If it is corrupt or inconsistent, quarantines its files and opens an empty store.
pub(crate) fn open_folder(
    folder: &SystemFolder,
    owner: &Owner,
    salt: u64,
) -> Result<(SegmentStorage<SystemFolder>, Durable), StorageError> {
    let progress_report = StartReport::begin(folder);
    // `resume` opens the log from its checkpoint, and calls back after each segment that it reads.
    let open_log =
        |folder| SegmentStorage::resume(folder, owner, salt, |progress| progress_report.note(progress));
    let (storage, durable) = open_or_quarantine(folder, open_log)?;
    // Even if all checksums match, the recovered state may contradict itself.
    if let Err(error) = durable.check(owner.node) {
        tracing::error!(
            "{error}; this node renames the files to damaged.* and asks its cluster to add it again"
        );
        // The files are closed before they are renamed.
        drop(storage);
        quarantine_store(folder)?;
        return open_or_quarantine(folder, open_log);
    }
    Ok((storage, durable))
}
