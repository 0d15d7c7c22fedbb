//! The bodies of the fuzz targets.
//!
//! They are library functions so that the test suite can run them without a fuzzer, with the corpora in git. The input of
//! a target is either untrusted data or a *tape*: bytes that determine the random decisions of a run
//! ([`rivven_cluster::rng::Stream::behind`]), so that changing one byte changes one decision.
//! `src/guide/fuzzing.md` explains how to run the targets.

mod backup;
mod checkpoint;
mod config;
mod join;
mod metadata;
mod node;
mod planner;
mod position;
mod raft;
mod storage;
mod token;
mod typed;
mod wire;
mod worlds;

/// The name and body of a target. The body panics if it finds a bug, and otherwise returns a measure of its progress.
pub type Target = (&'static str, fn(&[u8]) -> usize);

/// All targets.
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

pub use self::backup::backup;
pub use self::checkpoint::checkpoint;
pub use self::config::config;
pub use self::join::join;
pub use self::metadata::metadata;
pub use self::node::node;
pub use self::planner::planner;
pub use self::position::position;
pub use self::raft::raft;
pub use self::storage::storage;
pub use self::token::token;
pub use self::typed::typed;
pub use self::wire::wire;
pub use self::worlds::{cluster, replica, swim};
