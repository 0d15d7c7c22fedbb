//! The tests that every [`Database`] must pass. [`database_suite!`](crate::database_suite) runs them all.
//!
//! Each test compares a database with a twin that gets the same commands on a disk without faults.

use bytes::Bytes;
use rivven_cluster::id::LogIndex;
use rivven_cluster::partition::metadata::FEATURE_LEVEL;
use rivven_cluster::rng::{Seed, Stream};
use rivven_cluster::state_machine::{Context, Database, DatabaseResult, View};

use super::block_device::{Cut, Device};

/// Number of transactions in a test.
const TRANSACTIONS: u64 = 12;
const SOUND: &str = "the disk has no fault";

/// A place for one database, which outlives its processes.
pub trait Medium: Default {
    /// Completes all writes that have returned.
    fn settle(&self) {}

    /// Ends the process at some point since the last [`settle`](Medium::settle), before it drops its database.
    fn cut(&self, _cut: Cut, _random: &mut Stream) {}

    /// Returns the medium as a new process finds it.
    fn attach(&self) -> Self;
}

impl Medium for Device {
    fn settle(&self) {
        Device::settle(self);
    }

    fn cut(&self, cut: Cut, random: &mut Stream) {
        Device::cut(self, cut, random);
    }

    fn attach(&self) -> Device {
        Device::attach(self)
    }
}

/// A [`Database`] under test, and its workload.
pub trait DatabaseRig {
    /// The database.
    type Database: Database;
    /// Use [`Device`] if the engine can run on it. For one that needs real files, implement [`Medium`] for a temporary
    /// directory. The suite then tests everything except power loss.
    type Medium: Medium;

    /// Opens the database, or creates it.
    ///
    /// # Errors
    ///
    /// The error of the database, which fails the test.
    fn open(medium: Self::Medium) -> DatabaseResult<Self::Database>;

    /// Draws a command. Most commands should change a row.
    fn command(choices: &mut Stream) -> Bytes;
}

type Rows = Vec<(Vec<u8>, Vec<u8>)>;

/// The rows of a view, and the records of its journal.
type Contents = (Rows, Vec<u64>);

fn rows_after(view: &dyn View, after: Option<&[u8]>, limit: usize) -> Rows {
    let mut rows = Rows::new();
    let mut add = |key: &[u8], value: &[u8]| {
        assert!(rows.len() < limit, "`rows` must stop when `visit` returns false");
        rows.push((key.to_vec(), value.to_vec()));
        rows.len() < limit
    };
    view.rows(after, &mut add).expect(SOUND);
    rows
}

/// Reads a view. Each record holds its own number.
fn contents(view: &dyn View) -> Contents {
    let first_from = |from: u64| {
        let (number, record) = view.journal(from).expect(SOUND)?;
        assert_eq!(record, number.to_le_bytes(), "a record must be returned unchanged, with its number");
        assert!(number >= from, "`journal({from})` must not return record {number}");
        Some(number)
    };
    (
        rows_after(view, None, usize::MAX),
        core::iter::successors(first_from(0), |last| first_from(last + 1)).collect(),
    )
}

fn committed(database: &impl Database) -> Contents {
    contents(&*database.view().expect(SOUND))
}

/// Applies the commands of transaction `number`, and returns their answers.
fn apply<R: DatabaseRig>(database: &mut R::Database, seed: u64, number: u64) -> Vec<Bytes> {
    let mut choices = Seed::new(seed).stream("commands", number);
    let version = *database.rules().versions().end();
    let apply = |place| {
        let mut context = Context::new(LogIndex::new(number * 10 + place), FEATURE_LEVEL);
        context.version = version;
        database.apply(&context, &R::command(&mut choices)).expect(SOUND)
    };
    (0..number % 5).map(apply).collect()
}

/// Commits transaction `number` with a new record, and deletes an old one. The numbers differ in several bytes.
fn commit(database: &mut impl Database, number: u64, sync: bool) {
    let (new, old) = (number * 255, number.saturating_sub(3) * 255);
    database.commit(&[(old, None), (new, Some(new.to_le_bytes().to_vec()))], sync).expect(SOUND);
}

/// Returns what a database holds after each transaction, beginning with none.
fn history<R: DatabaseRig>(seed: u64) -> Vec<Contents> {
    let mut twin = R::open(R::Medium::default()).expect(SOUND);
    let mut all = vec![committed(&twin)];
    assert_eq!(all[0], Contents::default(), "a new database must have no rows and no records");
    for number in 1..=TRANSACTIONS {
        apply::<R>(&mut twin, seed, number);
        commit(&mut twin, number, false);
        let (rows, records) = committed(&twin);
        let expected: Vec<u64> = (number.saturating_sub(2).max(1)..=number).map(|kept| kept * 255).collect();
        assert_eq!(records, expected, "`commit` must apply all changes of the journal");
        all.push((rows, records));
    }
    all
}

