//! The bodies of the fuzz targets.
//!
//! They are library functions so that the test suite can run them without a fuzzer, with the corpora in git. The input of
//! a target is either untrusted data or a *tape*: bytes that determine the random decisions of a run
//! ([`rivven_cluster::rng::Stream::behind`]), so that changing one byte changes one decision.
//! `src/guide/fuzzing.md` explains how to run the targets.

#[cfg(feature = "storage")]
mod backup;
#[cfg(feature = "storage")]
mod checkpoint;
#[cfg(feature = "config")]
mod config;
#[cfg(feature = "quic")]
mod join;
#[cfg(feature = "worlds")]
mod metadata;
#[cfg(feature = "worlds")]
mod node;
#[cfg(feature = "worlds")]
mod planner;
mod position;
#[cfg(feature = "worlds")]
mod raft;
#[cfg(feature = "worlds")]
mod storage;
#[cfg(feature = "quic")]
mod token;
mod typed;
mod wire;
#[cfg(feature = "worlds")]
mod worlds;

/// The name and body of a target. The body panics if it finds a bug, and otherwise returns a measure of its progress.
pub type Target = (&'static str, fn(&[u8]) -> usize);

/// All targets.
#[cfg(feature = "all")]
pub const TARGETS: [Target; 16] = [
    ("backup", backup),
    ("checkpoint", checkpoint),
    ("cluster", cluster),
    ("config", config),
    ("join", join),
    ("metadata", metadata),
    ("node", node),
    ("planner", planner),
    ("position", position),
    ("raft", raft),
    ("replica", replica),
    ("storage", storage),
    ("swim", swim),
    ("token", token),
    ("typed", typed),
    ("wire", wire),
];

#[cfg(feature = "config")]
pub use self::config::config;
#[cfg(feature = "storage")]
pub use self::{backup::backup, checkpoint::checkpoint};
#[cfg(feature = "quic")]
pub use self::{join::join, token::token};
#[cfg(feature = "worlds")]
pub use self::{
    metadata::metadata,
    node::node,
    planner::planner,
    raft::raft,
    storage::storage,
    worlds::{cluster, replica, swim},
};
pub use self::{position::position, typed::typed, wire::wire};
