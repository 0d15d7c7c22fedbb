//! A simulated block device with fault injection.
//!
//! redb runs on it unchanged, as on a Linux file. Writes are visible immediately, stay in the
//! [page cache](crate::cluster::storage::page_cache) until they are synced, and take [time](crate::cluster::storage::busy_disk).
//!
//! The device can also simulate failed syncs, a full disk, read errors, misdirected writes and bit rot. The same disk
//! also holds a [folder](Device::files), which shares its capacity, its faults and its crashes.

use core::fmt;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
#[cfg(feature = "redb")]
use redb::StorageBackend;
#[cfg(feature = "cluster")]
use rivven_cluster::driver::{Owner, RedbStorage, StorageError};
use rivven_cluster::primitives::{lock, to_u64, to_usize};
use rivven_cluster::rng::Stream;

pub use super::busy_disk::{DiskFaults, Loss};
use crate::cluster::storage::busy_disk::{BusyDisk, DiskState};
use crate::cluster::storage::content::Content;
use crate::cluster::storage::folder::{Image, SimFolder};
use crate::cluster::storage::page_cache::{CachedFile, PAGE_BYTES, SECTOR_BYTES};
pub use crate::kit::faults::CrashMode;
#[doc(hidden)]
pub use crate::kit::faults::Cut;
use crate::kit::runtime::choice::below;

/// A command to the device. It is *pending*, and a crash may discard it, until [`Device::settle`] completes it.
#[derive(Clone, Debug)]
pub enum Command {
    /// Writes bytes.
    Write {
        /// Offset in bytes.
        offset: usize,
        /// The bytes to write.
        data: Bytes,
    },
    /// Sets the length in bytes.
    SetLength(usize),
    /// Makes all earlier writes durable.
    Sync,
    /// Fails to make the earlier writes durable.
    FailedSync {
        /// Whether the page cache drops those writes as well.
        drops_pages: bool,
    },
}

/// The device of one node. It outlives the processes of the node; each new process attaches to it.
#[derive(Clone)]
pub struct Device {
    disk: Arc<Mutex<BusyDisk<CachedFile>>>,
    /// Number of processes that had ended when this process attached. The handle is dead once another one has ended.
    ended_processes_at_attach: u64,
    /// The folder on the same disk.
    folder: SimFolder,
    /// For each pending command of the device, the number of pending changes of the folder that came before it. This
    /// orders commands and changes in one sequence.
    file_changes_before_command: Arc<Mutex<Vec<usize>>>,
    page_reuse: Arc<Mutex<PageReuse>>,
}

/// Accounts for the space of the device as if the database engine reused all its free pages before it took more space.
///
/// `Database::reusable_bytes` requires that behavior. redb may instead write to a hole of its sparse file while it has free
/// pages. The device then counts such a write against a free page, and calls that page *remapped*. So a real disk under
/// redb can fill earlier than this one.
///
/// Within a commit, the engine can also overwrite a page that was remapped. That page takes space again only at the
/// next [`Device::mark_unused_space_reusable`].
#[derive(Default)]
struct PageReuse {
    /// Bytes of the free pages that still take space.
    reusable_bytes: usize,
    /// Bytes of the free pages whose space went to a write to a hole.
    remapped_bytes: usize,
}

impl Default for Device {
    fn default() -> Device {
        Device {
            disk: Arc::default(),
            ended_processes_at_attach: 0,
            folder: SimFolder::empty_and_durable(),
            file_changes_before_command: Arc::default(),
            page_reuse: Arc::default(),
        }
    }
}

impl DiskState for CachedFile {
    type Command = Command;

    fn apply(&mut self, command: &Command) {
        match command {
            Command::Write { offset, data } => self.write(*offset, data),
            Command::SetLength(length) => self.set_length(*length),
            Command::Sync => self.sync(),
            Command::FailedSync { drops_pages } => self.fail_sync(*drops_pages),
        }
    }

    fn apply_partially(&mut self, command: &Command, rng: &mut Stream) {
        if let Command::Write { offset, data } = command {
            self.write_some(*offset, data, rng);
        }
    }

    fn sector_count(command: &Command) -> u64 {
        match command {
            Command::Write { data, .. } => to_u64(data.len().div_ceil(SECTOR_BYTES)),
            Command::SetLength(_) | Command::Sync | Command::FailedSync { .. } => 0,
        }
    }

    fn evict(&mut self) {
        CachedFile::evict(self);
    }

    fn lose_power(&mut self, crash_mode: CrashMode, rng: &mut Stream) -> Loss {
        CachedFile::lose_power(self, crash_mode, rng)
    }
}

impl Device {
    /// Attaches a new process to the device.
    pub fn attach(&self) -> Device {
        let ended_processes_at_attach = lock(&self.disk).ended_process_count;
        Device { ended_processes_at_attach, folder: self.folder.attach(), ..self.clone() }
    }

