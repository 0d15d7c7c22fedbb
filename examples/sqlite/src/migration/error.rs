//! The reasons why a migration is refused, or fails.

use std::fmt;

/// A migration that cannot be applied. Nothing of it is committed, so correct it and restart the node.
#[derive(Debug)]
#[non_exhaustive]
pub struct MigrationError {
    /// The version that the migration leads to.
    pub version: usize,
    /// The statement or the table that has the fault, unless the reason names it.
    pub place: Option<String>,
    /// The fault.
    pub reason: Box<Reason>,
}

impl MigrationError {
    pub(super) fn new(version: usize, reason: impl Into<Reason>) -> MigrationError {
        MigrationError { version, place: None, reason: Box::new(reason.into()) }
    }

    pub(super) fn at(version: usize, place: &str, reason: impl Into<Reason>) -> MigrationError {
        MigrationError { place: Some(place.to_owned()), ..MigrationError::new(version, reason) }
    }
}

impl fmt::Display for MigrationError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cannot migrate to version {}: ", self.version)?;
        if let Some(place) = &self.place {
            write!(f, "in `{place}`: ")?;
        }
        self.reason.fmt(f)
    }
}

impl std::error::Error for MigrationError {}

/// The fault of a migration.
#[derive(Debug)]
#[non_exhaustive]
pub enum Reason {
    /// A statement, default, constraint or trigger calls this function, whose result can differ between nodes.
    Nondeterministic(String),
    /// It uses this table, whose content differs between nodes.
    PrivateTable(String),
    /// It has this pragma, which is not replicated.
    Pragma(String),
    /// It attaches this database, or leaves this temporary object behind.
    NotReplicated(String),
    /// It begins or ends a transaction, or lets a constraint or trigger roll one back.
    Transaction,
    /// A foreign key is deferred to the commit, which many commands share.
    DeferredForeignKey,
    /// It drops a table that this one refers to, while foreign keys are on.
    DropsParentOf(String),
    /// It has violated a foreign key while they were off.
    BrokenForeignKey {
        /// The table with the foreign key.
        child: String,
        /// The table that it refers to.
        parent: String,
    },
    /// SQLite has reported an error of the statement or of the disk.
    Sqlite(rusqlite::Error),
}

impl From<rusqlite::Error> for Reason {
    fn from(error: rusqlite::Error) -> Reason {
        Reason::Sqlite(error)
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Reason::Nondeterministic(function) => write!(
                f,
                "the result of {function} can differ between nodes; use a constant, or let clients pass the value"
            ),
            Reason::PrivateTable(table) => write!(f, "{table} differs between nodes; name only your own tables"),
            Reason::Pragma(name) => write!(f, "PRAGMA {name} is not replicated; remove it"),
            Reason::NotReplicated(name) => write!(
                f,
                "{name} is outside the replicated database; attach nothing, and drop each TEMP object after its use"
            ),
            Reason::Transaction => {
                f.write_str("the transaction is shared with other commands; remove BEGIN and COMMIT, and use ABORT for ROLLBACK")
            }
            Reason::DeferredForeignKey => {
                f.write_str("a deferred foreign key would fail the commit of other commands; remove INITIALLY DEFERRED")
            }
            Reason::DropsParentOf(child) => write!(
                f,
                "{child} refers to this table, and could lose data; drop {child} first, or begin a rebuild with \
                 PRAGMA foreign_keys = OFF"
            ),
            Reason::BrokenForeignKey { child, parent } => write!(
                f,
                "{child} refers to {parent}, which is missing or lacks rows; create the new table, copy all rows, \
                 drop the old table, and then rename the new one"
            ),
            Reason::Sqlite(error) => error.fmt(f),
        }
    }
}
