//! The settings of an engine. They are fixed before a node uses it.

use core::time::Duration;

use super::database::{CopyMethod, Database};

/// Default size of the journal, in bytes.
const JOURNAL_BYTES: u64 = 1024 * 1024 * 1024;
/// Default rate of a transfer, in bytes per second.
const TRANSFER_RATE: u64 = 100 * 1024 * 1024;
/// Default time after which the deadline of a query passes.
const QUERY_TIMEOUT: Duration = Duration::from_secs(60);

/// What the database and the application have chosen.
pub(super) struct Settings {
    /// Lowest version whose calls this binary can make.
    pub(super) lowest_version: u16,
    pub(super) copy_method: CopyMethod,
    /// Size beyond which the journal is trimmed.
    pub(super) journal_target_bytes: u64,
    /// Maximum rate of a transfer to this node, in bytes per second.
    pub(super) transfer_rate: u64,
    pub(super) query_timeout: Duration,
}

impl Settings {
    /// Returns the defaults for a database.
    pub(super) fn new(database: &dyn Database) -> Settings {
        Settings {
            lowest_version: *database.rules().versions().start(),
            copy_method: database.copy_method(),
            journal_target_bytes: JOURNAL_BYTES,
            transfer_rate: TRANSFER_RATE,
            query_timeout: QUERY_TIMEOUT,
        }
    }
}
