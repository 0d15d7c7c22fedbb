//! Applies the [searches of the kit](crate::kit::search) to clusters.

pub mod inevitable;
pub mod shards;
pub mod shrink;
pub mod sweep;

// The path in earlier releases.
#[doc(hidden)]
pub use crate::kit::search::explore;
