//! Restarts a database after failed syncs, with the page cache that they have left.

use rivven_cluster::primitives::to_usize;
use rivven_cluster::rng::{Seed, Stream};

use super::medium::Medium;
use super::rig::{
    Contents, DatabaseRig, SYNC, apply_transaction, committed_contents, create_database, last_commit,
    reference_history, try_commit,
};
use crate::cluster::storage::block_device::{Cut, DiskFaults};
use crate::kit::runtime::choice::pick;

/// Number of databases in a test, and of the processes that open each one.
const DATABASE_COUNT: u64 = 40;
const PROCESS_COUNT: u64 = 6;
/// Maximum number of commits of a process.
const COMMITS_MAX: u64 = 3;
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
    if R::Medium::default().device().is_none() {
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
            // A node that halts closes its database, unless it is killed first.
            if rng.chance(1, 2) {
                drop(database.take());
            }
            if rng.chance(1, 2) {
                run.medium.settle();
            }
            let cut = *pick(&mut rng, &[Cut::Killed, Cut::Killed, Cut::Killed, Cut::Lost, Cut::Reordered]);
            run.medium.cut(cut, &mut rng);
            drop(database);
        }
        run.medium.cut(Cut::Lost, &mut rng);
        let fails_sync = false;
        run.open(fails_sync);
    }
}

/// The processes that open one database, one after the other.
struct DatabaseRun<'a, R: DatabaseRig> {
    medium: R::Medium,
    seed: u64,
    /// The expected contents after each commit, by its number.
    history: &'a [Contents],
    /// The last commit whose sync has succeeded.
    last_synced_commit: u64,
}

impl<R: DatabaseRig> DatabaseRun<'_, R> {
    /// Opens the database and commits, until the first error. Returns the database, unless a failed sync kept it from
    /// opening.
    fn run_process(&mut self, rng: &mut Stream) -> Option<R::Database> {
        let fails_first_sync = rng.chance(1, 6);
        let (mut database, recovered_commit) = self.open(fails_first_sync)?;
        for transaction in recovered_commit + 1..=recovered_commit + rng.below(COMMITS_MAX + 1) {
            self.set_sync_fault(false);
            apply_transaction::<R>(&mut database, self.seed, transaction);
            let fails_sync = rng.chance(1, 3);
            self.set_sync_fault(fails_sync);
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

    /// Returns the database with its last commit, unless opening it hits the fault that `fails_sync` sets.
    fn open(&self, fails_sync: bool) -> Option<(R::Database, u64)> {
        self.set_sync_fault(fails_sync);
        let database = match R::open(self.medium.attach()) {
            Ok(database) => database,
            Err(_) if fails_sync => return None,
            Err(error) => {
                panic!("after a failed sync, the database does not open ({error}); {EVICTION_ADVICE}")
            }
        };
        let recovered = committed_contents(&database);
        let recovered_commit = last_commit(&recovered);
        assert!(
            recovered_commit >= self.last_synced_commit
                && self.history.get(to_usize(recovered_commit)) == Some(&recovered),
            "after a failed sync, the database lacks commit {}, or the rows of commit {recovered_commit}; {EVICTION_ADVICE}",
            self.last_synced_commit
        );
        Some((database, recovered_commit))
    }

    fn set_sync_fault(&self, fails_next_sync: bool) {
        let device = self.medium.device().expect("the test runs only on a device");
        device.set_disk_faults(DiskFaults { fails_next_sync, ..DiskFaults::default() });
    }
}
