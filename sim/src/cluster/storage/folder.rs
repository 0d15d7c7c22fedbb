//! A directory on a simulated disk, for stores that use plain files.
//!
//! Unsynced writes stay in the [page cache](crate::cluster::storage::page_cache) when a process ends. A power loss may lose,
//! keep or tear them. Until the directory is synced, a power loss may also undo the creation, renaming or removal of a
//! file, together with all later such operations, as on a journaling file system. The directory itself may be lost,
//! with everything in it, until its parent is synced.

use std::collections::BTreeSet;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use rivven_cluster::driver::{FileBytes, Folder};
use rivven_cluster::primitives::{lock, to_u64, to_usize};
use rivven_cluster::rng::Stream;
use rivven_cluster::sorted_map::SortedMap;

use crate::cluster::storage::busy_disk::{BusyDisk, DiskFaults, DiskState, Loss};
use crate::cluster::storage::content::Content;
use crate::cluster::storage::page_cache::{CachedFile, SECTOR_BYTES};
use crate::kit::faults::CrashMode;
use crate::kit::runtime::choice::below;

/// Prefix of the file name of a segment. The number of the segment follows, in hexadecimal.
const SEGMENT_PREFIX: &str = "log-";

/// The `errno` of a read from a bad sector.
const EIO: i32 = 5;

/// Number of bytes that [`SimFolder::corrupt`] inverts, which is more than a checksum corrects.
pub(crate) const CORRUPTED_BYTES: usize = 3;

/// The folder of one node. It outlives the processes of the node; each new process attaches to it.
#[derive(Clone, Default)]
pub struct SimFolder {
    disk: Arc<Mutex<BusyDisk<FolderState>>>,
    /// Number of processes that had ended when this process attached. The handle is dead once another one has ended.
    ended_processes_at_attach: u64,
    space: Arc<Mutex<Space>>,
}

/// The space on the disk of a folder.
#[derive(Default)]
struct Space {
    /// Bytes that all files may have together, if there is a limit.
    capacity: Option<usize>,
    /// Whether a write has failed because of that limit.
    has_run_out: bool,
    /// Bytes of a block device on the same disk.
    device_bytes: usize,
}

impl Space {
    /// Returns the space that neither the files nor the block device take, or `None` if there is no limit.
    fn free_bytes(&self, state: &FolderState) -> Option<usize> {
        self.capacity.map(|capacity| capacity.saturating_sub(state.used_bytes() + self.device_bytes))
    }

    /// Fails, and sets `has_run_out`, unless `extra_bytes` fit on the disk.
    fn check_room_for(&mut self, state: &FolderState, extra_bytes: usize) -> io::Result<()> {
        if extra_bytes > 0 && self.free_bytes(state).is_some_and(|free| free < extra_bytes) {
            self.has_run_out = true;
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }
}

/// File names, with the ID of each file.
type Names = SortedMap<String, u64>;

/// The files of a folder, on the disk and in memory.
#[derive(Clone, Debug, Default)]
pub struct FolderState {
    /// Whether the entry of the folder in its parent directory is durable.
    is_folder_durable: bool,
    /// Names as processes see them.
    visible_names: Arc<Names>,
    /// Names that survive a power loss.
    durable_names: Arc<Names>,
    /// Changes of names since the last sync of the folder.
    unsynced_name_changes: Vec<NameChange>,
    /// The files by their IDs, which are like inode numbers.
    files: SortedMap<u64, CachedFile>,
    /// Highest ID of a file so far.
    last_file_id: u64,
    /// The files that open handles keep alive after an unlink. A file appears once for each such handle.
    pinned_file_ids: Vec<u64>,
    /// The bytes of the last write, which bit rot hits more often than others.
    last_write: Extent,
}

/// A range of bytes in a file.
#[derive(Clone, Copy, Debug, Default)]
struct Extent {
    file_id: u64,
    offset: usize,
    length: usize,
}

#[derive(Clone, Debug)]
enum NameChange {
    Create {
        name: String,
        file_id: u64,
    },
    Rename {
        from: String,
        to: String,
    },
    /// Replaces the prefix `from` by `to` in all names that begin with it.
    RenamePrefix {
        from: String,
        to: String,
    },
    Remove(String),
}

/// A change that a process makes to a folder. The wrapper keeps the kinds of operations private.
#[derive(Clone, Debug)]
pub struct Change(Operation);

#[derive(Clone, Debug)]
enum Operation {
    Name(NameChange),
    /// Syncs the folder, which makes the names of its files durable.
    SyncNames,
    /// Syncs the parent of the folder, which makes the folder itself durable.
    SyncParent,
    Write {
        file_id: u64,
        offset: usize,
        bytes: Bytes,
    },
    SetLength {
        file_id: u64,
        length: usize,
    },
    SyncFile {
        file_id: u64,
    },
    FailedSync {
        file_id: u64,
        drops_pages: bool,
    },
}

/// The durable contents of a folder.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Image {
    names: Names,
    files: SortedMap<u64, Content>,
}

