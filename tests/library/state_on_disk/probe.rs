//! The example store with versions of its schema, whose reads and free space a test controls.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use rivven_cluster::driver::{Folder, SystemFolder};
use rivven_cluster::state_machine::{
    Context, Database, DatabaseResult, Deadline, JournalChange, QueryContext, Rules, View,
};

use super::store::Store;

/// From version 2 on, the length of this key's value is the version.
pub const SCHEMA: u64 = 9999;
/// The query that runs until its deadline.
pub const ENDLESS: &[u8] = b"endless";

/// The settings of one node, and what its store has seen.
#[derive(Default)]
pub struct Settings {
    /// Number of versions after the first one.
    pub upgrades: u16,
    pub fails_to_list: bool,
    /// The node has no directory if this is `None`.
    pub free_bytes: Option<u64>,
    pub cleared_as: Option<u16>,
    pub has_endless_query: bool,
}

#[derive(Clone, Default)]
pub struct Controls(Arc<Mutex<Settings>>);

impl Controls {
    pub fn lock(&self) -> MutexGuard<'_, Settings> {
        self.0.lock().unwrap()
    }
}

pub struct Probe(pub Store, pub Controls);

impl Database for Probe {
    fn rules(&self) -> Rules {
        Rules::new("disk-store", 1..=1 + self.1.lock().upgrades)
    }

    fn apply(&mut self, context: &Context, command: &[u8]) -> DatabaseResult<Bytes> {
        self.0.apply(context, command)
    }

    fn raised(&mut self, context: &Context) -> DatabaseResult<()> {
        self.0.insert(SCHEMA.to_string().as_bytes(), &vec![0; context.version.into()])
    }

    fn insert(&mut self, key: &[u8], value: &[u8]) -> DatabaseResult<()> {
        self.0.insert(key, value)
    }

    fn clear_as(&mut self, version: u16) -> DatabaseResult<()> {
        self.1.lock().cleared_as = Some(version);
        self.0.clear()
    }

    fn commit(&mut self, journal: &[JournalChange], sync: bool) -> DatabaseResult<()> {
        self.0.commit(journal, sync)
    }

    fn view(&self) -> DatabaseResult<Box<dyn View>> {
        Ok(Box::new(Connection(Mutex::new(self.0.view()?), self.1.clone())))
    }
}

/// A view that serves one read at a time, as in a SQL engine.
struct Connection(Mutex<Box<dyn View>>, Controls);

impl View for Connection {
    fn query(&self, context: &QueryContext, key: &[u8]) -> DatabaseResult<Bytes> {
        self.query_until(context, key, &Deadline::default())
    }

    fn query_until(&self, context: &QueryContext, key: &[u8], deadline: &Deadline) -> DatabaseResult<Bytes> {
        let view = self.0.lock().unwrap();
        while key == ENDLESS && !deadline.has_passed() {
            self.1.lock().has_endless_query = true;
            std::thread::park_timeout(Duration::from_millis(5));
        }
        view.query(context, key)
    }

    fn rows(&self, after: Option<&[u8]>, visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> DatabaseResult<()> {
        if self.1.lock().fails_to_list {
            return Err("a row is not UTF-8".into());
        }
        self.0.lock().unwrap().rows(after, visit)
    }

    fn journal(&self, from: u64) -> DatabaseResult<Option<(u64, Vec<u8>)>> {
        self.0.lock().unwrap().journal(from)
    }
}

/// A real directory, on a disk that others fill.
pub struct SharedDisk(pub SystemFolder, pub Controls);

impl Folder for SharedDisk {
    type File = <SystemFolder as Folder>::File;

    fn free_bytes(&self) -> Option<u64> {
        self.1.lock().free_bytes
    }

    fn list(&self) -> io::Result<Vec<String>> {
        self.0.list()
    }

    fn open(&self, name: &str) -> io::Result<Self::File> {
        self.0.open(name)
    }

    fn create(&self, name: &str) -> io::Result<Self::File> {
        self.0.create(name)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.0.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.0.remove(name)
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync()
    }

    fn place(&self) -> String {
        self.0.place()
    }

    fn share(&self) -> SharedDisk {
        SharedDisk(self.0.share(), self.1.clone())
    }
}
