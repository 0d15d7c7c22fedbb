//! Runs migrations on a new database in memory, and inspects each statement.
//!
//! SQLite does all the parsing, so spelling does not matter. Its authorizer reports the kind of a statement. The bytecode shows
//! what the statement can execute, including defaults, constraints, views and triggers, even if the tables have no rows.
//! Bytecode is not a stable interface, so run the tests after an upgrade of SQLite.

use std::sync::mpsc::{Receiver, channel};

use rusqlite::config::DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY;
use rusqlite::fallible_iterator::FallibleIterator;
use rusqlite::hooks::{AuthAction, AuthContext, Authorization};
use rusqlite::{Batch, Connection, OptionalExtension};

use super::{MigrationError, Plan, Reason, Step};
use crate::sandbox::{NONDETERMINISTIC, PRIVATE, is_in};
use crate::store::SETUP;

/// Beginnings of the names of the private tables that a change of the schema needs.
const SCHEMA_TABLES: &str = "pragma_quick_check sqlite_master sqlite_sequence sqlite_stat sqlite_temp_master";
/// The second operand of an instruction that halts with a rollback.
const ROLLBACK: i64 = 1;

pub struct DryRun {
    connection: Connection,
    /// The reports of the authorizer. They are discarded before each statement.
    actions: Receiver<Action>,
    version: usize,
}

impl DryRun {
    /// Begins with the schema of the applied migrations. It is too late to refuse those.
    pub fn after(applied: &[&str]) -> Result<DryRun, MigrationError> {
        let version = applied.len();
        let open = || -> rusqlite::Result<DryRun> {
            let mut connection = Connection::open_in_memory()?;
            connection.execute_batch(SETUP)?;
            for sql in applied {
                connection.execute_batch(sql)?;
                connection.set_db_config(SQLITE_DBCONFIG_ENABLE_FKEY, true)?;
            }
            let (sender, actions) = channel();
            connection.authorizer(Some(move |asked: AuthContext<'_>| {
                if let Some(action) = Action::of(asked.action) {
                    let _ = sender.send(action);
                }
                Authorization::Allow
            }))?;
            Ok(DryRun { connection, actions, version })
        };
        open().map_err(|error| MigrationError::new(version, error))
    }

    /// Checks and runs the next migration.
    pub fn plan(&mut self, migration: &str) -> Result<Plan, MigrationError> {
        self.version += 1;
        let version = self.version;
        let failed = |error| MigrationError::new(version, error);
        self.connection.execute_batch("BEGIN").map_err(failed)?;
        let mut plan = Plan { version, steps: Vec::new() };
        let mut statements = Batch::new(&self.connection, migration);
        while let Some(sql) = self.prepare_next(&mut statements).map_err(failed)? {
            plan.steps.push(self.step(&sql).map_err(|reason| MigrationError::at(version, &sql, reason))?);
        }
        self.commit(&plan).map_err(|reason| MigrationError::new(version, reason))?;
        Ok(plan)
    }

    fn prepare_next(&self, statements: &mut Batch<'_, '_>) -> rusqlite::Result<Option<String>> {
        while self.actions.try_recv().is_ok() {}
        let Some(statement) = statements.next()? else { return Ok(None) };
        let sql = statement.expanded_sql().ok_or(rusqlite::Error::InvalidQuery)?;
        Ok(Some(sql.trim_matches(|letter: char| letter == ';' || letter.is_whitespace()).to_owned()))
    }

    /// Checks and runs the statement that has just been prepared.
    fn step(&self, sql: &str) -> Result<Step, Reason> {
        let mut step = Step { sql: sql.to_owned(), foreign_keys: None };
        let mut is_alter = false;
        let actions: Vec<Action> = self.actions.try_iter().collect();
        for action in actions {
            match action {
                Action::Refused(reason) => return Err(reason),
                Action::SetForeignKeys => step.foreign_keys = Some(foreign_keys_after(sql)?),
                Action::DropTable(table) => self.check_drop(&table)?,
                Action::AlterTable => is_alter = true,
            }
        }
        // ALTER TABLE calls SQLite's internal functions. The check of the schema covers what it adds.
        if !is_alter {
            self.check_bytecode(sql)?;
        }
        step.run(&self.connection)?;
        Ok(step)
    }

    /// While foreign keys are on, DROP TABLE begins with a DELETE, which cascades.
    fn check_drop(&self, table: &str) -> Result<(), Reason> {
        if !self.connection.db_config(SQLITE_DBCONFIG_ENABLE_FKEY)? {
            return Ok(());
        }
        let sql = "SELECT child.name FROM sqlite_schema child, pragma_foreign_key_list(child.name) key
                   WHERE key.`table` = ?1 COLLATE NOCASE AND child.name <> ?1";
        match self.connection.query_row(sql, [table], |row| row.get(0)).optional()? {
            Some(child) => Err(Reason::DropsParentOf(child)),
            None => Ok(()),
        }
    }

    fn commit(&self, plan: &Plan) -> Result<(), Reason> {
        plan.finish(&self.connection)?;
        let temporary =
            self.connection.query_row("SELECT name FROM sqlite_temp_schema", [], |row| row.get(0));
        if let Some(name) = temporary.optional()? {
            return Err(Reason::NotReplicated(name));
        }
        Ok(self.connection.execute_batch("COMMIT")?)
    }

    /// Checks what the schema would execute for the commands of clients.
    pub fn check_schema(&self) -> Result<(), MigrationError> {
        for table in self.tables().map_err(|error| MigrationError::new(self.version, error))? {
            self.check_table(&table).map_err(|reason| MigrationError::at(self.version, &table, reason))?;
        }
        Ok(())
    }

    /// Lists the tables, and the views that have triggers.
    fn tables(&self) -> rusqlite::Result<Vec<String>> {
        let sql = "SELECT DISTINCT tbl_name FROM sqlite_schema WHERE type IN ('table', 'trigger')";
        self.connection.prepare(sql)?.query_map([], |row| row.get(0))?.collect()
    }

    fn check_table(&self, table: &str) -> Result<(), Reason> {
        let sql = r#"SELECT format('INSERT INTO "%w" DEFAULT VALUES', ?1)
                     UNION ALL SELECT format('DELETE FROM "%w"', ?1)
                     UNION ALL SELECT format('UPDATE "%w" SET "%w" = NULL', ?1, name) FROM pragma_table_info(?1)"#;
        for write in self.connection.prepare(sql)?.query_map([table], |row| row.get::<_, String>(0))? {
            let write = write?;
            // A view accepts only the writes that it has triggers for.
            if self.connection.prepare(&write).is_ok() {
                self.check_bytecode(&write)?;
            }
        }
        Ok(())
    }

    fn check_bytecode(&self, sql: &str) -> Result<(), Reason> {
        let mut explain = self.connection.prepare(&format!("EXPLAIN {sql}"))?;
        let mut instructions = explain.query([])?;
        while let Some(instruction) = instructions.next()? {
            match instruction.get::<_, String>("opcode")?.as_str() {
                // A date function in an index, a CHECK or a generated column is a `PureFunc` instead, in which SQLite
                // itself rejects 'now' and 'localtime'.
                "Function" => {
                    let call: String = instruction.get("p4")?;
                    let name = call.split('(').next().unwrap_or_default();
                    if is_in(NONDETERMINISTIC, name) {
                        return Err(Reason::Nondeterministic(name.to_owned()));
                    }
                }
                "Halt" | "HaltIfNull" if instruction.get::<_, i64>("p2")? == ROLLBACK => {
                    return Err(Reason::Transaction);
                }
                "FkCounter" if instruction.get("p1")? => return Err(Reason::DeferredForeignKey),
                _ => {}
            }
        }
        Ok(())
    }
}

