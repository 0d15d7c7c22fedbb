//! The disk of a node: a database with atomic commits, and the files beside it. They share its capacity and its power losses.
//!
//! A *change* is an operation that modifies or syncs the database or a file. A planned crash comes after a number of changes.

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

/// The growth in bytes of a change that needs no space.
pub(super) const NO_GROWTH: usize = 0;

/// The contents of a database.
#[derive(Clone, Default, Deserialize, PartialEq, Serialize)]
pub(super) struct Tables {
    pub(super) rows: Rows,
    /// The records that the library keeps beside the application's rows, by record number.
    pub(super) journal: SortedMap<u64, Bytes>,
    /// Unused bytes in the file of the database.
    pub(super) padding_bytes: usize,
}

impl Tables {
    fn size_bytes(&self) -> usize {
        let values = self.rows.by_key().values().chain(self.journal.values());
        self.padding_bytes + values.map(Bytes::len).sum::<usize>()
    }
}

/// A file that is written sequentially.
#[derive(Clone, Default)]
pub(super) struct File {
    pub(super) bytes: Vec<u8>,
    /// Length of the prefix that survives a power loss.
    synced_length: usize,
}

#[derive(Default)]
pub(super) struct DiskState {
    /// The tables after the last commit, which survive a crash of the process.
    pub(super) committed: Arc<Tables>,
    /// The tables that survive a power loss.
    synced: Arc<Tables>,
    pub(super) files: SortedMap<String, File>,
    /// `None` if the disk is unlimited.
    pub(super) capacity_bytes: Option<usize>,
    /// Number of changes that succeed before the process crashes. `None` if no crash is planned.
    pub(super) changes_until_crash: Option<u64>,
    /// The value that `changes_until_crash` gets when the installation of a copy begins, unless a crash is already planned.
    pub(super) changes_until_crash_in_install: Option<u64>,
    /// Whether the spool was read, which means that a copy is being installed.
    pub(super) has_read_spool: bool,
    /// Whether a change has failed, which permits the node to halt.
    pub(super) has_failed_change: bool,
    /// Whether reads of the database fail.
    pub(super) is_unreadable: bool,
    /// Whether the next write to a file is corrupted.
    pub(super) corrupts_next_write: bool,
    /// Whether installing a copy has no effect on the database.
    pub(super) ignores_installs: bool,
    /// A callback that runs in the middle of the next read of the database. It simulates what other threads do meanwhile.
    pub(super) on_read: Option<Box<dyn FnOnce() + Send>>,
}

impl DiskState {
    pub(super) fn used_bytes(&self) -> usize {
        self.committed.size_bytes() + self.files.values().map(|file| file.bytes.len()).sum::<usize>()
    }

    fn free_bytes(&self) -> usize {
        match self.capacity_bytes {
            Some(capacity_bytes) => capacity_bytes.saturating_sub(self.used_bytes()),
            None => usize::MAX,
        }
    }

    /// Replaces the tables durably, without counting a change.
    pub(super) fn replace_tables(&mut self, tables: Tables) {
        self.committed = Arc::new(tables);
        self.synced = Arc::clone(&self.committed);
    }

    pub(super) fn commit(&mut self, tables: Tables, must_sync: bool) -> io::Result<()> {
        let growth_bytes = tables.size_bytes().saturating_sub(self.committed.size_bytes());
        self.check_and_count_change(growth_bytes)?;
        self.committed = Arc::new(tables);
        if must_sync {
            self.check_and_count_change(NO_GROWTH)?;
            self.synced = Arc::clone(&self.committed);
        }
        Ok(())
    }

    /// Counts a change toward a planned crash. Fails if the crash is due, or if the disk cannot grow by `growth_bytes`.
    pub(super) fn check_and_count_change(&mut self, growth_bytes: usize) -> io::Result<()> {
        let is_crash_due = self.changes_until_crash == Some(0);
        if is_crash_due || growth_bytes > self.free_bytes() {
            self.has_failed_change = true;
            return Err(io::Error::other("the disk is full, or has lost power"));
        }
        if let Some(remaining_changes) = &mut self.changes_until_crash {
            *remaining_changes -= 1;
        }
        Ok(())
    }

    pub(super) fn file_mut(&mut self, name: &str) -> io::Result<&mut File> {
        Ok(self.files.get_mut(name).ok_or(io::ErrorKind::NotFound)?)
    }
}

/// A handle to a disk. Its clones refer to the same disk.
#[derive(Clone, Default)]
pub(super) struct Disk(Arc<Mutex<DiskState>>);

impl Disk {
    pub(super) fn state(&self) -> MutexGuard<'_, DiskState> {
        lock(&self.0)
    }

    /// Returns a copy of the committed tables.
    pub(super) fn clone_tables(&self) -> Tables {
        Tables::clone(&self.state().committed)
    }

    /// Returns a separate disk with what the next process would find. Of the faults, it keeps only the limited capacity.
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
        state.check_and_count_change(growth_bytes)?;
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
        self.begin_change(NO_GROWTH)?.files.insert(name.to_owned(), File::default());
        self.open(name)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut state = self.begin_change(NO_GROWTH)?;
        let file = state.files.remove(from).ok_or(io::ErrorKind::NotFound)?;
        state.files.insert(to.to_owned(), file);
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.begin_change(NO_GROWTH)?.files.remove(name);
        Ok(())
    }

    /// Does nothing, because creations, renames and removals are durable at once.
    fn sync(&self) -> io::Result<()> {
        Ok(())
    }

    fn free_bytes(&self) -> Option<u64> {
        Some(to_u64(self.state().free_bytes()))
    }

    /// Returns the name of the directory for error messages.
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
                state.changes_until_crash = state.changes_until_crash_in_install;
            }
        }
        let start = to_usize(offset);
        buffer.copy_from_slice(&state.file_mut(&self.name)?.bytes[start..start + buffer.len()]);
        Ok(())
    }

    fn write(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        if self.name == SPOOL_FILE {
            // A node must check the free space before it stores a chunk of a copy.
            assert!(bytes.len() <= self.disk.state().free_bytes(), "a copy fills the disk");
        }
        let mut state = self.disk.begin_change(bytes.len())?;
        let is_corrupted = core::mem::take(&mut state.corrupts_next_write);
        let content = &mut state.file_mut(&self.name)?.bytes;
        let start = to_usize(offset);
        // Writes are sequential, so the file ends with this one.
        content.resize(start, 0);
        content.extend_from_slice(bytes);
        let first_written_byte = &mut content[start];
        if is_corrupted {
            *first_written_byte ^= 1;
        }
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        let mut state = self.disk.begin_change(NO_GROWTH)?;
        let file = state.file_mut(&self.name)?;
        file.synced_length = file.bytes.len();
        Ok(())
    }
}
