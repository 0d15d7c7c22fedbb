//! A read-only view of a directory.
//!
//! Offline tools read a log with the same code that a node runs at startup. That code must not be able to change the
//! log, whatever it finds there.

use std::io;
use std::path::Path;

use super::StorageError;
use super::folder::{Bytes, Folder, SystemFolder};

/// A [`Folder`] wrapper that rejects every change and every sync, as a read-only file system would reject a write.
#[derive(Clone, Debug)]
pub struct ReadOnly<F>(pub F);

/// A file in a [`ReadOnly`] directory.
#[derive(Debug)]
pub struct ReadOnlyFile<B>(B);

fn read_only_error() -> io::Error {
    io::Error::new(
        io::ErrorKind::ReadOnlyFilesystem,
        "a write is necessary, but the directory is open read-only",
    )
}

impl<F: Folder> Folder for ReadOnly<F> {
    type File = ReadOnlyFile<F::File>;

    fn list(&self) -> io::Result<Vec<String>> {
        self.0.list()
    }

    fn open(&self, name: &str) -> io::Result<Self::File> {
        self.0.open(name).map(ReadOnlyFile)
    }

    fn create(&self, _name: &str) -> io::Result<Self::File> {
        Err(read_only_error())
    }

    fn rename(&self, _from: &str, _to: &str) -> io::Result<()> {
        Err(read_only_error())
    }

    fn remove(&self, _name: &str) -> io::Result<()> {
        Err(read_only_error())
    }

    fn sync(&self) -> io::Result<()> {
        Err(read_only_error())
    }

    fn sync_name(&self) -> io::Result<()> {
        Err(read_only_error())
    }

    fn place(&self) -> String {
        self.0.place()
    }

    fn share(&self) -> ReadOnly<F> {
        ReadOnly(self.0.share())
    }
}

impl<B: Bytes> Bytes for ReadOnlyFile<B> {
    fn length(&self) -> io::Result<u64> {
        self.0.length()
    }

    fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.0.read(offset, buffer)
    }

    fn write(&mut self, _offset: u64, _bytes: &[u8]) -> io::Result<()> {
        Err(read_only_error())
    }

    fn sync(&mut self) -> io::Result<()> {
        Err(read_only_error())
    }
}

impl SystemFolder {
    /// Opens a directory read-only, to inspect the log in it.
    ///
    /// Nothing is written, not even a lock file, so the directory can be on a read-only file system. Several processes
    /// can read it concurrently, but not while a node is running in it.
    ///
    /// # Errors
    ///
    /// The same as for [`SystemFolder::claim`], which opens a directory for writing.
    pub fn look(path: &Path) -> Result<ReadOnly<SystemFolder>, StorageError> {
        SystemFolder::open_read_only(path).map(ReadOnly)
    }
}
