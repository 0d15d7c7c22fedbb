//! A simulated directory that injects thread switches, crashes and failed syncs at file system calls.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use rivven_cluster::driver::{FileBytes, Folder};
use rivven_cluster::primitives::lock;
use rivven_cluster::rng::Stream;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::cluster::storage::busy_disk::DiskFaults;
use crate::cluster::storage::folder::{SimFile, SimFolder};
use crate::kit::faults::CrashMode;
use crate::kit::runtime::turns::Turns;

/// The faults that are scheduled for a process.
#[derive(Clone, Debug)]
pub(super) struct ProcessFaults {
    /// Number of file system calls until the process crashes.
    pub(super) calls_until_crash: u64,
    /// Whether the process is killed or the power fails, and which unsynced writes survive.
    pub(super) crash_mode: CrashMode,
    /// Number of file system calls after which the next sync fails; `None` if no failure is scheduled.
    pub(super) calls_until_sync_failure: Option<u64>,
    /// Whether the failed sync discards the dirty pages.
    pub(super) failed_sync_drops_pages: bool,
    /// Decides which unsynced writes survive the crash.
    pub(super) rng: Stream,
}

/// A simulated directory that may switch threads at each call. All threads of a process share it.
#[derive(Clone)]
pub(super) struct ScheduledFolder {
    pub(super) inner: SimFolder,
    /// The scheduler of the process, which lets one thread run at a time.
    pub(super) scheduler: Turns,
    pub(super) faults: Arc<Mutex<ProcessFaults>>,
    pub(super) stats: Arc<CallStats>,
    pub(super) verbose: bool,
}

#[derive(Debug, Default)]
pub(super) struct CallStats {
    /// Running hash of all calls, which shows whether a run is deterministic.
    pub(super) trace_hash: AtomicU64,
    /// Number of background jobs that are running. The log uses them to create its next segment files.
    pub(super) running_job_count: AtomicU64,
    pub(super) started_job_count: AtomicU64,
    /// Number of times that a write had to wait for a background job.
    pub(super) job_wait_count: AtomicU64,
    /// Number of syncs that failed while the process ran.
    pub(super) failed_sync_count: AtomicU64,
}

pub(super) struct ScheduledFile {
    folder: ScheduledFolder,
    file: SimFile,
}

impl ScheduledFolder {
    /// Lets other threads run, then traces a call and injects the faults that are due. The caller must hold no lock.
    fn begin_call(&self, description: &str) {
        self.scheduler.yield_now();
        self.begin_call_without_yielding(description);
    }

    /// Traces a call, and injects the faults that are due.
    fn begin_call_without_yielding(&self, description: &str) {
        let previous_trace = self.stats.trace_hash.load(Ordering::Relaxed);
        self.stats
            .trace_hash
            .store(xxh3_64_with_seed(description.as_bytes(), previous_trace), Ordering::Relaxed);
        if self.verbose {
            println!("{description}");
        }
        let mut faults = lock(&self.faults);
        faults.calls_until_crash = faults.calls_until_crash.saturating_sub(1);
        if faults.calls_until_crash == 0 && !self.has_process_ended() {
            // `cut` simulates the crash, which detaches this handle from the disk.
            let crash_mode = faults.crash_mode;
            self.inner.cut(crash_mode, &mut faults.rng);
        }
        if let Some(remaining_calls) = &mut faults.calls_until_sync_failure {
            *remaining_calls = remaining_calls.saturating_sub(1);
            if *remaining_calls == 0 {
                faults.calls_until_sync_failure = None;
                let disk_faults = DiskFaults {
                    fails_next_sync: true,
                    drops_pages: faults.failed_sync_drops_pages,
                    ..DiskFaults::default()
                };
                self.inner.set_disk_faults(disk_faults);
            }
        }
    }

    fn count_if_sync_failed(&self, sync_result: io::Result<()>) -> io::Result<()> {
        if sync_result.is_err() && !self.has_process_ended() {
            self.stats.failed_sync_count.fetch_add(1, Ordering::Relaxed);
        }
        sync_result
    }

    pub(super) fn has_process_ended(&self) -> bool {
        !self.inner.is_attached()
    }
}

impl Folder for ScheduledFolder {
    type File = ScheduledFile;

    fn list(&self) -> io::Result<Vec<String>> {
        self.begin_call("list");
        self.inner.list()
    }

    fn open(&self, name: &str) -> io::Result<ScheduledFile> {
        self.begin_call(&format!("open {name}"));
        Ok(ScheduledFile { folder: self.clone(), file: self.inner.open(name)? })
    }

    fn create(&self, name: &str) -> io::Result<ScheduledFile> {
        self.begin_call(&format!("create {name}"));
        Ok(ScheduledFile { folder: self.clone(), file: self.inner.create(name)? })
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        // The caller holds the lock on the log's spare segment files, so a thread switch could deadlock.
        self.begin_call_without_yielding(&format!("rename {from} to {to}"));
        self.inner.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        // The caller holds a lock here too, as in `rename`.
        self.begin_call_without_yielding(&format!("remove {name}"));
        self.inner.remove(name)
    }

    fn sync(&self) -> io::Result<()> {
        self.begin_call("sync the folder");
        self.count_if_sync_failed(self.inner.sync())
    }

    /// Makes the entry of this directory in its parent durable.
    fn sync_name(&self) -> io::Result<()> {
        self.begin_call("sync the name of the folder");
        self.count_if_sync_failed(self.inner.sync_name())
    }

    /// Runs a background job on a new simulated thread.
    fn run(&self, job: Box<dyn FnOnce() + Send>) {
        self.stats.started_job_count.fetch_add(1, Ordering::Relaxed);
        self.stats.running_job_count.fetch_add(1, Ordering::Relaxed);
        let stats = Arc::clone(&self.stats);
        self.scheduler.spawn(move || {
            job();
            stats.running_job_count.fetch_sub(1, Ordering::Relaxed);
        });
    }

    fn wait_for_jobs(&self) {
        if self.stats.running_job_count.load(Ordering::Relaxed) > 0 {
            self.stats.job_wait_count.fetch_add(1, Ordering::Relaxed);
            self.scheduler.wait_until(|| self.stats.running_job_count.load(Ordering::Relaxed) == 0);
        }
    }

    /// Describes the directory for error messages.
    fn place(&self) -> String {
        self.inner.place()
    }

    fn share(&self) -> ScheduledFolder {
        self.clone()
    }
}

impl FileBytes for ScheduledFile {
    fn length(&self) -> io::Result<u64> {
        self.file.length()
    }

    fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.file.read(offset, buffer)
    }

    fn write(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.folder.begin_call(&format!("write {} bytes at {offset}", bytes.len()));
        self.file.write(offset, bytes)
    }

    fn sync(&mut self) -> io::Result<()> {
        self.folder.begin_call("sync a file");
        self.folder.count_if_sync_failed(self.file.sync())
    }
}
