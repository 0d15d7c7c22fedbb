//! The interface between the segment log and the file system: a flat directory, with only the operations that the log
//! needs.
//!
//! Production uses a real directory. The simulator has its own implementation, in which unsynced data can be lost, torn
//! or kept, independently for each file and each directory entry.
//!
//! A [`Folder`] is such a directory, and [`Bytes`] is an open file in it (unrelated to `bytes::Bytes`). The *place* of a
//! directory is its path, as error messages show it.

use core::time::Duration;
use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::io::Errno;

use super::{StorageError, dsync};
use crate::base::redact::redact_path;

/// A flat directory of files, in which [`SegmentStorage`](super::segments::SegmentStorage) keeps its log.
///
/// Creating, renaming and removing a file is durable once [`Folder::sync`] returns. The content of a file is durable
/// once [`Bytes::sync`] returns. Methods return the operating system's errors unchanged.
pub trait Folder: Send + 'static {
    /// An open file.
    type File: Bytes;

    /// Returns the names of all files.
    fn list(&self) -> io::Result<Vec<String>>;

    /// Opens an existing file.
    fn open(&self, name: &str) -> io::Result<Self::File>;

    /// Creates an empty file, replacing any existing file with that name.
    fn create(&self, name: &str) -> io::Result<Self::File>;

    /// Renames a file atomically, replacing any existing file with the new name.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Syncs the directory, which makes all earlier creations, renames and removals durable.
    fn sync(&self) -> io::Result<()>;

    /// Makes the directory's name, which is its entry in the parent directory, durable by syncing its ancestors.
    ///
    /// Called whenever a store is opened, because the process that created the directory may have crashed before it
    /// synced them. The default implementation does nothing, which is correct for a directory that has always existed.
    fn sync_name(&self) -> io::Result<()> {
        Ok(())
    }

    /// Writes `bytes` at `offset` of a file that has no unsynced writes, and makes them durable.
    ///
    /// The default implementation calls [`Bytes::write`] and [`Bytes::sync`].
    fn write_synced(&self, file: &mut Self::File, offset: u64, bytes: &[u8]) -> io::Result<()> {
        file.write(offset, bytes).and_then(|()| file.sync())
    }

    /// Runs a slow job in the background if possible. The default implementation runs it inline.
    ///
    /// A job that cannot be started is dropped, so correctness must not depend on it.
    fn run(&self, job: Box<dyn FnOnce() + Send>) {
        job();
    }

    /// Finishes the jobs of [`Folder::run`], in an implementation that only queues them, such as that of the simulator.
    ///
    /// The default implementation does nothing.
    fn wait_for_jobs(&self) {}

    /// Returns the number of bytes by which the files can still grow. The default implementation returns `None`, for unknown.
    fn free_bytes(&self) -> Option<u64> {
        None
    }

    /// Returns the path of the directory, or another description of it, for error messages.
    fn place(&self) -> String;

    /// Clones the handle to the directory, for use on another thread.
    fn share(&self) -> Self
    where
        Self: Sized;
}

/// An open file in a [`Folder`], with positional reads and writes.
pub trait Bytes: Send + 'static {
    /// Returns the length in bytes.
    fn length(&self) -> io::Result<u64>;

    /// Reads exactly `buffer.len()` bytes at `offset`.
    fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()>;

    /// Writes all of `bytes` at `offset`.
    fn write(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()>;

    /// Makes the written content durable.
    fn sync(&mut self) -> io::Result<()>;
}

/// Checks whether the disk reports that it has lost a part of a file, for example in a bad sector.
///
/// Reading the part again does not help. Most file systems report `EIO`.
pub(super) fn is_bad_block(error: &io::Error) -> bool {
    // These are Linux's error numbers. Apart from `EIO`, they report a medium error, a failed checksum or corrupt metadata.
    const EIO: i32 = 5;
    const ENODATA: i32 = 61;
    const EBADMSG: i32 = 74;
    const EILSEQ: i32 = 84;
    const EUCLEAN: i32 = 117;
    matches!(error.raw_os_error(), Some(EIO | ENODATA | EBADMSG | EILSEQ | EUCLEAN))
}

