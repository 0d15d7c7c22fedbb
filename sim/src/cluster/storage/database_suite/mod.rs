//! The tests that every [`Database`] must pass. [`database_suite!`](crate::database_suite) runs them all.
//!
//! Each test compares a database with a reference that gets the same commands on a disk without faults. Transactions
//! are numbered from 1, and a commit has the number of its transaction. Commit 0 is the new database. A *history* has the
//! contents of the reference after each commit. A *view* is a read-only snapshot of a database.
//!
//! A database is kept on a [`Medium`]. [`Medium::cut`] simulates a crash at a random point since the last [`Medium::settle`].

mod child;
mod failed_sync;
mod medium;
mod rig;

use rivven_cluster::driver::{FileBytes as _, Folder as _};
use rivven_cluster::primitives::to_usize;
use rivven_cluster::rng::Seed;
use rivven_cluster::state_machine::{CopyMethod, Database, ReceivedFile};

use self::child::KillPlan;
pub use self::failed_sync::survives_failed_syncs;
pub use self::medium::{Directory, Medium};
pub use self::rig::DatabaseRig;
use self::rig::{
    Contents, INITIAL_VERSION, NO_FAULT_MESSAGE, NO_JOURNAL_CHANGES, NO_SYNC, Rows, SYNC, VersionedView,
    apply_transaction, commit, commit_and_sync, committed_contents, contents_at_initial_version,
    create_database, last_committed_transaction, read_contents, reference_history, rows_after, view_of,
};
use super::block_device::CrashMode;

/// Number of transactions in a test.
const TRANSACTION_COUNT: u64 = 12;
/// Number of child processes that a test kills inside `commit`.
const KILL_COUNT: usize = 40;
/// Number of rows that a row-by-row copy inserts between two restarts.
const ROWS_PER_RESTART: usize = 2;
/// Length of each read while the file of a view is copied, in bytes.
const READ_BYTES: usize = 64 * 1024;
/// All crash modes: a killed process, and the three kinds of power loss.
const CRASH_MODES: [CrashMode; 4] =
    [CrashMode::Killed, CrashMode::Lost, CrashMode::Torn, CrashMode::Reordered];

/// Checks that a view shows exactly the commits before it, and that commands are deterministic.
///
/// # Panics
///
/// Panics if the database violates this.
pub fn views_are_isolated<R: DatabaseRig>(seed: u64) {
    let medium = R::Medium::default();
    let mut database = create_database::<R>(&medium);
    let history = reference_history::<R>(seed, TRANSACTION_COUNT);
    let mut views = Vec::new();
    for (transaction, contents_before) in (1..=TRANSACTION_COUNT).zip(&history) {
        apply_transaction::<R>(&mut database, seed, transaction);
        views.push(view_of(&database));
        assert_eq!(
            committed_contents(&database),
            *contents_before,
            "a view must show the last commit, and not the open transaction"
        );
        let must_sync = transaction.is_multiple_of(3);
        commit(&mut database, transaction, must_sync);
    }
    for (view, expected) in views.iter().zip(&history) {
        assert_eq!(read_contents(view), *expected, "later commits must not change a view");
    }
}

/// Checks that a crash leaves the rows and the journal of one commit, which is not older than the last sync.
///
/// On a [`Directory`], this starts the running program again as a child process, with the same test or the same
/// arguments. The child must reach the same call of this function.
///
/// # Panics
///
/// Panics if the database violates this.
pub fn commits_are_atomic<R: DatabaseRig>(seed: u64) {
    let test_id = format!("{} {seed}", core::any::type_name::<R>());
    match KillPlan::from_environment() {
        Some(plan) if plan.test == test_id => commit_until_killed::<R>(&plan, seed),
        // This process is the child of another test.
        Some(_) => {}
        None if R::Medium::default().real_path().is_some() => {
            kill_children_inside_commits::<R>(&test_id, seed)
        }
        None => crash_disk_inside_commits::<R>(seed),
    }
}

