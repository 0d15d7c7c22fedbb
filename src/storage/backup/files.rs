//! Backup files and restore directories, written so that an incomplete one is never mistaken for a complete one.
//!
//! A backup file is renamed into place only when it is durable. A directory contains a marker file from the
//! beginning of a restore until one succeeds. Without the marker, a node would mistake the directory of a failed restore for
//! a new directory, and bootstrap an empty cluster with the certificates of the real cluster.
//!
//! ```text
//!   restore.begun      written first, removed last: no node starts here, and the next restore starts over
//!   log-… snapshot-…   what has been restored so far
//! ```
//!
//! A backup can therefore be restored directly into any directory, including a mount point, a symbolic link, or a new
//! volume with its `lost+found`.
//!
//! A [`Folder`] is a handle to a directory: `share` clones it, and `place` describes it for error messages. The *store* is the
//! log and the snapshots of a node.

use std::ffi::OsStr;
use std::io::{self, BufWriter, Read, Write};
use std::path::Path;

use super::{Backup, BackupError, Contents, OnGap, back_up_with};
use crate::application::state_machine::StateMachine;
use crate::base::primitives::to_u64;
use crate::storage::folder::{Bytes as FileBytes, Folder, SystemFolder, folder_error};
use crate::storage::segments::{SegmentStorage, has_unused_store, is_store_file};
use crate::storage::{Owner, Storage, StorageError};

/// Name of the marker file in a directory to which a backup is being restored.
const RESTORE_MARKER: &str = "restore.begun";
/// Entries that do not prevent a restore: the directory's lock file, the marker that the `init` and `join` commands leave,
/// and the directory that `mkfs` creates.
const IGNORED_FILES: [&str; 3] = ["lock", "enrolled", "lost+found"];
/// Prefix of the marker files that show that a damaged store is being quarantined, or has been.
#[cfg(feature = "config-base")]
const QUARANTINE_PREFIX: &str = "quarantine";
/// Size of the write buffer, in bytes.
const BUFFER_BYTES: usize = 1024 * 1024;

/// Writes a backup of `storage` to a file at `path`, as [`back_up_to`] does.
///
/// # Errors
///
/// The same as for [`back_up_to`].
pub fn write_file(storage: &mut impl Storage, owner: &Owner, path: &Path) -> Result<Contents, BackupError> {
    let (folder, name) = lock_backup_path(path)?;
    back_up_to(storage, owner, &folder, name)
}

/// Locks `path` for a new backup, and returns its directory, which holds the lock, and its file name.
pub(crate) fn lock_backup_path(path: &Path) -> Result<(SystemFolder, &str), BackupError> {
    let invalid_name_error = || io::Error::from(io::ErrorKind::InvalidFilename);
    let name = path.file_name().and_then(OsStr::to_str).ok_or_else(invalid_name_error)?;
    let directory = path.parent().ok_or_else(invalid_name_error)?;
    if path.exists() {
        return Err(BackupError::Exists(path.display().to_string()));
    }
    // Other programs may use the directory, so `of_others` neither creates nor locks it. Only the file is locked.
    let unlocked_folder = SystemFolder::of_others(directory);
    let Some(folder) = unlocked_folder.try_lock_file(&temporary_name(name))? else {
        return Err(BackupError::InProgress(path.display().to_string()));
    };
    Ok((folder, name))
}

/// Writes a backup of `storage` to a new file in `folder`. The file gets its final name only when it is durable.
///
/// # Errors
///
/// [`BackupError`] if the file already exists, or if reading or writing fails.
pub fn back_up_to(
    storage: &mut impl Storage,
    owner: &Owner,
    folder: &impl Folder,
    name: &str,
) -> Result<Contents, BackupError> {
    let state_machine = None;
    write_backup_file(storage, state_machine, owner, folder, name)
}

/// Like [`back_up_to`], but includes the database of a [state on disk](crate::state_machine::Stored).
///
/// Pass the state machine with which the node would start.
///
/// # Errors
///
/// Those of [`back_up_to`], and [`BackupError::Database`] if the database does not have the node's state.
pub fn back_up_with_database(
    storage: &mut (impl Storage + ?Sized),
    machine: &mut dyn StateMachine,
    owner: &Owner,
    folder: &impl Folder,
    name: &str,
) -> Result<Contents, BackupError> {
    write_backup_file(storage, Some(machine), owner, folder, name)
}