/// Converts an I/O error in `folder` to a [`StorageError`] that names the directory.
pub(crate) fn folder_error<F: Folder>(folder: &F, error: &io::Error) -> StorageError {
    StorageError::Failed { place: folder.place(), reason: error.to_string() }
}

/// Name of the lock file, which a process locks while it uses the directory.
const LOCK_FILE_NAME: &str = "lock";
/// Interval between two attempts to open a file without a free descriptor.
const DESCRIPTOR_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// A [`Folder`] in the real file system, locked against other processes.
#[derive(Clone, Debug)]
pub struct SystemFolder {
    path: PathBuf,
    /// The lock, which the last clone releases. `None` if others own the directory, or if it is read-only and has no lock file.
    _lock: Option<Arc<LockGuard>>,
    is_writable: bool,
    /// Whether the file system can write and sync in one call (`RWF_DSYNC`).
    supports_dsync: bool,
    /// Whether opening a file waits for a free file descriptor, instead of failing. Set once the node has started.
    waits_for_descriptors: Arc<AtomicBool>,
}

/// Holds an advisory lock on a file, and releases it on drop.
#[derive(Debug)]
#[expect(clippy::disallowed_types, reason = "this is the folder of the system")]
struct LockGuard {
    file: fs::File,
}

/// Closing the file is not enough: a child process that another thread is starting shares the lock until its `exec`.
impl Drop for LockGuard {
    fn drop(&mut self) {
        let _ = self.file.unlock();
    }
}

