//! Type-erased directories and files, so that the segment log is compiled once, and not for each [`Folder`] type.

use core::any::Any;
use std::io;

use crate::storage::folder::{Bytes, Folder};

/// The dyn-compatible form of [`Folder`], which documents the methods.
pub(crate) trait DynFolder: Send {
    fn list(&self) -> io::Result<Vec<String>>;
    fn open(&self, name: &str) -> io::Result<BoxedFile>;
    fn create(&self, name: &str) -> io::Result<BoxedFile>;
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    fn remove(&self, name: &str) -> io::Result<()>;
    fn sync(&self) -> io::Result<()>;
    /// Syncs the ancestors of the directory.
    fn sync_name(&self) -> io::Result<()>;
    fn write_synced(&self, file: &mut BoxedFile, offset: u64, bytes: &[u8]) -> io::Result<()>;
    /// Runs a job in the background.
    fn run_in_background(&self, job: Box<dyn FnOnce() + Send>);
    fn wait_for_jobs(&self);
    fn free_bytes(&self) -> Option<u64>;
    /// Returns the path of the directory, for error messages.
    fn place(&self) -> String;
    /// Clones the handle to the directory.
    fn clone_handle(&self) -> Box<dyn DynFolder>;
}

/// An open file of a [`DynFolder`].
pub(super) type BoxedFile = Box<dyn DynFile>;

/// An open file ([`Bytes`]) that can be downcast to its concrete type, which [`Folder::write_synced`] needs.
pub(crate) trait DynFile: Any + Bytes {}

impl<B: Bytes> DynFile for B {}

impl<F: Folder> DynFolder for F {
    fn list(&self) -> io::Result<Vec<String>> {
        Folder::list(self)
    }

    fn open(&self, name: &str) -> io::Result<BoxedFile> {
        Ok(Box::new(Folder::open(self, name)?))
    }

    fn create(&self, name: &str) -> io::Result<BoxedFile> {
        Ok(Box::new(Folder::create(self, name)?))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        Folder::rename(self, from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        Folder::remove(self, name)
    }

    fn sync(&self) -> io::Result<()> {
        Folder::sync(self)
    }

    fn sync_name(&self) -> io::Result<()> {
        Folder::sync_name(self)
    }

    fn write_synced(&self, file: &mut BoxedFile, offset: u64, bytes: &[u8]) -> io::Result<()> {
        // The downcast must apply to the file inside the box, not to the box.
        let erased_file: &mut dyn Any = &mut **file;
        let concrete_file =
            erased_file.downcast_mut::<F::File>().expect("a log opens all its files in one directory");
        Folder::write_synced(self, concrete_file, offset, bytes)
    }

    fn run_in_background(&self, job: Box<dyn FnOnce() + Send>) {
        Folder::run(self, job);
    }

    fn wait_for_jobs(&self) {
        Folder::wait_for_jobs(self);
    }

    fn free_bytes(&self) -> Option<u64> {
        Folder::free_bytes(self)
    }

    fn place(&self) -> String {
        Folder::place(self)
    }

    fn clone_handle(&self) -> Box<dyn DynFolder> {
        Box::new(Folder::share(self))
    }
}