/// Runs in the child process: commits transactions until the plan kills it.
fn commit_until_killed<R: DatabaseRig>(plan: &KillPlan, seed: u64) {
    let medium = R::Medium::from_path(&plan.path).expect("it has a path");
    let mut database = create_database::<R>(&medium);
    // The kill comes only after this transaction is committed.
    let last_safe_transaction = plan.last_survived;
    // Some engines write only when they sync, so they need synced commits. Other engines need unsynced commits, or
    // nearly every kill would hit the wait for the disk. So half of the children sync every commit.
    let syncs_every_commit = last_safe_transaction.is_multiple_of(2);
    // Only the kill ends this loop.
    for transaction in 1..u64::MAX {
        apply_transaction::<R>(&mut database, seed, transaction);
        // All children sync the transaction before the last safe one, which the parent then expects to find.
        let must_sync = syncs_every_commit || transaction + 1 == last_safe_transaction;
        plan.run_commit(transaction, || commit(&mut database, transaction, must_sync));
    }
}

/// Kills child processes inside their commits, and checks the database that each has left.
fn kill_children_inside_commits<R: DatabaseRig>(test_id: &str, seed: u64) {
    let mut history = Vec::new();
    let mut rng = Seed::new(seed).stream("kills", 0);
    for _ in 0..KILL_COUNT {
        let medium = R::Medium::default();
        let last_safe_transaction = rng.between(2, TRANSACTION_COUNT);
        child::kill_in_commit(
            test_id,
            medium.real_path().expect("it has a path"),
            last_safe_transaction,
            &mut rng,
        );
        let recovered = reopen::<R>(&medium);
        let recovered_commit = last_committed_transaction(&recovered);
        // A child can get arbitrarily far before it is killed, so the history grows on demand.
        if to_usize(recovered_commit) >= history.len() {
            history = reference_history::<R>(seed, recovered_commit + TRANSACTION_COUNT);
        }
        let last_synced_commit = last_safe_transaction - 1;
        check_after_crash(&recovered, &history, last_synced_commit, CrashMode::Killed);
    }
}

/// Crashes a simulated disk in each way during each commit, and checks the database that is left.
fn crash_disk_inside_commits<R: DatabaseRig>(seed: u64) {
    let history = reference_history::<R>(seed, TRANSACTION_COUNT);
    let mut rng = Seed::new(seed).stream("crashes", 0);
    for last_transaction in 1..=TRANSACTION_COUNT {
        for crash_mode in CRASH_MODES {
            let medium = R::Medium::default();
            let mut database = create_database::<R>(&medium);
            let mut last_synced_commit = 0;
            for transaction in 1..=last_transaction {
                medium.settle();
                let must_sync = rng.chance(1, 2);
                apply_transaction::<R>(&mut database, seed, transaction);
                commit(&mut database, transaction, must_sync);
                // The crash may interrupt the last commit, even if that commit syncs.
                if must_sync && transaction < last_transaction {
                    last_synced_commit = transaction;
                }
            }
            // The next transaction is open at the crash.
            apply_transaction::<R>(&mut database, seed, last_transaction + 1);
            medium.cut(crash_mode, &mut rng);
            drop(database);
            check_after_crash(&reopen::<R>(&medium), &history, last_synced_commit, crash_mode);
        }
    }
}

/// Opens a database after a crash, and returns its contents.
fn reopen<R: DatabaseRig>(medium: &R::Medium) -> Contents {
    let database = R::open(medium.attach()).expect("a database must open after a crash");
    committed_contents(&database)
}

/// Asserts that the recovered contents are those of one commit in `history`, no older than `last_synced_commit`.
fn check_after_crash(
    recovered: &Contents,
    history: &[Contents],
    last_synced_commit: u64,
    crash_mode: CrashMode,
) {
    let recovered_commit = last_committed_transaction(recovered);
    assert!(
        recovered_commit >= last_synced_commit,
        "commit {last_synced_commit} was synced, but a crash ({crash_mode:?}) has left commit {recovered_commit}"
    );
    assert_eq!(
        Some(recovered),
        history.get(to_usize(recovered_commit)),
        "after a crash ({crash_mode:?}), the journal is that of commit {recovered_commit}, but the rows are not; write both in one transaction"
    );
}

