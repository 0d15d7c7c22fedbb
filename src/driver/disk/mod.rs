//! The interface through which an application schedules the operations of a store and the jobs itself.
//!
//! The library's own nodes do not use it: they run each [`StoreTask`](crate::node::StoreTask) and job as it is.

mod adapter;
mod interface;
mod thread_disk;

pub(crate) use self::adapter::DiskWorkers;
pub use self::interface::{Completion, Disk, PendingInput, PendingUpkeep};
pub use self::thread_disk::ThreadDisk;