/// An open file.
pub struct SimFile {
    folder: SimFolder,
    file_id: u64,
    /// Whether this handle keeps the content even after the file is unlinked.
    is_pinned: bool,
}

impl SimFolder {
    /// Attaches a new process to the folder.
    pub fn attach(&self) -> SimFolder {
        let ended_processes_at_attach = lock(&self.disk).ended_process_count;
        SimFolder { ended_processes_at_attach, ..self.clone() }
    }

    /// Returns `true` until the process of this handle ends.
    pub fn is_attached(&self) -> bool {
        lock(&self.disk).ended_process_count == self.ended_processes_at_attach
    }

    /// Completes all pending changes. A power loss can still drop those that are not synced.
    pub fn settle(&self) {
        lock(&self.disk).settle();
    }

    /// Returns the number of pending changes: those since the last [`settle`](Self::settle).
    pub fn pending(&self) -> usize {
        lock(&self.disk).pending_commands().len()
    }

    /// Checks whether a [pending](Self::pending) change creates, renames or removes a file.
    pub fn is_renaming(&self) -> bool {
        lock(&self.disk).pending_commands().iter().any(|change| matches!(change, Change(Operation::Name(_))))
    }

    /// Simulates a crash after a random prefix of the pending changes. Returns what was lost.
    ///
    /// Call it before the process is dropped, so that writes from its destructors do not reach the disk.
    pub fn cut(&self, crash_mode: CrashMode, rng: &mut Stream) -> Loss {
        let pending_count = self.pending();
        let done_count = below(rng, pending_count + 1);
        self.cut_after(done_count, crash_mode, rng)
    }

    /// Simulates a crash after the first `done_count` pending changes. Returns what was lost.
    pub fn cut_after(&self, done_count: usize, crash_mode: CrashMode, rng: &mut Stream) -> Loss {
        lock(&self.disk).crash_after(done_count, crash_mode, rng)
    }

    /// Returns the durable contents.
    pub fn image(&self) -> Image {
        lock(&self.disk).without_pending_commands().image()
    }

    /// Creates a disk with these contents.
    pub fn of(image: Image) -> SimFolder {
        SimFolder {
            disk: Arc::new(Mutex::new(BusyDisk::new(FolderState::from_image(image)))),
            ..SimFolder::default()
        }
    }

    /// Creates a disk with the files that a process would find now, synced or not.
    pub(crate) fn duplicate(&self) -> SimFolder {
        let state = lock(&self.disk).current().clone();
        SimFolder { disk: Arc::new(Mutex::new(BusyDisk::new(state))), ..SimFolder::default() }
    }

    /// Creates an empty folder that no power loss removes.
    pub(super) fn empty_and_durable() -> SimFolder {
        let folder = SimFolder::default();
        folder.make_folder_durable();
        folder
    }

    pub(super) fn evict_cache(&self) {
        lock(&self.disk).modify(DiskState::evict);
    }

    pub(super) fn make_folder_durable(&self) {
        lock(&self.disk).modify(|state| state.is_folder_durable = true);
    }

    /// Replaces the contents.
    pub fn replace(&self, image: Image) {
        lock(&self.disk).replace(FolderState::from_image(image));
    }

    /// Returns the current faults of the disk. A fault that hits once clears itself.
    pub fn disk_faults(&self) -> DiskFaults {
        lock(&self.disk).disk_faults
    }

    /// Sets the faults of the disk.
    pub fn set_disk_faults(&self, disk_faults: DiskFaults) {
        lock(&self.disk).disk_faults = disk_faults;
    }