/// Checks that a copy, which overwrites a database with other contents, behaves like the original.
///
/// # Panics
///
/// Panics if the database violates this.
pub fn copies_are_complete<R: DatabaseRig>(seed: u64) {
    let original_medium = R::Medium::default();
    let copy_medium = R::Medium::default();
    let mut original = create_filled_database::<R>(&original_medium, seed);
    let other_seed = !seed;
    let mut copy = create_filled_database::<R>(&copy_medium, other_seed);
    let view = view_of(&original);
    check_replacement_is_atomic::<R>(&view, seed);
    // Only the test of a file copy runs this transaction.
    let later_transaction = TRANSACTION_COUNT + 1;
    if copy.copy_method() == CopyMethod::File {
        let empty_file = [];
        install_as_file(&mut copy, &copy_medium, &empty_file);
        assert_eq!(
            contents_at_initial_version(&copy),
            Contents::default(),
            "an empty file is a new database"
        );
        let expected = read_contents(&view);
        // A later commit must not appear in the file of the view. The copy repeats that transaction below.
        apply_transaction::<R>(&mut original, seed, later_transaction);
        commit(&mut original, later_transaction, SYNC);
        install_as_file(&mut copy, &copy_medium, &read_view_file(&view));
        assert_eq!(
            committed_contents(&copy),
            expected,
            "the file must have the rows and the journal of its view"
        );
        apply_transaction::<R>(&mut copy, seed, later_transaction);
        commit(&mut copy, later_transaction, NO_SYNC);
    } else {
        copy = copy_rows::<R>(&view, copy, &copy_medium);
    }
    for transaction in (later_transaction + 1)..=(2 * TRANSACTION_COUNT) {
        assert_eq!(
            committed_contents(&copy).rows,
            committed_contents(&original).rows,
            "a copy must have the rows of the original"
        );
        let copy_answers = apply_transaction::<R>(&mut copy, seed, transaction);
        commit(&mut copy, transaction, NO_SYNC);
        let original_answers = apply_transaction::<R>(&mut original, seed, transaction);
        commit(&mut original, transaction, NO_SYNC);
        assert_eq!(
            copy_answers, original_answers,
            "a copy must answer like the original; does `rows` leave out a part of the state?"
        );
    }
}

/// Creates a database with [`TRANSACTION_COUNT`] durable transactions.
fn create_filled_database<R: DatabaseRig>(medium: &R::Medium, seed: u64) -> R::Database {
    let mut database = create_database::<R>(medium);
    for transaction in 1..=TRANSACTION_COUNT {
        apply_transaction::<R>(&mut database, seed, transaction);
        let must_sync = transaction == TRANSACTION_COUNT;
        commit(&mut database, transaction, must_sync);
    }
    database
}

/// Copies a view row by row into `copy`, which is reopened after every few rows. Returns the complete copy.
fn copy_rows<R: DatabaseRig>(view: &VersionedView, mut copy: R::Database, medium: &R::Medium) -> R::Database {
    let version = view.version;
    // A restore first resets the database to a new one, and then clears it for the version of the rows.
    copy.clear_as(INITIAL_VERSION)
        .and_then(|()| copy.initialize())
        .expect("a restore calls `initialize` after `clear_as(1)`");
    copy.commit(NO_JOURNAL_CHANGES, NO_SYNC).expect(NO_FAULT_MESSAGE);
    copy.clear_as(version).expect(NO_FAULT_MESSAGE);
    copy.commit(NO_JOURNAL_CHANGES, NO_SYNC).expect(NO_FAULT_MESSAGE);
    assert_eq!(
        committed_contents(&copy),
        Contents::default(),
        "`clear` must delete all rows and the journal"
    );
    let mut copied_rows = Rows::new();
    let all_rows = read_contents(view).rows;
    assert!(all_rows.len() > 1, "the commands must create several rows");
    while copied_rows.len() < all_rows.len() {
        let last_key = copied_rows.last().map(|(key, _)| &key[..]);
        let next_rows = rows_after(view, last_key, ROWS_PER_RESTART);
        assert!(
            !next_rows.is_empty() && all_rows[copied_rows.len()..].starts_with(&next_rows),
            "`rows` must continue after the given key"
        );
        for (key, value) in &next_rows {
            copy.insert_as(version, key, value).expect(NO_FAULT_MESSAGE);
        }
        commit_and_sync(&mut copy);
        drop(copy);
        copy = R::open(medium.attach()).expect(NO_FAULT_MESSAGE);
        copied_rows.extend(next_rows);
    }
    copy
}

