//! A key-value store on redb. The program beside this file and the simulator run the same code.

use bytes::Bytes;
use rivven_cluster::driver::redb::{
    self, Durability, ReadTransaction, ReadableDatabase as _, ReadableTable as _, TableDefinition,
    WriteTransaction,
};
use rivven_cluster::state_machine::{
    Context, Database, DatabaseResult, JournalChange, QueryContext, Rules, View,
};
use rivven_cluster::wire::codec;
use serde::{Deserialize, Serialize};
use std::ops::Bound::{Excluded, Unbounded};

/// The state.
const ROWS: TableDefinition<&[u8], &[u8]> = TableDefinition::new("rows");
/// The node's own records.
const JOURNAL: TableDefinition<u64, &[u8]> = TableDefinition::new("journal");

/// A command. A query is a key, and returns its value. A missing key has an empty value.
#[derive(Debug, Deserialize, Serialize)]
pub enum Command {
    /// Sets the value of a key. An empty value deletes the key.
    Put(Bytes, Bytes),
    /// Adds to the decimal number in a key, and returns the sum.
    Add(Bytes, i64),
}

/// The database, and its open transaction.
pub struct Store {
    // Declared first, so that it is dropped before the database.
    open: Option<WriteTransaction>,
    database: redb::Database,
}

impl Store {
    /// Creates the tables, unless they exist.
    pub fn new(database: redb::Database) -> DatabaseResult<Store> {
        let mut store = Store { open: None, database };
        store.transaction()?.open_table(ROWS)?;
        store.commit(&[], false)?;
        Ok(store)
    }

    fn transaction(&mut self) -> DatabaseResult<&WriteTransaction> {
        let open = self.open.take().map_or_else(|| self.database.begin_write(), Ok)?;
        Ok(self.open.insert(open))
    }
}

impl Database for Store {
    fn rules(&self) -> Rules {
        Rules::new("disk-store", 1..=1)
    }

    fn apply(&mut self, _context: &Context, command: &[u8]) -> DatabaseResult<Bytes> {
        // An error would halt the node, so an invalid command gets an answer.
        let Ok(command) = codec::decode(command) else { return Ok("not a command".into()) };
        let mut rows = self.transaction()?.open_table(ROWS)?;
        match command {
            Command::Put(key, value) if value.is_empty() => drop(rows.remove(&key[..])?),
            Command::Put(key, value) => drop(rows.insert(&key[..], &value[..])?),
            Command::Add(key, amount) => {
                let number = |value: &[u8]| str::from_utf8(value).ok()?.parse::<i64>().ok();
                let found = rows.get(&key[..])?.map_or(Some(0), |value| number(value.value()));
                let Some(found) = found else { return Ok("not a number".into()) };
                let sum = found.saturating_add(amount).to_string();
                rows.insert(&key[..], sum.as_bytes())?;
                return Ok(sum.into());
            }
        }
        Ok(Bytes::new())
    }

    fn insert(&mut self, key: &[u8], value: &[u8]) -> DatabaseResult<()> {
        self.transaction()?.open_table(ROWS)?.insert(key, value)?;
        Ok(())
    }

    fn clear(&mut self) -> DatabaseResult<()> {
        let transaction = self.transaction()?;
        transaction.delete_table(JOURNAL)?;
        transaction.delete_table(ROWS)?;
        transaction.open_table(ROWS)?;
        Ok(())
    }

    fn commit(&mut self, journal: &[JournalChange], sync: bool) -> DatabaseResult<()> {
        let mut transaction = self.open.take().map_or_else(|| self.database.begin_write(), Ok)?;
        let mut records = transaction.open_table(JOURNAL)?;
        for (number, record) in journal {
            match record {
                Some(record) => records.insert(number, &record[..])?,
                None => records.remove(number)?,
            };
        }
        drop(records);
        transaction.set_durability(if sync { Durability::Immediate } else { Durability::None })?;
        // Otherwise redb reads the whole file after a crash.
        transaction.set_quick_repair(sync);
        Ok(transaction.commit()?)
    }

    fn view(&self) -> DatabaseResult<Box<dyn View>> {
        Ok(Box::new(Snapshot(self.database.begin_read()?)))
    }
}

/// A read transaction.
struct Snapshot(ReadTransaction);

impl View for Snapshot {
    fn query(&self, _context: &QueryContext, key: &[u8]) -> DatabaseResult<Bytes> {
        let value = self.0.open_table(ROWS)?.get(key)?;
        Ok(value.map(|value| Bytes::copy_from_slice(value.value())).unwrap_or_default())
    }

    fn rows(&self, after: Option<&[u8]>, visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> DatabaseResult<()> {
        for row in self.0.open_table(ROWS)?.range::<&[u8]>((after.map_or(Unbounded, Excluded), Unbounded))? {
            let (key, value) = row?;
            if !visit(key.value(), value.value()) {
                break;
            }
        }
        Ok(())
    }

    fn journal(&self, from: u64) -> DatabaseResult<Option<Vec<u8>>> {
        let first = self.0.open_table(JOURNAL)?.range(from..)?.next().transpose()?;
        Ok(first.map(|(_, record)| record.value().to_vec()))
    }
}
