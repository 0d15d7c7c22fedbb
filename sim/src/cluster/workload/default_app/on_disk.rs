//! The [ledger](crate::cluster::app::ledger) as a [`Database`], on redb.
//!
//! Commands run on an in-memory ledger, so the results equal those of a node without a database. Each commit then writes
//! the ledger's snapshot to the table of rows, in short slices, so that a transfer takes several chunks. The same table
//! has the *large rows*, with which some clients fill the disks. A second table holds the journal that the library keeps.

use core::time::Duration;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use bytes::Bytes;
use redb::{
    Durability, ReadTransaction, ReadableDatabase as _, StorageBackend as _, TableDefinition,
    WriteTransaction,
};
use rivven_cluster::access::Authorizer;
use rivven_cluster::driver::{FileBytes as _, Folder as _};
use rivven_cluster::primitives::{to_u64, to_usize};
use rivven_cluster::state_machine::{
    Context, CopyMethod, Database, DatabaseResult, JournalChange, QueryContext, ReceivedFile, Rules,
    StateMachine, View,
};
use rivven_cluster::wire::codec;
use rivven_cluster::{Replicated, Typed};

use super::retention::{ViewRetention, ViewUsage};
use crate::cluster::app::ledger::Ledger;
use crate::cluster::scenario::conditions::OnDisk;
use crate::cluster::storage::block_device::Device;

const ROWS: TableDefinition<&[u8], &[u8]> = TableDefinition::new("rows");
const JOURNAL: TableDefinition<u64, &[u8]> = TableDefinition::new("journal");
/// Length of the slice of the ledger's snapshot in one row, in bytes.
const LEDGER_ROW_BYTES: usize = 16;
/// The command that adds a large row. The ledger in memory ignores it.
pub(in crate::cluster::workload) const ADD_LARGE_ROW: &[u8] = b"hoard";
/// The command that deletes all large rows. The ledger in memory ignores it.
pub(in crate::cluster::workload) const DELETE_LARGE_ROWS: &[u8] = b"discard";
/// Like [`ADD_LARGE_ROW`], but [`Database::grows`] wrongly returns `false` for it. Its content is arbitrary.
pub(in crate::cluster::workload) const ADD_LARGE_ROW_UNDECLARED: &[u8] = &[b'h'; 800];
/// First byte of the key of a large row. It sorts after the keys of the ledger's rows.
const LARGE_ROW_KEY_PREFIX: &[u8] = &[0xff];
/// Length of the value of a large row.
const LARGE_ROW_BYTES: usize = 16_000;

/// The content of both tables, for a node that fetches the database as a file.
#[derive(Default, serde::Deserialize, serde::Serialize)]
struct Dump {
    /// The key and the value of each row.
    rows: Vec<(Bytes, Bytes)>,
    /// The number and the content of each journal record.
    journal: Vec<(u64, Bytes)>,
}

/// A ledger and its database. `RELEASE` is the release of the application, which decides the ledger's behavior.
pub(super) struct LedgerOnDisk<const RELEASE: u16> {
    /// The changes since the last commit; `None` if there are none.
    open_transaction: Option<WriteTransaction>,
    database: redb::Database,
    disk: Device,
    /// Whether another node fetches the database as a file, instead of row by row.
    copies_file: bool,
    /// Tracks how much old data the open views retain.
    retention: ViewRetention,
    /// The ledger, including the changes that are not committed yet; `None` until it is read from the rows.
    ledger: Option<Typed<Ledger<RELEASE>>>,
    /// The state machine version of the last change to `ledger`; `None` if the rows are up to date.
    dirty_version: Option<u16>,
}

impl<const RELEASE: u16> LedgerOnDisk<RELEASE> {
    pub(super) fn open(disk: Device, settings: OnDisk) -> DatabaseResult<Self> {
        // After a failed sync, the page cache may hold data that is not on the disk.
        disk.evict_cache();
        let database = redb::Builder::new().create_with_backend(disk.clone())?;
        let mut ledger_on_disk = LedgerOnDisk {
            open_transaction: None,
            database,
            disk,
            copies_file: settings.copies_file,
            retention: ViewRetention::new(settings.journal_bytes),
            ledger: None,
            dirty_version: None,
        };
        // Creates the table, so that a view can open it.
        ledger_on_disk.ensure_transaction()?.open_table(ROWS)?;
        let no_journal_changes = &[];
        let sync = false;
        ledger_on_disk.commit(no_journal_changes, sync)?;
        Ok(ledger_on_disk)
    }

    /// Returns the open transaction, after beginning one if necessary.
    fn ensure_transaction(&mut self) -> DatabaseResult<&WriteTransaction> {
        let transaction = self.take_or_begin_transaction()?;
        Ok(self.open_transaction.insert(transaction))
    }

    /// Takes the open transaction, or begins one.
    fn take_or_begin_transaction(&mut self) -> DatabaseResult<WriteTransaction> {
        match self.open_transaction.take() {
            Some(transaction) => Ok(transaction),
            None => Ok(self.database.begin_write()?),
        }
    }