    /// Simulates bit rot at a few random bytes: each gets a flipped bit, or its sector becomes unreadable for good.
    ///
    /// Returns the number of attempts, including those that hit an empty file.
    pub fn rot(&self, rng: &mut Stream) -> u64 {
        let image = self.image();
        let file_ids: Vec<u64> = image.names.values().copied().collect();
        let last_write = lock(&self.disk).without_pending_commands().last_write;
        // Damage to the last write looks like a write that was never finished.
        let hits_last_write = file_ids.contains(&last_write.file_id) && rng.chance(1, 3);
        let damage_count = rng.between(1, 5);
        for _ in 0..damage_count {
            let file_id = if hits_last_write {
                last_write.file_id
            } else {
                // `below` needs a positive bound, even for an empty folder, which has nothing to damage.
                let file_index = below(rng, file_ids.len().max(1));
                let Some(&file_id) = file_ids.get(file_index) else { return 0 };
                file_id
            };
            let Some(content) = image.files.get(&file_id) else { continue };
            if content.is_empty() {
                continue;
            }
            // The used part of a file, which is at least its first byte, is hit more often than the zeros after it.
            let last_nonzero_offset = (0..content.len()).rfind(|offset| content[*offset] != 0);
            let used_length = last_nonzero_offset.unwrap_or(0) + 1;
            let target_length = if rng.chance(3, 4) { used_length } else { content.len() };
            let offset = if hits_last_write {
                last_write.offset + below(rng, last_write.length.max(1))
            } else {
                below(rng, target_length)
            };
            // Half of the draws select one of the 8 bits of the byte. The other half make the sector unreadable.
            let bit_index = rng.below(16);
            let flips_bit = bit_index < 8;
            lock(&self.disk).modify(|state| {
                let file = state.cached_file_mut(file_id);
                if flips_bit { file.flip(offset, 1 << bit_index) } else { file.lose_sector(offset) }
            });
        }
        damage_count
    }

    /// Finds the newest copy of `payload` in the log, and returns the name of its segment and its offset there. Returns
    /// `None` if that copy is in one of the last `spared_segment_count` segments.
    ///
    /// Older copies are ignored: they belong to other writes, which were truncated or moved.
    pub(crate) fn locate_in_log(
        &self,
        payload: &[u8],
        spared_segment_count: usize,
    ) -> Option<(String, usize)> {
        let image = self.image();
        let segments = image.names.iter().filter(|(name, _)| name.starts_with(SEGMENT_PREFIX));
        for (newer_segment_count, (name, file_id)) in segments.rev().enumerate() {
            let Some(content) = image.files.get(file_id) else { continue };
            let bytes = content.to_bytes();
            // `windows` panics for a length of 0.
            let newest_offset = bytes.windows(payload.len().max(1)).rposition(|window| window == payload);
            if let Some(offset) = newest_offset {
                return if newer_segment_count < spared_segment_count {
                    None
                } else {
                    Some((name.clone(), offset))
                };
            }
        }
        None
    }

    /// Inverts [`CORRUPTED_BYTES`] bytes of a file, if it exists.
    ///
    /// After an unsynced rename, this damages the file that has the name durably, not the one that a process sees.
    pub(crate) fn corrupt(&self, name: &str, offset: usize) {
        lock(&self.disk).modify(|state| {
            if let Some(file_id) = state.durable_names.get(name).or(state.visible_names.get(name)).copied() {
                for byte_offset in offset..offset + CORRUPTED_BYTES {
                    state.cached_file_mut(file_id).flip(byte_offset, 0xff);
                }
            }
        });
    }

    /// Makes the sector with this byte of a file unreadable, if the file exists.
    pub(crate) fn make_sector_unreadable(&self, name: &str, offset: usize) {
        lock(&self.disk).modify(|state| {
            if let Some(file_id) = state.visible_names.get(name).copied() {
                state.cached_file_mut(file_id).lose_sector(offset);
            }
        });
    }

    /// Returns the durable content of a file.
    pub(crate) fn durable_content(&self, name: &str) -> Option<Bytes> {
        let image = self.image();
        let file_id = image.names.get(name)?;
        image.files.get(file_id).map(Content::to_bytes)
    }

    /// Replaces the prefix `from` of all names by `to`, in one atomic change.
    pub(crate) fn rename_prefix(&self, from: &str, to: &str) -> io::Result<()> {
        self.submit(Operation::Name(NameChange::RenamePrefix { from: from.to_owned(), to: to.to_owned() }))
    }

    /// Checks whether a file exists.
    pub(crate) fn has_file(&self, name: &str) -> bool {
        lock(&self.disk).current().visible_names.contains_key(name)
    }

