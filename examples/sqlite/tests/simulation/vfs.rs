//! A VFS that puts SQLite's files on a simulated disk. It knows nothing of the store, so any other one can use it.
//!
//! Locks and the index of the write-ahead log are in memory, and end with the simulated process.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::ptr::NonNull;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Once};

use rivven_cluster::driver::{FileBytes, Folder};
use rivven_sim::storage::folder::{SimFile, SimFolder};
use sqlite_plugin::flags::{AccessFlags, LockLevel, OpenKind, OpenOpts, ShmLockMode};
use sqlite_plugin::vars::{
    SQLITE_BUSY, SQLITE_CANTOPEN, SQLITE_FULL, SQLITE_IOCAP_POWERSAFE_OVERWRITE, SQLITE_IOERR,
};
use sqlite_plugin::vfs::{RegisterOpts, Vfs, VfsHandle, VfsResult, register_static};

static DISKS: Mutex<BTreeMap<String, Arc<Disk>>> = Mutex::new(BTreeMap::new());
static NEXT_ID: AtomicU64 = AtomicU64::new(0);
/// The lock of the database file. Those of the write-ahead log have the numbers from 0 on.
const FILE_LOCK: u32 = u32::MAX;

/// The path at which SQLite finds a file of a simulated directory, until this is dropped.
pub struct Mount {
    name: String,
    uri: PathBuf,
}

impl Mount {
    pub fn new(folder: SimFolder, file: &str) -> Mount {
        static REGISTER: Once = Once::new();
        REGISTER.call_once(|| {
            register_static(c"simulated".into(), Simulated, RegisterOpts { make_default: false }).unwrap();
        });
        let name = NEXT_ID.fetch_add(1, Ordering::Relaxed).to_string();
        DISKS.lock().unwrap().insert(name.clone(), Arc::new(Disk { folder, ..Disk::default() }));
        Mount { uri: format!("file:{name}/{file}?vfs=simulated").into(), name }
    }
}

impl AsRef<Path> for Mount {
    fn as_ref(&self) -> &Path {
        &self.uri
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        DISKS.lock().unwrap().remove(&self.name);
    }
}

#[derive(Default)]
struct Disk {
    folder: SimFolder,
    locks: Mutex<BTreeMap<u32, Lock>>,
    /// SQLite writes to these regions through pointers.
    index: Mutex<Vec<Arc<[AtomicU64]>>>,
}

#[derive(Default)]
struct Lock {
    holders: BTreeSet<u64>,
    is_exclusive: bool,
}

struct Handle {
    id: u64,
    disk: Arc<Disk>,
    file: SimFile,
    /// Whether the next sync includes the directory, as SQLite's own VFS does it for a journal.
    syncs_directory: bool,
    /// Keeps the regions alive that SQLite has pointers to.
    mapped: Vec<Arc<[AtomicU64]>>,
}

impl Handle {
    fn acquire(&self, numbers: impl Iterator<Item = u32> + Clone, is_exclusive: bool) -> VfsResult<()> {
        let mut locks = self.disk.locks.lock().unwrap();
        let conflicts =
            |lock: &Lock| (is_exclusive || lock.is_exclusive) && lock.holders.iter().any(|id| *id != self.id);
        if numbers.clone().any(|number| locks.get(&number).is_some_and(conflicts)) {
            return Err(SQLITE_BUSY);
        }
        for number in numbers {
            let lock = locks.entry(number).or_default();
            lock.holders.insert(self.id);
            lock.is_exclusive = is_exclusive;
        }
        Ok(())
    }

    fn release(&self, numbers: impl std::ops::RangeBounds<u32>) -> VfsResult<()> {
        for (_, lock) in self.disk.locks.lock().unwrap().range_mut(numbers) {
            lock.holders.remove(&self.id);
        }
        Ok(())
    }
}

impl VfsHandle for Handle {
    fn readonly(&self) -> bool {
        false
    }

    fn in_memory(&self) -> bool {
        false
    }
}

fn find(path: &str) -> VfsResult<(Arc<Disk>, &str)> {
    let (mount, name) = path.split_once('/').ok_or(SQLITE_CANTOPEN)?;
    Ok((DISKS.lock().unwrap().get(mount).cloned().ok_or(SQLITE_CANTOPEN)?, name))
}

fn code(error: io::Error) -> i32 {
    if error.kind() == io::ErrorKind::StorageFull { SQLITE_FULL } else { SQLITE_IOERR }
}

struct Simulated;