    /// Returns the folder on the same disk. Its methods are those of [`Folder`](rivven_cluster::driver::Folder).
    pub fn files(&self) -> SimFolder {
        self.folder.clone()
    }

    /// Limits the bytes of the device and the files together. There is no limit by default.
    pub fn set_capacity(&self, bytes: u64) {
        self.folder.set_capacity(to_usize(bytes));
    }

    /// Evicts the device and its files from the page cache, as `Stored::prepare_directory` does for real files.
    ///
    /// Call it where your program calls `prepare_directory`: before it opens its engine.
    pub fn evict_cache(&self) {
        lock(&self.disk).modify(DiskState::evict);
        self.folder.evict_cache();
    }

    /// Returns the space that the device takes on its disk.
    fn allocated_bytes(&self) -> usize {
        let written_bytes = lock(&self.disk).current().seen().allocated_bytes();
        written_bytes.saturating_sub(lock(&self.page_reuse).remapped_bytes)
    }

    /// Returns the space that the device takes, without the pages that its engine can reuse.
    pub(crate) fn used_bytes(&self) -> u64 {
        let allocated_bytes = self.allocated_bytes();
        to_u64(allocated_bytes.saturating_sub(lock(&self.page_reuse).reusable_bytes))
    }

    /// Marks all allocated space as reusable, except for the `engine_used_bytes`. Returns the reusable bytes.
    ///
    /// Remapped pages that the engine uses again take new space, so this fails if the disk is full.
    pub(crate) fn mark_unused_space_reusable(&self, engine_used_bytes: u64) -> io::Result<u64> {
        let written_bytes = self.lock_disk()?.current().seen().allocated_bytes();
        // A page that was never written takes no space, even if the engine counts it.
        let used_bytes = to_usize(engine_used_bytes).min(written_bytes);
        let allocated_before = self.allocated_bytes();
        let allocated_after = allocated_before.max(used_bytes);
        self.folder.allocate_for_device(allocated_after - allocated_before)?;
        let reusable_bytes = allocated_after - used_bytes;
        *lock(&self.page_reuse) =
            PageReuse { reusable_bytes, remapped_bytes: written_bytes - allocated_after };
        Ok(to_u64(reusable_bytes))
    }

    /// Returns whether the engine must call [`mark_unused_space_reusable`](Self::mark_unused_space_reusable) after a commit, to keep the free space accurate.
    pub(crate) fn has_remapped_pages(&self) -> bool {
        lock(&self.page_reuse).remapped_bytes > 0
    }

    /// Charges the space of the device to the disk that it shares with its files.
    fn update_usage(&self) {
        self.folder.set_device_bytes(self.allocated_bytes());
    }

    /// Completes all pending commands. A power loss can still drop unsynced writes.
    pub fn settle(&self) {
        lock(&self.disk).settle();
        lock(&self.file_changes_before_command).clear();
        self.folder.settle();
    }

    /// Returns the current faults of the device. A fault that hits once clears itself.
    pub fn disk_faults(&self) -> DiskFaults {
        lock(&self.disk).disk_faults
    }

    /// Sets the faults of the device.
    pub fn set_disk_faults(&self, disk_faults: DiskFaults) {
        lock(&self.disk).disk_faults = disk_faults;
        self.folder.set_disk_faults(disk_faults);
    }

    /// Simulates a crash (a process kill or a power cut) after a random prefix of the pending commands. Returns what was lost.
    ///
    /// Call it before the process is dropped, so that writes from its destructors do not reach the device.
    pub fn cut(&self, crash_mode: CrashMode, rng: &mut Stream) -> Loss {
        let file_changes_before_command = core::mem::take(&mut *lock(&self.file_changes_before_command));
        // The commands of the device and the changes of the folder form one sequence, of which a prefix was carried out.
        let pending_count = file_changes_before_command.len() + self.folder.pending();
        let done_count = below(rng, pending_count + 1);
        let mut device_done_count = 0;
        for (commands_before, file_changes_before) in file_changes_before_command.iter().enumerate() {
            let position_in_sequence = commands_before + file_changes_before;
            if position_in_sequence < done_count {
                device_done_count += 1;
            }
        }
        let mut loss = lock(&self.disk).crash_after(device_done_count, crash_mode, rng);
        // The folder draws from a copy of the stream, so that its contents do not affect the later draws of the caller.
        loss += self.folder.cut_after(done_count - device_done_count, crash_mode, &mut rng.clone());
        self.update_usage();
        loss
    }

