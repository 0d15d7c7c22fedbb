//! Spare files for future segments: preallocated files, and the recycled files of *released* segments, which the log no longer needs.
//!
//! Partition records can fill a disk, and even deleting them needs writes: the command that deletes a topic, the
//! changes to its logs, and a snapshot. [`RESERVED_FILES_MAX`] files are therefore off limits to partition records. Other data can
//! use them, and a snapshot that runs out of space deletes them.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, mpsc};

use super::folder::{BoxedFile, DynFolder};
use crate::base::primitives::{lock, to_u64, to_usize};

/// Number of the first segment of a new log.
pub(super) const FIRST_SEGMENT_NUMBER: u64 = 1;
/// Number of spare files that are reserved for data other than partition records. A log with fewer full segments reserves fewer.
pub(super) const RESERVED_FILES_MAX: usize = 2;
/// Minimum capacity of the pool of spare files. The files of released segments that exceed the capacity are removed.
const POOL_CAPACITY_MIN: usize = 6;
/// Files that the pool keeps besides those it expects to need: one for the next segment, and one because the demand varies.
const POOL_SLACK_FILES: usize = 2;
/// Unit in which large files are read and written in the background, in bytes.
///
/// Each written chunk is synced, so that the sync of a write batch never waits for more than one.
pub(super) const IO_CHUNK_BYTES: usize = 256 * 1024;
/// Advice when there is no space for a snapshot or for Raft entries.
pub(super) const DISK_FULL_ADVICE: &str =
    "the disk is full: free some space, or restart the node and delete keys or topics";

/// How a file of zeros is created.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum CreationMode {
    /// While a write batch waits for it. The file is synced once, at the end.
    Blocking,
    /// In the background. The file is synced after each [`IO_CHUNK_BYTES`].
    Background,
}

impl CreationMode {
    /// Returns the name of the file until it is complete.
    pub(super) fn temporary_name(self) -> &'static str {
        match self {
            CreationMode::Blocking => "new",
            CreationMode::Background => "new-in-advance",
        }
    }
}

/// A spare file.
#[derive(Clone, Debug)]
pub(super) struct Spare {
    pub(super) name: String,
    pub(super) length: u64,
}

/// All spare files. Clones share them, because snapshots are saved and files are created on other threads.
#[derive(Clone, Debug, Default)]
pub(super) struct Spares(Arc<Mutex<Pool>>);

#[derive(Debug, Default)]
struct Pool {
    files: Vec<Spare>,
    /// Number of segments that were begun between the last two snapshots.
    segments_per_snapshot: usize,
    /// Name of the file that was taken last. The file keeps this name until it is renamed to that of a segment, so no other
    /// file may be given the name.
    last_taken_name: Option<String>,
}

impl Pool {
    /// Returns whether the pool has enough files to last until the next snapshot releases segments.
    fn is_full(&self) -> bool {
        let needed_count = self.segments_per_snapshot + RESERVED_FILES_MAX + POOL_SLACK_FILES;
        self.files.len() >= needed_count.max(POOL_CAPACITY_MIN)
    }

    /// Returns a name for a new spare file that no other file has.
    fn unused_name(&self, current_segment_number: u64) -> String {
        let is_in_use = |name: &String| {
            self.last_taken_name.as_ref() == Some(name) || self.files.iter().any(|spare| spare.name == *name)
        };
        // Each file of the pool, and the one that was taken last, can occupy one name. So one more candidate is enough.
        let used_name_count_max = self.files.len() + 1;
        let mut candidates = (0..=used_name_count_max)
            .map(|suffix| format!("spare-after-{current_segment_number:016x}-{suffix}"));
        candidates.find(|name| !is_in_use(name)).expect("there is a name more than files")
    }
}

impl Spares {
    /// Creates the pool from the spare files among `file_names`, the listing of `folder`.
    pub(super) fn find(folder: &dyn DynFolder, file_names: &[String]) -> io::Result<Spares> {
        let mut pool = Pool::default();
        for name in file_names.iter().filter(|name| name.starts_with("spare-")) {
            let length = folder.open(name)?.length()?;
            pool.files.push(Spare { name: name.clone(), length });
        }
        Ok(Spares(Arc::new(Mutex::new(pool))))
    }