    /// Returns the in-memory ledger, after reading it from the rows if necessary.
    fn loaded_ledger(&mut self) -> DatabaseResult<&mut Typed<Ledger<RELEASE>>> {
        let ledger = match self.ledger.take() {
            Some(ledger) => ledger,
            None => read_ledger(&self.database.begin_read()?)?,
        };
        Ok(self.ledger.insert(ledger))
    }

    /// Changes the in-memory ledger, and checks its invariants. The next commit writes it to the rows.
    fn change_ledger<T>(
        &mut self,
        context: &Context,
        mutate: impl FnOnce(&mut Typed<Ledger<RELEASE>>) -> T,
    ) -> DatabaseResult<T> {
        // Reads a byte from the disk, as a cache miss of a large database would. So a disk fault can fail the call on one node.
        let mut first_byte = [0];
        self.disk.read(0, &mut first_byte)?;
        self.dirty_version = Some(context.version);
        let ledger = self.loaded_ledger()?;
        let result = mutate(ledger);
        ledger.state().check_invariants()?;
        Ok(result)
    }

    /// Replaces the ledger's rows with the state machine version, followed by a snapshot in that version.
    fn write_ledger_rows(&mut self, version: u16) -> DatabaseResult<()> {
        let snapshot = self.loaded_ledger()?.state().save(version);
        let content = [&version.to_le_bytes()[..], &snapshot].concat();
        let mut rows = self.ensure_transaction()?.open_table(ROWS)?;
        // Retains none of the ledger's old rows. The large rows are outside of the range.
        rows.retain_in(..LARGE_ROW_KEY_PREFIX, |_, _| false)?;
        for (row_index, slice) in (0_u16..).zip(content.chunks(LEDGER_ROW_BYTES)) {
            rows.insert(&row_index.to_be_bytes()[..], slice)?;
        }
        Ok(())
    }
}

impl<const RELEASE: u16> Database for LedgerOnDisk<RELEASE> {
    fn rules(&self) -> Rules {
        Ledger::<RELEASE>::rules()
    }

    fn authorizer(&self) -> Authorizer {
        Typed::new(Ledger::<RELEASE>::default()).authorizer()
    }

    fn apply(&mut self, context: &Context, command: &[u8]) -> DatabaseResult<Bytes> {
        if command == ADD_LARGE_ROW || command == ADD_LARGE_ROW_UNDECLARED {
            let key = [LARGE_ROW_KEY_PREFIX, &context.index.value().to_be_bytes()].concat();
            self.insert(&key, &[1; LARGE_ROW_BYTES])?;
        } else if command == DELETE_LARGE_ROWS {
            // Retains no row of the range.
            self.ensure_transaction()?.open_table(ROWS)?.retain_in(LARGE_ROW_KEY_PREFIX.., |_, _| false)?;
        }
        // The outer error is that of the database, and the inner one that of the command.
        let command_result = self.change_ledger(context, |ledger| ledger.try_apply(context, command))?;
        Ok(command_result?)
    }

    /// Returns whether a command needs more disk space.
    fn grows(&self, command: &[u8]) -> bool {
        command == ADD_LARGE_ROW
    }

    /// Returns the size of the pages that redb has freed. Also reports the pages in use to the simulated disk.
    fn reusable_bytes(&mut self) -> DatabaseResult<u64> {
        // redb has statistics only on a write transaction.
        let stats = self.database.begin_write()?.stats()?;
        let used_bytes = stats.allocated_pages() * to_u64(stats.page_size());
        Ok(self.disk.mark_unused_space_reusable(used_bytes)?)
    }

    fn copy_method(&self) -> CopyMethod {
        if self.copies_file { CopyMethod::File } else { CopyMethod::Rows }
    }

    fn install_file(&mut self, received: &ReceivedFile<'_>) -> DatabaseResult<()> {
        let file = self.disk.files().open(received.name())?;
        let mut bytes = vec![0; to_usize(file.length()?)];
        file.read(0, &mut bytes)?;
        let Dump { rows, journal } = if bytes.is_empty() { Dump::default() } else { codec::decode(&bytes)? };
        self.clear()?;
        for (key, value) in rows {
            self.insert(&key, &value)?;
        }
        let journal_changes: Vec<JournalChange> =
            journal.into_iter().map(|(number, record)| (number, Some(record.into()))).collect();
        let sync = true;
        self.commit(&journal_changes, sync)
    }

    /// Handles the activation of a new state machine version.
    fn raised(&mut self, context: &Context) -> DatabaseResult<()> {
        self.change_ledger(context, |ledger| ledger.raised(context))
    }

    fn next_deadline(&mut self) -> DatabaseResult<Option<Duration>> {
        Ok(self.loaded_ledger()?.next_deadline())
    }

    fn deadline_reached(&mut self, context: &Context) -> DatabaseResult<()> {
        self.change_ledger(context, |ledger| ledger.deadline_reached(context))
    }

    /// Returns whether a query is a long poll that has to wait for a change.
    fn waits(&mut self, query: &[u8]) -> DatabaseResult<bool> {
        Ok(self.loaded_ledger()?.waits_for(query).is_some())
    }

