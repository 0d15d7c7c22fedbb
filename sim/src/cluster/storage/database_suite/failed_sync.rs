//! Restarts a database after failed syncs, with the page cache that they have left.
//!
//! [`Medium::settle`] completes the pending writes without syncing them, and [`Medium::cut`] simulates a crash.

use rivven_cluster::primitives::to_usize;
use rivven_cluster::rng::{Seed, Stream};

use super::medium::Medium;
use super::rig::{
    Contents, DatabaseRig, NO_FAULT_MESSAGE, SYNC, apply_transaction, committed_contents, create_database,
    last_committed_transaction, reference_history, try_commit,
};
use crate::cluster::storage::block_device::{CrashMode, DiskFaults};
use crate::kit::runtime::choice::pick;

/// Number of databases in a test.
const DATABASE_COUNT: u64 = 40;
/// Number of processes that open each database, one after the other.
const PROCESS_COUNT: u64 = 6;
/// Maximum number of commits of a process.
const COMMITS_MAX: u64 = 3;
/// The ways in which a process crashes: a kill, or a power loss. Kills are drawn most often, because they keep the page cache.
const CRASH_MODES: [CrashMode; 5] =
    [CrashMode::Killed, CrashMode::Killed, CrashMode::Killed, CrashMode::Lost, CrashMode::Reordered];
const EVICTION_ADVICE: &str =
    "before you open the engine, call `Stored::prepare_directory`, or `evict_cache` on a `Device`";

/// Checks that a restart after a failed sync loses no synced commit, neither at once nor in a later power loss.
///
/// Only a [`Device`](crate::cluster::storage::block_device::Device) can fail a sync, so this does nothing on another medium.
///
/// # Panics
///
/// Panics if the database violates this.
pub fn survives_failed_syncs<R: DatabaseRig>(seed: u64) {
    let can_fail_syncs = R::Medium::default().device().is_some();
    if !can_fail_syncs {
        return;
    }
    let history = reference_history::<R>(seed, PROCESS_COUNT * COMMITS_MAX);
    let mut rng = Seed::new(seed).stream("failed syncs", 0);
    for _ in 0..DATABASE_COUNT {
        let medium = R::Medium::default();
        drop(create_database::<R>(&medium));
        let mut run = DatabaseRun::<R> { medium, seed, history: &history, last_synced_commit: 0 };
        for _ in 0..PROCESS_COUNT {
            run.medium.settle();
            let mut database = run.run_process(&mut rng);
            let closes_before_crash = rng.chance(1, 2);
            if closes_before_crash {
                drop(database.take());
            }
            let completes_pending_writes = rng.chance(1, 2);
            if completes_pending_writes {
                run.medium.settle();
            }
            let crash_mode = *pick(&mut rng, &CRASH_MODES);
            run.medium.cut(crash_mode, &mut rng);
            // The database is dropped after the crash, so that its destructor cannot write.
            drop(database);
        }
        // A final power loss drops everything that is only in the page cache.
        run.medium.cut(CrashMode::Lost, &mut rng);
        let fails_sync = false;
        let database = run.open(fails_sync).expect(NO_FAULT_MESSAGE);
        run.check_recovery(&database);
    }
}

/// The processes that open one database, one after the other.
struct DatabaseRun<'a, R: DatabaseRig> {
    medium: R::Medium,
    seed: u64,
    /// The expected contents after each commit, indexed by the number of its transaction.
    history: &'a [Contents],
    /// The last commit whose sync has succeeded, or 0 if there is none.
    last_synced_commit: u64,
}

impl<R: DatabaseRig> DatabaseRun<'_, R> {
    /// Opens the database and commits, until the first error. Returns the database, unless a failed sync kept it from
    /// opening.
    fn run_process(&mut self, rng: &mut Stream) -> Option<R::Database> {
        let fails_first_sync = rng.chance(1, 6);
        let mut database = self.open(fails_first_sync)?;
        let recovered_commit = self.check_recovery(&database);
        let commit_count = rng.below(COMMITS_MAX + 1);
        for transaction in (recovered_commit + 1)..=(recovered_commit + commit_count) {
            // An earlier sync failure may still be armed, and must not occur before the commit.
            self.set_fails_next_sync(false);
            apply_transaction::<R>(&mut database, self.seed, transaction);
            let fails_sync = rng.chance(1, 3);
            self.set_fails_next_sync(fails_sync);
            if let Err(error) = try_commit(&mut database, transaction, SYNC) {
                assert!(
                    fails_sync,
                    "after a failed sync and a restart, a commit fails ({error}); {EVICTION_ADVICE}"
                );
                break;
            }
            self.medium.settle();
            self.last_synced_commit = transaction;
        }
        Some(database)
    }

    /// Opens the database. If `fails_sync`, the next sync fails, and the result is `None` if that prevents the opening.
    fn open(&self, fails_sync: bool) -> Option<R::Database> {
        self.set_fails_next_sync(fails_sync);
        match R::open(self.medium.attach()) {
            Ok(database) => Some(database),
            Err(_) if fails_sync => None,
            Err(error) => {
                panic!("after a failed sync, the database does not open ({error}); {EVICTION_ADVICE}")
            }
        }
    }

    /// Asserts that a database that was just opened has all synced commits. Returns its last commit.
    fn check_recovery(&self, database: &R::Database) -> u64 {
        let recovered_contents = committed_contents(database);
        let recovered_commit = last_committed_transaction(&recovered_contents);
        assert!(
            recovered_commit >= self.last_synced_commit
                && self.history.get(to_usize(recovered_commit)) == Some(&recovered_contents),
            "after a failed sync, the database lacks commit {}, or the rows of commit {recovered_commit}; {EVICTION_ADVICE}",
            self.last_synced_commit
        );
        recovered_commit
    }

    fn set_fails_next_sync(&self, fails_next_sync: bool) {
        let device = self.medium.device().expect("the test runs only on a device");
        device.set_disk_faults(DiskFaults { fails_next_sync, ..DiskFaults::default() });
    }
}