/// An action of a statement that needs special handling.
enum Action {
    SetForeignKeys,
    DropTable(String),
    AlterTable,
    Refused(Reason),
}

impl Action {
    fn of(action: AuthAction<'_>) -> Option<Action> {
        Some(match action {
            AuthAction::Pragma { pragma_name, pragma_value } => {
                match (pragma_name.to_ascii_lowercase().as_str(), pragma_value) {
                    ("foreign_keys", Some(_)) => Action::SetForeignKeys,
                    // These only read. Virtual tables use the last two.
                    ("foreign_key_check", _) | ("foreign_keys" | "data_version" | "page_size", None) => {
                        return None;
                    }
                    (name, _) => Action::Refused(Reason::Pragma(name.to_owned())),
                }
            }
            AuthAction::Transaction { .. } => Action::Refused(Reason::Transaction),
            AuthAction::Attach { filename } => Action::Refused(Reason::NotReplicated(filename.to_owned())),
            AuthAction::Read { table_name, .. }
            | AuthAction::Insert { table_name }
            | AuthAction::Update { table_name, .. }
            | AuthAction::Delete { table_name }
            | AuthAction::Analyze { table_name }
            | AuthAction::AlterTable { table_name, .. }
            | AuthAction::CreateTrigger { table_name, .. }
                if is_in(PRIVATE, table_name) && !is_in(SCHEMA_TABLES, table_name) =>
            {
                Action::Refused(Reason::PrivateTable(table_name.to_owned()))
            }
            AuthAction::DropTable { table_name } => Action::DropTable(table_name.to_owned()),
            AuthAction::AlterTable { .. } => Action::AlterTable,
            _ => return None,
        })
    }
}

/// Lets SQLite interpret the value of `PRAGMA foreign_keys`, outside a transaction.
fn foreign_keys_after(pragma: &str) -> rusqlite::Result<bool> {
    let connection = Connection::open_in_memory()?;
    connection.execute_batch(pragma)?;
    connection.db_config(SQLITE_DBCONFIG_ENABLE_FKEY)
}
