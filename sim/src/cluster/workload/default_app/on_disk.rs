//! The [ledger](crate::cluster::workload::ledger) as a [`Database`], on redb.
//!
//! It runs the code of the ledger in memory, so that the two can be compared. Its rows are short slices of that one's
//! snapshot, so that a transfer takes several pieces.

use core::time::Duration;
use std::ops::Bound::{Excluded, Unbounded};

use bytes::Bytes;
use redb::{
    Durability, ReadTransaction, ReadableDatabase as _, StorageBackend as _, TableDefinition,
    WriteTransaction,
};
use rivven_cluster::access::Authorizer;
use rivven_cluster::state_machine::{
    Context, Database, DatabaseResult, JournalChange, QueryContext, Rules, StateMachine, View,
};
use rivven_cluster::{Replicated, Typed};

use crate::cluster::storage::block_device::Device;
use crate::cluster::workload::ledger::Ledger;

const ROWS: TableDefinition<&[u8], &[u8]> = TableDefinition::new("rows");
const JOURNAL: TableDefinition<u64, &[u8]> = TableDefinition::new("journal");
/// Length of a row's value, in bytes.
const ROW_BYTES: usize = 16;

/// A ledger of a release, and its database.
pub(super) struct LedgerOnDisk<const RELEASE: u16> {
    open: Option<WriteTransaction>,
    database: redb::Database,
    disk: Device,
    /// The state with the open transaction; `None` until it is read from the rows.
    ledger: Option<Typed<Ledger<RELEASE>>>,
    /// The version under which that state has changed, if it differs from the rows.
    changed: Option<u16>,
}

impl<const RELEASE: u16> LedgerOnDisk<RELEASE> {
    pub(super) fn open(disk: Device) -> DatabaseResult<Self> {
        let database = redb::Builder::new().create_with_backend(disk.clone())?;
        let mut ledger = LedgerOnDisk { open: None, database, disk, ledger: None, changed: None };
        ledger.transaction()?.open_table(ROWS)?;
        ledger.commit(&[], false)?;
        Ok(ledger)
    }

    fn transaction(&mut self) -> DatabaseResult<&WriteTransaction> {
        let open = self.open.take().map_or_else(|| self.database.begin_write(), Ok)?;
        Ok(self.open.insert(open))
    }

    fn ledger(&mut self) -> DatabaseResult<&mut Typed<Ledger<RELEASE>>> {
        let read = || Rows::<RELEASE>(self.database.begin_read()?).ledger();
        let ledger = self.ledger.take().map_or_else(read, Ok)?;
        Ok(self.ledger.insert(ledger))
    }

    fn change<T>(
        &mut self,
        context: &Context,
        change: impl FnOnce(&mut Typed<Ledger<RELEASE>>) -> T,
    ) -> DatabaseResult<T> {
        // A call on a large database misses the cache, so it can fail on one node only.
        self.disk.read(0, &mut [0])?;
        self.changed = Some(context.version);
        let ledger = self.ledger()?;
        let result = change(ledger);
        Ok(ledger.state().audit().map(|()| result)?)
    }

    /// Writes the version and the state to the rows.
    fn save(&mut self, version: u16) -> DatabaseResult<()> {
        let state = [&version.to_le_bytes()[..], &self.ledger()?.state().save(version)].concat();
        let transaction = self.transaction()?;
        transaction.delete_table(ROWS)?;
        let mut rows = transaction.open_table(ROWS)?;
        for (number, slice) in (0_u16..).zip(state.chunks(ROW_BYTES)) {
            rows.insert(&number.to_be_bytes()[..], slice)?;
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
        Ok(self.change(context, |ledger| ledger.try_apply(context, command))??)
    }

    fn raised(&mut self, context: &Context) -> DatabaseResult<()> {
        self.change(context, |ledger| ledger.raised(context))
    }

    fn next_deadline(&mut self) -> DatabaseResult<Option<Duration>> {
        Ok(self.ledger()?.next_deadline())
    }

    fn deadline_reached(&mut self, context: &Context) -> DatabaseResult<()> {
        self.change(context, |ledger| ledger.deadline_reached(context))
    }

    fn waits(&mut self, query: &[u8]) -> DatabaseResult<bool> {
        Ok(self.ledger()?.waits_for(query).is_some())
    }

    fn insert(&mut self, key: &[u8], value: &[u8]) -> DatabaseResult<()> {
        self.transaction()?.open_table(ROWS)?.insert(key, value)?;
        Ok(())
    }

    fn clear(&mut self) -> DatabaseResult<()> {
        self.ledger = None;
        self.changed = None;
        let transaction = self.transaction()?;
        transaction.delete_table(JOURNAL)?;
        transaction.delete_table(ROWS)?;
        transaction.open_table(ROWS)?;
        Ok(())
    }

    fn commit(&mut self, journal: &[JournalChange], sync: bool) -> DatabaseResult<()> {
        self.changed.take().map_or(Ok(()), |version| self.save(version))?;
        let mut transaction = self.open.take().map_or_else(|| self.database.begin_write(), Ok)?;
        let mut records = transaction.open_table(JOURNAL)?;
        for (number, record) in journal {
            drop(match record {
                Some(record) => records.insert(number, &record[..]),
                None => records.remove(number),
            }?);
        }
        drop(records);
        transaction.set_durability(if sync { Durability::Immediate } else { Durability::None })?;
        Ok(transaction.commit()?)
    }

    fn view(&self) -> DatabaseResult<Box<dyn View>> {
        Ok(Box::new(Rows::<RELEASE>(self.database.begin_read()?)))
    }
}

/// A read transaction.
struct Rows<const RELEASE: u16>(ReadTransaction);

impl<const RELEASE: u16> Rows<RELEASE> {
    fn ledger(&self) -> DatabaseResult<Typed<Ledger<RELEASE>>> {
        let (mut ledger, mut state) = (Typed::default(), Vec::new());
        self.rows(None, &mut |_, slice| {
            state.extend_from_slice(slice);
            true
        })?;
        if let Some((version, state)) = state.split_first_chunk() {
            ledger.restore_as(u16::from_le_bytes(*version), state)?;
        }
        Ok(ledger)
    }
}

impl<const RELEASE: u16> View for Rows<RELEASE> {
    fn query(&self, context: &QueryContext, query: &[u8]) -> DatabaseResult<Bytes> {
        Ok(self.ledger()?.query_in(context, query))
    }

    fn rows(&self, after: Option<&[u8]>, visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> DatabaseResult<()> {
        let rows = self.0.open_table(ROWS)?;
        let mut range = rows.range::<&[u8]>((after.map_or(Unbounded, Excluded), Unbounded))?;
        while range.next().transpose()?.is_some_and(|(key, value)| visit(key.value(), value.value())) {}
        Ok(())
    }

    fn journal(&self, from: u64) -> DatabaseResult<Option<(u64, Vec<u8>)>> {
        let first = self.0.open_table(JOURNAL)?.range(from..)?.next().transpose()?;
        Ok(first.map(|(number, record)| (number.value(), record.value().to_vec())))
    }
}