    /// Lets the files grow by only `free_bytes` from now on. `None` lifts the limit. Deleting a file frees space.
    pub(crate) fn limit_free_space(&self, free_bytes: Option<u64>) {
        // A limit that does not fit into a `usize` is no limit.
        let free_bytes = free_bytes.and_then(|free_bytes| usize::try_from(free_bytes).ok());
        lock(&self.space).capacity =
            free_bytes.map(|free_bytes| lock(&self.disk).current().used_bytes() + free_bytes);
    }

    /// Lifts the [`limit_free_space`](Self::limit_free_space) for one action.
    pub(crate) fn without_space_limit<T>(&self, action: impl FnOnce() -> T) -> T {
        let capacity = lock(&self.space).capacity.take();
        let result = action();
        lock(&self.space).capacity = capacity;
        result
    }

    /// Returns the number of the newest log segment, which receives the writes.
    pub(crate) fn current_segment(&self) -> Option<u64> {
        let segment_number = |name: &String| u64::from_str_radix(name.strip_prefix(SEGMENT_PREFIX)?, 16).ok();
        lock(&self.disk).current().visible_names.keys().rev().find_map(segment_number)
    }

    /// Limits the bytes of the files and the block device together.
    pub(super) fn set_capacity(&self, bytes: usize) {
        lock(&self.space).capacity = Some(bytes);
    }

    /// Takes space for the block device on the same disk.
    pub(super) fn allocate_for_device(&self, bytes: usize) -> io::Result<()> {
        let disk = lock(&self.disk);
        let mut space = lock(&self.space);
        space.check_room_for(disk.current(), bytes)?;
        space.device_bytes += bytes;
        Ok(())
    }

    pub(super) fn set_device_bytes(&self, bytes: usize) {
        lock(&self.space).device_bytes = bytes;
    }

    /// Checks whether a write has failed for lack of space.
    pub(crate) fn has_run_out_of_space(&self) -> bool {
        lock(&self.space).has_run_out
    }

    /// Resets [`has_run_out_of_space`](Self::has_run_out_of_space).
    pub(crate) fn clear_out_of_space(&self) {
        lock(&self.space).has_run_out = false;
    }

    /// Locks the disk, unless the process of this handle has ended.
    fn lock_disk(&self) -> io::Result<MutexGuard<'_, BusyDisk<FolderState>>> {
        let disk = lock(&self.disk);
        if disk.ended_process_count == self.ended_processes_at_attach {
            Ok(disk)
        } else {
            Err(io::Error::other("the process has ended"))
        }
    }

    fn lock_readable_disk(&self) -> io::Result<MutexGuard<'_, BusyDisk<FolderState>>> {
        let disk = self.lock_disk()?;
        if disk.disk_faults.is_unreadable {
            Err(io::Error::other("the disk cannot be read"))
        } else {
            Ok(disk)
        }
    }

    /// Passes an operation to the disk, unless the disk is full. A fault may misdirect a write.
    fn submit(&self, mut operation: Operation) -> io::Result<()> {
        let mut disk = self.lock_disk()?;
        if disk.disk_faults.is_full {
            return Err(io::ErrorKind::StorageFull.into());
        }
        if let Operation::Write { file_id, offset, bytes } = &operation {
            let extra_bytes = (offset + bytes.len()).saturating_sub(disk.current().file_length(*file_id));
            lock(&self.space).check_room_for(disk.current(), extra_bytes)?;
        }
        if let Operation::Write { file_id, offset, .. } = &mut operation
            && let Some(shift_sectors) = disk.disk_faults.misdirects_by
        {
            let file_length = disk.current().file_length(*file_id);
            let shifted_offset = *offset + to_usize(shift_sectors) * SECTOR_BYTES;
            // The offset wraps around at the end of the file.
            *offset = if file_length == 0 { 0 } else { shifted_offset % file_length };
            disk.disk_faults.misdirects_by = None;
        }
        disk.push(Change(operation));
        Ok(())
    }

    /// Passes `sync` to the disk. If a fault fails it, passes the operation that `on_failure` returns instead, if any.
    fn sync_or_fail(
        &self,
        sync: Operation,
        on_failure: impl FnOnce(DiskFaults) -> Option<Operation>,
    ) -> io::Result<()> {
        let mut disk = self.lock_disk()?;
        if disk.disk_faults.fails_next_sync {
            disk.disk_faults.fails_next_sync = false;
            if let Some(operation) = on_failure(disk.disk_faults) {
                disk.push(Change(operation));
            }
            return Err(io::Error::other("the sync failed"));
        }
        disk.push(Change(sync));
        Ok(())
    }
}

