//! The disk of a database: atomic commits and named files, which share their capacity and their power supply.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use rivven_cluster::driver::{FileBytes, Folder};
use rivven_cluster::primitives::{lock, to_u64, to_usize};
use rivven_cluster::sorted_map::SortedMap;
use serde::{Deserialize, Serialize};

use super::rows::Rows;

/// The *spool*: the file in which a copy of another node's database arrives.
pub(super) const SPOOL_FILE: &str = "state.copy";

/// The contents of a database.
#[derive(Clone, Default, Deserialize, PartialEq, Serialize)]
pub(super) struct Tables {
    pub(super) rows: Rows,
    pub(super) journal: SortedMap<u64, Bytes>,
    /// Unused bytes in the file of the database.
    pub(super) padding_bytes: usize,
}

impl Tables {
    fn size_bytes(&self) -> usize {
        self.padding_bytes + self.rows.0.values().chain(self.journal.values()).map(Bytes::len).sum::<usize>()
    }
}

/// A file that only grows.
#[derive(Clone, Default)]
pub(super) struct File {
    pub(super) bytes: Vec<u8>,
    synced_length: usize,
}

#[derive(Default)]
pub(super) struct DiskState {
    pub(super) committed: Arc<Tables>,
    /// The tables that survive a power loss.
    synced: Arc<Tables>,
    pub(super) files: SortedMap<String, File>,
    /// Size of the disk in bytes. `None` if it is unlimited.
    pub(super) capacity_bytes: Option<usize>,
    /// Number of changes that succeed before the process crashes. `None` if no crash is planned.
    pub(super) changes_until_crash: Option<u64>,
    /// Like `changes_until_crash`, but counted from the first read of the spool.
    pub(super) install_changes_until_crash: Option<u64>,
    /// Whether the spool was read, which means that a copy is being installed.
    pub(super) has_read_spool: bool,
    /// Whether an operation has failed, so that the node may halt.
    pub(super) has_failed: bool,
    pub(super) is_unreadable: bool,
    /// Whether the next write to a file is corrupted.
    pub(super) corrupts_next_write: bool,
    /// Whether the database stays as it is when it should install a file.
    pub(super) ignores_installs: bool,
    /// Runs in the middle of the next read of a view, in place of other threads.
    pub(super) on_read: Option<Box<dyn FnOnce() + Send>>,
}

impl DiskState {
    pub(super) fn used_bytes(&self) -> usize {
        self.committed.size_bytes() + self.files.values().map(|file| file.bytes.len()).sum::<usize>()
    }

    fn free_bytes(&self) -> usize {
        self.capacity_bytes
            .map_or(usize::MAX, |capacity_bytes| capacity_bytes.saturating_sub(self.used_bytes()))
    }

    /// Replaces the tables durably, without counting a change.
    pub(super) fn replace_tables(&mut self, tables: Tables) {
        self.committed = Arc::new(tables);
        self.synced = Arc::clone(&self.committed);
    }

    pub(super) fn commit(&mut self, tables: Tables, must_sync: bool) -> io::Result<()> {
        self.count_change(tables.size_bytes().saturating_sub(self.committed.size_bytes()))?;
        self.committed = Arc::new(tables);
        if must_sync {
            self.count_change(0)?;
            self.synced = Arc::clone(&self.committed);
        }
        Ok(())
    }

    /// Counts a change toward a planned crash. Fails if the crash is due, or if the disk cannot grow by `growth_bytes`.
    pub(super) fn count_change(&mut self, growth_bytes: usize) -> io::Result<()> {
        if self.changes_until_crash == Some(0) || growth_bytes > self.free_bytes() {
            self.has_failed = true;
            return Err(io::Error::other("the disk is full, or has lost power"));
        }
        self.changes_until_crash = self.changes_until_crash.map(|remaining| remaining - 1);
        Ok(())
    }

    pub(super) fn file_mut(&mut self, name: &str) -> io::Result<&mut File> {
        Ok(self.files.get_mut(name).ok_or(io::ErrorKind::NotFound)?)
    }
}

#[derive(Clone, Default)]
pub(super) struct Disk(Arc<Mutex<DiskState>>);

impl Disk {
    pub(super) fn state(&self) -> MutexGuard<'_, DiskState> {
        lock(&self.0)
    }

    pub(super) fn tables(&self) -> Tables {
        Tables::clone(&self.state().committed)
    }

    /// Returns a separate disk with what the next process would find.
    pub(super) fn after_crash(&self, loses_power: bool) -> Disk {
        let state = self.state();
        let mut files = state.files.clone();
        if loses_power {
            for file in files.values_mut() {
                file.bytes.truncate(file.synced_length);
            }
        }
        Disk(Arc::new(Mutex::new(DiskState {
            committed: Arc::clone(if loses_power { &state.synced } else { &state.committed }),
            synced: Arc::clone(&state.synced),
            files,
            capacity_bytes: state.capacity_bytes,
            ..DiskState::default()
        })))
    }

    pub(super) fn after_power_loss(&self) -> Disk {
        let loses_power = true;
        self.after_crash(loses_power)
    }

    /// Counts a change, and returns the state in which to make it.
    fn begin_change(&self, growth_bytes: usize) -> io::Result<MutexGuard<'_, DiskState>> {
        let mut state = self.state();
        state.count_change(growth_bytes)?;
        Ok(state)
    }
}

impl Folder for Disk {
    type File = OpenFile;

    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.state().files.keys().cloned().collect())
    }

    fn open(&self, name: &str) -> io::Result<OpenFile> {
        Ok(OpenFile { disk: self.clone(), name: name.to_owned() })
    }

    fn create(&self, name: &str) -> io::Result<OpenFile> {
        self.begin_change(0)?.files.insert(name.to_owned(), File::default());
        self.open(name)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut state = self.begin_change(0)?;
        let file = state.files.remove(from).ok_or(io::ErrorKind::NotFound)?;
        state.files.insert(to.to_owned(), file);
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.begin_change(0)?.files.remove(name);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }

    fn free_bytes(&self) -> Option<u64> {
        Some(to_u64(self.state().free_bytes()))
    }

    fn place(&self) -> String {
        "database".to_owned()
    }

    fn share(&self) -> Disk {
        self.clone()
    }
}

pub(super) struct OpenFile {
    disk: Disk,
    name: String,
}

impl FileBytes for OpenFile {
    fn length(&self) -> io::Result<u64> {
        Ok(to_u64(self.disk.state().file_mut(&self.name)?.bytes.len()))
    }

    fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let mut state = self.disk.state();
        if self.name == SPOOL_FILE {
            state.has_read_spool = true;
            if state.changes_until_crash.is_none() {
                state.changes_until_crash = state.install_changes_until_crash;
            }
        }
        buffer.copy_from_slice(&state.file_mut(&self.name)?.bytes[to_usize(offset)..][..buffer.len()]);
        Ok(())
    }

    fn write(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        assert!(
            self.name != SPOOL_FILE || bytes.len() <= self.disk.state().free_bytes(),
            "a copy fills the disk"
        );
        let mut state = self.disk.begin_change(bytes.len())?;
        let corrupts_next_write = core::mem::take(&mut state.corrupts_next_write);
        let file = &mut state.file_mut(&self.name)?.bytes;
        file.resize(to_usize(offset), 0);
        file.extend_from_slice(bytes);
        let flipped_bits = if corrupts_next_write { 0b1 } else { 0 };
        file[to_usize(offset)] ^= flipped_bits;
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        let mut state = self.disk.begin_change(0)?;
        let file = state.file_mut(&self.name)?;
        file.synced_length = file.bytes.len();
        Ok(())
    }
}
