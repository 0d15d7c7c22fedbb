//! Runs the SQL of clients. A store with fixed statements would not need this.
//!
//! Clients may read and change rows, but not the schema, the journal or the transaction. A command must also have the same
//! result on every node, so it may use neither the clock nor random numbers.

use std::ops::Deref;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use rivven_cluster::state_machine::{DatabaseResult, Deadline};
use rivven_cluster::wire::codec;
use rusqlite::config::DbConfig;
use rusqlite::hooks::{AuthAction, AuthContext, Authorization};
use rusqlite::limits::Limit;
use rusqlite::types::{Assign, ValueRef};
use rusqlite::{Connection, ErrorCode, Row, ToSql, params_from_iter};

use crate::api::{Outcome, SqlError, Statement, Value};

/// Maximum size of an answer, and of a row, in bytes. A record of the journal has an answer and some commands.
const ANSWER_BYTES_MAX: usize = 4 * 1024 * 1024;
const ROW_BYTES_MAX: i32 = 16 * 1024 * 1024;
/// Beginnings of the names of the functions whose results can differ between nodes.
pub const NONDETERMINISTIC: &str = "changes current_ date fts julianday last_insert_rowid random sqlite_ strftime time total_changes unixepoch";
/// Beginnings of the names of the tables that do.
pub const PRIVATE: &str = "_journal dbstat pragma_ sqlite_";

/// What the clients of a connection may do.
#[derive(Clone, Copy, PartialEq)]
pub enum Access {
    Command,
    Query,
}

/// A connection. Its own methods restrict the SQL, and those of [`Connection`] do not.
///
/// Only clients use its cache of statements, because SQLite checks a statement only when it is prepared.
pub struct Sandbox {
    connection: Connection,
    is_restricted: Arc<AtomicBool>,
}

impl Sandbox {
    pub fn open(path: &Path, access: Access) -> rusqlite::Result<Sandbox> {
        let mut sandbox = Sandbox { connection: Connection::open(path)?, is_restricted: Arc::default() };
        let is_restricted = Arc::clone(&sandbox.is_restricted);
        sandbox.connection.set_limit(Limit::SQLITE_LIMIT_LENGTH, ROW_BYTES_MAX)?;
        // After a failed sync, a checkpoint would copy pages that only the cache has, and a power loss could tear the database.
        sandbox.connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true)?;
        sandbox.connection.authorizer(Some(move |asked: AuthContext<'_>| {
            let is_denied = is_restricted.load(Ordering::Relaxed) && !is_allowed(asked.action, access);
            if is_denied { Authorization::Deny } else { Authorization::Allow }
        }))?;
        Ok(sandbox)
    }

    /// Runs statements until one fails. An error that every node gets is an outcome. Any other one is this node's own.
    pub fn run(&self, statements: &[Statement]) -> DatabaseResult<Outcome> {
        let mut outcome = Ok(Vec::new());
        for statement in statements {
            self.is_restricted.store(true, Ordering::Relaxed);
            let result = self.select(statement);
            self.is_restricted.store(false, Ordering::Relaxed);
            outcome = result.or_else(|error| Ok::<_, rusqlite::Error>(Err(as_outcome(error)?)))?;
            if outcome.is_err() {
                break;
            }
        }
        Ok(outcome)
    }

    /// Runs a query, and interrupts it when its deadline passes.
    pub fn run_until(&mut self, statement: &Statement, deadline: Deadline) -> DatabaseResult<Outcome> {
        self.connection.progress_handler(1000, Some(move || deadline.has_passed()))?;
        let outcome = self.run(std::slice::from_ref(statement));
        self.connection.progress_handler(0, None::<fn() -> bool>)?;
        outcome
    }

    fn select(&self, Statement { sql, parameters }: &Statement) -> rusqlite::Result<Outcome> {
        let refuse = |reason: &str| Ok(Err(SqlError(reason.to_owned())));
        let mut statement = self.connection.prepare_cached(sql)?;
        // The authorizer sees neither of these, nor VACUUM, which fails inside a transaction.
        if statement.is_explain() != 0 || statement.expanded_sql().is_none() {
            return refuse("use one SELECT, INSERT, UPDATE or DELETE");
        }
        let mut words = sql.split(|letter: char| !letter.is_alphanumeric() && letter != '_');
        // Nor does it see a table whose only columns are in the USING clause of a join.
        if words.clone().any(|word| is_in(PRIVATE, word)) {
            return refuse("the journal and SQLite's own tables are private; pass such text as a parameter");
        }
        if !statement.readonly() && words.any(|word| word.eq_ignore_ascii_case("rollback")) {
            return refuse(
                "ROLLBACK would undo the commands of other clients; pass such text as a parameter",
            );
        }
        let mut rows = Vec::new();
        let mut bytes = 0;
        for row in statement.query_map(params_from_iter(parameters), values_of)? {
            let row = row?;
            bytes += codec::encoded_length(&row) + size_of_val(&row[..]);
            if bytes > ANSWER_BYTES_MAX {
                return refuse("the result exceeds 4 MiB; select fewer rows");
            }
            rows.push(row);
        }
        Ok(Ok(rows))
    }
}

