//! The directory in which a node keeps its own files for a database: a reserve of space, and a copy that is arriving.

use std::io;

/// A flat directory on the disk of the database. The storage layer implements this for each of its folders.
pub(crate) trait Directory: Send {
    /// Returns the bytes by which the files on this disk can still grow, if that is known.
    fn free_bytes(&self) -> Option<u64>;

    /// Returns the length of a file, or `None` if it does not exist.
    fn file_length(&self, name: &str) -> io::Result<Option<u64>>;

    /// Creates an empty file, in place of any other with that name.
    fn create(&self, name: &str) -> io::Result<()>;

    fn read(&self, name: &str, offset: u64, length: usize) -> io::Result<Vec<u8>>;

    fn write(&self, name: &str, offset: u64, bytes: &[u8]) -> io::Result<()>;

    /// Makes the content of a file durable.
    fn sync(&self, name: &str) -> io::Result<()>;

    /// Renames a file durably, in place of any other with the new name.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file durably, if it exists.
    fn remove(&self, name: &str) -> io::Result<()>;
}
