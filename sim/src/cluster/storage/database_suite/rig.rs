//! A database under test, and the numbered transactions that all tests apply to it.

use core::time::Duration;

use bytes::Bytes;
use rivven_cluster::id::LogIndex;
use rivven_cluster::partition::metadata::FEATURE_LEVEL;
use rivven_cluster::rng::{Seed, Stream};
use rivven_cluster::state_machine::{Context, Database, DatabaseResult, View};

use super::medium::Medium;

pub(super) const NO_FAULT: &str = "the disk has no fault";
/// Values for the `sync` argument of a commit.
pub(super) const SYNC: bool = true;
pub(super) const NO_SYNC: bool = false;

/// Version of the rows of a new database.
pub(super) const INITIAL_VERSION: u16 = 1;

/// Each transaction has this many log indexes: up to four for its commands, and the last one for its other calls.
const INDEXES_PER_TRANSACTION: u64 = 10;
/// Number of records that the journal keeps.
const JOURNAL_LENGTH_MAX: u64 = 3;

/// Distance between the numbers of two records in the journal, so that they differ in several bytes.
const RECORD_STRIDE: u64 = 255;

/// A [`Database`] under test, and its workload.
pub trait DatabaseRig {
    /// The database.
    type Database: Database;
    /// A [`Device`](crate::cluster::storage::block_device::Device) if the engine can run on it or on its files, which tests power loss. Otherwise
    /// a [`Directory`](super::Directory), for which the suite kills a child process.
    type Medium: Medium;

    /// Opens the database, or creates it.
    ///
    /// # Errors
    ///
    /// The error of the database, which fails the test.
    fn open(medium: Self::Medium) -> DatabaseResult<Self::Database>;

    /// Draws a command. Most commands should change a row.
    fn command(rng: &mut Stream) -> Bytes;
}

/// Keys with their values.
pub(super) type Rows = Vec<(Vec<u8>, Vec<u8>)>;

/// What a view contains.
#[derive(Debug, Default, Eq, PartialEq)]
pub(super) struct Contents {
    pub(super) rows: Rows,
    /// Numbers of the records in the journal.
    journal: Vec<u64>,
}

/// A view, and the version of its rows.
pub(super) struct VersionedView {
    pub(super) view: Box<dyn View>,
    pub(super) version: u16,
}

fn latest_version(database: &impl Database) -> u16 {
    *database.rules().versions().end()
}

pub(super) fn view_of(database: &impl Database) -> VersionedView {
    VersionedView { view: database.view().expect(NO_FAULT), version: latest_version(database) }
}

pub(super) fn rows_after(
    VersionedView { view, version }: &VersionedView,
    after_key: Option<&[u8]>,
    row_count_max: usize,
) -> Rows {
    let mut rows = Rows::new();
    let mut visit_row = |key: &[u8], value: &[u8]| {
        assert!(rows.len() < row_count_max, "`rows` must stop when `visit` returns false");
        rows.push((key.to_vec(), value.to_vec()));
        rows.len() < row_count_max
    };
    view.rows_as(*version, after_key, &mut visit_row).expect(NO_FAULT);
    rows
}

/// Reads a view. Each record holds its own number.
pub(super) fn read_contents(view: &VersionedView) -> Contents {
    let first_record_from = |from: u64| {
        let (number, record) = view.view.journal(from).expect(NO_FAULT)?;
        assert_eq!(record, number.to_le_bytes(), "a record must be returned unchanged, with its number");
        assert!(number >= from, "`journal({from})` must not return record {number}");
        Some(number)
    };
    Contents {
        rows: rows_after(view, None, usize::MAX),
        journal: core::iter::successors(first_record_from(0), |last| first_record_from(last + 1)).collect(),
    }
}

pub(super) fn committed_contents(database: &impl Database) -> Contents {
    read_contents(&view_of(database))
}

fn context_at(database: &impl Database, index: u64) -> Context {
    let mut context = Context::new(LogIndex::new(index), FEATURE_LEVEL);
    context.version = latest_version(database);
    context.time = Duration::from_secs(index);
    context
}