/// Returns the database file as of a view.
fn read_view_file(versioned: &VersionedView) -> Vec<u8> {
    let view = &versioned.view;
    let mut file = vec![0; to_usize(view.file_length().expect(NO_FAULT_MESSAGE))];
    for (offset, buffer) in (0..).step_by(READ_BYTES).zip(file.chunks_mut(READ_BYTES)) {
        view.read_file(offset, buffer).expect(NO_FAULT_MESSAGE);
    }
    file
}

/// Writes `bytes` to a file, as if a node had received them, and installs that file as the database.
fn install_as_file(database: &mut impl Database, medium: &impl Medium, bytes: &[u8]) {
    const FILE_NAME: &str = "state.copy";
    let folder = medium.folder().expect("a copy of a file needs a `Device` or a `Directory`");
    let mut file = folder.create(FILE_NAME).expect(NO_FAULT_MESSAGE);
    file.write(0, bytes).expect(NO_FAULT_MESSAGE);
    file.sync().expect(NO_FAULT_MESSAGE);
    folder.sync().expect(NO_FAULT_MESSAGE);
    medium.settle();
    let rename_durably = |new_name: &str| {
        folder.rename(FILE_NAME, new_name)?;
        folder.sync()
    };
    database.install_file(&ReceivedFile::new(FILE_NAME, &rename_durably)).expect(NO_FAULT_MESSAGE);
}

/// Checks that a crash in `clear_as` or `install_file` leaves either the old or the new contents. Tries each crash mode twice.
fn check_replacement_is_atomic<R: DatabaseRig>(view: &VersionedView, seed: u64) {
    let mut rng = Seed::new(seed).stream("replacements", 0);
    for crash_mode in CRASH_MODES.repeat(2) {
        let medium = R::Medium::default();
        let other_seed = !seed;
        let mut database = create_filled_database::<R>(&medium, other_seed);
        let old_contents = committed_contents(&database);
        medium.settle();
        if database.copy_method() == CopyMethod::File {
            install_as_file(&mut database, &medium, &read_view_file(view));
        } else {
            database.clear_as(view.version).expect(NO_FAULT_MESSAGE);
            commit_and_sync(&mut database);
        }
        let new_contents = committed_contents(&database);
        medium.cut(crash_mode, &mut rng);
        drop(database);
        let recovered = reopen::<R>(&medium);
        assert!(
            recovered == old_contents || recovered == new_contents,
            "a crash ({crash_mode:?}) has left a part of a database that was being replaced"
        );
    }
}

/// Generates a module that runs the [database suite](crate::cluster::storage::database_suite) on a
/// [`DatabaseRig`](crate::cluster::storage::database_suite::DatabaseRig).
#[macro_export]
macro_rules! database_suite {
    ($name:ident, $rig:ty) => {
        #[cfg(test)]
        mod $name {
            use super::*;
            use $crate::storage::database_suite as suite;

            #[test]
            fn view_shows_exactly_the_commits_before_it() {
                for seed in 1..=5 {
                    suite::views_are_isolated::<$rig>(seed);
                }
            }

            #[test]
            fn commit_is_atomic_and_synced_commit_survives_a_power_loss() {
                for seed in 1..=3 {
                    suite::commits_are_atomic::<$rig>(seed);
                    suite::survives_failed_syncs::<$rig>(seed);
                }
            }

            #[test]
            fn copy_of_the_rows_behaves_like_the_original() {
                for seed in 1..=5 {
                    suite::copies_are_complete::<$rig>(seed);
                }
            }
        }
    };
}