impl Image {
    /// Returns the name and the contents of each file.
    pub(crate) fn to_files(&self) -> Vec<(String, Vec<u8>)> {
        let mut files = Vec::new();
        for (name, file_id) in &self.names {
            if let Some(content) = self.files.get(file_id) {
                files.push((name.clone(), content.to_bytes().into()));
            }
        }
        files
    }

    /// Creates an image of these files.
    pub(crate) fn from_files(files: Vec<(String, Vec<u8>)>) -> Image {
        let mut image = Image::default();
        for (file_id, (name, bytes)) in (1..).zip(files) {
            image.names.insert(name, file_id);
            image.files.insert(file_id, bytes.into());
        }
        image
    }

    /// Returns `true` if there are no files.
    pub fn is_empty(&self) -> bool {
        self.names.is_empty()
    }
}

impl FolderState {
    fn from_image(image: Image) -> FolderState {
        let Image { names, files } = image;
        FolderState {
            // An empty image stands for a folder that does not exist yet.
            is_folder_durable: !names.is_empty(),
            visible_names: Arc::new(names.clone()),
            durable_names: Arc::new(names),
            unsynced_name_changes: Vec::new(),
            pinned_file_ids: Vec::new(),
            last_file_id: files.keys().last().copied().unwrap_or(0),
            files: files.into_iter().map(|(file_id, content)| (file_id, CachedFile::of(content))).collect(),
            last_write: Extent::default(),
        }
    }

    fn image(&self) -> Image {
        let mut files = SortedMap::new();
        for file_id in self.durable_names.values() {
            if let Some(file) = self.files.get(file_id) {
                files.insert(*file_id, file.disk().clone());
            }
        }
        Image { names: Names::clone(&self.durable_names), files }
    }

    /// Returns the visible length of a file, or 0 if it no longer exists.
    fn file_length(&self, file_id: u64) -> usize {
        self.files.get(&file_id).map_or(0, |file| file.seen().len())
    }

    /// Returns the total length of all files that have a name.
    fn used_bytes(&self) -> usize {
        self.visible_names.values().map(|file_id| self.file_length(*file_id)).sum()
    }

    fn cached_file_mut(&mut self, file_id: u64) -> &mut CachedFile {
        self.files.entry(file_id).or_default()
    }
}

fn apply_name_change(names: &mut Arc<Names>, change: &NameChange) {
    let names = Arc::make_mut(names);
    match change {
        NameChange::Create { name, file_id } => {
            names.insert(name.clone(), *file_id);
        }
        NameChange::Rename { from, to } => {
            if let Some(file_id) = names.remove(from) {
                names.insert(to.clone(), file_id);
            }
        }
        NameChange::RenamePrefix { from, to } => {
            let old_names: Vec<String> =
                names.keys().filter(|name| name.starts_with(from)).cloned().collect();
            for name in old_names {
                if let Some(file_id) = names.remove(&name) {
                    names.insert(name.replacen(from, to, 1), file_id);
                }
            }
        }
        NameChange::Remove(name) => {
            names.remove(name);
        }
    }
}

impl DiskState for FolderState {
    type Command = Change;

    fn apply(&mut self, Change(operation): &Change) {
        match operation {
            Operation::Name(change) => {
                if let NameChange::Create { file_id, .. } = change {
                    self.last_file_id = *file_id;
                    self.files.insert(*file_id, CachedFile::default());
                }
                apply_name_change(&mut self.visible_names, change);
                self.unsynced_name_changes.push(change.clone());
            }
            Operation::SyncNames => {
                for change in self.unsynced_name_changes.drain(..) {
                    apply_name_change(&mut self.durable_names, &change);
                }
                let live_file_ids =
                    BTreeSet::from_iter(self.visible_names.values().chain(&self.pinned_file_ids).copied());
                self.files.retain(|file_id, _| live_file_ids.contains(file_id));
            }
            Operation::SyncParent => self.is_folder_durable = true,
            Operation::Write { file_id, offset, bytes } => {
                self.last_write = Extent { file_id: *file_id, offset: *offset, length: bytes.len() };
                self.cached_file_mut(*file_id).write(*offset, bytes);
            }
            Operation::SetLength { file_id, length } => self.cached_file_mut(*file_id).set_length(*length),
            Operation::SyncFile { file_id } => self.cached_file_mut(*file_id).sync(),
            Operation::FailedSync { file_id, drops_pages } => {
                self.cached_file_mut(*file_id).fail_sync(*drops_pages)
            }
        }
    }