/// Checks that a view shows exactly the commits before it, and that commands are deterministic.
///
/// # Panics
///
/// Panics if the database violates this.
pub fn views_are_isolated<R: DatabaseRig>(seed: u64) {
    let (mut database, history) = (R::open(R::Medium::default()).expect(SOUND), history::<R>(seed));
    let mut views = Vec::new();
    for (number, before) in (1..=TRANSACTIONS).zip(&history) {
        apply::<R>(&mut database, seed, number);
        views.push(database.view().expect(SOUND));
        assert_eq!(
            committed(&database),
            *before,
            "a view must show the last commit, and not the open transaction"
        );
        commit(&mut database, number, number % 3 == 0);
    }
    for (view, expected) in views.iter().zip(&history) {
        assert_eq!(contents(&**view), *expected, "later commits must not change a view");
    }
}

/// Checks that a crash leaves the rows and the journal of one commit, which is not older than the last sync.
///
/// # Panics
///
/// Panics if the database violates this.
pub fn commits_are_atomic<R: DatabaseRig>(seed: u64) {
    let (history, mut random) = (history::<R>(seed), Seed::new(seed).stream("crashes", 0));
    let cuts = [Cut::Killed, Cut::Lost, Cut::Torn, Cut::Reordered];
    for (last, cut) in (1..=TRANSACTIONS).flat_map(|last| cuts.map(|cut| (last, cut))) {
        let medium = R::Medium::default();
        let (mut database, mut synced) = (R::open(medium.attach()).expect(SOUND), 0);
        for number in 1..=last {
            medium.settle();
            let sync = random.chance(1, 2);
            apply::<R>(&mut database, seed, number);
            commit(&mut database, number, sync);
            synced = if sync && number < last { number } else { synced };
        }
        apply::<R>(&mut database, seed, last + 1);
        medium.cut(cut, &mut random);
        drop(database);
        let found = committed(&R::open(medium.attach()).expect("a database must open after a crash"));
        let number = found.1.last().map_or(0, |record| record / 255);
        assert!(
            number >= synced,
            "commit {synced} was synced, but a crash ({cut:?}) has left commit {number}"
        );
        assert_eq!(
            Some(&found),
            usize::try_from(number).ok().and_then(|number| history.get(number)),
            "after a crash ({cut:?}), the journal is that of commit {number}, but the rows are not; write both in one transaction"
        );
    }
}

/// Checks that a copy, made row by row over another state and across restarts, behaves like the original.
///
/// # Panics
///
/// Panics if the database violates this.
pub fn copies_are_complete<R: DatabaseRig>(seed: u64) {
    let medium = R::Medium::default();
    let (mut original, mut copy) =
        (R::open(R::Medium::default()).expect(SOUND), R::open(medium.attach()).expect(SOUND));
    for number in 1..=TRANSACTIONS {
        for (database, seed) in [(&mut original, seed), (&mut copy, !seed)] {
            apply::<R>(database, seed, number);
            commit(database, number, false);
        }
    }
    copy.clear().expect(SOUND);
    copy.commit(&[], false).expect(SOUND);
    assert_eq!(committed(&copy), Contents::default(), "`clear` must delete all rows and the journal");
    let (view, mut copied) = (original.view().expect(SOUND), Rows::new());
    let all = contents(&*view).0;
    assert!(all.len() > 1, "the commands must create several rows");
    while copied.len() < all.len() {
        let next = rows_after(&*view, copied.last().map(|(key, _)| &key[..]), 2);
        assert!(
            !next.is_empty() && all[copied.len()..].starts_with(&next),
            "`rows` must continue after the given key"
        );
        for (key, value) in next.iter() {
            copy.insert(key, value).expect(SOUND);
        }
        copy.commit(&[], true).expect(SOUND);
        drop(copy);
        copy = R::open(medium.attach()).expect(SOUND);
        copied.extend(next);
    }
    for number in TRANSACTIONS + 1..=2 * TRANSACTIONS {
        assert_eq!(committed(&copy).0, committed(&original).0, "a copy must have the rows of the original");
        let [ours, theirs] = [&mut copy, &mut original].map(|database| {
            let answers = apply::<R>(database, seed, number);
            commit(database, number, false);
            answers
        });
        assert_eq!(
            ours, theirs,
            "a copy must answer like the original; does `rows` leave out a part of the state?"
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
