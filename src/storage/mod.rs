//! The segment log, which is the default [`Storage`], and backups. Neither needs an async runtime.
//!
//! A custom driver calls [`open`], and passes the results to [`NodeMachine`](crate::node::NodeMachine).

pub mod backup;
mod clock;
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

#[cfg(feature = "driver-core")]
pub(crate) use self::clock::system_time;
pub use self::folder::{Bytes as FileBytes, Folder, SystemFolder};
pub use self::opening::open;
#[cfg(feature = "quic-base")]
pub(crate) use self::opening::open_folder;
pub use self::quarantine::{is_being_quarantined, open_or_quarantine, quarantine_store};
pub use self::read_only::{ReadOnly, ReadOnlyFile};
pub use self::segments::{Progress, Salvage, SegmentStorage, Survey};
pub use self::starting::StartReport;
pub use crate::node::{Owner, SnapshotSaver, Storage, StorageError};