impl Deref for Sandbox {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        &self.connection
    }
}

pub fn is_in(list: &str, name: &str) -> bool {
    list.split(' ').any(|start| name.get(..start.len()).is_some_and(|name| name.eq_ignore_ascii_case(start)))
}

fn is_allowed(action: AuthAction<'_>, access: Access) -> bool {
    match action {
        AuthAction::Select => true,
        AuthAction::Read { table_name, .. } => !is_in(PRIVATE, table_name),
        AuthAction::Insert { table_name }
        | AuthAction::Update { table_name, .. }
        | AuthAction::Delete { table_name } => access == Access::Command && !is_in(PRIVATE, table_name),
        AuthAction::Function { function_name } => {
            access == Access::Query || !is_in(NONDETERMINISTIC, function_name)
        }
        // A command has no deadline, so it must end by itself.
        AuthAction::Recursive => access == Access::Query,
        _ => false,
    }
}

/// Converts an error of the statement. One of the disk or the memory stays an error.
fn as_outcome(error: rusqlite::Error) -> rusqlite::Result<SqlError> {
    use ErrorCode::*;
    let code = match &error {
        rusqlite::Error::SqlInputError { error, .. } => Some(error.code),
        other => other.sqlite_error_code(),
    };
    match code {
        Some(OperationInterrupted) => {
            Ok(SqlError("the query has passed its deadline; select less".to_owned()))
        }
        None
        | Some(
            Unknown
            | AuthorizationForStatementDenied
            | ConstraintViolation
            | ParameterOutOfRange
            | TooBig
            | TypeMismatch,
        ) => Ok(SqlError(error.to_string())),
        Some(_) => Err(error),
    }
}

pub fn values_of(row: &Row<'_>) -> rusqlite::Result<Vec<Value>> {
    let value = |column| {
        Ok(match row.get_ref(column)? {
            ValueRef::Null => Value::Null,
            ValueRef::Integer(number) => Value::Integer(number),
            ValueRef::Real(number) => Value::Real(number),
            ValueRef::Text(text) => Value::Text(Bytes::copy_from_slice(text)),
            ValueRef::Blob(bytes) => Value::Blob(Bytes::copy_from_slice(bytes)),
        })
    };
    (0..row.as_ref().column_count()).map(value).collect()
}

impl ToSql for Value {
    fn to_sql(&self, assign: Assign) -> rusqlite::Result<()> {
        let value = match self {
            Value::Null => ValueRef::Null,
            Value::Integer(number) => ValueRef::Integer(*number),
            Value::Real(number) => ValueRef::Real(*number),
            Value::Text(text) => ValueRef::Text(text),
            Value::Blob(bytes) => ValueRef::Blob(bytes),
        };
        value.to_sql(assign)
    }
}
