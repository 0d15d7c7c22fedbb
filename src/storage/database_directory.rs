//! The directory of a [`Stored`] state machine, whose state is in a database on disk.
//!
//! The node accesses it through the trait [`Directory`], which this module implements for any [`Folder`] (a file system
//! directory, real or simulated). A real one belongs to the database engine, so it is opened with [`SystemFolder::of_others`],
//! which neither creates nor locks it.

use std::io;
use std::path::Path;

use super::folder::{Bytes as _, Folder, SystemFolder};
use crate::application::state_machine::Stored;
use crate::application::state_machine::stored::{BALLAST_FILE, Directory};

impl Stored {
    /// Names the directory of the database. No other node may use it.
    ///
    /// The node watches the free space there, and adds the files `state.reserve`, `state.copy` and `state.progress`. By
    /// default, a `RaftNode` uses its data directory, which is right only if the database is on the same file system.
    /// See `docs/develop/on-disk-state.md#disk-space`.
    #[must_use]
    pub fn directory(self, path: impl AsRef<Path>) -> Stored {
        self.folder(SystemFolder::of_others(path.as_ref()))
    }

    /// Prepares a [directory](Stored::directory) for a start. Call it before you open the engine.
    ///
    /// - It deletes the ballast file `state.reserve`, which only holds disk space in reserve, if the free space is less than the
    ///   size of that file. The database engine may have to write in order to recover from a crash.
    /// - On Linux, it syncs the files and evicts them from the page cache. After a failed sync, the cache can have pages that
    ///   will never reach the disk, and an engine that builds on them corrupts its database.
    ///
    /// Subdirectories are not included, so also call it for each one in which the engine has files.
    ///
    /// # Errors
    ///
    /// The error of the file system, with the path.
    pub fn prepare_directory(path: impl AsRef<Path>) -> io::Result<()> {
        let directory = FolderDirectory { folder: SystemFolder::of_others(path.as_ref()) };
        let free_bytes = directory.free_bytes();
        // Unknown free space counts as too little.
        if let Some(ballast_bytes) = directory.file_length(BALLAST_FILE)?
            && free_bytes.is_none_or(|free_bytes| free_bytes < ballast_bytes)
        {
            directory.remove(BALLAST_FILE)?;
        }
        #[cfg(target_os = "linux")]
        for name in directory.list()? {
            directory.with_path_in_error(&name, |folder| folder.evict_from_page_cache(&name))?;
        }
        Ok(())
    }

    /// Renamed to [`Stored::prepare_directory`].
    ///
    /// # Errors
    ///
    /// The error of the file system, with the path.
    #[deprecated(since = "0.1.5", note = "renamed to `prepare_directory`")]
    pub fn release_reserve(path: impl AsRef<Path>) -> io::Result<()> {
        Stored::prepare_directory(path)
    }

    /// Sets the [directory](Stored::directory) on any file system, such as that of the simulator.
    #[must_use]
    pub fn folder(self, folder: impl Folder) -> Stored {
        let is_user_directory = true;
        self.handle().set_directory(Box::new(FolderDirectory { folder }), is_user_directory);
        self
    }

    /// Uses the data directory of the node, unless the application has named another one.
    #[cfg(feature = "quic-base")]
    pub(crate) fn set_default_directory(&self, data_dir: &Path) {
        let directory = FolderDirectory { folder: SystemFolder::of_others(data_dir) };
        let is_user_directory = false;
        self.handle().set_directory(Box::new(directory), is_user_directory);
    }
}

/// Adapts a [`Folder`] to the [`Directory`] of a database.
struct FolderDirectory<F> {
    folder: F,
}

impl<F: Folder> FolderDirectory<F> {
    #[cfg(target_os = "linux")]
    fn list(&self) -> io::Result<Vec<String>> {
        // With an empty file name, an error has the path of the directory itself.
        self.with_path_in_error("", Folder::list)
    }

    /// Runs an operation on the file `name`, and adds the file's path to its error.
    fn with_path_in_error<T>(
        &self,
        name: &str,
        operation: impl FnOnce(&F) -> io::Result<T>,
    ) -> io::Result<T> {
        operation(&self.folder).map_err(|error| {
            let directory_path = self.folder.place();
            io::Error::new(error.kind(), format!("{directory_path}/{name}: {error}"))
        })
    }
}

impl<F: Folder> Directory for FolderDirectory<F> {
    fn free_bytes(&self) -> Option<u64> {
        self.folder.free_bytes()
    }

    fn file_length(&self, name: &str) -> io::Result<Option<u64>> {
        self.with_path_in_error(name, |folder| {
            // Unlike `open`, `list` tells a missing directory, which must be an error, from a missing file.
            let exists = folder.list()?.iter().any(|listed_name| listed_name == name);
            if !exists {
                return Ok(None);
            }
            Ok(Some(folder.open(name)?.length()?))
        })
    }

    fn create(&self, name: &str) -> io::Result<()> {
        self.with_path_in_error(name, |folder| folder.create(name))?;
        Ok(())
    }

    fn read(&self, name: &str, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        let mut buffer = vec![0; length];
        self.with_path_in_error(name, |folder| folder.open(name)?.read(offset, &mut buffer))?;
        Ok(buffer)
    }

    fn write(&self, name: &str, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.with_path_in_error(name, |folder| folder.open(name)?.write(offset, bytes))
    }

    fn sync(&self, name: &str) -> io::Result<()> {
        self.with_path_in_error(name, |folder| folder.open(name)?.sync())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.with_path_in_error(from, |folder| folder.rename(from, to).and_then(|()| folder.sync()))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let exists = self.file_length(name)?.is_some();
        if !exists {
            return Ok(());
        }
        self.with_path_in_error(name, |folder| folder.remove(name).and_then(|()| folder.sync()))
    }
}