impl SystemFolder {
    /// Locks a directory exclusively, and creates it if it does not exist.
    ///
    /// # Errors
    ///
    /// [`StorageError::InUse`] if it is already locked, and [`StorageError::Open`] if it cannot be created or opened.
    #[expect(
        clippy::disallowed_methods,
        clippy::disallowed_types,
        reason = "this is the folder of the system"
    )]
    pub fn claim(path: &Path) -> Result<SystemFolder, StorageError> {
        fs::create_dir_all(path).map_err(|error| open_error(path, &error))?;
        let lock_file = fs::File::options()
            .write(true)
            .create(true)
            .truncate(false)
            .open(path.join(LOCK_FILE_NAME))
            .map_err(|error| open_error(path, &error))?;
        check_lock_result(path, lock_file.try_lock())?;
        // The process ID is only for the error messages of other processes, so a failed write, as on a full disk, is ignored.
        let process_id = std::process::id().to_string();
        let _ = lock_file.set_len(0).and_then(|()| (&lock_file).write_all(process_id.as_bytes()));
        Ok(SystemFolder {
            path: path.to_owned(),
            _lock: Some(Arc::new(LockGuard { file: lock_file })),
            is_writable: true,
            supports_dsync: dsync::is_supported(path),
            waits_for_descriptors: Arc::default(),
        })
    }

    /// Opens the directory read-only, and with a shared lock.
    #[expect(clippy::disallowed_types, reason = "this is the folder of the system")]
    pub(super) fn open_read_only(path: &Path) -> Result<SystemFolder, StorageError> {
        // This only checks that the directory exists and is readable.
        fs::read_dir(path).map_err(|error| open_error(path, &error))?;
        let lock = match fs::File::open(path.join(LOCK_FILE_NAME)) {
            Ok(lock_file) => {
                check_lock_result(path, lock_file.try_lock_shared())?;
                Some(Arc::new(LockGuard { file: lock_file }))
            }
            // The directory is a copy without the lock file.
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(open_error(path, &error)),
        };
        Ok(SystemFolder {
            path: path.to_owned(),
            _lock: lock,
            is_writable: false,
            supports_dsync: false,
            waits_for_descriptors: Arc::default(),
        })
    }

    /// Opens a directory that others own, such as one for backups or one that holds a redb file.
    ///
    /// It is neither created nor locked.
    #[doc(hidden)]
    #[must_use]
    pub fn of_others(path: &Path) -> SystemFolder {
        // The parent of a bare file name is the empty path, which means the working directory.
        let path = if path.as_os_str().is_empty() { Path::new(".") } else { path };
        SystemFolder {
            path: path.to_owned(),
            _lock: None,
            is_writable: true,
            supports_dsync: false,
            waits_for_descriptors: Arc::default(),
        }
    }

    /// Syncs a file and drops its cached pages, so that reads return what the disk has.
    ///
    /// Skips anything but a regular file that this process can write.
    #[cfg(target_os = "linux")]
    pub(super) fn evict_from_page_cache(&self, name: &str) -> io::Result<()> {
        use io::ErrorKind::{ExecutableFileBusy, NotFound, PermissionDenied, ReadOnlyFilesystem};
        if !self.path.join(name).is_file() {
            return Ok(());
        }
        let file = match self.open(name) {
            Err(error)
                if matches!(
                    error.kind(),
                    ExecutableFileBusy | NotFound | PermissionDenied | ReadOnlyFilesystem
                ) =>
            {
                return Ok(());
            }
            result => result?,
        };
        file.sync_data()?;
        // Offset 0 without a length is the whole file.
        Ok(rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?)
    }

    /// Creates and locks one file instead of the whole directory, and returns a folder that holds this lock.
    ///
    /// Returns `None` if another handle has locked the file.
    #[expect(clippy::disallowed_types, reason = "this is the folder of the system")]
    pub(super) fn try_lock_file(self, name: &str) -> io::Result<Option<SystemFolder>> {
        let path = self.path.join(name);
        let file = fs::File::options().write(true).create(true).truncate(false).open(&path)?;
        // A file system without locks, such as a mounted bucket, can still store the file.
        let is_locked_elsewhere = matches!(file.try_lock(), Err(fs::TryLockError::WouldBlock));
        // The previous holder of the lock may have renamed or removed the file since it was opened here.
        let inode = file.metadata()?.ino();
        let is_same_file = fs::metadata(&path).is_ok_and(|metadata| metadata.ino() == inode);
        if is_locked_elsewhere || !is_same_file {
            return Ok(None);
        }
        Ok(Some(SystemFolder { _lock: Some(Arc::new(LockGuard { file })), ..self }))
    }

    /// Marks the directory as used by a running node: from now on, opening a file waits for a free file descriptor.
    ///
    /// Fails if the limit of open files is so low that it would wait for ever.
    #[expect(clippy::disallowed_types, reason = "this is the folder of the system")]
    pub(crate) fn enable_descriptor_wait(&self) -> Result<(), StorageError> {
        /// Number of descriptors that a running node needs in addition to those that it has opened at startup.
        const SPARE_DESCRIPTORS: usize = 8;
        // This probes the limit: the descriptors are open at the same time, and are then closed again.
        let spare_descriptors: io::Result<Vec<fs::File>> =
            (0..SPARE_DESCRIPTORS).map(|_| fs::File::open(&self.path)).collect();
        drop(spare_descriptors.map_err(|error| open_error(&self.path, &error))?);
        self.waits_for_descriptors.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Calls `open`. If `waits_for_descriptors` is set, retries while the process or the system has no free descriptor.
    ///
    /// Failing would halt the node although its disk is healthy, and a load spike can hit all nodes at once. To the node, the
    /// wait looks like a slow disk.
    #[expect(clippy::disallowed_methods, reason = "the system signals no free descriptor")]
    fn retry_until_descriptor_is_free<T>(&self, open: impl Fn() -> io::Result<T>) -> io::Result<T> {
        if !self.waits_for_descriptors.load(Ordering::Relaxed) {
            return open();
        }
        let mut has_warned = false;
        loop {
            match open() {
                Err(error) if matches!(Errno::from_io_error(&error), Some(Errno::MFILE | Errno::NFILE)) => {
                    if !has_warned {
                        has_warned = true;
                        let place = self.place();
                        tracing::warn!(
                            "{place} waits for a free file descriptor: {error}; raise the limit (`ulimit -n`)"
                        );
                    }
                    std::thread::sleep(DESCRIPTOR_RETRY_INTERVAL);
                }
                result => return result,
            }
        }
    }
}

