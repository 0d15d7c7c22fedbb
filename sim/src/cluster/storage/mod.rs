//! Simulated disks, which lose data as Linux does, and the tests that every store must pass on them.

pub mod block_device;
pub mod busy_disk;
pub mod content;
#[cfg(feature = "cluster")]
pub mod database_suite;
pub mod folder;
pub mod offline;
pub mod page_cache;
pub(crate) mod resumed;
pub mod suite;

// The path in earlier releases.
#[cfg(feature = "cluster")]
#[doc(hidden)]
pub use crate::components::stores as threads;
