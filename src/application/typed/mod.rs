//! [`Replicated`]: a state machine whose commands, queries and state are Rust types.

mod adapter;
mod database_api;
mod depth;
mod digest;
pub(crate) mod encoding;
mod format;
mod nulls;
mod replicated;
mod round_trip;

pub use self::adapter::Typed;
pub use self::database_api::{DatabaseApi, OnDatabase};
pub use self::format::SnapshotFormat;
pub use self::replicated::Replicated;

#[cfg(test)]
mod tests;
