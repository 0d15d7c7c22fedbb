//! A key-value store on redb. The program beside this file and the simulator run the same code.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};

use bytes::Bytes;
use rivven_cluster::driver::redb::{
    self, Durability, ReadTransaction, ReadableDatabase as _, TableDefinition,
};
use rivven_cluster::state_machine::{
    Context, Database, DatabaseResult, JournalChange, QueryContext, Rules, View,
};
use rivven_cluster::wire::codec;
use serde::{Deserialize, Serialize};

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

/// The database, and its open transaction. That stays in memory until it is committed, so redb gets the keys in order.
pub struct Store {
    database: redb::Database,
    changes: BTreeMap<Bytes, Bytes>,
    is_cleared: bool,
}

impl Store {
    /// Creates the tables, unless they exist.
    pub fn new(database: redb::Database) -> DatabaseResult<Store> {
        let mut store = Store { database, changes: BTreeMap::new(), is_cleared: false };
        store.commit(&[], false)?;
        Ok(store)
    }

    fn get(&self, key: &[u8]) -> DatabaseResult<Bytes> {
        if self.is_cleared {
            return Ok(self.changes.get(key).cloned().unwrap_or_default());
        }
        let committed = || self.view()?.query(&QueryContext::default(), key);
        self.changes.get(key).cloned().map_or_else(committed, Ok)
    }
}

impl Database for Store {
    fn rules(&self) -> Rules {
        Rules::new("disk-store", 1..=1)
    }

    fn apply(&mut self, _context: &Context, command: &[u8]) -> DatabaseResult<Bytes> {
        // An error would halt the node, so an invalid command gets an answer.
        let Ok(command) = codec::decode(command) else { return Ok("not a command".into()) };
        let (key, value, answer) = match command {
            Command::Put(key, value) => (key, value, Bytes::new()),
            Command::Add(key, amount) => {
                let found = self.get(&key)?;
                let found =
                    if found.is_empty() { Ok(0) } else { String::from_utf8_lossy(&found).parse::<i64>() };
                let Ok(found) = found else { return Ok("not a number".into()) };
                let sum = Bytes::from(found.saturating_add(amount).to_string());
                (key, sum.clone(), sum)
            }
        };
        self.changes.insert(key, value);
        Ok(answer)
    }

    fn insert(&mut self, key: &[u8], value: &[u8]) -> DatabaseResult<()> {
        self.changes.insert(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
        Ok(())
    }

    fn clear(&mut self) -> DatabaseResult<()> {
        self.changes = BTreeMap::new();
        self.is_cleared = true;
        Ok(())
    }

    fn commit(&mut self, journal: &[JournalChange], sync: bool) -> DatabaseResult<()> {
        let mut transaction = self.database.begin_write()?;
        if std::mem::take(&mut self.is_cleared) {
            transaction.delete_table(ROWS)?;
            transaction.delete_table(JOURNAL)?;
        }
        let mut rows = transaction.open_table(ROWS)?;
        for (key, value) in std::mem::take(&mut self.changes) {
            if value.is_empty() { rows.remove(&key[..]) } else { rows.insert(&key[..], &value[..]) }?;
        }
        let mut records = transaction.open_table(JOURNAL)?;
        for (number, record) in journal {
            match record {
                Some(record) => records.insert(number, &record[..])?,
                None => records.remove(number)?,
            };
        }
        drop((rows, records));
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

    fn journal(&self, from: u64) -> DatabaseResult<Option<(u64, Vec<u8>)>> {
        let first = self.0.open_table(JOURNAL)?.range(from..)?.next().transpose()?;
        Ok(first.map(|(number, record)| (number.value(), record.value().to_vec())))
    }
}
