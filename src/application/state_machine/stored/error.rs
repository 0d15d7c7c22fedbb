//! The reasons why a node cannot use a database.

use super::journal::{FORMAT_VERSION, StateGap};
use crate::application::state_machine::panics::CallError;

/// The reason why a node cannot use a [`Database`](super::Database).
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum DatabaseError {
    /// The database has returned this error, or has panicked.
    #[error("the database has failed: {0}; check its disk")]
    Failed(String),
    /// The database has rows, but no journal. Nothing was changed.
    #[error(
        "the database has rows that no node has written; start with an empty one, and import the data with commands"
    )]
    NotEmpty,
    /// The journal has this format, which a later release has written. Nothing was changed.
    #[error(
        "the database's journal has format {0}, but this build reads format {FORMAT_VERSION}; use the build that wrote it"
    )]
    Format(u8),
    /// The database does not match the data directory, and there is no other voter that could lead meanwhile. Nothing was
    /// changed.
    #[error("{0}; use the database that belongs to this data directory, or restore a backup")]
    Gap(StateGap),
    /// The database is [copied as a file](super::CopyMethod::File), but has no directory for it. Nothing was changed.
    #[error("the database is copied as a file; pass its directory to `Stored::directory`")]
    NoDirectory,
    /// The file in a backup could not be installed, or its state in memory could not be [imported](super::Stored::open_with_import).
    #[error("cannot restore the database: {0}; fix the cause, and repeat the restore")]
    Restore(String),
}

impl From<CallError> for DatabaseError {
    fn from(error: CallError) -> DatabaseError {
        DatabaseError::Failed(error.message)
    }
}