    fn insert(&mut self, key: &[u8], value: &[u8]) -> DatabaseResult<()> {
        self.ensure_transaction()?.open_table(ROWS)?.insert(key, value)?;
        Ok(())
    }

    fn clear(&mut self) -> DatabaseResult<()> {
        self.ledger = None;
        self.dirty_version = None;
        let transaction = self.ensure_transaction()?;
        transaction.delete_table(JOURNAL)?;
        transaction.delete_table(ROWS)?;
        // Creates the table again, so that a view can open it.
        transaction.open_table(ROWS)?;
        Ok(())
    }

    fn commit(&mut self, journal: &[JournalChange], sync: bool) -> DatabaseResult<()> {
        self.retention.record_commit(journal)?;
        if let Some(version) = self.dirty_version.take() {
            self.write_ledger_rows(version)?;
        }
        let mut transaction = self.take_or_begin_transaction()?;
        let mut journal_table = transaction.open_table(JOURNAL)?;
        for (number, record) in journal {
            match record {
                Some(record) => journal_table.insert(number, &record[..])?,
                None => journal_table.remove(number)?,
            };
        }
        drop(journal_table);
        transaction.set_durability(if sync { Durability::Immediate } else { Durability::None })?;
        transaction.commit()?;
        if self.disk.has_remapped_pages() {
            // The free space of the simulated disk is then accurate only if it learns after each commit which pages are in use.
            self.reusable_bytes()?;
        }
        Ok(())
    }

    fn view(&self) -> DatabaseResult<Box<dyn View>> {
        Ok(Box::new(LedgerView::<RELEASE> {
            transaction: self.database.begin_read()?,
            usage: self.retention.open_view(),
        }))
    }
}

/// A consistent snapshot of the database, in a read transaction.
struct LedgerView<const RELEASE: u16> {
    transaction: ReadTransaction,
    /// What [`ViewRetention`] tracks about this view.
    usage: Arc<ViewUsage>,
}

impl<const RELEASE: u16> LedgerView<RELEASE> {
    /// Encodes both tables as a [`Dump`].
    fn dump(&self) -> DatabaseResult<Vec<u8>> {
        let mut dump = Dump::default();
        for row in self.transaction.open_table(ROWS)?.range::<&[u8]>(..)? {
            let (key, value) = row?;
            dump.rows.push((Bytes::copy_from_slice(key.value()), Bytes::copy_from_slice(value.value())));
        }
        for entry in self.transaction.open_table(JOURNAL)?.range(0..)? {
            let (number, record) = entry?;
            dump.journal.push((number.value(), Bytes::copy_from_slice(record.value())));
        }
        Ok(codec::encode(&dump))
    }
}

impl<const RELEASE: u16> View for LedgerView<RELEASE> {
    fn query(&self, context: &QueryContext, query: &[u8]) -> DatabaseResult<Bytes> {
        Ok(read_ledger::<RELEASE>(&self.transaction)?.query_in(context, query))
    }

    fn rows(&self, after: Option<&[u8]>, visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> DatabaseResult<()> {
        let rows = self.transaction.open_table(ROWS)?;
        let lower_bound = after.map_or(Unbounded, Excluded);
        for row in rows.range::<&[u8]>((lower_bound, Unbounded))? {
            let (key, value) = row?;
            self.usage.record_read(key.value().len() + value.value().len());
            let wants_more = visit(key.value(), value.value());
            if !wants_more {
                break;
            }
        }
        Ok(())
    }

    fn file_length(&self) -> DatabaseResult<u64> {
        Ok(to_u64(self.dump()?.len()))
    }

    fn read_file(&self, offset: u64, buffer: &mut [u8]) -> DatabaseResult<()> {
        self.usage.record_read(buffer.len());
        let file_bytes = self.dump()?;
        let from_offset = &file_bytes[to_usize(offset)..];
        buffer.copy_from_slice(&from_offset[..buffer.len()]);
        Ok(())
    }

    /// Returns the first journal record whose number is at least `from`, with that number.
    fn journal(&self, from: u64) -> DatabaseResult<Option<(u64, Vec<u8>)>> {
        let first_record = self.transaction.open_table(JOURNAL)?.range(from..)?.next().transpose()?;
        Ok(first_record.map(|(number, record)| (number.value(), record.value().to_vec())))
    }
}

/// Decodes the ledger from its rows. Without rows, the ledger is empty.
fn read_ledger<const RELEASE: u16>(transaction: &ReadTransaction) -> DatabaseResult<Typed<Ledger<RELEASE>>> {
    let mut ledger = Typed::default();
    let mut content = Vec::new();
    for row in transaction.open_table(ROWS)?.range(..LARGE_ROW_KEY_PREFIX)? {
        let (_, slice) = row?;
        content.extend_from_slice(slice.value());
    }
    if let Some((version_bytes, snapshot)) = content.split_first_chunk() {
        ledger.restore_as(u16::from_le_bytes(*version_bytes), snapshot)?;
    }
    Ok(ledger)
}
