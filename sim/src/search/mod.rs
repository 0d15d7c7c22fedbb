//! Tools that find and explain violations: sweeps, exhaustive search, shrinking, and locating the time of the cause.

pub mod explore;
pub mod inevitable;
pub mod shards;
pub(crate) mod shared;
pub mod shrink;
pub mod sweep;