fn open_error(path: &Path, error: &io::Error) -> StorageError {
    StorageError::Open { place: redact_path(path).display().to_string(), reason: error.to_string() }
}

/// Converts a failure to lock the directory at `path` into an error, which names the process that holds the lock.
#[expect(clippy::disallowed_methods, reason = "this is the folder of the system")]
fn check_lock_result(path: &Path, lock_result: Result<(), fs::TryLockError>) -> Result<(), StorageError> {
    match lock_result {
        Ok(()) => Ok(()),
        Err(fs::TryLockError::WouldBlock) => {
            // If the file is unreadable, the error does not name the holder.
            let lock_file_content = fs::read_to_string(path.join(LOCK_FILE_NAME)).unwrap_or_default();
            let holder = match lock_file_content.parse::<u32>() {
                Ok(process_id) if process_id == std::process::id() => " (locked by this process)".to_owned(),
                Ok(process_id) => format!(" (locked by process {process_id})"),
                Err(_) => String::new(),
            };
            Err(StorageError::InUse { place: format!("{}{holder}", path.display()) })
        }
        Err(fs::TryLockError::Error(error)) => Err(open_error(path, &error)),
    }
}

/// The result of [`sync_if_on_device`].
enum DirectorySync {
    Synced,
    OnOtherDevice,
}

/// Syncs a directory if it is on the file system with this device ID.
#[expect(clippy::disallowed_types, reason = "this is the folder of the system")]
fn sync_if_on_device(path: &Path, device: u64) -> io::Result<DirectorySync> {
    let directory = fs::File::open(path)?;
    if directory.metadata()?.dev() != device {
        return Ok(DirectorySync::OnOtherDevice);
    }
    directory.sync_all()?;
    Ok(DirectorySync::Synced)
}

/// Returns whether the sync of an ancestor directory has failed because it is unsupported or not permitted. This process then
/// cannot have created that ancestor, so the failure is harmless.
fn is_sync_unavailable(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidInput, PermissionDenied, ReadOnlyFilesystem, Unsupported};
    matches!(error.kind(), InvalidInput | PermissionDenied | ReadOnlyFilesystem | Unsupported)
}

#[expect(clippy::disallowed_types, reason = "this is the folder of the system")]
impl Folder for SystemFolder {
    type File = fs::File;

    fn list(&self) -> io::Result<Vec<String>> {
        let entries = self.retry_until_descriptor_is_free(|| fs::read_dir(&self.path))?;
        entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
    }

    fn open(&self, name: &str) -> io::Result<fs::File> {
        self.retry_until_descriptor_is_free(|| {
            fs::File::options().read(true).write(self.is_writable).open(self.path.join(name))
        })
    }

    fn create(&self, name: &str) -> io::Result<fs::File> {
        let mut options = fs::File::options();
        options.read(true).write(true).create(true).truncate(true);
        self.retry_until_descriptor_is_free(|| options.open(self.path.join(name)))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.path.join(from), self.path.join(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.path.join(name))
    }

    fn sync(&self) -> io::Result<()> {
        self.retry_until_descriptor_is_free(|| fs::File::open(&self.path))?.sync_all()
    }

