//! A database under test, and the numbered transactions that all tests apply to it.
//!
//! A database holds rows and a *journal* of numbered records. Each commit of the suite adds one record, so the journal
//! identifies the commit that a database has recovered.

use core::time::Duration;

use bytes::Bytes;
use rivven_cluster::id::LogIndex;
use rivven_cluster::partition::metadata::FEATURE_LEVEL;
use rivven_cluster::rng::{Seed, Stream};
use rivven_cluster::state_machine::{Context, Database, DatabaseResult, JournalChange, View};

use super::medium::Medium;

/// Message for `expect` on an operation that only a disk fault could fail.
pub(super) const NO_FAULT_MESSAGE: &str = "the disk has no fault";
/// Values for the `commit_and_sync` argument of a commit.
pub(super) const SYNC: bool = true;
pub(super) const NO_SYNC: bool = false;
/// Argument of a commit that leaves the journal as it is.
pub(super) const NO_JOURNAL_CHANGES: &[JournalChange] = &[];

/// Version of the rows of a new database.
pub(super) const INITIAL_VERSION: u16 = 1;

/// Maximum number of commands in a transaction.
const COMMANDS_PER_TRANSACTION_MAX: u64 = 4;
/// Log indexes of each transaction. Its commands use the first ones, and its timer and its session expiry the last.
const INDEXES_PER_TRANSACTION: u64 = 10;
/// Number of records that the journal keeps.
const JOURNAL_LENGTH_MAX: u64 = 3;

/// Distance between the numbers of two records in the journal, so that they differ in several bytes.
const RECORD_STRIDE: u64 = 255;

/// A [`Database`] under test, and its workload.
pub trait DatabaseRig {
    /// The database.
    type Database: Database;
    /// The storage of the database.
    ///
    /// Use a [`Device`](crate::cluster::storage::block_device::Device) if the engine can run on it or on its files,
    /// because that tests power loss. Otherwise use a [`Directory`](super::Directory), for which the suite kills a
    /// child process.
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
    VersionedView { view: database.view().expect(NO_FAULT_MESSAGE), version: latest_version(database) }
}

/// Reads up to `row_count_max` rows with keys above `after_key`, or from the first row if that is `None`.
pub(super) fn rows_after(versioned: &VersionedView, after_key: Option<&[u8]>, row_count_max: usize) -> Rows {
    let mut rows = Rows::new();
    let mut visit_row = |key: &[u8], value: &[u8]| {
        assert!(rows.len() < row_count_max, "`rows` must stop when `visit` returns false");
        rows.push((key.to_vec(), value.to_vec()));
        rows.len() < row_count_max
    };
    versioned.view.rows_as(versioned.version, after_key, &mut visit_row).expect(NO_FAULT_MESSAGE);
    rows
}

/// Reads all rows and journal records of a view, and asserts that each record holds its own number.
pub(super) fn read_contents(versioned: &VersionedView) -> Contents {
    let rows = rows_after(versioned, None, usize::MAX);
    let mut journal = Vec::new();
    // `View::journal` returns the first record whose number is at least its argument.
    let mut number_min = 0;
    while let Some((number, record)) = versioned.view.journal(number_min).expect(NO_FAULT_MESSAGE) {
        assert_eq!(record, number.to_le_bytes(), "a record must be returned unchanged, with its number");
        assert!(number >= number_min, "`journal({number_min})` must not return record {number}");
        journal.push(number);
        number_min = number + 1;
    }
    Contents { rows, journal }
}

/// Reads a database that was not upgraded to its latest version yet.
pub(super) fn contents_at_initial_version(database: &impl Database) -> Contents {
    read_contents(&VersionedView { view: database.view().expect(NO_FAULT_MESSAGE), version: INITIAL_VERSION })
}

pub(super) fn committed_contents(database: &impl Database) -> Contents {
    read_contents(&view_of(database))
}

/// Returns the context of the log entry at `index`. The clock advances by one second per entry.
fn context_at(database: &impl Database, index: u64) -> Context {
    let mut context = Context::new(LogIndex::new(index), FEATURE_LEVEL);
    context.version = latest_version(database);
    context.time = Duration::from_secs(index);
    context
}