    /// Creates the Raft store of `owner`, a node of a cluster, if the device is empty. `place` names the store in error messages.
    ///
    /// The store is created on another device and then installed atomically, as the production store does with its file.
    ///
    /// # Errors
    ///
    /// The error of the store.
    #[cfg(feature = "cluster")]
    pub fn make(&self, place: &str, owner: &Owner) -> Result<(), StorageError> {
        if !lock(&self.disk).current().seen().is_empty() {
            return Ok(());
        }
        let staging_device = Device::default();
        drop(RedbStorage::open_backend(staging_device.attach(), place, owner)?);
        staging_device.settle();
        self.replace(staging_device.image());
        Ok(())
    }

    /// Returns the durable contents.
    pub fn image(&self) -> Content {
        lock(&self.disk).without_pending_commands().disk().clone()
    }

    /// Replaces the contents. An empty image empties the device.
    pub fn replace(&self, image: Content) {
        lock(&self.disk).replace(CachedFile::of(image));
        *lock(&self.page_reuse) = PageReuse::default();
        self.settle();
        self.update_usage();
    }

    /// Replaces the files of the folder, durably.
    pub(crate) fn replace_files(&self, image: Image) {
        self.folder.replace(image);
        self.folder.make_folder_durable();
    }

    /// Simulates bit rot: flips a few stored bits permanently. Returns how many.
    pub fn rot(&self, rng: &mut Stream) -> u64 {
        let image = self.image();
        if image.is_empty() {
            return 0;
        }
        // Most of the file is zero, so three flips in four are aimed at the other bytes, if there are any.
        let nonzero_offsets: Vec<usize> = (0..image.len()).filter(|offset| image[*offset] != 0).collect();
        let flip_count = rng.between(1, 9);
        for _ in 0..flip_count {
            let any_offset = below(rng, image.len());
            // `below` needs a positive bound. If all bytes are zero, `get` returns `None`.
            let nonzero_offset = nonzero_offsets.get(below(rng, nonzero_offsets.len().max(1))).copied();
            let offset = match nonzero_offset {
                Some(offset) if rng.chance(3, 4) => offset,
                _ => any_offset,
            };
            let bit_mask = 1 << rng.below(8);
            lock(&self.disk).modify(|file| file.flip(offset, bit_mask));
        }
        flip_count
    }

    /// Locks the disk, unless the process of this handle has ended.
    fn lock_disk(&self) -> Result<MutexGuard<'_, BusyDisk<CachedFile>>, io::Error> {
        let disk = lock(&self.disk);
        if disk.ended_process_count == self.ended_processes_at_attach {
            return Ok(disk);
        }
        Err(io::Error::other("the process has ended"))
    }

    /// Passes a command to the disk, unless the disk is full. A write to a hole takes the space of free pages first.
    fn submit(&self, command: Command) -> Result<(), io::Error> {
        let mut disk = self.lock_disk()?;
        if disk.disk_faults.is_full {
            return Err(io::ErrorKind::StorageFull.into());
        }
        if let Command::Write { offset, data } = &command {
            let hole_bytes = disk.current().seen().bytes_to_allocate(*offset..offset + data.len());
            let mut reuse = lock(&self.page_reuse);
            let remapped_bytes = hole_bytes.min(reuse.reusable_bytes);
            self.folder.allocate_for_device(hole_bytes - remapped_bytes)?;
            reuse.reusable_bytes -= remapped_bytes;
            reuse.remapped_bytes += remapped_bytes;
        }
        lock(&self.file_changes_before_command).push(self.folder.pending());
        disk.push(command);
        Ok(())
    }

    /// Returns the offset at which a write ends up. A misdirected write stays inside the file, as on a real disk.
    fn actual_offset(&self, offset: usize, length: usize) -> usize {
        let mut disk = lock(&self.disk);
        // The number of pages at which a write of this length can begin and still end inside the file.
        let start_page_count = disk.current().seen().len().saturating_sub(length) / PAGE_BYTES;
        if start_page_count == 0 {
            return offset;
        }
        let Some(shift_pages) = disk.disk_faults.misdirects_by.take() else { return offset };
        let wrong_page = (offset / PAGE_BYTES + to_usize(shift_pages)) % start_page_count;
        wrong_page * PAGE_BYTES
    }
}

#[cfg(feature = "redb")]
impl StorageBackend for Device {
    fn len(&self) -> Result<u64, io::Error> {
        Ok(to_u64(self.lock_disk()?.current().seen().len()))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), io::Error> {
        let disk = self.lock_disk()?;
        if disk.disk_faults.is_unreadable {
            return Err(io::Error::other("the medium cannot be read"));
        }
        let start = usize::try_from(offset).map_err(io::Error::other)?;
        let is_within_file = disk.current().seen().read(start, out);
        if is_within_file { Ok(()) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
    }

    fn set_len(&self, length: u64) -> Result<(), io::Error> {
        self.submit(Command::SetLength(usize::try_from(length).map_err(io::Error::other)?))?;
        self.update_usage();
        Ok(())
    }

    fn sync_data(&self) -> Result<(), io::Error> {
        let mut disk = self.lock_disk()?;
        lock(&self.file_changes_before_command).push(self.folder.pending());
        if disk.disk_faults.fails_next_sync {
            disk.disk_faults.fails_next_sync = false;
            let drops_pages = disk.disk_faults.drops_pages;
            disk.push(Command::FailedSync { drops_pages });
            return Err(io::Error::other("the sync failed"));
        }
        disk.push(Command::Sync);
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), io::Error> {
        let offset = self.actual_offset(usize::try_from(offset).map_err(io::Error::other)?, data.len());
        self.submit(Command::Write { offset, data: Bytes::copy_from_slice(data) })
    }
}

impl fmt::Debug for Device {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Device")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rivven_cluster::rng::Seed;