    fn sync_name(&self) -> io::Result<()> {
        let path = self.path.canonicalize()?;
        let device = path.metadata()?.dev();
        // `ancestors` begins with the path itself.
        for ancestor in path.ancestors().skip(1) {
            match sync_if_on_device(ancestor, device) {
                Ok(DirectorySync::Synced) => {}
                // This ancestor is on another file system, so it was not created together with the directory.
                Ok(DirectorySync::OnOtherDevice) => break,
                Err(error) if is_sync_unavailable(&error) => break,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn write_synced(&self, file: &mut fs::File, offset: u64, bytes: &[u8]) -> io::Result<()> {
        if self.supports_dsync {
            // After a short or refused write, the separate write and sync below start over.
            let is_durable = dsync::write(&*file, offset, bytes)?;
            if is_durable {
                return Ok(());
            }
        }
        file.write_all_at(bytes, offset).and_then(|()| file.sync_data())
    }

    fn run(&self, job: Box<dyn FnOnce() + Send>) {
        let _ = std::thread::Builder::new().name("rivven files".to_owned()).spawn(job);
    }

    fn free_bytes(&self) -> Option<u64> {
        let stats = rustix::fs::statvfs(&self.path).ok()?;
        let available_blocks = stats.f_bavail;
        let block_bytes = stats.f_frsize;
        Some(available_blocks.saturating_mul(block_bytes))
    }

    fn place(&self) -> String {
        self.path.display().to_string()
    }

    fn share(&self) -> SystemFolder {
        self.clone()
    }
}

#[expect(clippy::disallowed_types, reason = "this is the file of the system")]
impl Bytes for fs::File {
    fn length(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.read_exact_at(buffer, offset)
    }

    fn write(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.write_all_at(bytes, offset)
    }

    fn sync(&mut self) -> io::Result<()> {
        self.sync_data()
    }
}

#[cfg(test)]
mod tests {
    use core::assert_matches;
    use core::cell::RefCell;

    use super::*;

    #[test]
    fn directory_is_released_although_a_child_process_has_its_descriptor() {
        let directory = tempfile::tempdir().unwrap();
        let folder = SystemFolder::claim(directory.path()).unwrap();
        let _inherited = folder._lock.as_ref().unwrap().file.try_clone().unwrap();
        drop(folder);
        assert!(SystemFolder::claim(directory.path()).is_ok());
    }

    #[test]
    fn lock_error_names_the_process_that_holds_the_lock() {
        let directory = tempfile::tempdir().unwrap();
        let folder = SystemFolder::claim(directory.path()).unwrap();
        let other = (std::process::id() + 1).to_string();
        folder.create(LOCK_FILE_NAME).unwrap().write_all(other.as_bytes()).unwrap();
        let place = format!("{} (locked by process {other})", folder.place());
        assert_eq!(SystemFolder::claim(directory.path()).err(), Some(StorageError::InUse { place }));
    }

    #[test]
    fn reader_does_not_ignore_a_lock_file_that_it_cannot_open() {
        let directory = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink(LOCK_FILE_NAME, directory.path().join(LOCK_FILE_NAME)).unwrap();
        assert_matches!(SystemFolder::open_read_only(directory.path()), Err(StorageError::Open { .. }));
    }

    #[test]
    fn parent_of_a_bare_file_name_is_the_working_directory() {
        assert_eq!(SystemFolder::of_others(Path::new("backup").parent().unwrap()).place(), ".");
    }

    #[test]
    fn synced_write_works_without_dsync() {
        let directory = tempfile::tempdir().unwrap();
        let folder = SystemFolder::of_others(directory.path());
        let mut file = folder.create("file").unwrap();
        let mut found = [1; 4];
        folder.write_synced(&mut file, 2, b"ab").unwrap();
        file.read(0, &mut found).unwrap();
        assert_eq!(found, *b"\0\0ab");
    }

    #[test]
    fn only_a_directory_in_service_waits_for_a_descriptor() {
        for (waits_for_descriptors, expected) in [(false, Errno::MFILE), (true, Errno::NOENT)] {
            let folder = SystemFolder::of_others(Path::new("unused"));
            folder.waits_for_descriptors.store(waits_for_descriptors, Ordering::Relaxed);
            let errors = RefCell::new([Errno::MFILE, Errno::NFILE, Errno::NOENT].into_iter());
            let result = folder
                .retry_until_descriptor_is_free::<()>(|| Err(errors.borrow_mut().next().unwrap().into()));
            assert_eq!(Errno::from_io_error(&result.unwrap_err()), Some(expected));
        }
    }
}