fn write_backup_file(
    storage: &mut (impl Storage + ?Sized),
    state_machine: Option<&mut dyn StateMachine>,
    owner: &Owner,
    folder: &impl Folder,
    name: &str,
) -> Result<Contents, BackupError> {
    let mut file = BackupFile::create_in(folder.share(), name)?;
    let report = back_up_with(storage, state_machine, owner, OnGap::Fail, &mut file)?;
    file.finish()?;
    Ok(report.contents)
}

/// A new file for a backup. It gets its name only when it is durable, and is removed if it is dropped unfinished.
pub struct BackupFile<F: Folder = SystemFolder> {
    folder: F,
    /// The final name. Until [`BackupFile::finish`], the file has a temporary one.
    name: String,
    writer: BufWriter<FileWriter<F::File>>,
}

impl BackupFile {
    /// Creates the file under a temporary name.
    ///
    /// # Errors
    ///
    /// [`BackupError`] if `path` already exists or another backup is writing it, or if the file cannot be created.
    pub fn create(path: &Path) -> Result<BackupFile, BackupError> {
        let (folder, name) = lock_backup_path(path)?;
        BackupFile::create_in(folder, name)
    }
}

impl<F: Folder> BackupFile<F> {
    fn create_in(folder: F, name: &str) -> Result<BackupFile<F>, BackupError> {
        match folder.open(name) {
            Ok(_) => return Err(BackupError::Exists(format!("{}/{name}", folder.place()))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error.into()),
        }
        let file_writer = FileWriter { file: folder.create(&temporary_name(name))?, write_offset: 0 };
        Ok(BackupFile {
            folder,
            name: name.to_owned(),
            writer: BufWriter::with_capacity(BUFFER_BYTES, file_writer),
        })
    }

    /// Makes the file durable, and gives it its name.
    ///
    /// # Errors
    ///
    /// The error of the file system.
    pub fn finish(mut self) -> io::Result<()> {
        self.writer.flush()?;
        self.writer.get_mut().file.sync()?;
        self.folder.rename(&temporary_name(&self.name), &self.name)?;
        // The first sync makes the rename durable, and the second the directory's own entry in its parent.
        self.folder.sync()?;
        self.folder.sync_name()
    }
}

impl<F: Folder> Write for BackupFile<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.writer.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.writer.flush()
    }
}

impl<F: Folder> Drop for BackupFile<F> {
    fn drop(&mut self) {
        // After `finish`, there is nothing to remove. A leftover keeps its temporary name, and is never mistaken for a backup.
        let _ = self.folder.remove(&temporary_name(&self.name));
    }
}

fn temporary_name(name: &str) -> String {
    format!("{name}.unfinished")
}

/// Adapts the positional writes of a file to [`Write`], starting at offset 0.
struct FileWriter<File> {
    file: File,
    write_offset: u64,
}

impl<File: FileBytes> Write for FileWriter<File> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(self.write_offset, bytes)?;
        self.write_offset += to_u64(bytes.len());
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Checks that a backup can be restored into `folder`.
///
/// The directory must be empty, except for a lock file, `lost+found`, the files of an incomplete restore, and a store that no
/// node has used.
///
/// # Errors
///
/// [`BackupError::NotEmpty`]. Nothing was changed.
pub fn check_vacant<F: Folder>(folder: &F) -> Result<(), BackupError> {
    let names = folder.list().map_err(|error| folder_error(folder, &error))?;
    let is_store_disposable = has_restore_marker(&names) || has_unused_store(folder);
    for name in names {
        let is_ignored = IGNORED_FILES.contains(&name.as_str());
        let is_disposable = is_store_disposable && (name == RESTORE_MARKER || is_store_file(&name));
        if !is_ignored && !is_disposable {
            return Err(BackupError::NotEmpty { place: folder.place(), name });
        }
    }
    Ok(())
}

/// Checks that `folder` contains no incomplete restore.
///
/// # Errors
///
/// [`StorageError::Unfinished`] if it does, and [`StorageError::Failed`] if the directory cannot be read.
pub fn check_restored<F: Folder>(folder: &F) -> Result<(), StorageError> {
    let names = folder.list().map_err(|error| folder_error(folder, &error))?;
    if has_restore_marker(&names) { Err(StorageError::Unfinished { place: folder.place() }) } else { Ok(()) }
}

fn has_restore_marker(names: &[String]) -> bool {
    names.iter().any(|name| name == RESTORE_MARKER)
}

