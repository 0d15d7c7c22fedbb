//! Durable storage: the segment log and the redb store, which implement [`Storage`], and backups.
//!
//! The public items are exported from `driver`.

pub mod backup;
mod database_directory;
mod dsync;
pub(crate) mod folder;
pub(crate) mod quarantine;
pub(crate) mod read_only;
#[cfg(feature = "driver")]
pub(crate) mod redb_store;
pub(crate) mod segments;
pub(crate) mod starting;

use crate::base::time::WallSeconds;
pub use crate::node::{Owner, SnapshotSaver, Storage, StorageError};

/// Reads the wall clock of the host.
#[expect(clippy::disallowed_types, reason = "this is the clock of the system")]
pub(crate) fn system_time() -> WallSeconds {
    let since = std::time::SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    WallSeconds::from_unix(since)
}
