//! SQLite as a [`Database`]. One connection writes, and each view is a read transaction on another one.

use std::path::Path;
use std::sync::Mutex;
use std::sync::mpsc::{Receiver, Sender, channel};

use bytes::Bytes;
use rivven_cluster::state_machine::{
    Context, CopyMethod, Database, DatabaseApi, DatabaseResult, Deadline, JournalChange, QueryContext,
    ReceivedFile, Rules, View,
};
use rivven_cluster::wire::codec;
use rusqlite::OptionalExtension;

use crate::api::{NAME, Sql};
use crate::migration;
use crate::sandbox::{Access, Sandbox, values_of};

/// Name of the database in its directory.
pub const FILE: &str = "state.db";
const PAGE_BYTES: u32 = 4096;
/// Length of the write-ahead log from which on it is checkpointed, in pages.
const WAL_PAGES: u32 = 1000;
/// The settings and the table that exist before the first migration.
pub(crate) const SETUP: &str = "PRAGMA foreign_keys = ON; PRAGMA recursive_triggers = ON;
     CREATE TABLE IF NOT EXISTS _journal (number INTEGER PRIMARY KEY, record BLOB NOT NULL)";

/// A database, and the migrations of its schema.
pub struct Store {
    /// Connections of views that were dropped.
    idle: Receiver<Sandbox>,
    returns: Sender<Sandbox>,
    writer: Sandbox,
    path: Box<dyn AsRef<Path> + Send>,
    migrations: &'static [&'static str],
    checkpoints_at: u32,
    /// Checks a received file before it replaces the database. By default, it accepts any.
    pub check_file: fn(&Path) -> DatabaseResult<()>,
}

impl Store {
    /// Opens or creates a database, whose path ends with [`FILE`]. Migration `n` leads to version `n + 1`.
    ///
    /// It fails with a [`MigrationError`](migration::MigrationError) if a pending migration cannot be replicated.
    pub fn open(
        path: impl AsRef<Path> + Send + 'static,
        migrations: &'static [&str],
    ) -> DatabaseResult<Store> {
        let writer = open_writer(path.as_ref())?;
        let (returns, idle) = channel();
        migration::check(migrations, number(&writer, "PRAGMA user_version")?.try_into()?)?;
        let path = Box::new(path);
        let checkpoints_at = WAL_PAGES;
        Ok(Store { idle, returns, writer, path, migrations, checkpoints_at, check_file: |_| Ok(()) })
    }

    fn transaction(&self) -> DatabaseResult<&Sandbox> {
        if self.writer.is_autocommit() {
            self.writer.execute_batch("BEGIN IMMEDIATE")?;
        }
        Ok(&self.writer)
    }

    fn migrate_to(&self, version: u16) -> DatabaseResult<()> {
        let done = number(self.transaction()?, "PRAGMA user_version")?.try_into()?;
        migration::run(&self.writer, &self.migrations[..version.into()], done)?;
        // A cached statement of the old schema would fail with another error than on a node that has restarted.
        self.writer.flush_prepared_statement_cache();
        Ok(self.writer.pragma_update(None, "user_version", version)?)
    }

    /// Restarts a long write-ahead log. Unlike SQLite's own checkpoints, this waits for short queries, which may always overlap.
    fn checkpoint(&mut self) -> DatabaseResult<()> {
        let pages: u32 = self.writer.query_row("PRAGMA wal_checkpoint(NOOP)", [], |row| row.get(1))?;
        if pages >= self.checkpoints_at {
            let is_busy = number(&self.writer, "PRAGMA wal_checkpoint(RESTART)")? != 0;
            self.checkpoints_at = if is_busy { pages + 4 * WAL_PAGES } else { WAL_PAGES };
        }
        Ok(())
    }
}

fn open_writer(path: &Path) -> DatabaseResult<Sandbox> {
    let writer = Sandbox::open(path, Access::Command)?;
    writer.execute_batch(&format!(
        "PRAGMA page_size = 4096; PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL;
         PRAGMA wal_autocheckpoint = 0; PRAGMA journal_size_limit = 8388608; PRAGMA cache_size = -32768;
         {SETUP};
         PRAGMA wal_checkpoint(TRUNCATE); PRAGMA busy_timeout = 20; SELECT 1 FROM sqlite_dbpage LIMIT 0;",
    ))?;
    Ok(writer)
}

fn number(connection: &Sandbox, sql: &str) -> DatabaseResult<u64> {
    Ok(connection.query_row(sql, [], |row| row.get::<_, i64>(0))?.try_into()?)
}

impl Database for Store {
    fn rules(&self) -> Rules {
        Rules::new(NAME, 1..=self.migrations.len().try_into().unwrap_or(u16::MAX))
    }

    fn initialize(&mut self) -> DatabaseResult<()> {
        self.migrate_to(1)
    }

    fn raised(&mut self, context: &Context) -> DatabaseResult<()> {
        self.migrate_to(context.version)
    }

    fn apply(&mut self, context: &Context, command: &[u8]) -> DatabaseResult<Bytes> {
        Sql::serve_command(context, command, |command| {
            // The open transaction also has the commands of other clients.
            self.transaction()?.execute_batch("SAVEPOINT command")?;
            let outcome = self.writer.run(&command.statements)?;
            if outcome.is_err() {
                self.writer.execute_batch("ROLLBACK TO command")?;
            }
            self.writer.execute_batch("RELEASE command")?;
            Ok(outcome)
        })
    }

    fn grows(&self, command: &[u8]) -> bool {
        let deletes = |sql: &str| sql.trim_start().to_ascii_uppercase().starts_with("DELETE");
        Sql::decode_command(command)
            .is_none_or(|command| !command.statements.iter().all(|it| deletes(&it.sql)))
    }

