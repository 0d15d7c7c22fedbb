//! The [files of a simulated host](super::fs), with the common functions of `tokio::fs`.
//!
//! Opening, syncing, and each function of this module take simulated time, in which other tasks run. Reads and writes of an open
//! file complete at once.

use core::pin::Pin;
use core::task::{self, Poll};
use std::ffi::OsString;
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};

use tokio::io::{AsyncRead, AsyncSeek, AsyncWrite, ReadBuf};
use tokio::time::sleep;

use super::context::Context;
use super::fs;
pub use super::fs::{FileType, Metadata};
use super::kernel::DiskOperation;

/// A simulated `tokio::fs::File`.
#[derive(Debug)]
pub struct File(fs::File);

impl File {
    /// Opens a file for reading, or a directory so that it can be synced.
    pub async fn open(path: impl AsRef<Path>) -> io::Result<File> {
        OpenOptions::new().read(true).open(path).await
    }

    /// Opens a file for writing. It is created, or emptied if it exists.
    pub async fn create(path: impl AsRef<Path>) -> io::Result<File> {
        OpenOptions::new().write(true).create(true).truncate(true).open(path).await
    }

    /// Creates a file for reading and writing, and fails if it exists.
    pub async fn create_new(path: impl AsRef<Path>) -> io::Result<File> {
        OpenOptions::new().read(true).write(true).create_new(true).open(path).await
    }

    /// Returns options that are all off.
    #[must_use]
    pub fn options() -> OpenOptions {
        OpenOptions::new()
    }

    /// Wraps a synchronous file.
    #[must_use]
    pub fn from_std(file: fs::File) -> File {
        File(file)
    }

    /// Returns the synchronous file.
    pub async fn into_std(self) -> fs::File {
        self.0
    }

    /// Makes the content of a file durable, but not its name. For a directory, makes the names durable.
    pub async fn sync_all(&self) -> io::Result<()> {
        wait_for_disk(DiskOperation::Sync).await?;
        self.0.sync_all()
    }

    /// Does the same as [`sync_all`](Self::sync_all), because a simulated file has no timestamps.
    pub async fn sync_data(&self) -> io::Result<()> {
        self.sync_all().await
    }

    /// Truncates the file, or extends it with zeros.
    pub async fn set_len(&self, length: u64) -> io::Result<()> {
        wait_for_disk(DiskOperation::Other).await?;
        self.0.set_len(length)
    }

    /// Returns the kind and the length of the file.
    pub async fn metadata(&self) -> io::Result<Metadata> {
        self.0.metadata()
    }

    /// Returns another handle, which shares the position with this one.
    pub async fn try_clone(&self) -> io::Result<File> {
        self.0.try_clone().map(File)
    }
}

impl AsyncRead for File {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _cx: &mut task::Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let length = self.0.read(buffer.initialize_unfilled())?;
        buffer.advance(length);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for File {
    fn poll_write(
        mut self: Pin<&mut Self>,
        _cx: &mut task::Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Poll::Ready(self.0.write(bytes))
    }

    fn poll_flush(self: Pin<&mut Self>, _cx: &mut task::Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _cx: &mut task::Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

impl AsyncSeek for File {
    fn start_seek(mut self: Pin<&mut Self>, target: SeekFrom) -> io::Result<()> {
        self.0.seek(target)?;
        Ok(())
    }

    fn poll_complete(mut self: Pin<&mut Self>, _cx: &mut task::Context<'_>) -> Poll<io::Result<u64>> {
        Poll::Ready(self.0.stream_position())
    }
}

/// A simulated `tokio::fs::OpenOptions`.
#[derive(Clone, Debug, Default)]
pub struct OpenOptions(fs::OpenOptions);

/// Defines methods that forward to the setters of [`fs::OpenOptions`].
macro_rules! setters {
    ($($name:ident),*) => {$(
        #[doc = concat!("See [`fs::OpenOptions::", stringify!($name), "`].")]
        pub fn $name(&mut self, is_enabled: bool) -> &mut OpenOptions {
            self.0.$name(is_enabled);
            self
        }
    )*};
}

impl OpenOptions {
    /// Returns options that are all off.
    #[must_use]
    pub fn new() -> OpenOptions {
        OpenOptions::default()
    }

    setters!(read, write, append, truncate, create, create_new);

    /// Opens a file, or a directory so that it can be synced.
    pub async fn open(&self, path: impl AsRef<Path>) -> io::Result<File> {
        wait_for_disk(DiskOperation::Other).await?;
        self.0.open(path).map(File)
    }
}

/// The entries of a directory, in the order of their names.
#[derive(Debug)]
pub struct ReadDir(fs::ReadDir);

impl ReadDir {
    /// Returns the next entry.
    pub async fn next_entry(&mut self) -> io::Result<Option<DirEntry>> {
        let Some(entry) = self.0.next() else { return Ok(None) };
        Ok(Some(DirEntry(entry?)))
    }
}

/// An entry of a directory.
#[derive(Debug)]
pub struct DirEntry(fs::DirEntry);

impl DirEntry {
    /// Returns the path that was passed to [`read_dir`], with the name of the entry.
    #[must_use]
    pub fn path(&self) -> PathBuf {
        self.0.path()
    }

    /// Returns the name of the entry.
    #[must_use]
    pub fn file_name(&self) -> OsString {
        self.0.file_name()
    }

    /// Returns the kind and the length of the entry.
    pub async fn metadata(&self) -> io::Result<Metadata> {
        self.0.metadata()
    }

    /// Returns the kind of the entry.
    pub async fn file_type(&self) -> io::Result<FileType> {
        self.0.file_type()
    }
}

/// Lists a directory.
pub async fn read_dir(path: impl AsRef<Path>) -> io::Result<ReadDir> {
    wait_for_disk(DiskOperation::Other).await?;
    fs::read_dir(path).map(ReadDir)
}

/// Defines async functions that wait for the disk, and then call their counterparts in [`fs`].
///
/// Each line has the form `name => counterpart(argument: T) -> Output`. The argument gets the type `impl AsRef<T>`.
macro_rules! delayed_functions {
    ($($name:ident => $counterpart:ident($($argument:ident: $type:ty),*) -> $result:ty;)*) => {$(
        #[doc = concat!("See [`fs::", stringify!($counterpart), "()`].")]
        pub async fn $name($($argument: impl AsRef<$type>),*) -> io::Result<$result> {
            wait_for_disk(DiskOperation::Other).await?;
            fs::$counterpart($($argument),*)
        }
    )*};
}

delayed_functions! {
    copy => copy(from: Path, to: Path) -> u64;
    create_dir => create_dir(path: Path) -> ();
    create_dir_all => create_dir_all(path: Path) -> ();
    metadata => metadata(path: Path) -> Metadata;
    read => read(path: Path) -> Vec<u8>;
    read_to_string => read_to_string(path: Path) -> String;
    remove_dir => remove_dir(path: Path) -> ();
    remove_dir_all => remove_dir_all(path: Path) -> ();
    remove_file => remove_file(path: Path) -> ();
    rename => rename(from: Path, to: Path) -> ();
    try_exists => exists(path: Path) -> bool;
    write => write(path: Path, contents: [u8]) -> ();
}

/// Sleeps for the simulated latency of an operation on the disk of the calling host.
async fn wait_for_disk(operation: DiskOperation) -> io::Result<()> {
    let (context, kernel) = Context::current()?;
    sleep(kernel.random_latency(&context.site, operation)).await;
    Ok(())
}