    fn lock(&self) -> MutexGuard<'_, Pool> {
        lock(&self.0)
    }

    pub(super) fn count(&self) -> usize {
        self.lock().files.len()
    }

    /// Records how many segments were begun between the last two snapshots.
    pub(super) fn set_segments_per_snapshot(&self, segment_count: u64) {
        self.lock().segments_per_snapshot = to_usize(segment_count);
    }

    /// Takes a spare file of at least `length_min` bytes.
    pub(super) fn take(&self, length_min: u64) -> Option<Spare> {
        let mut pool = self.lock();
        let position = pool.files.iter().rposition(|spare| spare.length >= length_min)?;
        let spare = pool.files.remove(position);
        pool.last_taken_name = Some(spare.name.clone());
        Some(spare)
    }

    /// Creates a spare file of `length` zeros, and discards it if the pool is full by then.
    ///
    /// `current_segment_number` becomes a part of the file's name.
    pub(super) fn create(
        &self,
        folder: &dyn DynFolder,
        mode: CreationMode,
        length: u64,
        current_segment_number: u64,
    ) -> io::Result<()> {
        create_zeroed(folder, mode, length)?;
        let temporary_name = mode.temporary_name();
        let mut pool = self.lock();
        if pool.is_full() {
            return folder.remove(temporary_name);
        }
        let name = pool.unused_name(current_segment_number);
        folder.rename(temporary_name, &name)?;
        pool.files.push(Spare { name, length });
        Ok(())
    }

    /// Keeps the file of a released segment as a spare, or removes it if there are enough.
    pub(super) fn recycle(&self, folder: &dyn DynFolder, segment_number: u64, length: u64) -> io::Result<()> {
        let mut pool = self.lock();
        let name = segment_name(segment_number);
        if pool.is_full() {
            return folder.remove(&name);
        }
        let spare_name = format!("spare-{segment_number:016x}");
        folder.rename(&name, &spare_name)?;
        pool.files.push(Spare { name: spare_name, length });
        Ok(())
    }

    /// Removes a spare file to free space for something else. Returns whether there was one.
    pub(super) fn remove_one(&self, folder: &dyn DynFolder) -> io::Result<bool> {
        let mut pool = self.lock();
        let Some(spare) = pool.files.pop() else { return Ok(false) };
        // The lock is held until the file is removed, so that no other file is given its name.
        folder.remove(&spare.name)?;
        drop(pool);
        folder.sync()?;
        Ok(true)
    }
}

/// Creates spare files in advance, while batches are written to the current segment.
///
/// Otherwise a batch waits until a file of zeros is written and synced, on all nodes at the same time.
pub(super) struct Preallocator {
    folder: Box<dyn DynFolder>,
    /// A channel without messages, which closes when the running job has ended and has dropped its handle to the directory.
    done_receiver: Option<mpsc::Receiver<()>>,
    /// Number of the segment that was the current one at the last call of `start`.
    started_for_segment: Option<u64>,
}

impl Preallocator {
    pub(super) fn new(folder: Box<dyn DynFolder>) -> Preallocator {
        Preallocator { folder, done_receiver: None, started_for_segment: None }
    }

    /// Returns whether `start` has not been called since this segment became the current one.
    pub(super) fn is_due(&self, current_segment_number: u64) -> bool {
        self.started_for_segment.is_none_or(|started_for| started_for < current_segment_number)
    }

    /// Starts a background job that creates files of `length` bytes, until there are more spares than `reserved_file_count`.
    pub(super) fn start(
        &mut self,
        spares: &Spares,
        length: u64,
        current_segment_number: u64,
        reserved_file_count: usize,
    ) {
        self.wait();
        self.started_for_segment = Some(current_segment_number);
        if spares.count() > reserved_file_count {
            return;
        }
        let (done_sender, done_receiver) = mpsc::channel::<()>();
        let folder = self.folder.clone_handle();
        let spares = spares.clone();
        self.done_receiver = Some(done_receiver);
        self.folder.run_in_background(Box::new(move || {
            while spares.count() <= reserved_file_count {
                if let Err(error) =
                    spares.create(&*folder, CreationMode::Background, length, current_segment_number)
                {
                    // The file is created again when a batch needs it, and the error is reported then.
                    tracing::debug!(%error, "cannot create the file of a segment in advance");
                    break;
                }
            }
            // The handle must be gone when `wait` returns.
            drop(folder);
            drop(done_sender);
        }));
    }

