//! The state that a cluster keeps about itself: sessions, members and join tokens. The [`ledger`] applies the Raft log to it.

pub(crate) mod about;
pub mod description;
pub mod directory;
pub(crate) mod enrollment;
pub mod ledger;
pub(crate) mod lineage;
pub mod session;
mod time;