    fn apply_partially(&mut self, Change(operation): &Change, rng: &mut Stream) {
        if let Operation::Write { file_id, offset, bytes } = operation {
            self.cached_file_mut(*file_id).write_some(*offset, bytes, rng);
        }
    }

    fn sector_count(Change(operation): &Change) -> u64 {
        match operation {
            Operation::Write { bytes, .. } => to_u64(bytes.len().div_ceil(SECTOR_BYTES)),
            Operation::Name(_)
            | Operation::SyncNames
            | Operation::SyncParent
            | Operation::SetLength { .. }
            | Operation::SyncFile { .. }
            | Operation::FailedSync { .. } => 0,
        }
    }

    fn evict(&mut self) {
        for cached_file in self.files.values_mut() {
            cached_file.evict();
        }
    }

    fn lose_power(&mut self, crash_mode: CrashMode, rng: &mut Stream) -> Loss {
        // The other kinds of power loss keep a random part of what is not synced.
        let loses_all_unsynced = crash_mode == CrashMode::Lost;
        let keeps_folder_by_chance = rng.chance(1, 2);
        let keeps_folder = self.is_folder_durable || (keeps_folder_by_chance && !loses_all_unsynced);
        if !keeps_folder {
            *self = FolderState { last_file_id: self.last_file_id, ..FolderState::default() };
            return Loss::default();
        }
        let kept_count =
            if loses_all_unsynced { 0 } else { below(rng, self.unsynced_name_changes.len() + 1) };
        for change in &self.unsynced_name_changes[..kept_count] {
            apply_name_change(&mut self.durable_names, change);
        }
        self.unsynced_name_changes.clear();
        let mut loss = Loss::default();
        for file in self.files.values_mut() {
            loss += file.lose_power(crash_mode, rng);
        }
        let named_file_ids: Vec<u64> = self.durable_names.values().copied().collect();
        self.files.retain(|file_id, _| named_file_ids.contains(file_id));
        self.visible_names = Arc::clone(&self.durable_names);
        loss
    }
}

impl Folder for SimFolder {
    type File = SimFile;

    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.lock_readable_disk()?.current().visible_names.keys().cloned().collect())
    }

    fn open(&self, name: &str) -> io::Result<SimFile> {
        let file_id = self.lock_readable_disk()?.current().visible_names.get(name).copied();
        let file_id = file_id.ok_or(io::ErrorKind::NotFound)?;
        Ok(SimFile { folder: self.clone(), file_id, is_pinned: false })
    }

    fn create(&self, name: &str) -> io::Result<SimFile> {
        let file_id = self.lock_disk()?.current().last_file_id + 1;
        self.submit(Operation::Name(NameChange::Create { name: name.to_owned(), file_id }))?;
        Ok(SimFile { folder: self.clone(), file_id, is_pinned: false })
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.submit(Operation::Name(NameChange::Rename { from: from.to_owned(), to: to.to_owned() }))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.submit(Operation::Name(NameChange::Remove(name.to_owned())))
    }

    fn sync(&self) -> io::Result<()> {
        // A failure changes nothing: the file system keeps the unsynced names, so a later sync can succeed.
        self.sync_or_fail(Operation::SyncNames, |_| None)
    }

    /// Syncs the folder's own entry in its parent directory.
    fn sync_name(&self) -> io::Result<()> {
        self.sync_or_fail(Operation::SyncParent, |_| None)
    }

    fn free_bytes(&self) -> Option<u64> {
        let disk = lock(&self.disk);
        // A disk without a limit reports the largest value, because `None` would mean that the space is unknown.
        Some(lock(&self.space).free_bytes(disk.current()).map_or(u64::MAX, to_u64))
    }

    /// Describes the folder in error messages.
    fn place(&self) -> String {
        "the simulated folder".to_owned()
    }

    fn share(&self) -> SimFolder {
        self.clone()
    }
}

impl SimFile {
    /// Keeps the content while this handle exists, even if the file is removed or replaced.
    pub(crate) fn keep_after_unlink(mut self) -> SimFile {
        lock(&self.folder.disk).modify(|state| state.pinned_file_ids.push(self.file_id));
        self.is_pinned = true;
        self
    }

