//! The log's view of its directory, without the type of that directory.

use core::any::Any;
use std::io;

use crate::storage::folder::{Bytes, Folder};

/// The methods of a [`Folder`], for a trait object.
pub(crate) trait DynFolder: Send {
    fn list(&self) -> io::Result<Vec<String>>;
    fn open(&self, name: &str) -> io::Result<BoxedFile>;
    fn create(&self, name: &str) -> io::Result<BoxedFile>;
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    fn remove(&self, name: &str) -> io::Result<()>;
    fn sync(&self) -> io::Result<()>;
    fn sync_name(&self) -> io::Result<()>;
    fn write_synced(&self, file: &mut BoxedFile, offset: u64, bytes: &[u8]) -> io::Result<()>;
    fn run(&self, job: Box<dyn FnOnce() + Send>);
    fn wait_for_jobs(&self);
    fn free_bytes(&self) -> Option<u64>;
    fn place(&self) -> String;
    fn share(&self) -> Box<dyn DynFolder>;
}

/// An open file of an [`DynFolder`].
pub(super) type BoxedFile = Box<dyn DynFile>;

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
        let file: &mut dyn Any = &mut **file;
        let file = file.downcast_mut().expect("a log opens all its files in one directory");
        Folder::write_synced(self, file, offset, bytes)
    }

    fn run(&self, job: Box<dyn FnOnce() + Send>) {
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

    fn share(&self) -> Box<dyn DynFolder> {
        Box::new(Folder::share(self))
    }
}
