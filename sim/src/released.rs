//! The module paths of earlier releases.
#![expect(missing_docs, reason = "the items are documented where they are defined")]

pub use crate::kit::{report, runtime, runtime::choice};
#[cfg(feature = "cluster")]
pub use crate::{
    cluster::search::shrink,
    cluster::storage::{block_device as device, folder, page_cache, suite as storage_suite},
    cluster::workload::{admin as steward, app, records},
    cluster::{flight, observe, releases, search},
    components::{groups, links, load, replicas, swim},
};

pub mod faults {
    #[cfg(feature = "cluster")]
    pub use crate::cluster::faults::*;
    pub use crate::kit::faults::*;
}
