//! The commands and queries that clients send: SQL with parameters.

use bytes::Bytes;
use rivven_cluster::state_machine::{DatabaseApi, Rules};
use serde::{Deserialize, Serialize};

/// Name of the state machine.
pub const NAME: &str = "sqlite";

/// The types for `Client::database`.
pub struct Sql;

impl DatabaseApi for Sql {
    type Command = Transaction;
    type Answer = Outcome;
    type Query = Statement;
    type Reply = Outcome;

    fn api_rules() -> Rules {
        Rules::new(NAME, 1..=u16::MAX)
    }

    fn needs_version(transaction: &Transaction) -> u16 {
        transaction.schema
    }
}

/// Statements that apply together or not at all.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Transaction {
    /// Lowest version of the schema that they need. The client waits until the cluster has migrated to it.
    pub schema: u16,
    /// The statements, in order.
    pub statements: Vec<Statement>,
}

/// One `SELECT`, `INSERT`, `UPDATE` or `DELETE`.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Statement {
    /// Its text.
    pub sql: String,
    /// The values of its parameters.
    pub parameters: Vec<Value>,
}

impl Statement {
    /// Creates a statement.
    pub fn new(sql: &str, parameters: impl IntoIterator<Item = Value>) -> Statement {
        Statement { sql: sql.to_owned(), parameters: parameters.into_iter().collect() }
    }
}

/// A value of SQLite.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub enum Value {
    /// `NULL`.
    Null,
    /// An `INTEGER`.
    Integer(i64),
    /// A `REAL`.
    Real(f64),
    /// A `TEXT`. SQLite does not ensure that it is UTF-8.
    Text(Bytes),
    /// A `BLOB`.
    Blob(Bytes),
}

/// The rows of the last statement, or the reason why nothing was changed.
pub type Outcome = Result<Vec<Vec<Value>>, SqlError>;

/// An error of a statement, such as a violated constraint.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub struct SqlError(pub String);

impl std::fmt::Display for SqlError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for SqlError {}