/// Creates a database as a node does, and upgrades it to its latest version.
pub(super) fn create_database<R: DatabaseRig>(medium: &R::Medium) -> R::Database {
    let medium_handle = medium.attach();
    let mut database = R::open(medium_handle).expect(NO_FAULT_MESSAGE);
    let new_contents = contents_at_initial_version(&database);
    assert_eq!(new_contents, Contents::default(), "a new database must have no rows and no records");
    database.initialize().expect(NO_FAULT_MESSAGE);
    if latest_version(&database) > INITIAL_VERSION {
        // `raised` is the callback for a version upgrade, here at the first log index.
        database.raised(&context_at(&database, 1)).expect(NO_FAULT_MESSAGE);
    }
    commit_and_sync(&mut database);
    database
}

/// Commits the open transaction without a journal record, and makes all commits durable.
pub(super) fn commit_and_sync(database: &mut impl Database) {
    database.commit(NO_JOURNAL_CHANGES, SYNC).expect(NO_FAULT_MESSAGE);
    database.sync_commits().expect(NO_FAULT_MESSAGE);
}

/// Applies the transaction with this number without committing it: its commands, a timer that is due, and the end of an earlier session.
///
/// Returns the answers to the commands.
pub(super) fn apply_transaction<R: DatabaseRig>(
    database: &mut R::Database,
    seed: u64,
    transaction: u64,
) -> Vec<Bytes> {
    let mut rng = Seed::new(seed).stream("commands", transaction);
    let first_index = transaction * INDEXES_PER_TRANSACTION;
    let last_index = first_index + INDEXES_PER_TRANSACTION - 1;
    let command_count = transaction % (COMMANDS_PER_TRANSACTION_MAX + 1);
    let mut answers = Vec::new();
    for index in first_index..first_index + command_count {
        let mut context = context_at(database, index);
        // Each transaction has its own session, whose ID is the number of the transaction.
        context.session = Some(LogIndex::new(transaction));
        answers.push(database.apply(&context, &R::command(&mut rng)).expect(NO_FAULT_MESSAGE));
    }
    let context = context_at(database, last_index);
    if database.next_deadline().expect(NO_FAULT_MESSAGE).is_some_and(|deadline| deadline <= context.time) {
        database.deadline_reached(&context).expect(NO_FAULT_MESSAGE);
    }
    // Every fourth transaction ends the session of the transaction two before it.
    if transaction.is_multiple_of(4) {
        let earlier_session = LogIndex::new(transaction - 2);
        database.session_ended(&context, earlier_session).expect(NO_FAULT_MESSAGE);
    }
    answers
}

/// Commits a transaction with a new journal record, and deletes the oldest record.
pub(super) fn try_commit(
    database: &mut impl Database,
    transaction: u64,
    should_sync: bool,
) -> DatabaseResult<()> {
    let new_record_number = transaction * RECORD_STRIDE;
    // Until the journal is full, this is 0, which no record has.
    let oldest_record_number = transaction.saturating_sub(JOURNAL_LENGTH_MAX) * RECORD_STRIDE;
    let deletion = (oldest_record_number, None);
    let insertion = (new_record_number, Some(new_record_number.to_le_bytes().to_vec()));
    database.commit(&[deletion, insertion], should_sync)?;
    if should_sync { database.sync_commits() } else { Ok(()) }
}

pub(super) fn commit(database: &mut impl Database, transaction: u64, should_sync: bool) {
    try_commit(database, transaction, should_sync).expect(NO_FAULT_MESSAGE);
}

/// Returns the contents of a database without faults after each transaction. Index 0 is the new database.
pub(super) fn reference_history<R: DatabaseRig>(seed: u64, transaction_count: u64) -> Vec<Contents> {
    let medium = R::Medium::default();
    let mut reference = create_database::<R>(&medium);
    let mut history = vec![committed_contents(&reference)];
    for transaction in 1..=transaction_count {
        apply_transaction::<R>(&mut reference, seed, transaction);
        commit(&mut reference, transaction, NO_SYNC);
        let reference_contents = committed_contents(&reference);
        let oldest_kept_transaction = transaction.saturating_sub(JOURNAL_LENGTH_MAX) + 1;
        let expected: Vec<u64> =
            (oldest_kept_transaction..=transaction).map(|kept| kept * RECORD_STRIDE).collect();
        assert_eq!(reference_contents.journal, expected, "`commit` must apply all changes of the journal");
        history.push(reference_contents);
    }
    history
}

/// Returns the number of the last transaction in the journal, or 0 if there is none.
pub(super) fn last_committed_transaction(contents: &Contents) -> u64 {
    contents.journal.last().map_or(0, |record_number| record_number / RECORD_STRIDE)
}