impl<R: Read> Backup<R> {
    /// Restores the backup into a data directory. `open_log` opens the segment log in it.
    ///
    /// The node becomes the only voter of its cluster. The restored data is durable when this returns.
    ///
    /// # Errors
    ///
    /// [`BackupError`] if the restore fails. A directory that was not [vacant](check_vacant) is unchanged. In any other,
    /// the partial data is removed, and a marker file prevents a node from starting until a restore succeeds.
    pub fn restore_to<F: Folder>(
        self,
        folder: &F,
        open_log: impl FnOnce(F) -> Result<SegmentStorage<F>, StorageError>,
    ) -> Result<Contents, BackupError> {
        check_vacant(folder)?;
        discard_store_for_restore(folder)?;
        let restore_and_unmark = || {
            self.check_database()?;
            let contents = self.restore(&mut open_log(folder.share())?)?;
            remove_marker(folder).map_err(|error| folder_error(folder, &error))?;
            Ok(contents)
        };
        let result = restore_and_unmark();
        if result.is_err() {
            // This frees the space of the partial data. If that fails too, the error of the restore is more useful.
            let _ = write_marker_and_remove_store(folder);
        }
        result
    }
}

/// Writes the restore marker and removes any disposable store, unless `folder` has a node's data. Returns whether the restore
/// has begun.
///
/// Unlike [`check_vacant`], this ignores unrelated files: they make the restore fail, but only the marker keeps a node from
/// bootstrapping a cluster afterwards.
#[cfg(feature = "config-base")]
pub(crate) fn begin_restore<F: Folder>(folder: &F) -> Result<bool, StorageError> {
    if has_node_data(folder)? {
        return Ok(false);
    }
    discard_store_for_restore(folder)?;
    // The directory may be new, so its entry in its parent must be durable, too.
    folder.sync_name().map_err(|error| folder_error(folder, &error))?;
    Ok(true)
}

/// Returns whether `folder` has a store, or one in quarantine, that is not part of an incomplete restore.
#[cfg(feature = "config-base")]
pub(crate) fn has_node_data<F: Folder>(folder: &F) -> Result<bool, StorageError> {
    let names = folder.list().map_err(|error| folder_error(folder, &error))?;
    let is_store_unused = has_unused_store(folder);
    let is_node_data =
        |name: &String| (is_store_file(name) && !is_store_unused) || name.starts_with(QUARANTINE_PREFIX);
    Ok(!has_restore_marker(&names) && names.iter().any(is_node_data))
}

/// Removes the data and the marker of an incomplete restore. Returns whether there was one.
#[cfg(feature = "config-base")]
pub(crate) fn abandon_restore<F: Folder>(folder: &F) -> Result<bool, StorageError> {
    match check_restored(folder) {
        Err(StorageError::Unfinished { .. }) => {
            remove_store_files(folder).map_err(|error| folder_error(folder, &error))?;
            remove_marker(folder).map_err(|error| folder_error(folder, &error))?;
            Ok(true)
        }
        Err(error) => Err(error),
        Ok(()) => Ok(false),
    }
}

/// Like [`write_marker_and_remove_store`], but the error names the directory.
pub(crate) fn discard_store_for_restore<F: Folder>(folder: &F) -> Result<(), StorageError> {
    write_marker_and_remove_store(folder).map_err(|error| folder_error(folder, &error))
}

/// Makes the marker of a restore durable, and then removes the files of the store.
fn write_marker_and_remove_store<F: Folder>(folder: &F) -> io::Result<()> {
    folder.create(RESTORE_MARKER)?.sync()?;
    folder.sync()?;
    remove_store_files(folder)
}

fn remove_store_files<F: Folder>(folder: &F) -> io::Result<()> {
    for name in folder.list()? {
        if is_store_file(&name) {
            folder.remove(&name)?;
        }
    }
    Ok(())
}

fn remove_marker<F: Folder>(folder: &F) -> io::Result<()> {
    // The files that were removed must not reappear after a crash, when the marker file is gone.
    folder.sync()?;
    folder.remove(RESTORE_MARKER)?;
    folder.sync()
}

#[cfg(test)]
mod tests {
    use core::assert_matches;

    use super::*;

    /// Method: the directory is a regular file, because a denied permission does not stop the superuser.
    #[test]
    fn failure_to_open_is_not_reported_as_an_existing_backup() {
        let regular_file = tempfile::NamedTempFile::new().unwrap();
        let folder = SystemFolder::of_others(regular_file.path());
        assert_matches!(BackupFile::create_in(folder, "backup").err(), Some(BackupError::Io(_)));
    }
}