    fn write(device: &Device, block: u64, fill: u8) {
        StorageBackend::write(device, block * 4096, &[fill; PAGE_BYTES]).unwrap();
    }

    fn read(device: &Device, block: u64) -> u8 {
        let mut out = [0; PAGE_BYTES];
        device.read(block * 4096, &mut out).map_or(0, |()| out[0])
    }

    #[test]
    fn power_loss_preserves_durable_writes_and_may_drop_others() {
        let mut lost = 0;
        let mut kept = 0;
        for seed in 0..100 {
            let device = Device::default();
            write(&device, 0, 1);
            device.sync_data().unwrap();
            device.settle();
            write(&device, 1, 2);
            assert_eq!(read(&device, 1), 2, "a process sees what it wrote");
            device.cut(CrashMode::Torn, &mut Seed::new(seed).stream("power", 0));
            assert!(StorageBackend::write(&device, 0, &[9]).is_err(), "a dead process writes nothing");
            let device = device.attach();
            assert_eq!(read(&device, 0), 1);
            if read(&device, 1) == 2 { kept += 1 } else { lost += 1 }
        }
        assert!(lost > 10 && kept > 10, "lost {lost}, kept {kept}");
    }

    #[test]
    fn sync_that_reached_the_device_protects_earlier_writes() {
        for seed in 0..100 {
            let device = Device::default();
            write(&device, 0, 1);
            device.sync_data().unwrap();
            write(&device, 1, 2);
            device.sync_data().unwrap();
            device.cut(CrashMode::Torn, &mut Seed::new(seed).stream("power", 0));
            assert!(StorageBackend::write(&device, 0, &[9]).is_err(), "a dead process writes nothing");
            let device = device.attach();
            let first = read(&device, 0) == 1;
            let second = read(&device, 1) == 2;
            assert!(first || !second, "the second block was written after a sync of the first");
        }
    }

    #[test]
    fn failed_sync_drops_pending_writes_and_is_reported_once() {
        let device = Device::default();
        write(&device, 0, 1);
        device.sync_data().unwrap();
        device.set_disk_faults(DiskFaults { fails_next_sync: true, ..DiskFaults::default() });
        write(&device, 1, 2);
        assert!(device.sync_data().is_err());
        assert!(device.sync_data().is_ok(), "the next one lies");
        device.settle();
        device.cut(CrashMode::Lost, &mut Seed::new(1).stream("power", 0));
        let device = device.attach();
        assert_eq!((read(&device, 0), read(&device, 1)), (1, 0));
    }

    #[test]
    fn reclaimed_space_is_reused_once_before_the_disk_fills() {
        let page = to_u64(PAGE_BYTES);
        let device = Device::default();
        device.set_capacity(2 * page);
        write(&device, 0, 1);
        write(&device, 1, 1);
        assert_eq!(device.mark_unused_space_reusable(page).unwrap(), page);
        write(&device, 2, 1);
        assert!(StorageBackend::write(&device, 3 * page, &[1]).is_err());
        assert_eq!(device.mark_unused_space_reusable(2 * page).unwrap(), 0);
        assert_eq!(
            device.mark_unused_space_reusable(3 * page).unwrap_err().kind(),
            io::ErrorKind::StorageFull
        );
    }

    #[test]
    fn disk_faults_appear_as_errors_or_corrupt_data() {
        let device = Device::default();
        for block in 0..4 {
            write(&device, block, 1);
        }
        device.sync_data().unwrap();
        device.settle();
        device.set_disk_faults(DiskFaults { misdirects_by: Some(1), ..DiskFaults::default() });
        write(&device, 0, 9);
        assert_eq!((read(&device, 0), read(&device, 1)), (1, 9));
        device.set_disk_faults(DiskFaults { is_full: true, is_unreadable: true, ..DiskFaults::default() });
        assert!(StorageBackend::write(&device, 0, &[9]).is_err());
        assert!(device.read(0, &mut [0]).is_err());
        let before = device.image();
        assert!(device.rot(&mut Seed::new(1).stream("rot", 0)) > 0);
        assert_ne!(before, device.image());
    }
}