/// Creates a database as a node does, and raises it to its latest version.
pub(super) fn create_database<R: DatabaseRig>(medium: &R::Medium) -> R::Database {
    let mut database = R::open(medium.attach()).expect(NO_FAULT);
    let new_contents =
        read_contents(&VersionedView { view: database.view().expect(NO_FAULT), version: INITIAL_VERSION });
    assert_eq!(new_contents, Contents::default(), "a new database must have no rows and no records");
    database.initialize().expect(NO_FAULT);
    if latest_version(&database) > INITIAL_VERSION {
        database.raised(&context_at(&database, 1)).expect(NO_FAULT);
    }
    sync(&mut database);
    database
}

pub(super) fn sync(database: &mut impl Database) {
    database.commit(&[], SYNC).and_then(|()| database.sync_commits()).expect(NO_FAULT);
}

/// Makes the calls of transaction `transaction`: its commands, a timer that is due, and the end of an earlier session. Returns the answers.
pub(super) fn apply_transaction<R: DatabaseRig>(
    database: &mut R::Database,
    seed: u64,
    transaction: u64,
) -> Vec<Bytes> {
    let mut rng = Seed::new(seed).stream("commands", transaction);
    let first_index = transaction * INDEXES_PER_TRANSACTION;
    let command_count = transaction % 5;
    let apply_command = |step| {
        let mut context = context_at(database, first_index + step);
        context.session = Some(LogIndex::new(transaction));
        database.apply(&context, &R::command(&mut rng)).expect(NO_FAULT)
    };
    let answers = (0..command_count).map(apply_command).collect();
    let context = context_at(database, first_index + INDEXES_PER_TRANSACTION - 1);
    if database.next_deadline().expect(NO_FAULT).is_some_and(|deadline| deadline <= context.time) {
        database.deadline_reached(&context).expect(NO_FAULT);
    }
    // Each transaction has its own session. Every fourth one ends the session of an earlier transaction.
    if transaction.is_multiple_of(4) {
        database.session_ended(&context, LogIndex::new(transaction - 2)).expect(NO_FAULT);
    }
    answers
}

/// Commits transaction `transaction` with a new record, and deletes an old one.
pub(super) fn try_commit(database: &mut impl Database, transaction: u64, syncs: bool) -> DatabaseResult<()> {
    let new_record = transaction * RECORD_STRIDE;
    let old_record = transaction.saturating_sub(JOURNAL_LENGTH_MAX) * RECORD_STRIDE;
    // `None` deletes a record.
    database.commit(&[(old_record, None), (new_record, Some(new_record.to_le_bytes().to_vec()))], syncs)?;
    if syncs { database.sync_commits() } else { Ok(()) }
}

pub(super) fn commit(database: &mut impl Database, transaction: u64, syncs: bool) {
    try_commit(database, transaction, syncs).expect(NO_FAULT);
}

/// Returns what a database holds after each of its first transactions, beginning with none.
pub(super) fn reference_history<R: DatabaseRig>(seed: u64, transaction_count: u64) -> Vec<Contents> {
    let medium = R::Medium::default();
    let mut reference = create_database::<R>(&medium);
    let mut history = vec![committed_contents(&reference)];
    for transaction in 1..=transaction_count {
        apply_transaction::<R>(&mut reference, seed, transaction);
        commit(&mut reference, transaction, NO_SYNC);
        let reference_contents = committed_contents(&reference);
        let oldest_kept = transaction.saturating_sub(JOURNAL_LENGTH_MAX - 1).max(1);
        let expected: Vec<u64> = (oldest_kept..=transaction).map(|kept| kept * RECORD_STRIDE).collect();
        assert_eq!(reference_contents.journal, expected, "`commit` must apply all changes of the journal");
        history.push(reference_contents);
    }
    history
}

/// Returns the number of the last transaction in the journal, or 0 if there is none.
pub(super) fn last_commit(contents: &Contents) -> u64 {
    contents.journal.last().map_or(0, |record| record / RECORD_STRIDE)
}