    /// Truncates the file, or extends it with zeros.
    ///
    /// # Errors
    ///
    /// The fault of the disk.
    pub fn set_length(&mut self, length: u64) -> io::Result<()> {
        self.folder.submit(Operation::SetLength { file_id: self.file_id, length: to_usize(length) })
    }
}

impl Drop for SimFile {
    fn drop(&mut self) {
        if self.is_pinned {
            lock(&self.folder.disk).modify(|state| {
                if let Some(position) =
                    state.pinned_file_ids.iter().position(|file_id| *file_id == self.file_id)
                {
                    state.pinned_file_ids.swap_remove(position);
                }
            });
        }
    }
}

impl FileBytes for SimFile {
    fn length(&self) -> io::Result<u64> {
        let disk = self.folder.lock_disk()?;
        let length = disk.current().file_length(self.file_id);
        Ok(to_u64(length))
    }

    fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let disk = self.folder.lock_readable_disk()?;
        let start = to_usize(offset);
        let Some(file) = disk.current().files.get(&self.file_id) else {
            // The file was unlinked and has lost its content, so it reads as empty.
            return if buffer.is_empty() { Ok(()) } else { Err(io::ErrorKind::UnexpectedEof.into()) };
        };
        if !file.is_readable(start, buffer.len()) {
            return Err(io::Error::from_raw_os_error(EIO));
        }
        let is_within_file = file.seen().read(start, buffer);
        if is_within_file { Ok(()) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
    }

    fn write(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let offset = to_usize(offset);
        self.folder.submit(Operation::Write {
            file_id: self.file_id,
            offset,
            bytes: Bytes::copy_from_slice(bytes),
        })
    }

    fn sync(&mut self) -> io::Result<()> {
        let file_id = self.file_id;
        self.folder.sync_or_fail(Operation::SyncFile { file_id }, |disk_faults| {
            Some(Operation::FailedSync { file_id, drops_pages: disk_faults.drops_pages })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rivven_cluster::rng::Seed;

    #[test]
    fn synced_data_survives_and_unsynced_data_may_be_lost() {
        let mut outcomes = BTreeSet::new();
        for number in 0..40 {
            let folder = SimFolder::default().attach();
            let mut file = folder.create("kept").unwrap();
            file.write(0, b"synced").unwrap();
            file.sync().unwrap();
            folder.sync().unwrap();
            folder.sync_name().unwrap();
            file.write(0, b"newer!").unwrap();
            folder.create("new").unwrap();
            let mut rng = Seed::new(number).stream("fate", 0);
            folder.cut_after(folder.pending(), CrashMode::Torn, &mut rng);
            assert!(file.write(0, b"late").is_err(), "the process has ended");
            let after = folder.attach();
            let mut content = [0; 6];
            after.open("kept").unwrap().read(0, &mut content).unwrap();
            outcomes.insert((content, after.open("new").is_ok()));
        }
        let contents: Vec<_> = outcomes.iter().map(|(content, _)| content).collect();
        assert!(contents.iter().all(|content| [b"synced", b"newer!"].contains(content)));
        assert_eq!(outcomes.len(), 4, "everything that may happen does");
    }

    /// The cluster has everything that a bad sector held. If the node refused to start, nothing could bring it back.
    #[test]
    fn log_with_an_unreadable_sector_is_quarantined() {
        use rivven_cluster::driver::{Owner, SegmentStorage, Storage as _, open_or_quarantine};
        use rivven_cluster::formation::FormationState;
        use rivven_cluster::id::NodeId;

        let owner = Owner { cluster: "demo".parse().unwrap(), node: NodeId::new(1).unwrap() };
        let disk = SimFolder::default();
        let open = |folder| SegmentStorage::open_sized(folder, &owner, 1, 32 * 1024);
        let mut store = open(disk.attach()).unwrap();
        store.write(&rivven_cluster::node::WriteBatch::default()).unwrap();
        drop(store);
        disk.settle();
        let file = *disk.image().names.iter().find(|(name, _)| name.starts_with("log-")).unwrap().1;
        lock(&disk.disk).modify(|files| files.cached_file_mut(file).lose_sector(4096));
        let (_, durable) = open_or_quarantine(&disk.attach(), open).unwrap();
        assert_eq!(durable.standing, FormationState::Damaged);
    }
}