    /// Waits until the running job has ended.
    pub(super) fn wait(&mut self) {
        if let Some(done_receiver) = self.done_receiver.take() {
            self.folder.wait_for_jobs();
            let _ = done_receiver.recv();
        }
    }
}

/// Waits for the job, whose handle would keep the directory locked.
impl Drop for Preallocator {
    fn drop(&mut self) {
        self.wait();
    }
}

/// Creates a file of zeros under the temporary name of `mode`. That name is not durable yet.
///
/// If the disk is full, the file is removed again.
pub(super) fn create_zeroed(
    folder: &dyn DynFolder,
    mode: CreationMode,
    length: u64,
) -> io::Result<BoxedFile> {
    let result = write_zeros(folder, mode, length);
    // A full disk does not prevent a removal. So if the removal fails, the disk has another problem, which is reported instead.
    if result.as_ref().is_err_and(is_disk_full)
        && let Err(error) = folder.remove(mode.temporary_name())
        && error.kind() != io::ErrorKind::NotFound
    {
        return Err(removal_error(&error));
    }
    result
}

fn write_zeros(folder: &dyn DynFolder, mode: CreationMode, length: u64) -> io::Result<BoxedFile> {
    static ZEROS: [u8; 64 * 1024] = [0; 64 * 1024];
    let mut file = folder.create(mode.temporary_name())?;
    let mut written_bytes = 0;
    let mut unsynced_bytes = 0;
    while written_bytes < length {
        let write_length = to_usize(length - written_bytes).min(ZEROS.len());
        file.write(written_bytes, &ZEROS[..write_length])?;
        written_bytes += to_u64(write_length);
        unsynced_bytes += write_length;
        let is_chunk_sync_due = mode == CreationMode::Background && unsynced_bytes >= IO_CHUNK_BYTES;
        if written_bytes == length || is_chunk_sync_due {
            file.sync()?;
            unsynced_bytes = 0;
        }
    }
    Ok(file)
}

fn removal_error(error: &io::Error) -> io::Error {
    io::Error::other(format!("the disk is full, and a file cannot be removed: {error}"))
}

/// Returns whether the disk or the quota of the user is full.
pub(super) fn is_disk_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

pub(super) fn segment_name(number: u64) -> String {
    format!("log-{number:016x}")
}

/// Name prefix of the files that are in use, which have none. Quarantined files have the prefix `damaged.<n>.`.
pub(super) const LIVE_FILE_PREFIX: &str = "";

/// Suffix that turns the name of a segment into that of its [gap](super::gap).
///
/// Releases that know no gaps recognize such a name too, and quarantine the file with the rest of the store.
pub(super) const GAP_SUFFIX: &str = ".gap";

/// Returns the numbers of the segments and [gaps](super::gap) among these files, in ascending order.
pub(super) fn segment_numbers(file_names: &[String]) -> Vec<u64> {
    let mut numbers: Vec<u64> = file_names.iter().filter_map(|name| parse_segment_number(name)).collect();
    numbers.sort_unstable();
    // After a crash, a segment and its gap can both exist.
    numbers.dedup();
    numbers
}

/// Returns the number in the name of a segment or a gap, or `None` for any other file.
fn parse_segment_number(name: &str) -> Option<u64> {
    let hex_digits = name.strip_prefix("log-")?.trim_end_matches(GAP_SUFFIX);
    u64::from_str_radix(hex_digits, 16).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::folder::SystemFolder;

    /// A file can be created while the storage thread turns another one into a segment.
    #[test]
    fn a_new_file_does_not_replace_the_one_that_was_just_taken() {
        let folder = tempfile::tempdir().unwrap();
        let folder = SystemFolder::claim(folder.path()).unwrap();
        let spares = Spares::default();
        spares.create(&folder, CreationMode::Background, 100, 1).unwrap();
        let taken = spares.take(100).unwrap();
        folder.open(&taken.name).unwrap().write(0, b"the header").unwrap();
        spares.create(&folder, CreationMode::Background, 100, 1).unwrap();
        let mut begin = [0; 10];
        folder.open(&taken.name).unwrap().read(0, &mut begin).unwrap();
        assert_eq!(begin, *b"the header");
        assert_ne!(spares.take(100).unwrap().name, taken.name);
    }
}