    fn commit(&mut self, journal: &[JournalChange], _sync: bool) -> DatabaseResult<()> {
        let writer = self.transaction()?;
        for (number, record) in journal {
            let number = i64::try_from(*number)?;
            match record {
                Some(record) => writer.execute("REPLACE INTO _journal VALUES (?, ?)", (number, record))?,
                None => writer.execute("DELETE FROM _journal WHERE number = ?", [number])?,
            };
        }
        writer.execute_batch("COMMIT")?;
        self.checkpoint()
    }

    fn sync_commits(&mut self) -> DatabaseResult<()> {
        let synced_write =
            "PRAGMA synchronous = FULL; PRAGMA application_id = 0; PRAGMA synchronous = NORMAL";
        Ok(self.writer.execute_batch(synced_write)?)
    }

    fn reusable_bytes(&mut self) -> DatabaseResult<u64> {
        // On a full disk, no later commit would release what readers have retained.
        if number(&self.writer, "PRAGMA wal_checkpoint(TRUNCATE)")? == 0 {
            self.checkpoints_at = WAL_PAGES;
        }
        Ok(number(&self.writer, "PRAGMA freelist_count")? * u64::from(PAGE_BYTES))
    }

    fn view(&self) -> DatabaseResult<Box<dyn View>> {
        let reader = self.idle.try_recv().or_else(|_| Sandbox::open((*self.path).as_ref(), Access::Query))?;
        // BEGIN alone takes no snapshot. The first read does.
        reader.execute_batch("BEGIN; PRAGMA schema_version")?;
        Ok(Box::new(Snapshot { reader: Mutex::new(Some(reader)), returns: self.returns.clone() }))
    }

    fn copy_method(&self) -> CopyMethod {
        CopyMethod::File
    }

    fn install_file(&mut self, file: &ReceivedFile<'_>) -> DatabaseResult<()> {
        (self.check_file)(&(*self.path).as_ref().with_file_name(file.name()))?;
        while self.idle.try_recv().is_ok() {}
        // This deletes the write-ahead log, which would corrupt the new file. It fails if another process has that open.
        self.writer.execute_batch("PRAGMA journal_mode = DELETE")?;
        self.writer = Sandbox::open(Path::new(":memory:"), Access::Query)?;
        file.rename_to(FILE)?;
        self.writer = open_writer((*self.path).as_ref())?;
        self.checkpoints_at = WAL_PAGES;
        Ok(())
    }
}

/// A read transaction. The mutex only makes it `Sync`, because a view has one reader at a time.
struct Snapshot {
    reader: Mutex<Option<Sandbox>>,
    returns: Sender<Sandbox>,
}

impl Snapshot {
    fn with<T>(&self, read: impl FnOnce(&mut Sandbox) -> DatabaseResult<T>) -> DatabaseResult<T> {
        read(self.reader.lock().map_err(|_| "an earlier read has panicked")?.as_mut().ok_or("it is closed")?)
    }
}

impl Drop for Snapshot {
    fn drop(&mut self) {
        let reader = self.reader.get_mut().ok().and_then(Option::take);
        if let Some(reader) = reader.filter(|reader| reader.execute_batch("ROLLBACK").is_ok()) {
            let _ = self.returns.send(reader);
        }
    }
}

impl View for Snapshot {
    fn query(&self, context: &QueryContext, query: &[u8]) -> DatabaseResult<Bytes> {
        self.query_until(context, query, &Deadline::default())
    }

    fn query_until(&self, _: &QueryContext, query: &[u8], deadline: &Deadline) -> DatabaseResult<Bytes> {
        Sql::serve_query(query, |statement| self.with(|reader| reader.run_until(statement, deadline.clone())))
    }

    /// Only the comparison of replicas lists rows, always from the first one.
    fn rows(&self, _: Option<&[u8]>, visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> DatabaseResult<()> {
        self.with(|reader| {
            let tables = "SELECT format('\"%w\"', name) FROM sqlite_schema
                          WHERE type = 'table' AND rootpage > 0 AND name <> '_journal' ORDER BY name";
            for table in reader.prepare(tables)?.query_map([], |row| row.get::<_, String>(0))? {
                let table = table?;
                let mut select = reader.prepare(&format!("SELECT * FROM {table} NOT INDEXED"))?;
                for (place, values) in select.query_map([], values_of)?.enumerate() {
                    if !visit(format!("{table} {place}").as_bytes(), &codec::encode(&values?)) {
                        return Ok(());
                    }
                }
            }
            Ok(())
        })
    }

    fn journal(&self, from: u64) -> DatabaseResult<Option<(u64, Vec<u8>)>> {
        self.with(|reader| {
            let sql = "SELECT number, record FROM _journal WHERE number >= ? ORDER BY number LIMIT 1";
            let first = reader.query_row(sql, [i64::try_from(from)?], |row| <(i64, Vec<u8>)>::try_from(row));
            Ok(first.optional()?.map(|(number, record)| (number.cast_unsigned(), record)))
        })
    }

    fn file_length(&self) -> DatabaseResult<u64> {
        self.with(|reader| Ok(number(reader, "PRAGMA page_count")? * u64::from(PAGE_BYTES)))
    }

    fn read_file(&self, offset: u64, buffer: &mut [u8]) -> DatabaseResult<()> {
        self.with(|reader| {
            let mut select = reader.prepare("SELECT data FROM sqlite_dbpage WHERE pgno = ?")?;
            let first = u32::try_from(offset / u64::from(PAGE_BYTES))? + 1;
            for (number, page) in (first..).zip(buffer.chunks_mut(PAGE_BYTES.try_into()?)) {
                page.copy_from_slice(&select.query_row([number], |row| row.get::<_, Vec<u8>>(0))?);
            }
            Ok(())
        })
    }
}
