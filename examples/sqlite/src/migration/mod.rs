//! Checks and runs the migrations of a schema.
//!
//! A migration runs on every node, in a transaction that also has the commands of clients. If it fails there, all nodes halt.
//! So it first has a dry run in memory, when the store is opened. That refuses what would differ between nodes, or would not
//! work in such a transaction. It cannot foresee a failure that depends on the rows of clients.
//!
//! SQLite ignores `PRAGMA foreign_keys` in a transaction, so rebuilding a table would delete the rows that refer to it. The dry
//! run turns that pragma into a call of `sqlite3_db_config`, which has no such restriction.

mod dry_run;
mod error;

use rusqlite::config::DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY;
use rusqlite::{Connection, OptionalExtension};

use self::dry_run::DryRun;
pub use self::error::{MigrationError, Reason};

/// Checks the migrations after version `done`, and the schema that they lead to.
pub(crate) fn check(migrations: &[&str], done: usize) -> Result<(), MigrationError> {
    if done >= migrations.len() {
        return Ok(());
    }
    let mut dry_run = DryRun::after(&migrations[..done])?;
    for sql in &migrations[done..] {
        dry_run.plan(sql)?;
    }
    dry_run.check_schema()
}

/// Runs the migrations after version `done` in the open transaction, which must not be committed after an error.
pub(crate) fn run(connection: &Connection, migrations: &[&str], done: usize) -> Result<(), MigrationError> {
    let mut dry_run = DryRun::after(&migrations[..done])?;
    for sql in &migrations[done..] {
        let plan = dry_run.plan(sql)?;
        for step in &plan.steps {
            step.run(connection).map_err(|error| MigrationError::at(plan.version, &step.sql, error))?;
        }
        plan.finish(connection).map_err(|reason| MigrationError::new(plan.version, reason))?;
    }
    Ok(())
}

/// The statements of one migration.
struct Plan {
    version: usize,
    steps: Vec<Step>,
}

impl Plan {
    /// Enables and checks the foreign keys, if the migration has disabled them.
    fn finish(&self, connection: &Connection) -> Result<(), Reason> {
        if self.steps.iter().all(|step| step.foreign_keys != Some(false)) {
            return Ok(());
        }
        connection.set_db_config(SQLITE_DBCONFIG_ENABLE_FKEY, true)?;
        // The first part finds a missing parent even if the child has no rows, as in a dry run.
        let sql =
            "SELECT child.name, key.`table` FROM sqlite_schema child, pragma_foreign_key_list(child.name) key
                   WHERE key.`table` COLLATE NOCASE NOT IN (SELECT name FROM sqlite_schema)
                   UNION ALL SELECT `table`, parent FROM pragma_foreign_key_check";
        match connection.query_row(sql, [], |row| row.try_into()).optional()? {
            Some((child, parent)) => Err(Reason::BrokenForeignKey { child, parent }),
            None => Ok(()),
        }
    }
}

struct Step {
    sql: String,
    /// The new setting, if the statement is `PRAGMA foreign_keys`.
    foreign_keys: Option<bool>,
}

impl Step {
    fn run(&self, connection: &Connection) -> rusqlite::Result<()> {
        match self.foreign_keys {
            Some(is_on) => connection.set_db_config(SQLITE_DBCONFIG_ENABLE_FKEY, is_on).map(drop),
            None => connection.execute_batch(&self.sql),
        }
    }
}
