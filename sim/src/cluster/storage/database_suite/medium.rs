//! The storage on which the suite keeps a database: a simulated disk, or a real directory.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rivven_cluster::driver::{Folder, SystemFolder};
use rivven_cluster::rng::Stream;
use tempfile::TempDir;

use crate::cluster::storage::block_device::{CrashMode, Device};
use crate::cluster::storage::folder::SimFolder;

/// The storage of one database, which outlives the processes that open it. Use [`Device`] or [`Directory`].
///
/// With a medium of your own that does not implement [`cut`](Medium::cut), no crash happens inside a commit.
pub trait Medium: Default {
    /// Completes all pending writes, so that a crash can no longer interrupt them. This does not sync them.
    fn settle(&self) {}

    /// Simulates a crash of this kind, at a random point since the last [`settle`](Medium::settle).
    ///
    /// The suite calls this before it drops the database.
    fn cut(&self, _cut: CrashMode, _rng: &mut Stream) {}

    /// Returns a handle to the same storage for a new process.
    fn attach(&self) -> Self;

    /// Returns the simulated disk, if there is one. The suite injects failed syncs into it.
    fn device(&self) -> Option<&Device> {
        None
    }

    /// Returns the folder to which the suite writes a database file before it installs that file.
    #[doc(hidden)]
    fn folder(&self) -> Option<impl Folder> {
        // `impl Folder` needs some concrete type.
        None::<SimFolder>
    }

    /// Returns the path from which [`from_path`](Medium::from_path) opens the medium in a child process.
    #[doc(hidden)]
    fn real_path(&self) -> Option<&Path> {
        None
    }

    /// Opens the medium at a [`real_path`](Medium::real_path).
    #[doc(hidden)]
    fn from_path(_path: &Path) -> Option<Self> {
        None
    }
}

impl Medium for Device {
    fn settle(&self) {
        Device::settle(self);
    }

    fn cut(&self, cut: CrashMode, rng: &mut Stream) {
        Device::cut(self, cut, rng);
    }

    fn attach(&self) -> Device {
        Device::attach(self)
    }

    fn device(&self) -> Option<&Device> {
        Some(self)
    }

    fn folder(&self) -> Option<impl Folder> {
        Some(self.attach().files())
    }
}

/// A temporary directory, for an engine that needs real files.
///
/// The suite kills a process inside `commit`. The page cache survives that, so a missing sync goes unnoticed.
#[derive(Clone, Debug)]
pub struct Directory {
    path: PathBuf,
    /// Deletes the directory when the last handle is dropped. `None` in a child process, whose parent deletes it.
    _temp_dir: Option<Arc<TempDir>>,
}

impl Directory {
    /// Returns the path of the directory.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Default for Directory {
    fn default() -> Directory {
        let directory = TempDir::new().expect("a temporary directory can be created");
        Directory { path: directory.path().to_owned(), _temp_dir: Some(Arc::new(directory)) }
    }
}

impl Medium for Directory {
    fn attach(&self) -> Directory {
        self.clone()
    }

    fn folder(&self) -> Option<impl Folder> {
        // `of_others` neither creates nor locks the directory.
        Some(SystemFolder::of_others(&self.path))
    }

    fn real_path(&self) -> Option<&Path> {
        Some(&self.path)
    }

    fn from_path(path: &Path) -> Option<Directory> {
        Some(Directory { path: path.to_owned(), _temp_dir: None })
    }
}
