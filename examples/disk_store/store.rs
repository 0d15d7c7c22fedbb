//! A key-value store on redb. The program beside this file and the simulator run the same code.
//!
//! A commit of redb rewrites each page that has a changed row, which for small rows is most of the work. A crash may lose a commit
//! without a sync in any case. So such commits stay in memory, where views see them, and reach redb together.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;
use rivven_cluster::driver::redb::{
    self, Durability, ReadTransaction, ReadableDatabase as _, ReadableTableMetadata as _, TableDefinition,
};
use rivven_cluster::state_machine::{
    Context, Database, DatabaseResult, JournalChange, QueryContext, Rules, SharedMap, View,
};
use rivven_cluster::wire::codec;
use serde::{Deserialize, Serialize};

/// The state.
const ROWS: TableDefinition<&[u8], &[u8]> = TableDefinition::new("rows");
/// The node's own records.
const JOURNAL: TableDefinition<u64, &[u8]> = TableDefinition::new("journal");
/// Number of commits that reach redb together. Each takes about 2 MiB, also for as long as a view has it.
const COMMITS_MAX: u32 = 16;
/// Number of rows above which each commit reaches redb at once. Few changes would share a page, and commands would wait for long.
const ROWS_MAX: u64 = 250_000;

/// A command. A query is a key, and returns its value. A missing key has an empty value.
#[derive(Debug, Deserialize, Serialize)]
pub enum Command {
    /// Sets the value of a key. An empty value deletes the key.
    Put(Bytes, Bytes),
    /// Adds to the decimal number in a key, and returns the sum.
    Add(Bytes, i64),
}

/// Committed changes that redb does not have yet. An empty value is a deletion. Clones share their memory.
#[derive(Clone, Default)]
struct Unwritten {
    rows: SharedMap<Bytes, Bytes>,
    journal: SharedMap<u64, Option<Bytes>>,
    commits: u32,
}

/// The database, and its open transaction.
pub struct Store {
    database: redb::Database,
    /// Number of rows in redb.
    rows: u64,
    unwritten: Unwritten,
    changes: BTreeMap<Bytes, Bytes>,
    is_cleared: bool,
}

impl Store {
    /// Creates the tables, unless they exist.
    pub fn new(database: redb::Database) -> DatabaseResult<Store> {
        let mut store = Store {
            database,
            rows: 0,
            unwritten: Unwritten::default(),
            changes: BTreeMap::new(),
            is_cleared: false,
        };
        store.write(false, false)?;
        Ok(store)
    }

    /// Passes the unwritten changes to redb, in one transaction and in the order of their keys.
    fn write(&mut self, clears: bool, sync: bool) -> DatabaseResult<()> {
        let unwritten = std::mem::take(&mut self.unwritten);
        let mut transaction = self.database.begin_write()?;
        if clears {
            transaction.delete_table(ROWS)?;
            transaction.delete_table(JOURNAL)?;
        }
        let mut rows = transaction.open_table(ROWS)?;
        for (key, value) in unwritten.rows.iter() {
            if value.is_empty() { rows.remove(&key[..]) } else { rows.insert(&key[..], &value[..]) }?;
        }
        let mut records = transaction.open_table(JOURNAL)?;
        for (number, record) in unwritten.journal.iter() {
            match record {
                Some(record) => records.insert(number, &record[..])?,
                None => records.remove(number)?,
            };
        }
        self.rows = rows.len()?;
        drop((rows, records));
        transaction.set_durability(if sync { Durability::Immediate } else { Durability::None })?;
        // Otherwise redb reads the whole file after a crash.
        transaction.set_quick_repair(sync);
        Ok(transaction.commit()?)
    }

    fn get(&self, key: &[u8]) -> DatabaseResult<Bytes> {
        if self.is_cleared {
            return Ok(self.changes.get(key).cloned().unwrap_or_default());
        }
        let changed = self.changes.get(key).or_else(|| self.unwritten.rows.get(key));
        changed.cloned().map_or_else(|| read(&self.database.begin_read()?, key), Ok)
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        // redb can panic at a damaged page. After any failure, the node takes these changes from its log.
        if self.unwritten.commits > 0 {
            let _ = catch_unwind(AssertUnwindSafe(|| self.write(false, false)));
        }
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

    /// On a full disk, only deletions are accepted.
    fn grows(&self, command: &[u8]) -> bool {
        !matches!(codec::decode(command), Ok(Command::Put(_, value)) if value.is_empty())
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
        let clears = std::mem::take(&mut self.is_cleared);
        if clears {
            self.unwritten = Unwritten::default();
        }
        for (key, value) in std::mem::take(&mut self.changes) {
            self.unwritten.rows.insert(key, value);
        }
        for (number, record) in journal {
            self.unwritten.journal.insert(*number, record.clone().map(Bytes::from));
        }
        self.unwritten.commits += 1;
        if sync || clears || self.unwritten.commits >= COMMITS_MAX || self.rows > ROWS_MAX {
            self.write(clears, sync)?;
        }
        Ok(())
    }

    fn view(&self) -> DatabaseResult<Box<dyn View>> {
        Ok(Box::new(Snapshot(self.database.begin_read()?, self.unwritten.clone())))
    }
}

/// A read transaction, and the changes that override it.
struct Snapshot(ReadTransaction, Unwritten);

impl View for Snapshot {
    fn query(&self, _context: &QueryContext, key: &[u8]) -> DatabaseResult<Bytes> {
        self.1.rows.get(key).cloned().map_or_else(|| read(&self.0, key), Ok)
    }

    fn rows(&self, after: Option<&[u8]>, visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> DatabaseResult<()> {
        let start = after.map_or(Unbounded, Excluded);
        let mut changes = self.1.rows.from(start).peekable();
        let mut goes_on = |key: &[u8], value: &[u8]| value.is_empty() || visit(key, value);
        for row in self.0.open_table(ROWS)?.range::<&[u8]>((start, Unbounded))? {
            let (key, value) = row?;
            while let Some((earlier, value)) = changes.next_if(|(changed, _)| *changed < key.value()) {
                if !goes_on(earlier, value) {
                    return Ok(());
                }
            }
            let change = changes.next_if(|(changed, _)| *changed == key.value());
            if !goes_on(key.value(), change.map_or(value.value(), |(_, value)| value)) {
                return Ok(());
            }
        }
        changes.all(|(key, value)| goes_on(key, value));
        Ok(())
    }

    fn journal(&self, from: u64) -> DatabaseResult<Option<(u64, Vec<u8>)>> {
        let changes = &self.1.journal;
        let added = changes.iter_from(from).find_map(|(number, record)| Some((*number, record.as_ref()?)));
        for found in self.0.open_table(JOURNAL)?.range(from..=added.map_or(u64::MAX, |(number, _)| number))? {
            let (number, record) = found?;
            if changes.get(&number.value()).is_none() {
                return Ok(Some((number.value(), record.value().to_vec())));
            }
        }
        Ok(added.map(|(number, record)| (number, record.to_vec())))
    }
}

fn read(transaction: &ReadTransaction, key: &[u8]) -> DatabaseResult<Bytes> {
    let value = transaction.open_table(ROWS)?.get(key)?;
    Ok(value.map(|value| Bytes::copy_from_slice(value.value())).unwrap_or_default())
}