impl Vfs for Simulated {
    type Handle = Handle;

    fn open(&self, path: Option<&str>, options: OpenOpts) -> VfsResult<Handle> {
        let (disk, name) = path.map_or_else(|| Ok((Arc::default(), "temporary")), find)?;
        let file = match disk.folder.open(name) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => disk.folder.create(name),
            opened => opened,
        };
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        let syncs_directory = options.kind() != OpenKind::MainDb;
        Ok(Handle { id, disk, file: file.map_err(code)?, syncs_directory, mapped: Vec::new() })
    }

    fn delete(&self, path: &str) -> VfsResult<()> {
        let (disk, name) = find(path)?;
        disk.folder.remove(name).map_err(code)
    }

    fn access(&self, path: &str, _: AccessFlags) -> VfsResult<bool> {
        let (disk, name) = find(path)?;
        Ok(disk.folder.list().map_err(code)?.iter().any(|found| found == name))
    }

    fn file_size(&self, handle: &mut Handle) -> VfsResult<usize> {
        Ok(handle.file.length().map_err(code)? as usize)
    }

    fn truncate(&self, handle: &mut Handle, size: usize) -> VfsResult<()> {
        handle.file.set_length(size as u64).map_err(code)
    }

    fn write(&self, handle: &mut Handle, offset: usize, data: &[u8]) -> VfsResult<usize> {
        handle.file.write(offset as u64, data).map(|()| data.len()).map_err(code)
    }

    fn read(&self, handle: &mut Handle, offset: usize, data: &mut [u8]) -> VfsResult<usize> {
        let length = self.file_size(handle)?.saturating_sub(offset).min(data.len());
        if length > 0 {
            handle.file.read(offset as u64, &mut data[..length]).map_err(code)?;
        }
        Ok(length)
    }

    fn sync(&self, handle: &mut Handle) -> VfsResult<()> {
        handle.file.sync().map_err(code)?;
        if std::mem::take(&mut handle.syncs_directory) {
            handle.disk.folder.sync().map_err(code)
        } else {
            Ok(())
        }
    }

    fn device_characteristics(&self, _: &mut Handle) -> VfsResult<i32> {
        // The default would promise atomic and ordered writes.
        Ok(SQLITE_IOCAP_POWERSAFE_OVERWRITE)
    }

    fn lock(&self, handle: &mut Handle, level: LockLevel) -> VfsResult<()> {
        handle.acquire(FILE_LOCK..=FILE_LOCK, level != LockLevel::Shared)
    }

    fn unlock(&self, handle: &mut Handle, level: LockLevel) -> VfsResult<()> {
        if level == LockLevel::Unlocked { handle.release(FILE_LOCK..) } else { self.lock(handle, level) }
    }

    fn check_reserved_lock(&self, handle: &mut Handle) -> VfsResult<bool> {
        let locks = handle.disk.locks.lock().unwrap();
        Ok(locks.get(&FILE_LOCK).is_some_and(|lock| lock.is_exclusive && !lock.holders.is_empty()))
    }

    fn close(&self, handle: Handle) -> VfsResult<()> {
        handle.release(..)
    }

    fn shm_map(
        &self,
        handle: &mut Handle,
        region: usize,
        size: usize,
        extend: bool,
    ) -> VfsResult<Option<NonNull<u8>>> {
        let mut index = handle.disk.index.lock().unwrap();
        while extend && index.len() <= region {
            index.push((0..size.div_ceil(8)).map(|_| AtomicU64::new(0)).collect());
        }
        handle.mapped.extend(index.get(region).cloned());
        Ok(index.get(region).map(|region| NonNull::from(&**region).cast()))
    }

    fn shm_lock(&self, handle: &mut Handle, offset: u32, count: u32, mode: ShmLockMode) -> VfsResult<()> {
        match mode {
            ShmLockMode::LockShared => handle.acquire(offset..offset + count, false),
            ShmLockMode::LockExclusive => handle.acquire(offset..offset + count, true),
            ShmLockMode::UnlockShared | ShmLockMode::UnlockExclusive => {
                handle.release(offset..offset + count)
            }
        }
    }

    fn shm_unmap(&self, handle: &mut Handle, _delete: bool) -> VfsResult<()> {
        handle.mapped.clear();
        let mut index = handle.disk.index.lock().unwrap();
        if index.iter().all(|region| Arc::strong_count(region) == 1) {
            index.clear();
        }
        handle.release(..FILE_LOCK)
    }
}
