//! The segment log, which is the default [`Storage`], and backups. Neither needs an async runtime.
//!
//! A custom driver calls [`open`], and passes the results to [`NodeMachine`](crate::node::NodeMachine).

pub mod backup;
mod database_directory;
mod dsync;
pub(crate) mod folder;
mod opening;
pub(crate) mod quarantine;
pub(crate) mod read_only;
#[cfg(feature = "driver")]
pub(crate) mod redb_store;
pub(crate) mod segments;
pub(crate) mod starting;

use crate::base::time::WallSeconds;

pub use self::folder::{Bytes as FileBytes, Folder, SystemFolder};
pub use self::opening::open;
#[cfg(feature = "quic-base")]
pub(crate) use self::opening::open_folder;
pub use self::quarantine::{is_being_quarantined, open_or_quarantine, quarantine_store};
pub use self::read_only::{ReadOnly, ReadOnlyFile};
pub use self::segments::{Progress, Salvage, SegmentStorage, Survey};
pub use self::starting::StartReport;
pub use crate::node::{Owner, SnapshotSaver, Storage, StorageError};

/// Reads the wall clock of the host.
#[expect(clippy::disallowed_types, reason = "this is the clock of the system")]
pub(crate) fn system_time() -> WallSeconds {
    let since = std::time::SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    WallSeconds::from_unix(since)
}
